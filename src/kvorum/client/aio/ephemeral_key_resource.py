"""The keys of ``announce``, which are written again whenever they are lost."""

from __future__ import annotations

import asyncio
from typing import Any

from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client.aio.keeper import Resource
from kvorum.client.aio.lease_resource import RETRY_INTERVAL_SECONDS, LeaseResource
from kvorum.client.aio.retry_tasks import (
    cancel_and_wait,
    log,
    run_plan_with_retries,
    start_background_task,
)
from kvorum.client.aio.transport import Transport
from kvorum.client.aio.watch_stream import WatchStream
from kvorum.client.errors import (
    AccessDenied,
    Compacted,
    Error,
    LeaseLost,
)
from kvorum.client.operations.kv import SessionWithOptions
from kvorum.client.operations.watch import PROGRESS_MARKER
from kvorum.client.results import Entry, StrOrBytes
from kvorum.client.rpc_methods import IDEMPOTENT_TXN, RANGE


class EphemeralKeyResource(Resource["EphemeralKeyResource"]):
    """A key that exists as long as this is held, even if its lease expires or somebody else
    overwrites or deletes it. The exception is another client that announces the same key: its value
    is left alone."""

    def __init__(
        self,
        transport: Transport,
        view: SessionWithOptions,
        key: StrOrBytes,
        value: object,
        *,
        ttl: int,
    ) -> None:
        self._transport = transport
        self._view = view
        self._put_request = pb.PutRequest(
            key=view.namespace.to_server_key(key), value=view.encode_value(value)
        )
        self._lease_resource = LeaseResource(transport, view, ttl)
        self._revision = 0
        self._tasks: list[asyncio.Task[None]] = []
        self._needs_rewrite = asyncio.Event()
        """Set when the key may be missing or have the wrong value."""

    def __str__(self) -> str:
        return f"the announcement of {self._view.namespace.to_client_key(self._put_request.key)!r}"

    async def update(self, value: object) -> None:
        self._put_request.value = self._view.encode_value(value)
        try:
            await self._write_key()
        except BaseException:
            self._needs_rewrite.set()
            raise

    async def acquire(self) -> EphemeralKeyResource:
        await self._lease_resource.acquire()
        await self._write_key()
        self._lease_resource.on_lost = self._needs_rewrite.set
        # Record each task as it starts, so that `close` finds it even after an interrupt.
        self._tasks.append(start_background_task(self._rewrite_loop()))
        self._tasks.append(start_background_task(self._watch_key()))
        self._view.session.announced_keys.add(self._put_request.key)
        return self

    async def close(self) -> None:
        self._view.session.announced_keys.discard(self._put_request.key)
        # Before the lease is revoked, because these tasks would write the key again.
        await cancel_and_wait(self._tasks)
        await self._lease_resource.close()

    async def _write_key(self) -> None:
        """Each request requires that the key has not changed since the last response, so one that
        arrives late cannot bring back an earlier value."""
        put, seen = self._put_request, self._revision
        while True:
            put.lease = self._lease_resource.lease.id
            request = pb.TxnRequest(success=[pb.RequestOp(request_put=put)])
            request.compare.add(
                key=put.key, target=pb.Compare.MOD, result=pb.Compare.LESS, mod_revision=seen + 1
            )
            try:
                response = await self._transport.run(self._view.call(IDEMPOTENT_TXN, request))
            except AccessDenied:  # a role that may only write cannot use conditions
                del request.compare[:]
                response = await self._transport.run(self._view.call(IDEMPOTENT_TXN, request))
            seen = response.header.revision
            if response.succeeded:
                self._revision = seen
                return

    async def _rewrite_loop(self) -> None:
        """Write the key again whenever necessary."""
        while not self._view.session.fatal_reason:
            await self._needs_rewrite.wait()
            self._needs_rewrite.clear()
            try:
                if self._lease_resource.is_lost:
                    await self._lease_resource.acquire()
                await self._write_key()
            except Error as error:
                log.warning("%s failed and will be retried: %s", self, error)
                if isinstance(error, LeaseLost):
                    self._lease_resource.mark_lost(str(error))
                self._needs_rewrite.set()
                await asyncio.sleep(RETRY_INTERVAL_SECONDS)

    def _is_intact(self, entry: Entry[Any] | None) -> bool:
        if entry is None or not entry.lease:
            return False
        # One of this client's own writes may arrive late, with an earlier value.
        return entry.lease != self._put_request.lease or entry.raw == self._put_request.value

    async def _compare_with_store(self) -> None:
        request = pb.RangeRequest(key=self._put_request.key)
        response = await run_plan_with_retries(
            self._transport, lambda: self._view.call(RANGE, request), str(self)
        )
        if not self._is_intact(self._view.to_entry(response.kvs[0]) if response.kvs else None):
            self._needs_rewrite.set()

    async def _watch_key(self) -> None:
        """Detect when the key is deleted, or written without a lease, which would make it
        permanent."""
        while True:
            stream = WatchStream(
                self._transport,
                self._view,
                (self._put_request.key, b""),
                after=self._revision,
                reports_reconnects=True,
            )
            try:
                while True:
                    if not (changes := await stream.read()):
                        await self._compare_with_store()
                    for change, position in changes:
                        # Changes before the client's latest write were already corrected by it.
                        is_new = change is not PROGRESS_MARKER and position > self._revision
                        if is_new and not self._is_intact(change.entry):
                            self._needs_rewrite.set()
            except Compacted:
                self._needs_rewrite.set()
                await asyncio.sleep(RETRY_INTERVAL_SECONDS)
            except Error as error:
                log.warning("%s is no longer watched: %s", self, error)
                return
            finally:
                stream.cancel_call()
