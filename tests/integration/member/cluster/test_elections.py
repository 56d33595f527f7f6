"""Tests for leader election, leadership transfer and message batching."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from harness.embedded_member import async_test
from harness.inprocess_cluster import run_inprocess_cluster
from kvorum._common.types import LeaseID
from kvorum._member.raft.tracker import ProgressTracker
from kvorum._member.raft.types import ConfChange, ConfChangeType, MsgType
from kvorum._member.server.consensus.raftnode import RaftNode
from kvorum._member.server.event_dispatcher import EventDispatcher
from kvorum._wire.pb import etcdserverpb as pb


@pytest.mark.interpreted_only
@async_test
async def test_starting_members_advance_election_ticks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """To speed up the first election, a starting member skips eight of the ten ticks in its
    election timeout once it has connected to its peers."""
    skipped: list[int] = []

    def record_skipped_ticks(raft: RaftNode, ticks: int) -> None:
        if ticks > 1:
            skipped.append(ticks)
        advance_ticks(raft, ticks)

    advance_ticks = RaftNode.advance_ticks
    monkeypatch.setattr(RaftNode, "advance_ticks", record_skipped_ticks)
    async with run_inprocess_cluster(
        tmp_path, heartbeat_interval=100, election_timeout=1000
    ) as cluster:
        await cluster.wait_for_leader()
    assert skipped
    assert set(skipped) == {8}
    async with run_inprocess_cluster(
        tmp_path / "slow",
        heartbeat_interval=100,
        election_timeout=1000,
        initial_election_tick_advance=False,
    ) as cluster:
        skipped.clear()
        await cluster.wait_for_leader()
        assert not skipped


@async_test
async def test_isolated_leader_is_replaced_and_rejoins_as_follower(tmp_path: Path) -> None:
    async with run_inprocess_cluster(tmp_path) as cluster:
        old_leader = await cluster.wait_for_leader()
        followers = cluster.get_followers(old_leader)
        await old_leader.put("k", "before")
        cluster.network.isolate(old_leader.id)
        await cluster.wait_until(
            "an idle log", lambda: not old_leader.server.consensus.raft._persister.writes_in_flight
        )
        assert not old_leader.server.consensus.reads.is_state_current()
        new_leader = await cluster.wait_for_leader(*followers)
        await cluster.wait_until(
            "stepped down", lambda: not old_leader.server.consensus.raft.is_leader
        )
        assert not old_leader.server.state.lessor.primary
        await cluster.wait_until("a primary lessor", lambda: new_leader.server.state.lessor.primary)
        await new_leader.put("k", "after")
        assert old_leader.get_local("k") == "before"
        cluster.network.heal()
        await cluster.wait_for_same_state()
        assert old_leader.get_local("k") == "after"
        assert old_leader.server.telemetry.server.leader_changes.value >= 2


@pytest.mark.interpreted_only
@async_test
async def test_removed_leader_of_two_serves_no_stale_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A removed member runs for up to a second, in which the other one can take over."""
    monkeypatch.setattr(EventDispatcher, "on_self_removed", lambda _: None)
    async with run_inprocess_cluster(tmp_path, "ab") as cluster:
        removed = await cluster.wait_for_leader()
        [survivor] = cluster.get_followers(removed)
        await removed.put("k", "before")
        await removed.propose_conf_change(ConfChange(ConfChangeType.REMOVE_NODE, removed.id))
        await cluster.wait_until("a new leader", lambda: survivor.server.consensus.raft.is_leader)
        await survivor.put("k", "after")
        reads, read = removed.server.consensus.reads, asyncio.create_task(removed.get("k"))
        await cluster.wait_until("a read", lambda: read.done() or reads.is_awaiting_read_index)
        assert not read.done(), read.result()
        assert not reads.is_state_current()
        read.cancel()


@pytest.mark.interpreted_only
@async_test
async def test_removed_leader_of_two_reports_no_lease_as_missing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(EventDispatcher, "on_self_removed", lambda _: None)
    # Like a paused process, it does not notice that its quorum is gone.
    monkeypatch.setattr(ProgressTracker, "is_quorum_active", lambda _: True)
    async with run_inprocess_cluster(tmp_path, "ab") as cluster:
        removed = await cluster.wait_for_leader()
        [survivor] = cluster.get_followers(removed)
        await cluster.wait_until("a primary lessor", lambda: removed.server.state.lessor.primary)
        await removed.propose_conf_change(ConfChange(ConfChangeType.REMOVE_NODE, removed.id))
        await cluster.wait_until("a new leader", lambda: survivor.server.consensus.raft.is_leader)
        await survivor.propose("lease_grant", pb.LeaseGrantRequest(ID=7, TTL=100))
        query = asyncio.create_task(removed.server.leases.time_to_live(LeaseID(7), keys=False))
        await survivor.put("k")  # takes more iterations of the loop than a local response
        assert not query.done(), query.result()
        query.cancel()


@async_test
async def test_leader_transfers_leadership_before_stopping(tmp_path: Path) -> None:
    """The number of pre-votes must not change. A new pre-vote would mean that a follower reached
    its election timeout instead of being handed the leadership."""
    async with run_inprocess_cluster(
        tmp_path, heartbeat_interval=50, election_timeout=2500
    ) as cluster:
        old_leader = await cluster.wait_for_leader()
        followers = cluster.get_followers(old_leader)
        pre_votes = cluster.network.sent_counts.get(MsgType.PRE_VOTE)
        await old_leader.stop()
        new_leader = await cluster.wait_for_leader(*followers)
        await new_leader.put("k", "v")
        assert cluster.network.sent_counts.get(MsgType.PRE_VOTE) == pre_votes


@async_test
async def test_leadership_transfer_loses_no_requests(tmp_path: Path) -> None:
    async with run_inprocess_cluster(tmp_path) as cluster:
        old_leader = await cluster.wait_for_leader()
        target = cluster.get_followers(old_leader)[0]
        puts = [
            asyncio.create_task(node.put(node.name, "1")) for node in cluster.running_nodes * 10
        ]
        old_leader.server.consensus.raft.transfer_leader(target.id)
        puts += [
            asyncio.create_task(node.put(node.name, "2")) for node in cluster.running_nodes * 10
        ]
        await asyncio.gather(*puts)
        await cluster.wait_until("moved", lambda: target.server.consensus.raft.is_leader)
        await cluster.wait_for_same_state()
        assert target.server.state.store.rev == 61


@async_test
async def test_batch_is_sent_as_single_message_per_peer(tmp_path: Path) -> None:
    async with run_inprocess_cluster(
        tmp_path, heartbeat_interval=100, election_timeout=10_000
    ) as cluster:
        # Campaign explicitly, because the election timeout is longer than the test.
        first = cluster["a"]
        first.server.consensus.raft._node.campaign()
        first.server.consensus.raft.wake()
        leader = await cluster.wait_for_leader()
        await cluster.wait_for_bootstrap()
        # Count only the messages that carry entries, because the number of messages that just
        # update the commit index depends on timing.
        network = cluster.network
        before = network.nonempty_appends
        await asyncio.gather(*(leader.put(f"k{i}") for i in range(500)))
        await cluster.wait_for_same_state()
        assert network.nonempty_appends - before == 2
        forwarded = network.sent_counts.get(MsgType.PROP, 0)
        follower = cluster.get_followers(leader)[0]
        await asyncio.gather(*(follower.put(f"k{i}") for i in range(500)))
        await cluster.wait_for_same_state()
        assert network.nonempty_appends - before == 4
        assert network.sent_counts[MsgType.PROP] - forwarded == 1
