"""Tests for large range reads, which run in chunks while writes continue."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from harness.compaction_runner import run_compaction
from harness.store_steps import (
    delete_range,
    execute_range,
)
from kvorum._common import errors, scheduler
from kvorum._common.scheduler import FairScheduler
from kvorum._common.types import ANONYMOUS, LeaseID, MemberID
from kvorum._member.backend import Backend
from kvorum._member.mvcc.index import layered_index
from kvorum._member.mvcc.store import Store
from kvorum._member.server.kv import range_requests
from kvorum._member.server.kv.range_requests import ReadSteps, read_range
from kvorum._member.server.kv.response_header import ResponseHeaderEncoder
from kvorum._member.server.responses import chunked_reads
from kvorum._member.server.responses.chunked_reads import ChunkedReadScheduler
from kvorum._wire.pb import etcdserverpb as pb

pytestmark = pytest.mark.interpreted_only  # these tests patch the size limits

NO_LEASE = LeaseID(0)
KEY_COUNT = 40


class FakeCall:
    """An RPC that records its result and can be canceled. ``conn`` identifies its connection."""

    principal = ANONYMOUS

    def __init__(self, conn: object = None) -> None:
        self.conn = self if conn is None else conn
        self.done = False
        self.message = b""
        self.error = ""
        self.ended = asyncio.Event()

    def reply(self, message: bytes) -> None:
        self.message = message
        self.done = True
        self.ended.set()

    def fail(self, code: int, message: str) -> None:
        del code
        self.error = message
        self.done = True
        self.ended.set()


class ChunkedReadHarness:
    """A store that holds two revisions of every key. Reads process three keys per chunk."""

    def __init__(self, directory: Path) -> None:
        self.loop = asyncio.get_running_loop()
        self.store = Store(Backend(directory / "kvorum.mdb", loop=self.loop))
        for number in range(2 * KEY_COUNT):
            self.store.put(b"%03d" % (number % KEY_COUNT), b"%d" % number, NO_LEASE)
        self.header = ResponseHeaderEncoder(1, MemberID(2))
        self.reads = ChunkedReadScheduler(
            self.store, self.header, FairScheduler(self.loop), lambda _, done: done(False)
        )

    def compute_expected_response(self, request: pb.RangeRequest) -> bytes:
        body, revision = execute_range(self.store, request), self.store.rev
        return self.header.encode(revision) + body

    def submit_read(self, request: pb.RangeRequest, call: FakeCall) -> None:
        self.reads.submit_read(
            call, lambda now: read_range(now.at_revision(request.revision), request)
        )

    async def start_partial_read(self, request: pb.RangeRequest) -> FakeCall:
        """Start a read and let it process some, but not all, of the keys."""
        call = FakeCall()
        self.submit_read(request, call)
        for _ in range(4):
            await asyncio.sleep(0)
        assert self.store.active_reads
        assert not call.done
        return call

    def modify_keys(self) -> None:
        """Change, delete and add keys."""
        for number in range(KEY_COUNT):
            self.store.put(b"%03d" % number, b"changed", NO_LEASE)
        write = self.store.begin_write()
        delete_range(write, b"01", b"03")
        write.put(b"0055", b"new", NO_LEASE)
        write.end()


def run_scenario(
    scenario: Callable[[ChunkedReadHarness], Awaitable[None]], directory: Path
) -> None:
    async def main() -> None:
        harness = ChunkedReadHarness(directory)
        await scenario(harness)
        assert not harness.store.active_reads
        harness.store.backend.close()

    asyncio.run(main())


@pytest.fixture(autouse=True)
def small_chunk_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(range_requests, "KEYS_PER_STEP", 3)
    monkeypatch.setattr(layered_index, "KEYS_PER_PAGE", 3)
    monkeypatch.setattr(chunked_reads, "INLINE_SECONDS", 0.0)
    monkeypatch.setattr(scheduler, "TIME_SLICE_SECONDS", 0.0)


@pytest.mark.parametrize(
    "fields",
    [
        {},
        {"limit": 12},
        {"revision": 60},
        {"revision": 60, "keys_only": True},
        {"keys_only": True, "sort_order": 2},
        {"sort_order": 2, "sort_target": pb.RangeRequest.VALUE, "limit": 15},
        {"min_create_revision": 20, "sort_target": pb.RangeRequest.MOD},
    ],
)
def test_chunked_read_sees_single_revision(tmp_path: Path, fields: dict[str, Any]) -> None:
    """The result is unaffected by puts, deletes and compactions during the read."""

    async def scenario(harness: ChunkedReadHarness) -> None:
        request = pb.RangeRequest(key=b"0", range_end=b"\0", **fields)
        expected = harness.compute_expected_response(request)
        call = await harness.start_partial_read(request)
        harness.modify_keys()
        compaction = harness.store.compact(harness.store.rev)
        await asyncio.gather(call.ended.wait(), run_compaction(compaction, sleep=0))
        assert call.message == expected
        assert compaction.deleted > KEY_COUNT

    run_scenario(scenario, tmp_path)


def test_compaction_does_not_wait_for_later_reads(tmp_path: Path) -> None:
    async def scenario(harness: ChunkedReadHarness) -> None:
        compaction = harness.store.compact(harness.store.rev)
        request = pb.RangeRequest(key=b"0", range_end=b"\0")
        expected = harness.compute_expected_response(request)
        call = await harness.start_partial_read(request)
        await compaction.find_superseded()
        while not compaction.delete_batch():
            pass
        harness.store.active_reads.add(call)  # simulate a read that never finishes
        await run_compaction(compaction, sleep=0)
        harness.store.active_reads.remove(call)
        await call.ended.wait()
        assert call.message == expected

    run_scenario(scenario, tmp_path)


def test_read_restarts_when_store_is_restored(tmp_path: Path) -> None:
    async def scenario(harness: ChunkedReadHarness) -> None:
        request = pb.RangeRequest(key=b"0", range_end=b"\0")
        call = await harness.start_partial_read(request)
        harness.modify_keys()
        harness.store.restore()
        expected = harness.compute_expected_response(request)
        await call.ended.wait()
        assert call.message == expected

    run_scenario(scenario, tmp_path)


def test_read_at_future_revision_fails(tmp_path: Path) -> None:
    async def scenario(harness: ChunkedReadHarness) -> None:
        call = FakeCall()
        harness.submit_read(
            pb.RangeRequest(key=b"0", range_end=b"\0", revision=harness.store.rev + 1), call
        )
        await call.ended.wait()
        assert call.error == errors.FutureRev.message

    run_scenario(scenario, tmp_path)


def test_clients_are_scheduled_fairly(tmp_path: Path) -> None:
    """A client with many pending reads does not starve another client."""

    async def scenario(harness: ChunkedReadHarness) -> None:
        request = pb.RangeRequest(key=b"0", range_end=b"\0")
        greedy, modest = object(), object()
        greedy_calls = [FakeCall(greedy) for _ in range(20)]
        for call in greedy_calls:
            harness.submit_read(request, call)
        modest_call = FakeCall(modest)
        harness.submit_read(request, modest_call)
        await modest_call.ended.wait()
        assert sum(call.done for call in greedy_calls) <= 2
        await asyncio.gather(*(call.ended.wait() for call in greedy_calls))
        assert {call.message for call in greedy_calls} == {modest_call.message}

    run_scenario(scenario, tmp_path)


def test_short_read_overtakes_queue(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(harness: ChunkedReadHarness) -> None:
        request = pb.RangeRequest(key=b"0", range_end=b"\0")
        queued = await harness.start_partial_read(request)
        monkeypatch.setattr(chunked_reads, "INLINE_SECONDS", 60.0)
        call = FakeCall(queued.conn)
        harness.submit_read(request, call)
        assert call.message
        await queued.ended.wait()

    run_scenario(scenario, tmp_path)


def test_reads_that_wait_for_their_turn_hold_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(chunked_reads, "INLINE_SECONDS", 3.0)
    monkeypatch.setattr(chunked_reads, "perf_counter", count().__next__)

    async def scenario(harness: ChunkedReadHarness) -> None:
        request = pb.RangeRequest(key=b"0", range_end=b"\0")
        calls = [FakeCall("one connection") for _ in range(5)]
        for call in calls:
            harness.submit_read(request, call)
        assert len(harness.store.active_reads) == 1
        await asyncio.gather(*(call.ended.wait() for call in calls))
        assert {call.message for call in calls} == {harness.compute_expected_response(request)}

    run_scenario(scenario, tmp_path)


def test_oversized_response_is_rejected_early(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(chunked_reads, "MAX_RESPONSE_BYTES", 100)

    async def scenario(harness: ChunkedReadHarness) -> None:
        call = FakeCall()
        harness.submit_read(pb.RangeRequest(key=b"0", range_end=b"9"), call)
        await call.ended.wait()
        assert "larger than max" in call.error
        limited_call = FakeCall()
        harness.submit_read(pb.RangeRequest(key=b"0", range_end=b"9", limit=1), limited_call)
        await limited_call.ended.wait()
        assert limited_call.message

    run_scenario(scenario, tmp_path)


def test_burst_of_long_reads_wastes_few_steps(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each step takes one second here. Steps that are discarded only delay the other clients."""
    monkeypatch.setattr(chunked_reads, "perf_counter", count().__next__)
    monkeypatch.setattr(chunked_reads, "INLINE_SECONDS", 25.0)
    steps = count()

    def read_slowly(_: object) -> range_requests.ReadSteps:
        for _ in range(100):
            next(steps)
            yield None
        return []

    def read_quickly(_: object) -> range_requests.ReadSteps:
        yield None
        return []

    async def scenario(harness: ChunkedReadHarness) -> None:
        *calls, short = [FakeCall("one connection") for _ in range(21)]
        for call in calls:
            harness.reads.submit_read(call, read_slowly)
        assert next(steps) <= 2 * 25 + 18 * 5
        harness.reads.submit_read(short, read_quickly)
        assert short.message, "a short read must still overtake the long ones"
        await asyncio.gather(*(call.ended.wait() for call in calls))
        assert all(call.message for call in calls)

    run_scenario(scenario, tmp_path)


def test_reply_follows_last_step_at_once(tmp_path: Path) -> None:
    """Otherwise, any number of RangeStreams could wait in the queue with a chunk in memory."""

    async def scenario(harness: ChunkedReadHarness) -> None:
        call, was_done = FakeCall(), harness.loop.create_future()

        def read(_: object) -> ReadSteps:
            yield None
            harness.loop.call_soon(lambda: was_done.set_result(call.done))
            return []

        harness.reads.submit_read(call, read)
        assert await was_done

    run_scenario(scenario, tmp_path)
