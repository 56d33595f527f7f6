"""Members whose log is quick and whose database is not: what they keep in memory has a bound."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from kvorum.common import errors
from kvorum.member.backend.backend import RECORD_COST
from kvorum.member.server import assembly, reactions
from kvorum.member.server.consensus import raftnode
from tests.harness.embedded import story
from tests.harness.inprocess_cluster import Node, Refused, cluster_of
from tests.harness.stalling import stalled

LIMIT = 100_000
VALUE = "v" * 5_000
RECORD = len(VALUE) + RECORD_COST + 100
SHORT = {"snapshot_catchup_entries": 10, "snapshot_count": 50, "backend_batch_interval": 0.005}


@pytest.fixture(autouse=True)
def small(monkeypatch: pytest.MonkeyPatch) -> None:
    """A bound that is soon met, and looked at after each entry."""
    monkeypatch.setattr(reactions, "MAX_UNCOMMITTED", LIMIT)
    monkeypatch.setattr(assembly, "MAX_APPLIED_BYTES", 1)


async def fill(node: Node) -> None:
    """Five times as much as a member may keep; it takes more afterwards."""
    await asyncio.gather(*(node.put(f"key{i}", VALUE) for i in range(100)))
    while node.server.consensus.raft.crowded:
        await node.server.state.backend.commit()


def is_full(node: Node) -> bool:
    held = node.server.state.backend.uncommitted
    assert held <= LIMIT + RECORD
    return held > LIMIT


@story
@pytest.mark.interpreted_only
async def test_a_follower_applies_no_more_than_it_may_keep(tmp_path: Path) -> None:
    async with cluster_of(tmp_path) as cluster:
        leader = await cluster.leader()
        slow = cluster.followers(leader)[0]
        await cluster.agree()
        with stalled(slow.server.state.backend):
            await fill(leader)
            committed = leader.server.consensus.raft.committed
            await cluster.until("logged", lambda: slow.server.consensus.raft.committed >= committed)
            assert is_full(slow)
            assert slow.server.consensus.applier.index < committed
            write = asyncio.create_task(slow.put("more"))
            read = asyncio.create_task(slow.get("key99"))
            await leader.put("others go on")
            assert not write.done()
            assert not read.done()
        assert await read == VALUE
        await write
        await cluster.agree()


@story
@pytest.mark.interpreted_only
async def test_a_follower_that_applies_nothing_takes_no_more_entries_in_the_end(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its log would be in its memory."""
    monkeypatch.setattr(raftnode, "MAX_UNAPPLIED", LIMIT)
    async with cluster_of(tmp_path) as cluster:
        leader = await cluster.leader()
        slow = cluster.followers(leader)[0]
        await cluster.agree()
        with stalled(slow.server.state.backend):
            for _ in range(6):
                await fill(leader)
            missing = (
                leader.server.consensus.raft.committed
                - slow.server.consensus.raft._storage.last_index()
            )
            assert missing > 100
        await cluster.agree()


@story
@pytest.mark.interpreted_only
async def test_one_alone_has_its_clients_wait_and_refuses_them_in_the_end(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(raftnode, "MAX_UNAPPLIED", LIMIT)
    async with cluster_of(tmp_path, "a") as cluster:
        alone = await cluster.leader()
        with stalled(alone.server.state.backend):
            filling = asyncio.create_task(fill(alone))
            await cluster.until("crowded", lambda: is_full(alone))
            more = asyncio.gather(*(alone.put(f"more{i}", VALUE) for i in range(100)))
            await cluster.until("full", lambda: alone.server.consensus.proposer.full)
            with pytest.raises(Refused, match=errors.RequestTooManyRequests.message):
                await alone.put("too much")
            assert not filling.done()
        await filling
        await more
        await alone.put("too much")


@story
@pytest.mark.interpreted_only
async def test_a_database_from_the_leader_makes_room(tmp_path: Path) -> None:
    async with cluster_of(tmp_path, **SHORT) as cluster:
        leader = await cluster.leader()
        slow = cluster.followers(leader)[0]
        await cluster.agree()
        with stalled(slow.server.state.backend):
            await fill(leader)
            await cluster.until("full", lambda: is_full(slow))
            cluster.wire.isolate(slow.id)
            behind = slow.server.consensus.raft.committed
            storage = leader.server.upkeep.snapshots.storage
            while storage.first_index() <= behind + 1:
                await fill(leader)
            cluster.wire.heal()
            await cluster.until("received", lambda: slow.server.peers.installer.busy)
            await fill(leader)
        await cluster.agree()
        assert cluster.wire.snapshots
        await slow.put("more")
