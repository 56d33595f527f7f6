"""Automatic compaction, with a clock that the test moves.

The stories are those of etcd's documentation and code: what it keeps, and when it acts.
"""

from __future__ import annotations

from typing import Any

import pytest

from kvorum.common import errors
from kvorum.common.types import Revision
from kvorum.member.server.consensus.proposer import Caller
from kvorum.member.server.upkeep.autocompact import (
    HOUR,
    REVISION_INTERVAL,
    AutoCompactor,
    PeriodicPolicy,
    policy_for,
)

MINUTE = 60.0


class Server:
    """Compacts as it is told, or fails; ``rate`` revisions come in a second."""

    def __init__(self, rate: float = 1.0) -> None:
        self.time = 1000.0
        self.rate = rate
        self.leader = True
        self.failure = ""
        self.compacted: list[tuple[float, int]] = []
        self.waiting: list[Caller] = []
        self.answers = True

    @property
    def rev(self) -> Revision:
        return Revision(1 + int((self.time - 1000.0) * self.rate))

    @property
    def is_leader(self) -> bool:
        return self.leader

    def propose(self, kind: str, request: Any, caller: Caller) -> None:
        assert kind == "compaction"
        self.compacted.append((self.time - 1000.0, request.revision))
        if self.answers:
            self.answer(caller)
        else:
            self.waiting.append(caller)

    def answer(self, caller: Caller) -> None:
        if self.failure:
            caller.fail(2, self.failure)
        else:
            caller.reply(b"")

    def run(self, compactor: AutoCompactor, seconds: float) -> list[tuple[float, int]]:
        """Let time pass; the compactions of that time, as (seconds since the start, revision)."""
        self.compacted.clear()
        for _ in range(round(seconds / compactor.interval)):
            self.time += compactor.interval
            compactor.check()
        return [(round(at, 6), revision) for at, revision in self.compacted]


def make(server: Server, mode: str, retention: float) -> AutoCompactor:
    policy = policy_for(mode, retention, server.time, server.rev)
    assert policy is not None
    member: Any = server
    return AutoCompactor(
        policy, mode, store=member, raft=member, proposer=member, clock=lambda: server.time
    )


# By time. As in etcd, the revision noted at a check is not looked at before the next one, so that
# what is kept is a period and one interval, from the second compaction on.


def test_nothing_happens_in_the_first_period() -> None:
    server = Server()
    compactor = make(server, "periodic", 10 * MINUTE)
    assert compactor.interval == MINUTE
    assert server.run(compactor, 9 * MINUTE) == []
    assert server.run(compactor, MINUTE) == [(600.0, 1)]


def test_a_long_period_is_compacted_once_an_hour() -> None:
    """A day is kept; from then on there is a compaction each hour, a day behind."""
    server = Server(rate=1 / MINUTE)
    compactor = make(server, "periodic", 24 * HOUR)
    assert compactor.interval == HOUR / 10
    assert server.run(compactor, 24 * HOUR - 6 * MINUTE) == []
    found = server.run(compactor, 3 * HOUR)
    day = 24 * HOUR
    assert found[:3] == [(day, 1), (day + HOUR, 55), (day + 2 * HOUR, 115)]


@pytest.mark.parametrize("period", [0.5, 1.0, 7.0, 77.7, 599.0, HOUR, 5.5 * HOUR, 24 * HOUR])
def test_what_is_kept_is_a_period(period: float) -> None:
    server = Server(rate=1000.0 / period)
    compactor = make(server, "periodic", period)
    (_, first), *found = server.run(compactor, 3 * period)
    assert first == 1
    assert found
    for at, revision in found:
        kept = period + compactor.interval
        assert abs(revision - 1 - (at - kept) * server.rate) < 2, (at, revision)


def test_a_quiet_store_is_not_compacted_again() -> None:
    server = Server(rate=0.0)
    compactor = make(server, "periodic", 10 * MINUTE)
    assert server.run(compactor, HOUR) == [(600.0, 1)]


def test_a_failure_is_tried_again_at_the_next_check() -> None:
    server = Server()
    compactor = make(server, "periodic", 10 * MINUTE)
    server.failure = errors.Timeout.message
    assert server.run(compactor, 12 * MINUTE) == [(600.0, 1), (660.0, 1), (720.0, 61)]
    server.failure = ""
    assert server.run(compactor, 11 * MINUTE) == [(780.0, 121), (1380.0, 721)]


def test_only_the_leader_proposes_and_a_new_one_knows_the_past() -> None:
    server = Server()
    compactor = make(server, "periodic", 10 * MINUTE)
    server.leader = False
    assert server.run(compactor, 25 * MINUTE) == []
    server.leader = True
    assert server.run(compactor, MINUTE) == [(1560.0, 901)]


def test_a_timer_that_fires_a_little_early_costs_no_interval() -> None:
    server = Server()
    compactor = make(server, "periodic", 10 * MINUTE)
    compactor.interval -= 0.001
    assert len(server.run(compactor, 10 * MINUTE)) == 1


def test_revisions_are_noted_in_bounded_number() -> None:
    policy = PeriodicPolicy(24 * HOUR, 0.0, Revision(1))
    for _ in range(1000):
        policy.due(0.0, Revision(1))
    assert len(policy._noted) == 241


# By revision


def test_a_number_of_revisions_is_kept() -> None:
    server = Server(rate=1 / MINUTE)
    compactor = make(server, "revision", 10)
    assert compactor.interval == REVISION_INTERVAL
    assert server.run(compactor, 5 * MINUTE) == []
    assert server.run(compactor, 10 * MINUTE) == [(600.0, 1), (900.0, 6)]
