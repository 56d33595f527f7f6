"""Tests that a write is logged if it takes longer than ``--warning-unary-request-duration``."""

from __future__ import annotations

from typing import Any

import pytest

from kvorum._common.types import MemberID
from kvorum._member.server.consensus.proposer import NullCaller, Proposer
from kvorum._member.server.consensus.request_codec import RequestIdGenerator
from kvorum._member.server.observability import slow_requests
from kvorum._member.server.observability.slow_requests import (
    MAX_MARKED_PROPOSALS,
    SlowRequestLogger,
)
from kvorum._member.server.observability.slow_steps import SlowStepTracker
from kvorum._wire.pb import etcdserverpb as pb
from tests.unit.member.server.caller_and_store_fixtures import MessageRecordingCaller


class FakePutCall(MessageRecordingCaller):
    path, peer = "/etcdserverpb.KV/Put", "10.0.0.1:7"


class SlowRequestHarness:
    """A slow request logger with a polling interval of 0.1 s and a default threshold of 0.3 s."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, threshold: float = 0.3) -> None:
        self.now = self.cpu_time = 0.0
        monkeypatch.setattr(slow_requests.time, "thread_time", lambda: self.cpu_time)
        self.warnings: list[tuple[Any, float]] = []
        self.proposer = Proposer(
            RequestIdGenerator(MemberID(5), 0),
            max_request_bytes=1000,
            clock=lambda: self.now,
        )
        self.steps = SlowStepTracker(lambda: self.now)
        self.logger = SlowRequestLogger(
            self.proposer,
            threshold,
            0.1,
            steps=self.steps,
            clock=lambda: self.now,
            on_slow_request=lambda *_: None,
        )
        self.logged_steps: list[list[str]] = []
        monkeypatch.setattr(slow_requests, "log_slow_request", self.record_warning)

    def record_warning(self, slow_request: slow_requests.SlowRequest, steps: list[str]) -> None:
        self.warnings.append((slow_request.call, slow_request.seconds))
        self.logged_steps.append(steps)

    def propose_put(self, caller: Any) -> None:
        request = pb.PutRequest(key=b"k")
        self.proposer.propose("put", request, caller)

    def advance_time(self, seconds: float, *, paused: bool = False) -> None:
        self.now += seconds
        self.cpu_time += 0 if paused else seconds
        self.logger.poll()

    def respond_to_proposals(self) -> None:
        for entry in self.proposer.take_batch():
            proposal = self.proposer.pop_pending(entry.local.id)
            assert proposal is not None
            proposal.caller.reply(b"done")


def test_slow_write_is_logged_after_response(monkeypatch: pytest.MonkeyPatch) -> None:
    harness, call = SlowRequestHarness(monkeypatch), FakePutCall()
    harness.propose_put(call)
    for _ in range(4):
        harness.advance_time(0.125)
    assert harness.warnings == []
    harness.respond_to_proposals()
    # The response is sent first, and the warning is logged later.
    assert (harness.warnings, call.responses) == ([], [b"done"])
    harness.advance_time(0.125)
    assert harness.warnings == [(call, 0.5)]


def test_internal_requests_are_ignored_and_tracking_is_bounded(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    harness = SlowRequestHarness(monkeypatch)
    harness.propose_put(NullCaller())
    for _ in range(MAX_MARKED_PROPOSALS + 5):
        harness.propose_put(FakePutCall())
    harness.advance_time(1.0)
    harness.respond_to_proposals()
    harness.advance_time(0.125)
    assert len(harness.warnings) == MAX_MARKED_PROPOSALS - 1


def test_warning_lists_slow_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    harness, call = SlowRequestHarness(monkeypatch), FakePutCall()
    harness.steps.record_step("long before", 0.25)
    harness.advance_time(0.5)
    harness.propose_put(call)
    harness.advance_time(0.1)
    harness.advance_time(0.5)
    harness.steps.record_step("syncing the log", 0.45)
    harness.steps.record_step("applying requests", 0.005)
    harness.respond_to_proposals()
    harness.advance_time(0.1)
    assert harness.logged_steps == [
        ["syncing the log: 450ms", "other work of the event loop: 400ms"]
    ]


def test_machine_pause_is_not_blamed_on_event_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    harness = SlowRequestHarness(monkeypatch)
    harness.propose_put(FakePutCall())
    harness.advance_time(0.1)
    harness.advance_time(17.1, paused=True)
    harness.respond_to_proposals()
    harness.advance_time(0.1)
    assert harness.logged_steps == [[f"{slow_requests.PROCESS_STALLED_STEP}: 17s"]]
