"""Who leads, and what happens to those who do not any more."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from kvorum.member.raft.types import MsgType
from kvorum.member.server.consensus.raftnode import RaftNode
from tests.harness.embedded import story
from tests.harness.inprocess_cluster import cluster_of


@pytest.mark.interpreted_only
@story
async def test_members_that_start_do_not_wait_out_an_election_timeout(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Of ten ticks eight are skipped once the others are heard of."""
    skipped: list[int] = []

    def advance(raft: RaftNode, ticks: int) -> None:
        if ticks > 1:
            skipped.append(ticks)
        advance_ticks(raft, ticks)

    advance_ticks = RaftNode.advance_ticks
    monkeypatch.setattr(RaftNode, "advance_ticks", advance)
    async with cluster_of(tmp_path, heartbeat_interval=100, election_timeout=1000) as cluster:
        await cluster.leader()
    assert skipped
    assert set(skipped) == {8}
    async with cluster_of(
        tmp_path / "slow",
        heartbeat_interval=100,
        election_timeout=1000,
        initial_election_tick_advance=False,
    ) as cluster:
        skipped.clear()
        await cluster.leader()
        assert not skipped


@story
async def test_a_leader_that_is_cut_off_is_replaced_and_follows(tmp_path: Path) -> None:
    async with cluster_of(tmp_path) as cluster:
        old = await cluster.leader()
        rest = cluster.followers(old)
        await old.put("k", "before")
        cluster.wire.isolate(old.id)
        new = await cluster.leader(*rest)
        await cluster.until("stepped down", lambda: not old.server.consensus.raft.is_leader)
        assert not old.server.state.lessor.primary
        await cluster.until("new leases", lambda: new.server.state.lessor.primary)
        await new.put("k", "after")
        assert old.peek("k") == "before"
        cluster.wire.heal()
        await cluster.agree()
        assert old.peek("k") == "after"
        assert old.server.telemetry.server.leader_changes.value >= 2


@story
async def test_a_stopping_leader_hands_over_first(tmp_path: Path) -> None:
    """Nobody waits for an election time-out, after which he would ask for votes on trial first."""
    async with cluster_of(tmp_path, heartbeat_interval=50, election_timeout=2500) as cluster:
        old = await cluster.leader()
        rest = cluster.followers(old)
        on_trial = cluster.wire.sent.get(MsgType.PRE_VOTE)
        await old.stop()
        new = await cluster.leader(*rest)
        await new.put("k", "v")
        assert cluster.wire.sent.get(MsgType.PRE_VOTE) == on_trial


@story
async def test_leadership_is_moved_on_request_and_no_request_is_lost(tmp_path: Path) -> None:
    async with cluster_of(tmp_path) as cluster:
        old = await cluster.leader()
        target = cluster.followers(old)[0]
        puts = [asyncio.create_task(node.put(node.name, "1")) for node in cluster.running * 10]
        old.server.consensus.raft.transfer_leader(target.id)
        puts += [asyncio.create_task(node.put(node.name, "2")) for node in cluster.running * 10]
        await asyncio.gather(*puts)
        await cluster.until("moved", lambda: target.server.consensus.raft.is_leader)
        await cluster.agree()
        assert target.server.state.store.rev == 61


@story
async def test_each_batch_is_one_message_to_each_peer(tmp_path: Path) -> None:
    async with cluster_of(tmp_path, heartbeat_interval=100, election_timeout=10_000) as cluster:
        # Nobody leads by itself within the test.
        first = cluster["a"]
        first.server.consensus.raft._node.campaign()
        first.server.consensus.raft.wake()
        leader = await cluster.leader()
        await cluster.rest()
        # How often the commit index is told besides depends on how long all this takes.
        wire = cluster.wire
        before = wire.filled
        await asyncio.gather(*(leader.put(f"k{i}") for i in range(500)))
        await cluster.agree()
        assert wire.filled - before == 2
        forwarded = wire.sent.get(MsgType.PROP, 0)
        follower = cluster.followers(leader)[0]
        await asyncio.gather(*(follower.put(f"k{i}") for i in range(500)))
        await cluster.agree()
        assert wire.filled - before == 4
        assert wire.sent[MsgType.PROP] - forwarded == 1
