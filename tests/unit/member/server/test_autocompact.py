"""Tests for automatic compaction, using a fake clock.

The expected retention and timing come from etcd's documentation and source code.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from kvorum._common import errors
from kvorum._common.types import Revision
from kvorum._member.server.consensus.proposer import Caller
from kvorum._member.server.maintenance.autocompact import (
    HOUR_SECONDS,
    REVISION_INTERVAL_SECONDS,
    AutoCompactor,
    PeriodicCompactionPolicy,
)

MINUTE_SECONDS = 60.0


class FakeAutoCompactionServer:
    """A server that records compaction requests. Its revision grows by ``rate`` per second."""

    def __init__(self, rate: float = 1.0) -> None:
        self.time = 1000.0
        self.rate = rate
        self.leader = True
        self.error_message = ""
        self.compactions: list[tuple[float, int]] = []
        self.waiting: list[Caller] = []
        self.auto_respond = True

    @property
    def rev(self) -> Revision:
        return Revision(1 + int((self.time - 1000.0) * self.rate))

    @property
    def is_leader(self) -> bool:
        return self.leader

    def propose(self, kind: str, request: Any, caller: Caller) -> None:
        assert kind == "compaction"
        self.compactions.append((self.time - 1000.0, request.revision))
        if self.auto_respond:
            self.respond(caller)
        else:
            self.waiting.append(caller)

    def respond(self, caller: Caller) -> None:
        if self.error_message:
            caller.fail(2, self.error_message)
        else:
            caller.reply(b"")

    def call_later(self, seconds: float, callback: Callable[[], None]) -> None:
        self.interval, self.timer = seconds, callback

    def advance_time(self, seconds: float) -> list[tuple[float, int]]:
        """Advance the clock, and return an (elapsed seconds, revision) pair for each compaction
        that this triggers."""
        self.compactions.clear()
        for _ in range(round(seconds / self.interval)):
            self.time += self.interval
            self.timer()
        return [(round(elapsed, 6), revision) for elapsed, revision in self.compactions]


def start_compactor(server: FakeAutoCompactionServer, mode: str, retention: float) -> None:
    member: Any = server
    compactor = AutoCompactor(mode, member, member, member, lambda: server.time, server.call_later)
    compactor.set_retention(retention)


# Periodic mode. As in etcd, each check records the current revision, but that revision is not used
# until the next check. Every compaction after the first therefore keeps history for the retention
# period plus one check interval.


def test_compaction_waits_for_first_period() -> None:
    server = FakeAutoCompactionServer()
    start_compactor(server, "periodic", 10 * MINUTE_SECONDS)
    assert server.interval == MINUTE_SECONDS
    assert server.advance_time(9 * MINUTE_SECONDS) == []
    assert server.advance_time(MINUTE_SECONDS) == [(600.0, 1)]


def test_long_retention_compacts_hourly() -> None:
    """After the first day, a compaction runs every hour and retains one day of history."""
    server = FakeAutoCompactionServer(rate=1 / MINUTE_SECONDS)
    start_compactor(server, "periodic", 24 * HOUR_SECONDS)
    assert server.interval == HOUR_SECONDS / 10
    assert server.advance_time(24 * HOUR_SECONDS - 6 * MINUTE_SECONDS) == []
    compactions = server.advance_time(3 * HOUR_SECONDS)
    day = 24 * HOUR_SECONDS
    assert compactions[:3] == [(day, 1), (day + HOUR_SECONDS, 55), (day + 2 * HOUR_SECONDS, 115)]


@pytest.mark.parametrize(
    "period", [0.5, 1.0, 7.0, 77.7, 599.0, HOUR_SECONDS, 5.5 * HOUR_SECONDS, 24 * HOUR_SECONDS]
)
def test_retained_history_spans_one_period(period: float) -> None:
    server = FakeAutoCompactionServer(rate=1000.0 / period)
    start_compactor(server, "periodic", period)
    (_, first), *compactions = server.advance_time(3 * period)
    assert first == 1
    assert compactions
    for elapsed, revision in compactions:
        retained = period + server.interval
        assert abs(revision - 1 - (elapsed - retained) * server.rate) < 2, (elapsed, revision)


def test_idle_store_is_compacted_only_once() -> None:
    server = FakeAutoCompactionServer(rate=0.0)
    start_compactor(server, "periodic", 10 * MINUTE_SECONDS)
    assert server.advance_time(HOUR_SECONDS) == [(600.0, 1)]


def test_failed_compaction_is_retried_at_next_check() -> None:
    server = FakeAutoCompactionServer()
    start_compactor(server, "periodic", 10 * MINUTE_SECONDS)
    server.error_message = errors.Timeout.message
    assert server.advance_time(12 * MINUTE_SECONDS) == [
        (600.0, 1),
        (660.0, 1),
        (720.0, 61),
    ]
    server.error_message = ""
    assert server.advance_time(11 * MINUTE_SECONDS) == [(780.0, 121), (1380.0, 721)]


def test_follower_records_revisions_but_compacts_only_as_leader() -> None:
    server = FakeAutoCompactionServer()
    start_compactor(server, "periodic", 10 * MINUTE_SECONDS)
    server.leader = False
    assert server.advance_time(25 * MINUTE_SECONDS) == []
    server.leader = True
    assert server.advance_time(MINUTE_SECONDS) == [(1560.0, 901)]


def test_slightly_early_timer_does_not_delay_compaction() -> None:
    server = FakeAutoCompactionServer()
    start_compactor(server, "periodic", 10 * MINUTE_SECONDS)
    server.interval -= 0.001
    assert len(server.advance_time(10 * MINUTE_SECONDS)) == 1


def test_number_of_recorded_revisions_is_bounded() -> None:
    policy = PeriodicCompactionPolicy(24 * HOUR_SECONDS, 0.0, Revision(1))
    for _ in range(1000):
        policy.get_due_revision(0.0, Revision(1))
    assert len(policy._revisions) == 241


# Revision mode


def test_revision_mode_retains_fixed_number_of_revisions() -> None:
    server = FakeAutoCompactionServer(rate=1 / MINUTE_SECONDS)
    start_compactor(server, "revision", 10)
    assert server.interval == REVISION_INTERVAL_SECONDS
    assert server.advance_time(5 * MINUTE_SECONDS) == []
    assert server.advance_time(10 * MINUTE_SECONDS) == [(600.0, 1), (900.0, 6)]
