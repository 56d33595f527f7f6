from __future__ import annotations

from math import inf
from typing import Any

import pytest

from kvorum.common import errors
from kvorum.common.types import ANONYMOUS, Index
from kvorum.member.backend.errors import CorruptError, DamagedFile
from kvorum.member.server.consensus import reads as module
from kvorum.member.server.consensus.reads import LinearizableReads


class Bench:
    """Reads whose consensus and clock are the test's hands."""

    def __init__(self, turn_seconds: float = inf) -> None:
        self.now = 0.0
        self.asked: list[bytes] = []
        self.woken = 0
        self.log: list[str] = []
        self._id = 0
        self.reads = LinearizableReads(
            next_id=self._next_id,
            clock=lambda: self.now,
            turn_seconds=turn_seconds,
        )
        self.reads.ask, self.reads.wake = self.asked.append, self._wake

    def _next_id(self) -> int:
        self._id += 1
        return self._id

    def _wake(self) -> None:
        self.woken += 1

    def read(self, name: str, client: str = "") -> None:
        caller = Failing(self, name, client)
        self.reads.read(lambda request, caller: self.log.append(request), name, caller)

    def release(self) -> list[str]:
        """What one turn answers."""
        self.log.clear()
        self.reads.send()
        self.reads.confirm(self.asked[-1], Index(0))
        self.reads.release(Index(0))
        return list(self.log)


class Failing:
    principal = ANONYMOUS

    def __init__(self, bench: Bench, name: str, client: str = "") -> None:
        self.conn = client
        self._bench = bench
        self._name = name

    def reply(self, message: bytes) -> None: ...

    def fail(self, code: int, message: str) -> None:
        self._bench.log.append(f"{self._name}: {message}")


@pytest.fixture
def bench() -> Bench:
    return Bench()


def test_reads_of_one_turn_share_one_question(bench: Bench) -> None:
    bench.read("a")
    bench.read("b")
    assert (bench.woken, bench.asked) == (1, [])
    bench.reads.send()
    assert len(bench.asked) == 1
    bench.reads.confirm(bench.asked[0], Index(5))
    bench.reads.release(Index(4))
    assert bench.log == []  # the state is not there yet
    bench.reads.release(Index(5))
    assert bench.log == ["a", "b"]


def test_only_one_request_is_unanswered_at_a_time(bench: Bench) -> None:
    for name in ("a", "b"):
        bench.read(name)
        bench.reads.send()
    assert len(bench.asked) == 1


def test_a_later_answer_serves_earlier_questions_too(bench: Bench) -> None:
    for name in ("a", "b", "c"):
        bench.read(name)
        if name == "a":
            bench.reads.send()
        else:
            bench.reads.ask_again()
    bench.reads.confirm(bench.asked[1], Index(3))
    bench.reads.release(Index(9))
    assert bench.log == ["a", "b"]
    bench.reads.confirm(bench.asked[0], Index(3))  # of a batch that is gone
    bench.reads.release(Index(9))
    assert bench.log == ["a", "b"]


def test_an_earlier_answer_never_serves_a_later_question(bench: Bench) -> None:
    """A read must not see a state from before it arrived."""
    bench.read("early")
    bench.reads.send()
    bench.read("late")
    bench.reads.send()
    bench.reads.confirm(bench.asked[0], Index(3))
    bench.reads.release(Index(9))
    assert bench.log == ["early"]


def test_a_lost_question_is_asked_again_and_given_up_in_the_end(bench: Bench) -> None:
    bench.read("a")
    bench.reads.send()
    bench.reads.expire(0.4, 7.0)
    assert len(bench.asked) == 1
    bench.reads.expire(0.5, 7.0)
    assert bench.asked[0] == bench.asked[1]
    assert bench.reads.slow == 1
    bench.reads.expire(7.0, 7.0)
    assert bench.log == [f"a: {errors.Timeout.message}"]
    assert bench.reads.failed == 1


@pytest.mark.interpreted_only
def test_too_many_are_refused(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "MAX_WAITING", 1)
    bench.read("a")
    bench.read("b")
    assert bench.log == [f"b: {errors.RequestTooManyRequests.message}"]
    bench.reads.send()
    bench.reads.confirm(bench.asked[0], Index(0))
    bench.reads.release(Index(0))
    bench.read("c")
    assert bench.log[1:] == ["a"]


def test_closing_refuses_all(bench: Bench) -> None:
    bench.read("sent")
    bench.reads.send()
    bench.read("gathered")
    bench.reads.close(errors.Stopped)
    bench.read("late")
    stopped: Any = errors.Stopped.message
    assert bench.log == [f"{name}: {stopped}" for name in ("sent", "gathered", "late")]


@pytest.mark.parametrize(
    ("error", "message"),
    [
        (RuntimeError("a bug"), "internal error: RuntimeError"),
        (CorruptError("a missing record"), "kvorum: this member's database is damaged"),
        (DamagedFile("the index", "a bad row"), "kvorum: this member's database is damaged"),
    ],
)
def test_exception_fails_only_its_own_read(bench: Bench, error: Exception, message: str) -> None:
    def broken(request: Any, caller: Any) -> None:
        raise error

    bench.read("before")
    bench.reads.read(broken, "x", Failing(bench, "broken"))
    bench.read("after")
    bench.reads.send()
    bench.reads.confirm(bench.asked[0], Index(0))
    bench.reads.release(Index(0))
    assert bench.log == ["before", f"broken: {message}", "after"]


def test_clients_take_turns_when_there_is_no_time_for_all() -> None:
    bench = Bench(turn_seconds=0.0)
    for number in range(100):
        bench.read(f"a{number}", "a")
    bench.read("b0", "b")
    assert bench.release() == ["a0"]
    bench.read("c0", "c")
    bench.read("b1", "b")
    assert [bench.release()[0] for _ in range(6)] == ["c0", "a1", "b0", "a2", "b1", "a3"]
    assert bench.woken == 2 + 7  # for two batches, and for what each turn has left


def test_reads_that_wait_for_time_are_bounded_and_refused_like_others() -> None:
    bench = Bench(turn_seconds=0.0)
    for name in ("a", "b", "c"):
        bench.read(name)
    assert bench.release() == ["a"]
    bench.reads.close(errors.Stopped)
    assert bench.log[1:] == [f"{name}: {errors.Stopped.message}" for name in ("b", "c")]
    assert bench.reads._waiting == 0
