"""Memory use stays bounded when the WAL keeps up but database commits stall."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from harness.embedded_member import async_test
from harness.inprocess_cluster import InProcessNode, RequestFailedError, run_inprocess_cluster
from harness.stalled_backend_commits import stall_commits
from kvorum._common import errors
from kvorum._member.backend.backend import RECORD_OVERHEAD_BYTES
from kvorum._member.server import event_dispatcher
from kvorum._member.server.consensus import apply_driver
from kvorum._member.server.wiring import consensus

LIMIT_BYTES = 100_000
LARGE_VALUE = "v" * 5_000
RECORD_BYTES = len(LARGE_VALUE) + RECORD_OVERHEAD_BYTES + 100
SHORT_LOG_SETTINGS = {
    "snapshot_catchup_entries": 10,
    "snapshot_count": 50,
    "backend_batch_interval": 0.005,
}


@pytest.fixture(autouse=True)
def small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lower the limit on uncommitted bytes, and make the member check the limit after every
    entry."""
    monkeypatch.setattr(event_dispatcher, "MAX_UNCOMMITTED_BYTES", LIMIT_BYTES)
    monkeypatch.setattr(consensus, "MAX_APPLY_BATCH_BYTES", 1)


async def write_past_limit(node: InProcessNode) -> None:
    """Write `5 * LIMIT_BYTES`, then keep committing until the node resumes applying entries."""
    await asyncio.gather(*(node.put(f"key{i}", LARGE_VALUE) for i in range(100)))
    while node.server.consensus.raft.applying.is_paused:
        await node.server.state.backend.commit()


def is_over_limit(node: InProcessNode) -> bool:
    uncommitted = node.server.state.backend.uncommitted_bytes
    assert uncommitted <= LIMIT_BYTES + RECORD_BYTES
    return uncommitted > LIMIT_BYTES


@async_test
@pytest.mark.interpreted_only
async def test_follower_stops_applying_at_uncommitted_limit(tmp_path: Path) -> None:
    async with run_inprocess_cluster(tmp_path) as cluster:
        leader = await cluster.wait_for_leader()
        slow = cluster.get_followers(leader)[0]
        await cluster.wait_for_same_state()
        with stall_commits(slow.server.state.backend):
            await write_past_limit(leader)
            committed = leader.server.consensus.raft.committed
            await cluster.wait_until(
                "logged", lambda: slow.server.consensus.raft.committed >= committed
            )
            assert is_over_limit(slow)
            assert slow.server.consensus.applier.index < committed
            write = asyncio.create_task(slow.put("more"))
            read = asyncio.create_task(slow.get("key99"))
            await leader.put("others go on")
            assert not write.done()
            assert not read.done()
        assert await read == LARGE_VALUE
        await write
        await cluster.wait_for_same_state()


@async_test
@pytest.mark.interpreted_only
async def test_stalled_follower_eventually_stops_accepting_entries(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If the follower kept accepting entries that it cannot apply, they would pile up in memory."""
    monkeypatch.setattr(apply_driver, "MAX_UNAPPLIED_BYTES", LIMIT_BYTES)
    async with run_inprocess_cluster(tmp_path) as cluster:
        leader = await cluster.wait_for_leader()
        slow = cluster.get_followers(leader)[0]
        await cluster.wait_for_same_state()
        with stall_commits(slow.server.state.backend):
            for _ in range(6):
                await write_past_limit(leader)
            missing = (
                leader.server.consensus.raft.committed
                - slow.server.consensus.raft._persister._storage.last_index()
            )
            assert missing > 100
        await cluster.wait_for_same_state()


@async_test
@pytest.mark.interpreted_only
async def test_stalled_single_member_delays_and_then_rejects_writes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(apply_driver, "MAX_UNAPPLIED_BYTES", LIMIT_BYTES)
    async with run_inprocess_cluster(tmp_path, "a") as cluster:
        node = await cluster.wait_for_leader()
        with stall_commits(node.server.state.backend):
            write_task = asyncio.create_task(write_past_limit(node))
            await cluster.wait_until("apply paused", lambda: is_over_limit(node))
            extra_puts = asyncio.gather(*(node.put(f"more{i}", LARGE_VALUE) for i in range(100)))
            await cluster.wait_until(
                "backpressure", lambda: node.server.consensus.proposer.apply_backlog_full
            )
            with pytest.raises(RequestFailedError, match=errors.RequestTooManyRequests.message):
                await node.put("too much")
            assert not write_task.done()
        await write_task
        await extra_puts
        await node.put("too much")


@async_test
@pytest.mark.interpreted_only
async def test_snapshot_install_clears_backpressure(tmp_path: Path) -> None:
    async with run_inprocess_cluster(tmp_path, **SHORT_LOG_SETTINGS) as cluster:
        leader = await cluster.wait_for_leader()
        slow = cluster.get_followers(leader)[0]
        await cluster.wait_for_same_state()
        with stall_commits(slow.server.state.backend):
            await write_past_limit(leader)
            await cluster.wait_until("apply paused", lambda: is_over_limit(slow))
            cluster.network.isolate(slow.id)
            committed = slow.server.consensus.raft.committed
            storage = leader.server.maintenance.snapshots.storage
            while storage.first_index() <= committed + 1:
                await write_past_limit(leader)
            cluster.network.heal()
            await cluster.wait_until("received", lambda: slow.server.peers.installer.is_installing)
            await write_past_limit(leader)
        await cluster.wait_for_same_state()
        assert cluster.network.snapshots
        await slow.put("more")
