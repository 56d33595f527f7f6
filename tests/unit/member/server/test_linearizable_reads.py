from __future__ import annotations

from math import inf
from typing import Any

import pytest

from kvorum._common import errors
from kvorum._common.types import ANONYMOUS, Index
from kvorum._member.backend.errors import CorruptDatabaseError, CorruptIndexFileError
from kvorum._member.server.consensus.linearizable_reads import LinearizableReadQueue


class ReadQueueHarness:
    """A linearizable read queue. The test controls the clock and plays the role of Raft."""

    def __init__(self, budget_seconds: float = inf) -> None:
        self.now = 0.0
        self.requests: list[bytes] = []
        self.wake_count = 0
        self.log: list[str] = []
        self._id = 0
        self.reads = LinearizableReadQueue(
            next_id=self._next_id,
            clock=lambda: self.now,
            time_slice=budget_seconds,
        )
        self.reads.request_read_index, self.reads.wake = self.requests.append, self._wake

    def _next_id(self) -> int:
        self._id += 1
        return self._id

    def _wake(self) -> None:
        self.wake_count += 1

    def submit_read(self, name: str, client: str = "") -> None:
        caller = FailureRecordingCaller(self, name, client)
        self.reads.read(lambda request, caller: self.log.append(request), name, caller)

    def confirm_and_serve(self) -> list[str]:
        """Confirm the latest ReadIndex request, and return the reads that are then served in one
        event loop iteration."""
        self.log.clear()
        self.reads.maybe_send_read_index()
        self.reads.on_read_index_response(self.requests[-1], Index(0))
        self.reads.serve_ready_reads(Index(0))
        return list(self.log)


class FailureRecordingCaller:
    principal = ANONYMOUS

    def __init__(self, harness: ReadQueueHarness, name: str, client: str = "") -> None:
        self.conn = client
        self._harness = harness
        self._name = name

    def reply(self, message: bytes) -> None: ...

    def fail(self, code: int, message: str) -> None:
        self._harness.log.append(f"{self._name}: {message}")


@pytest.fixture
def harness() -> ReadQueueHarness:
    return ReadQueueHarness()


def test_reads_in_same_iteration_share_read_index_request(harness: ReadQueueHarness) -> None:
    harness.submit_read("a")
    harness.submit_read("b")
    assert (harness.wake_count, harness.requests) == (1, [])
    harness.reads.maybe_send_read_index()
    assert len(harness.requests) == 1
    harness.reads.on_read_index_response(harness.requests[0], Index(5))
    harness.reads.serve_ready_reads(Index(4))
    assert harness.log == []  # index 5 is not applied yet
    harness.reads.serve_ready_reads(Index(5))
    assert harness.log == ["a", "b"]


def test_read_index_requests_do_not_overlap(harness: ReadQueueHarness) -> None:
    for name in ("a", "b"):
        harness.submit_read(name)
        harness.reads.maybe_send_read_index()
    assert len(harness.requests) == 1


def test_later_confirmation_also_releases_earlier_reads(harness: ReadQueueHarness) -> None:
    for name in ("a", "b", "c"):
        harness.submit_read(name)
        if name == "a":
            harness.reads.maybe_send_read_index()
        else:
            harness.reads.retry_read_index()
    harness.reads.on_read_index_response(harness.requests[1], Index(3))
    harness.reads.serve_ready_reads(Index(9))
    assert harness.log == ["a", "b"]
    # A late response has no effect, because its batch has already been served.
    harness.reads.on_read_index_response(harness.requests[0], Index(3))
    harness.reads.serve_ready_reads(Index(9))
    assert harness.log == ["a", "b"]


def test_earlier_confirmation_never_releases_later_reads(harness: ReadQueueHarness) -> None:
    """A read must see every write that completed before the read arrived."""
    harness.submit_read("early")
    harness.reads.maybe_send_read_index()
    harness.submit_read("late")
    harness.reads.maybe_send_read_index()
    harness.reads.on_read_index_response(harness.requests[0], Index(3))
    harness.reads.serve_ready_reads(Index(9))
    assert harness.log == ["early"]


