"""While a client floods the server, event loop iterations stay short and other clients are served
promptly.

The test counts function calls and iterations instead of seconds, so it is machine-independent.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

import pytest

from bench.loadgen.http2_frames import PREFACE
from fuzz.replayable_random_source import ReplayableRandomSource
from fuzz.targets import TARGETS
from fuzz.targets.http1_case import Http1Case
from fuzz.targets.http2_frames import Http2Case
from fuzz.targets.json_gateway import generate_gateway_request
from fuzz.targets.rpc_selection import COMPARED_RPCS
from fuzz.targets.websocket import HANDSHAKE, WebSocketCase
from harness.embedded_member import MemberClient, async_test, run_embedded_member
from harness.grpc_client import RANGE
from harness.loop_iteration_work_counter import MAX_CALLS_PER_ITERATION, LoopIterationCounter
from kvorum._member.api.method_table import METHODS, StreamingKind

pytestmark = pytest.mark.interpreted_only

SEED: Final = 3
CASE_COUNTS: Final = {"json": 60, "websocket": 40, "frames": 40}
MAX_LATENCY_ITERATIONS: Final = 100
"""The maximum number of event loop iterations that a normal client should have to wait for a
response."""

REQUESTS_AFTER_FLOOD: Final = 30
"""How many more requests to send after a flood has ended, while the server is still processing the
backlog."""


class FloodClient:
    """Send the given chunks in the background and discard the responses."""

    def __init__(self, port: int, chunks: tuple[bytes, ...]) -> None:
        self.is_sent = False
        self._task = asyncio.create_task(self._send_all(port, chunks))

    async def _send_all(self, port: int, chunks: tuple[bytes, ...]) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        read_task = asyncio.create_task(self._discard_responses(reader))
        try:
            for chunk in chunks:
                writer.write(chunk)
                await writer.drain()
            self.is_sent = True
            await read_task
        except ConnectionError:
            self.is_sent = True
        finally:
            read_task.cancel()
            writer.transport.abort()

    async def _discard_responses(self, reader: asyncio.StreamReader) -> None:
        with suppress(ConnectionError):
            while await reader.read(1 << 16):
                pass

    async def stop(self) -> None:
        self._task.cancel()
        with suppress(asyncio.CancelledError):
            await self._task


def encode_case(case: object) -> tuple[bytes, ...]:
    match case:
        case Http2Case():
            return PREFACE, *case.pieces
        case WebSocketCase():
            return HANDSHAKE.format(case.path).encode(), *case.pieces
        case Http1Case():
            return case.pieces
    raise TypeError(case)


@pytest.mark.parametrize("name", CASE_COUNTS)
def test_flood_does_not_starve_other_clients(tmp_path: Path, name: str) -> None:
    samples: list[tuple[int, int, int]] = []
    async_test(measure_during_floods)(tmp_path, name, samples.append)
    assert max(calls for calls, _, _ in samples) < MAX_CALLS_PER_ITERATION, sorted(samples)[-3:]
    assert max(iterations for _, iterations, _ in samples) < MAX_LATENCY_ITERATIONS, sorted(
        samples
    )[-3:]


async def warm_up(client: MemberClient, port: int) -> None:
    """Call each method once, so that lazy imports do not inflate the call counts."""
    paths = [rpc.path for rpc in COMPARED_RPCS if rpc.kind is StreamingKind.UNARY]
    calls = (client.unary(path, b"") for path in paths)
    await asyncio.gather(*calls, return_exceptions=True)
    flood = FloodClient(
        port, generate_gateway_request(ReplayableRandomSource(), METHODS[RANGE.path]).pieces
    )
    await client.call(RANGE, key=b"canary")
    await flood.stop()


async def measure_during_floods(
    directory: Path, name: str, on_sample: Callable[[tuple[int, int, int]], None]
) -> None:
    async with run_embedded_member(directory) as (member, client):
        port = member.config.listen_client_urls[0].port
        await warm_up(client, port)
        for number in range(CASE_COUNTS[name]):
            case = TARGETS[name].generate_case(
                ReplayableRandomSource(random.Random(f"{SEED} {name} {number}"))
            )
            chunks = encode_case(case)
            counter, flood = LoopIterationCounter(), FloodClient(port, chunks)
            max_latency = requests_after = 0
            while requests_after < REQUESTS_AFTER_FLOOD:
                first_iteration = counter.iterations
                # Use a serializable read: waiting for the disk would inflate the iteration count.
                await client.call(RANGE, key=b"canary", serializable=True)
                max_latency = max(max_latency, counter.iterations - first_iteration)
                requests_after += flood.is_sent
            counter.stop()
            await flood.stop()
            on_sample((counter.max_calls, max_latency, number))
