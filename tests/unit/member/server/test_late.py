"""Writes that take longer than --warning-unary-request-duration, at no cost for others."""

from __future__ import annotations

from typing import Any

import pytest

from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.types import MemberID
from kvorum.member.server.consensus.proposer import Ignored, Proposer
from kvorum.member.server.consensus.request import RequestIds
from kvorum.member.server.upkeep import late
from kvorum.member.server.upkeep.late import MAX_MARKED, LateCalls
from kvorum.member.server.upkeep.steps import SlowSteps
from tests.unit.member.server.server_kit import Asker


class Call(Asker):
    path, peer = "/etcdserverpb.KV/Put", "10.0.0.1:7"


class Bench:
    """Looks every 0.1 s for what takes longer than 0.3 s."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, limit: float = 0.3) -> None:
        self.now = self.worked = 0.0
        monkeypatch.setattr(late.time, "thread_time", lambda: self.worked)
        self.warned: list[tuple[Any, float]] = []
        self.proposer = Proposer(
            RequestIds(MemberID(5), 0),
            max_request_bytes=1000,
            clock=lambda: self.now,
        )
        self.steps = SlowSteps(lambda: self.now)
        self.late = LateCalls(self.proposer, limit, 0.1, steps=self.steps, clock=lambda: self.now)
        self.told_steps: list[list[str]] = []
        monkeypatch.setattr(late, "warn_late", self.warn)

    def warn(self, told: late.Late, steps: list[str]) -> None:
        self.warned.append((told.call, told.seconds))
        self.told_steps.append(steps)

    def put(self, caller: Any) -> None:
        request = pb.PutRequest(key=b"k")
        self.proposer.propose("put", request, caller)

    def wait(self, seconds: float, *, stopped: bool = False) -> None:
        self.now += seconds
        self.worked += 0 if stopped else seconds
        self.late.look()

    def answer(self) -> None:
        for entry in self.proposer.take_batch():
            proposal = self.proposer.done(entry.local.id)  # type: ignore[attr-defined]
            assert proposal is not None
            proposal.caller.reply(b"done")


def test_a_late_write_is_told_of_once_it_was_answered(monkeypatch: pytest.MonkeyPatch) -> None:
    bench, call = Bench(monkeypatch), Call()
    bench.put(call)
    for _ in range(4):
        bench.wait(0.125)
    assert bench.warned == []
    bench.answer()
    assert (bench.warned, call.answers) == ([], [b"done"])  # no answer waits for the log
    bench.wait(0.125)
    assert bench.warned == [(call, 0.5)]


def test_the_member_s_own_requests_are_none_and_only_so_many_are_looked_at(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    bench = Bench(monkeypatch)
    bench.put(Ignored())
    for _ in range(MAX_MARKED + 5):
        bench.put(Call())
    bench.wait(1.0)
    bench.answer()
    bench.wait(0.125)
    assert len(bench.warned) == MAX_MARKED - 1


def test_what_took_the_time_is_told(monkeypatch: pytest.MonkeyPatch) -> None:
    bench, call = Bench(monkeypatch), Call()
    bench.steps.took("long before", 0.25)
    bench.wait(0.5)
    bench.put(call)
    bench.wait(0.1)
    bench.wait(0.5)
    bench.steps.took("syncing the log", 0.45)
    bench.steps.took("applying requests", 0.005)
    bench.answer()
    bench.wait(0.1)
    assert bench.told_steps == [["syncing the log: 450ms", "other work of the event loop: 400ms"]]


def test_a_machine_that_was_paused_is_no_fault_of_the_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    bench = Bench(monkeypatch)
    bench.put(Call())
    bench.wait(0.1)
    bench.wait(17.1, stopped=True)
    bench.answer()
    bench.wait(0.1)
    assert bench.told_steps == [[f"{late.STOPPED}: 17s"]]
