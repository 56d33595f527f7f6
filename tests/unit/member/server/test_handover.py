"""When a leader hands its office over without being asked, and to whom."""

from __future__ import annotations

from collections.abc import Coroutine
from types import SimpleNamespace
from typing import Any

import pytest

from kvorum.common.types import MemberID
from kvorum.member.membership import RaftCluster
from kvorum.member.server.cluster.handover import HandOver
from tests.harness.buckets import DictBuckets
from tests.unit.member.server.members_kit import ME, THREE, TWO, FakeRaft, member

PATIENCE = 2.0


class Bench:
    """A leader of three, connected with the others; its ``now`` is the loop's."""

    def __init__(self, *others: MemberID) -> None:
        self.now = 100.0
        self.raft: Any = FakeRaft()
        self.raft.log_hangs = True
        since = {TWO: 20.0, THREE: 10.0}
        self.raft.transport = SimpleNamespace(active_since=since.get)
        cluster = RaftCluster(7, ME, DictBuckets())
        for one in (ME, *others):
            cluster.add(member(one))
        loop: Any = SimpleNamespace(time=lambda: self.now)
        self.hand_over = HandOver(
            self.raft, cluster, loop, tick=0.0, patience=PATIENCE, spawn=self._begin
        )

    def _begin(self, work: Coroutine[Any, Any, None]) -> None:
        """Run it until it waits."""
        work.send(None)
        work.close()

    def wait(self, seconds: float) -> list[MemberID]:
        """To whom it was handed over meanwhile."""
        for _ in range(int(seconds * 2)):
            self.now += 0.5
            self.hand_over.check_log()
        given, self.raft.transfers = self.raft.transfers, []
        return given  # type: ignore[no-any-return]


@pytest.fixture
def bench() -> Bench:
    return Bench(TWO, THREE)


def test_a_disk_that_does_not_answer(bench: Bench) -> None:
    assert bench.wait(0.5) == [THREE]
    assert bench.wait(PATIENCE - 0.5) == []
    assert bench.wait(0.5) == [THREE]  # nothing came of it: once more


def test_a_disk_that_works_again(bench: Bench) -> None:
    assert bench.wait(0.5) == [THREE]
    bench.raft.log_hangs = False
    assert bench.wait(5 * PATIENCE) == []
    bench.raft.log_hangs = True
    assert bench.wait(0.5) == [THREE]


def test_only_a_leader_has_an_office(bench: Bench) -> None:
    bench.raft.leader = TWO
    assert bench.wait(5 * PATIENCE) == []


def test_a_member_alone_has_nobody() -> None:
    assert Bench().wait(5 * PATIENCE) == []
