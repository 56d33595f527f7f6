"""Test ordering, backpressure and fair scheduling when writing JSON responses."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from unittest.mock import Mock

import pytest

from harness.async_runner import async_test
from kvorum._common import scheduler as scheduler_module
from kvorum._common.scheduler import FairScheduler
from kvorum._member.api.gateway.body_writer import MAX_BACKLOG_BYTES, ResponseBodyWriter
from kvorum._member.api.gateway.responses import JsonLinesSink
from kvorum._wire.http2.server import HttpRequest
from kvorum._wire.http2.server.memory_budget import MemoryAccount, MemoryBudget
from kvorum._wire.pb import etcdserverpb as pb


class FakeResponseStream:
    """A response stream whose client only reads while `is_reading` is set."""

    def __init__(self) -> None:
        self.is_reading = True
        self.received: list[bytes] = []
        self.outcome = ""
        self.backlog = 0
        self.on_writable: Callable[[], None] | None = None
        self.on_cancel: Callable[[], None] | None = None
        self.is_retransmitting = False

    def write_headers(self, status: int, headers: object, length: int | None) -> None: ...

    def write(self, data: bytes) -> None:
        self.received.append(data)
        self.backlog += 0 if self.is_reading else len(data)

    write_now = write

    def drain(self) -> None:
        self.backlog = 0
        assert self.on_writable is not None
        self.on_writable()

    def end(self) -> None:
        self.outcome = "complete"

    def abort(self) -> None:
        self.outcome = "aborted"


class BodyWriterHarness:
    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        # Allow only one step per event loop iteration.
        monkeypatch.setattr(scheduler_module, "TIME_SLICE_SECONDS", 0.0)
        self.scheduler = FairScheduler(asyncio.get_running_loop())
        self.failures: list[BaseException] = []
        self.reader = FakeResponseStream()
        self.writer = self.create_writer("a")

    def create_writer(self, client: str) -> ResponseBodyWriter:
        account = MemoryAccount(MemoryBudget())
        return ResponseBodyWriter(
            self.scheduler, client, account, lambda _, error: self.failures.append(error)
        )


async def run_loop_iterations(count: int) -> None:
    for _ in range(count):
        await asyncio.sleep(0)


@async_test
async def test_messages_stay_ordered_and_clients_are_served_fairly(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    harness = BodyWriterHarness(monkeypatch)
    harness.writer.enqueue(9, iter([b"1", b"", b"2"]))
    harness.writer.enqueue(9, iter([b"3"] * 100))
    harness.writer.end()
    harness.writer.enqueue(9, iter([b"too late"]))
    other = FakeResponseStream()
    other_writer = harness.create_writer("b")
    other_writer.enqueue(1, iter([b"short"]))
    other_writer.end()
    harness.writer.open(harness.reader)
    other_writer.open(other)
    await run_loop_iterations(10)
    assert other.outcome == "complete"
    assert len(harness.reader.received) < 10
    await run_loop_iterations(200)
    assert harness.reader.received == [b"1", b"2", *[b"3"] * 100]
    assert (harness.reader.outcome, harness.writer.backlog) == ("complete", 0)


@async_test
async def test_encoding_pauses_while_client_does_not_read(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    harness = BodyWriterHarness(monkeypatch)
    drained: list[int] = []
    harness.writer.on_drained = lambda: drained.append(1)
    harness.reader.is_reading = False
    harness.writer.enqueue(500, iter([b"x" * MAX_BACKLOG_BYTES, b"y", b"z"]))
    harness.writer.open(harness.reader)
    await run_loop_iterations(20)
    assert len(harness.reader.received) == 2
    assert harness.writer.backlog == MAX_BACKLOG_BYTES + 1 + 500
    assert not drained
    harness.reader.drain()
    await run_loop_iterations(20)
    assert len(harness.reader.received) == 3
    assert drained


@async_test
async def test_response_is_aborted_if_encoding_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    """The client must not mistake a partial response for a complete one."""

    def generate_then_fail() -> Iterator[bytes]:
        yield b"half"
        raise KeyError("no such field")

    harness = BodyWriterHarness(monkeypatch)
    harness.writer.enqueue(9, generate_then_fail())
    harness.writer.end()
    harness.writer.open(harness.reader)
    await run_loop_iterations(10)
    assert (harness.reader.received, harness.reader.outcome) == ([b"half"], "aborted")
    assert isinstance(harness.failures[0], KeyError)
    assert harness.writer.backlog == 0


@async_test
@pytest.mark.interpreted_only
async def test_encoding_stops_when_client_disconnects(monkeypatch: pytest.MonkeyPatch) -> None:
    harness = BodyWriterHarness(monkeypatch)
    request = HttpRequest("POST", "/v3/watch", "", [], b"", "1.1")
    request.account = MemoryAccount(MemoryBudget())
    lines = JsonLinesSink(pb.SnapshotResponse, harness.scheduler, request, lambda *_: None)
    lines.call = Mock()
    lines.send(pb.SnapshotResponse(blob=b"x" * 1_000_000).SerializeToString())
    write = (await lines.response).body
    assert callable(write)
    write(harness.reader)
    await run_loop_iterations(4)
    assert harness.reader.on_cancel is not None
    harness.reader.on_cancel()
    received_count = len(harness.reader.received)
    await run_loop_iterations(20)
    assert len(harness.reader.received) == received_count
    lines.call.on_reset.assert_called_once()
