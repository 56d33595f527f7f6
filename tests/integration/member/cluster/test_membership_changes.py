"""Tests for adding, updating and removing members in a running cluster."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from harness.embedded_member import async_test
from harness.inprocess_cluster import RequestFailedError, run_inprocess_cluster
from kvorum._common import errors
from kvorum._common.types import MemberID
from kvorum._member.membership import ClusterMember, conf_change_codec
from kvorum._member.server import event_dispatcher
from kvorum._member.server.errors import MemberRemovedError


@pytest.fixture(autouse=True)
def short_removal_delay(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(event_dispatcher, "REMOVAL_GRACE_SECONDS", 0.05)


@async_test
async def test_removed_member_stops_and_cluster_continues(tmp_path: Path) -> None:
    async with run_inprocess_cluster(tmp_path) as cluster:
        leader = await cluster.wait_for_leader()
        removed, other = cluster.get_followers(leader)
        await other.propose_conf_change(conf_change_codec.make_remove_change(removed.id))
        assert isinstance(await removed.server.failure, MemberRemovedError)
        with pytest.raises(RequestFailedError, match=errors.Stopped.message):
            await removed.put("k")
        await removed.stop()
        await leader.put("k", "v")
        await cluster.wait_for_same_state()
        assert leader.server.consensus.applier.conf_state.voters == tuple(
            sorted((leader.id, other.id))
        )
        assert list(leader.server.consensus.raft.transport.peers) == [other.id]


@async_test
async def test_member_removed_while_isolated_stops_after_reconnecting(tmp_path: Path) -> None:
    async with run_inprocess_cluster(tmp_path) as cluster:
        leader = await cluster.wait_for_leader()
        removed, other = cluster.get_followers(leader)
        cluster.network.isolate(removed.id)
        await leader.propose_conf_change(conf_change_codec.make_remove_change(removed.id))
        await cluster.wait_for_same_state(leader, other)
        cluster.network.heal()
        assert isinstance(await removed.server.failure, MemberRemovedError)


@async_test
async def test_removed_member_stops_after_restart(tmp_path: Path) -> None:
    async with run_inprocess_cluster(tmp_path) as cluster:
        leader = await cluster.wait_for_leader()
        removed, _ = cluster.get_followers(leader)
        await leader.propose_conf_change(conf_change_codec.make_remove_change(removed.id))
        await removed.server.failure
        await removed.stop()
        await removed.start()
        assert isinstance(await removed.server.failure, MemberRemovedError)


@async_test
async def test_concurrent_membership_changes_are_serialized(tmp_path: Path) -> None:
    async with run_inprocess_cluster(tmp_path) as cluster:
        await cluster.wait_for_leader()
        await asyncio.gather(
            *(
                node.propose_conf_change(
                    conf_change_codec.make_update_change(
                        ClusterMember(node.id, (f"http://127.0.0.1:{i}00",))
                    )
                )
                for node in cluster.running_nodes
                for i in (1, 2, 3)
            ),
            return_exceptions=True,
        )
        await cluster.wait_for_same_state()
        members = {
            tuple(node.server.state.cluster.sorted_members()) for node in cluster.running_nodes
        }
        assert len(members) == 1
        for node in cluster.running_nodes:
            urls = node.server.state.cluster.members[node.id].peer_urls
            others = cluster.get_followers(node)
            for other in others:
                assert other.server.consensus.raft.transport.peers[node.id] == urls


@async_test
async def test_learners_are_limited_and_do_not_count_toward_quorum(tmp_path: Path) -> None:
    """The learner is added but never started. Joining is tested separately."""
    async with run_inprocess_cluster(tmp_path, names="a") as cluster:
        leader = await cluster.wait_for_leader()
        await leader.propose_conf_change(
            conf_change_codec.make_add_change(
                ClusterMember(MemberID(99), ("http://127.0.0.1:98",), is_learner=True)
            )
        )
        assert leader.server.consensus.applier.conf_state.learners == (99,)
        await leader.put("k", "v")  # commits although the learner is not running
        with pytest.raises(RequestFailedError, match=errors.TooManyLearners.message):
            await leader.propose_conf_change(
                conf_change_codec.make_add_change(
                    ClusterMember(MemberID(98), ("http://127.0.0.1:99",), is_learner=True)
                )
            )
