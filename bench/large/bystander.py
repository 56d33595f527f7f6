"""An ordinary client that runs beside a step, and reports how the step affected it.

It has its own process, so that receiving a snapshot or a list does not delay its requests.
"""

from __future__ import annotations

import asyncio
import multiprocessing
import random
import time
from collections.abc import Iterator
from contextlib import contextmanager
from multiprocessing.connection import Connection
from typing import Final

from bench.large.dataset import pick_key
from bench.loadgen.async_grpc_client import AsyncGrpcClient
from bench.loadgen.grpc_client import LEASE_GRANT, LEASE_KEEPALIVE, PUT, RpcError
from bench.loadgen.socket_loop import LoadError
from bench.round_metrics import RoundMetrics
from bench.stats import percentile
from kvorum._wire.pb import etcdserverpb as pb

PUT_RATE: Final = 100
PUT_BYTES: Final = 1_000
MIN_PUTS: Final = 100
"""The puts continue after a short step until there are enough for a 99th percentile."""
LEASE_TTL_SECONDS: Final = 5
RENEW_SECONDS: Final = 1.0
REQUEST_TIMEOUT_SECONDS: Final = 600.0


@contextmanager
def run_bystander(
    port: int, objects: int, sample: RoundMetrics, *, has_lease: bool
) -> Iterator[None]:
    """Send puts during the block, and then add the results to ``sample``."""
    context = multiprocessing.get_context("spawn")
    pipe, child_pipe = context.Pipe()
    process = context.Process(target=_main, args=(child_pipe, port, objects, has_lease))
    process.start()
    child_pipe.close()
    try:
        pipe.recv()
        try:
            yield
        finally:
            pipe.send("stop")
            results = pipe.recv()
            sample.update(results, failed=results["failed"] + sample.get("failed", 0))
    except EOFError as error:
        raise LoadError("the client that sends the puts has exited") from error
    finally:
        process.kill()
        process.join()


def _main(pipe: Connection, port: int, objects: int, has_lease: bool) -> None:
    async def run() -> RoundMetrics:
        bystander = _Bystander(await AsyncGrpcClient.connect(port), pipe, objects)
        return await bystander.run(has_lease)

    pipe.send(asyncio.run(run()))


class _Bystander:
    """Runs until there is something to read from ``pipe``."""

    def __init__(self, client: AsyncGrpcClient, pipe: Connection, objects: int) -> None:
        self._client = client
        self._pipe = pipe
        self._objects = objects
        self._latencies: list[float] = []
        self._failed = 0
        self._expired = 0

    async def run(self, has_lease: bool) -> RoundMetrics:
        async with asyncio.TaskGroup() as tasks:
            if has_lease:
                tasks.create_task(self._keep_lease(await self._grant_lease()))
            self._pipe.send("ready")
            await self._send_puts(tasks)
        return {
            "during_p99_ms": percentile(sorted(self._latencies), 99) * 1e3,
            "longest_put_ms": max(self._latencies) * 1e3,
            "failed": self._failed,
            **({"expired_leases": self._expired} if has_lease else {}),
        }

    async def _send_puts(self, tasks: asyncio.TaskGroup) -> None:
        started_at, sent = time.monotonic(), 0
        while sent < MIN_PUTS or not self._pipe.poll():
            due = started_at + sent / PUT_RATE
            await asyncio.sleep(due - time.monotonic())
            tasks.create_task(self._put(due))
            sent += 1

    async def _put(self, due: float) -> None:
        request = pb.PutRequest(key=pick_key(self._objects), value=random.randbytes(PUT_BYTES))
        try:
            await self._client.call(
                PUT, request, pb.PutResponse, limit_seconds=REQUEST_TIMEOUT_SECONDS
            )
        except (RpcError, TimeoutError):
            self._failed += 1
        self._latencies.append(time.monotonic() - due)

    async def _grant_lease(self) -> int:
        request = pb.LeaseGrantRequest(TTL=LEASE_TTL_SECONDS)
        return (await self._client.call(LEASE_GRANT, request, pb.LeaseGrantResponse)).ID

    async def _keep_lease(self, lease: int) -> None:
        """Renew the lease, and replace it if it expires. The last renewal follows the step."""
        is_last = False
        while not is_last:
            await asyncio.sleep(RENEW_SECONDS)
            is_last = self._pipe.poll()
            request = pb.LeaseKeepAliveRequest(ID=lease)
            try:
                reply = await self._client.call(LEASE_KEEPALIVE, request, pb.LeaseKeepAliveResponse)
                if reply.TTL <= 0:
                    self._expired += 1
                    lease = await self._grant_lease()
            except (RpcError, TimeoutError):
                self._failed += 1