def test_lost_read_index_request_is_retried_then_times_out(harness: ReadQueueHarness) -> None:
    harness.submit_read("a")
    harness.reads.maybe_send_read_index()
    harness.reads.retry_or_time_out(0.4, 7.0)
    assert len(harness.requests) == 1
    harness.reads.retry_or_time_out(0.5, 7.0)
    assert len(harness.requests) == 2
    assert harness.reads.slow == 1
    harness.reads.retry_or_time_out(7.0, 7.0)
    assert harness.log == [f"a: {errors.Timeout.message}"]
    assert harness.reads.failed == 1


@pytest.mark.parametrize("attempt", range(3))
def test_retries_have_new_ids_and_any_response_counts(
    harness: ReadQueueHarness, attempt: int
) -> None:
    """A repeated ID can make a leader of etcd 3.5 or 3.6 serve a stale read. But if only the last
    ID counted, a slow leader could never confirm a read."""
    harness.submit_read("a")
    harness.reads.maybe_send_read_index()
    harness.reads.retry_or_time_out(0.5, 7.0)
    harness.reads.retry_read_index()
    assert len(set(harness.requests)) == 3
    harness.submit_read("later")
    harness.reads.on_read_index_response(harness.requests[attempt], Index(3))
    harness.reads.maybe_send_read_index()
    for context in harness.requests[:3]:
        harness.reads.on_read_index_response(context, Index(3))
    harness.reads.serve_ready_reads(Index(9))
    assert harness.log == ["a"]
    assert len(set(harness.requests)) == 4


def test_close_fails_pending_and_future_reads(harness: ReadQueueHarness) -> None:
    harness.submit_read("sent")
    harness.reads.maybe_send_read_index()
    harness.submit_read("gathered")
    harness.reads.close(errors.Stopped)
    harness.submit_read("late")
    stopped: Any = errors.Stopped.message
    assert harness.log == [f"{name}: {stopped}" for name in ("sent", "gathered", "late")]


@pytest.mark.parametrize(
    ("error", "message"),
    [
        (RuntimeError("a bug"), "internal error: RuntimeError"),
        (CorruptDatabaseError("a missing record"), "kvorum: this member's database is damaged"),
        (
            CorruptIndexFileError("the index", "a bad row"),
            "kvorum: this member's database is damaged",
        ),
    ],
)
def test_exception_fails_only_its_own_read(
    harness: ReadQueueHarness, error: Exception, message: str
) -> None:
    def raise_error(request: Any, caller: Any) -> None:
        raise error

    harness.submit_read("before")
    harness.reads.read(raise_error, "x", FailureRecordingCaller(harness, "broken"))
    harness.submit_read("after")
    harness.reads.maybe_send_read_index()
    harness.reads.on_read_index_response(harness.requests[0], Index(0))
    harness.reads.serve_ready_reads(Index(0))
    assert harness.log == ["before", f"broken: {message}", "after"]


def test_clients_share_time_budget_fairly() -> None:
    harness = ReadQueueHarness(budget_seconds=0.0)
    for number in range(100):
        harness.submit_read(f"a{number}", "a")
    harness.submit_read("b0", "b")
    assert harness.confirm_and_serve() == ["a0"]
    harness.submit_read("c0", "c")
    harness.submit_read("b1", "b")
    assert [harness.confirm_and_serve()[0] for _ in range(6)] == [
        "c0",
        "a1",
        "b0",
        "a2",
        "b1",
        "a3",
    ]
    # The queue requested one wake-up for each of the two batches, and one for each of the seven
    # loop iterations that ended with reads still waiting.
    assert harness.wake_count == 2 + 7


def test_close_fails_reads_deferred_by_time_budget() -> None:
    harness = ReadQueueHarness(budget_seconds=0.0)
    for name in ("a", "b", "c"):
        harness.submit_read(name)
    assert harness.confirm_and_serve() == ["a"]
    harness.reads.close(errors.Stopped)
    assert harness.log[1:] == [f"{name}: {errors.Stopped.message}" for name in ("b", "c")]
    assert harness.reads._pending_count == 0
