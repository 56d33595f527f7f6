"""Tests for automatic leadership transfer: when it happens, and which member is chosen."""

from __future__ import annotations

from collections.abc import Coroutine
from types import SimpleNamespace
from typing import Any

import pytest

from harness.fake_backend import InMemoryBackend
from kvorum._common.types import MemberID
from kvorum._member.membership import RaftCluster
from kvorum._member.server.leadership.transfer import LeaderTransfer
from tests.unit.member.server.membership_harness import (
    LOCAL_ID,
    SECOND_ID,
    THIRD_ID,
    FakeRaft,
    make_member,
)

TRANSFER_TIMEOUT_SECONDS = 2.0


class LeaderTransferHarness:
    """A leader that is connected to its peers, but whose disk has stalled. ``now`` is the event
    loop's current time."""

    def __init__(self, *peers: MemberID) -> None:
        self.now = 100.0
        self.raft: Any = FakeRaft()
        self.raft.is_wal_stalled = True
        connected_since = {SECOND_ID: 20.0, THIRD_ID: 10.0}
        self.raft.transport = SimpleNamespace(active_since=connected_since.get)
        cluster = RaftCluster(7, LOCAL_ID, InMemoryBackend())
        for member_id in (LOCAL_ID, *peers):
            cluster.add(make_member(member_id))
        loop: Any = SimpleNamespace(time=lambda: self.now)
        self.leader_transfer = LeaderTransfer(
            self.raft,
            cluster,
            loop,
            tick=0.0,
            timeout=TRANSFER_TIMEOUT_SECONDS,
            spawn=self._start_coroutine,
        )

    def _start_coroutine(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Run the coroutine until it first suspends."""
        coroutine.send(None)
        coroutine.close()

    def advance_time(self, seconds: float) -> list[MemberID]:
        """Advance the clock, and return the members that the leader tried to hand over to during
        that time."""
        for _ in range(int(seconds * 2)):
            self.now += 0.5
            self.leader_transfer.transfer_if_stalled()
        transferees, self.raft.transfers = self.raft.transfers, []
        return transferees


@pytest.fixture
def harness() -> LeaderTransferHarness:
    return LeaderTransferHarness(SECOND_ID, THIRD_ID)


def test_stalled_disk_triggers_transfer_with_retries(harness: LeaderTransferHarness) -> None:
    assert harness.advance_time(0.5) == [THIRD_ID]
    assert harness.advance_time(TRANSFER_TIMEOUT_SECONDS - 0.5) == []
    assert harness.advance_time(0.5) == [THIRD_ID]  # the transfer timed out and is retried


def test_transfers_stop_when_disk_recovers(harness: LeaderTransferHarness) -> None:
    assert harness.advance_time(0.5) == [THIRD_ID]
    harness.raft.is_wal_stalled = False
    assert harness.advance_time(5 * TRANSFER_TIMEOUT_SECONDS) == []
    harness.raft.is_wal_stalled = True
    assert harness.advance_time(0.5) == [THIRD_ID]


def test_follower_does_not_transfer_leadership(harness: LeaderTransferHarness) -> None:
    harness.raft.leader = SECOND_ID
    assert harness.advance_time(5 * TRANSFER_TIMEOUT_SECONDS) == []


def test_single_member_does_not_transfer_leadership() -> None:
    assert LeaderTransferHarness().advance_time(5 * TRANSFER_TIMEOUT_SECONDS) == []
