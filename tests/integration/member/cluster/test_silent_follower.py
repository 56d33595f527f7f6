"""A leader stops sending entries to a follower whose responses are lost."""

from __future__ import annotations

from pathlib import Path

from harness.embedded_member import async_test
from harness.inprocess_cluster import run_inprocess_cluster
from kvorum._member.raft.progress import ProgressState


@async_test
async def test_replication_pauses_until_silent_follower_responds(tmp_path: Path) -> None:
    async with run_inprocess_cluster(tmp_path) as cluster:
        leader = await cluster.wait_for_leader()
        follower = cluster.get_followers(leader)[0]
        await cluster.wait_for_bootstrap()
        progress = leader.server.consensus.raft.core.tracker.progress[follower.id]
        await cluster.wait_until("replicating", lambda: progress.state is ProgressState.REPLICATE)

        cluster.network.cut_links.add((follower.id, leader.id))
        await cluster.wait_until("probing", lambda: progress.state is ProgressState.PROBE)
        assert not progress.recent_active  # an inactive follower is not sent snapshots either
        await leader.put("key", "value")
        assert progress.is_paused()

        cluster.network.heal()
        await cluster.wait_until("caught up", lambda: follower.get_local("key") == "value")
