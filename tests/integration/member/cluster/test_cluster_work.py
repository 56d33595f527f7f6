"""What members do for each other besides raft: leases, promotions, versions, alarms."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path

import pytest

from kvorum.common import errors
from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.types import LeaseID
from kvorum.member.membership import changes, quorum
from kvorum.member.raft.types import Entry, EntryType
from kvorum.member.server.cluster import cluster_work
from kvorum.member.server.consensus.proposer import Ignored
from kvorum.member.server.errors import LostLog
from tests.harness.embedded import story
from tests.harness.inprocess_cluster import Node, Refused, TestCluster, cluster_of
from tests.unit.member.server.applier_kit import v2

LEASE = LeaseID(7)


async def grant(node: Node, ttl: int, lease: LeaseID = LEASE) -> None:
    await node.propose("lease_grant", pb.LeaseGrantRequest(ID=lease, TTL=ttl))


async def primary(cluster: TestCluster, *among: Node) -> Node:
    """The leader, once it minds the leases."""
    leader = await cluster.leader(*among)
    await cluster.until("a primary lessor", lambda: leader.server.state.lessor.primary)
    return leader


def has_lease(node: Node) -> bool:
    return node.server.state.lessor.has(LEASE)


# Leases


@story
async def test_leases_are_kept_from_any_member(tmp_path: Path) -> None:
    async with cluster_of(tmp_path) as cluster:
        leader = await primary(cluster)
        follower, other = cluster.followers(leader)
        await grant(follower, 60)
        request = pb.PutRequest(key=b"k", lease=LEASE)
        await other.propose("put", request)
        held = leader.server.state.lessor.get(LEASE)
        assert held is not None
        for node in (leader, follower, other):
            held.expiry -= 30
            assert await node.server.cluster_work.leases.renew(LEASE) == 60
            found = await node.server.cluster_work.leases.time_to_live(LEASE, keys=True)
            assert found.TTL in (59, 60)
            assert (found.grantedTTL, list(found.keys)) == (60, [b"k"])
            assert await node.server.cluster_work.leases.renew(LeaseID(9)) == 0
            assert (
                await node.server.cluster_work.leases.time_to_live(LeaseID(9), keys=True)
            ).TTL == -1


@pytest.mark.slow
@story
async def test_a_lease_outlives_its_leader_and_then_ends(tmp_path: Path) -> None:
    """The next leader gives it its whole time again, and an election time-out on top."""
    async with cluster_of(tmp_path) as cluster:
        leader = await primary(cluster)
        rest = cluster.followers(leader)
        await grant(rest[0], 3)
        await rest[0].propose("put", pb.PutRequest(key=b"k", lease=LEASE))
        killed = asyncio.get_running_loop().time()
        await leader.kill()
        new = await primary(cluster, *rest)
        left = new.server.state.lessor.time_to_live(LEASE, new.server.loop.time())
        assert left is not None
        held = new.server.state.lessor.get(LEASE)
        assert held is not None
        assert held.expiry > killed + 3
        for _ in range(9):
            assert await rest[0].server.cluster_work.leases.renew(LEASE) == 3
            await asyncio.sleep(0.4)
        assert all(map(has_lease, rest))
        await cluster.until("its end", lambda: not any(map(has_lease, rest)))
        assert [node.peek("k") for node in rest] == [None, None]


@pytest.mark.slow
@story
async def test_who_was_replaced_ends_no_leases(tmp_path: Path) -> None:
    """It saw nobody renew it; but the others had another leader by then."""
    async with cluster_of(tmp_path) as cluster:
        old = await primary(cluster)
        rest = cluster.followers(old)
        await grant(old, 3)
        cluster.wire.isolate(old.id)
        new = await primary(cluster, *rest)
        for _ in range(16):
            assert await new.server.cluster_work.leases.renew(LEASE) == 3
            await asyncio.sleep(0.25)
        cluster.wire.heal()
        await cluster.leader()
        for _ in range(4):
            assert await old.server.cluster_work.leases.renew(LEASE) == 3
            await asyncio.sleep(0.25)
        assert all(map(has_lease, cluster.running))


# Membership


@pytest.fixture
def quickly_steady(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(quorum, "STEADY", 0.05)


async def settle(node: Node, work: str, *arguments: object, **options: object) -> object:
    """Ask for a change until the members trust each other enough."""
    while True:
        try:
            return await getattr(node.server.cluster_work.members, work)(*arguments, **options)
        except (errors.Unhealthy, errors.LearnerNotReady):
            await asyncio.sleep(0.01)


@pytest.mark.usefixtures("quickly_steady")
@story
async def test_a_learner_joins_and_is_promoted_by_way_of_a_follower(tmp_path: Path) -> None:
    async with cluster_of(tmp_path) as cluster:
        leader = await primary(cluster)
        follower = cluster.followers(leader)[0]
        for number in range(50):
            await leader.put(f"k{number}")
        url = cluster.peer_of("d")
        await settle(follower, "add", [url], learner=True)
        (identity,) = follower.server.state.cluster.learners()
        # A majority without the leader's own disk may have been enough, so that it applies later.
        await cluster.until(
            "the leader to know", lambda: bool(leader.server.state.cluster.learners())
        )
        with pytest.raises(errors.LearnerNotReady):
            await follower.server.cluster_work.members.promote(identity)
        learner = await cluster.join("d")
        assert learner.id == identity
        await cluster.until("it to catch up", lambda: learner.peek("k49") is not None)
        assert learner.server.state.cluster.is_learner()
        members = await settle(follower, "promote", identity)
        assert isinstance(members, list)
        assert {m.id: m.is_learner for m in members}[identity] is False
        await cluster.until("a vote", lambda: not learner.server.state.cluster.is_learner())
        await learner.put("k", "v")
        await cluster.agree()
        with pytest.raises(errors.MemberNotLearner):
            await follower.server.cluster_work.members.promote(identity)


@pytest.mark.usefixtures("quickly_steady")
@pytest.mark.parametrize("wiped", [False, True])
@story
async def test_a_learner_that_is_down_or_has_lost_its_data_is_not_promoted(
    tmp_path: Path, wiped: bool
) -> None:
    async with cluster_of(tmp_path) as cluster:
        leader = await primary(cluster)
        await settle(leader, "add", [cluster.peer_of("d")], learner=True)
        (identity,) = leader.server.state.cluster.learners()
        learner = await cluster.join("d")
        await leader.put("k", "v")
        await cluster.until("it to catch up", lambda: learner.peek("k") == "v")
        await learner.kill()
        progress = leader.server.consensus.raft.progress
        await cluster.until("it to be missed", lambda: not progress()[identity].recent_active)
        if wiped:
            shutil.rmtree(learner.config.data_dir)
            with pytest.raises(LostLog, match="has run before"):
                await learner.start()
        with pytest.raises(errors.LearnerNotReady):
            await leader.server.cluster_work.members.promote(identity)
        assert leader.server.state.cluster.learners()


@pytest.mark.usefixtures("quickly_steady")
@story
async def test_who_would_lose_the_quorum_is_stopped(tmp_path: Path) -> None:
    async with cluster_of(tmp_path) as cluster:
        leader = await primary(cluster)
        follower, away = cluster.followers(leader)
        await cluster.until(
            "names", lambda: all(m.name for m in leader.server.state.cluster.sorted())
        )
        gone, transport = away.id, leader.server.consensus.raft.transport
        await away.stop()
        await cluster.until("a loss", lambda: transport.active_since(gone) is None)
        members = leader.server.cluster_work.members
        with pytest.raises(errors.Unhealthy):
            await members.add(["http://127.0.0.1:99"], learner=False)
        with pytest.raises(errors.Unhealthy):
            await members.remove(follower.id)
        await settle(leader, "remove", gone)
        assert sorted(leader.server.state.cluster.members) == sorted((leader.id, follower.id))


# Versions


@pytest.mark.parametrize("has_version", [False, True])
@story
async def test_v2_requests_in_the_log_cause_a_snapshot(tmp_path: Path, has_version: bool) -> None:
    """etcd 3.5 has stopped before it set a version, or Kvorum just after it raised the version."""
    with pytest.MonkeyPatch.context() as patch:
        if not has_version:
            patch.setattr(cluster_work.ClusterVersion, "check", lambda _: None)
        async with cluster_of(tmp_path, "a") as cluster:
            node = await primary(cluster)
            await node.put("k")
            assert bool(node.server.state.cluster.version) == has_version
            request = v2(f"/0/members/{node.id:x}/attributes", '{"name":"a"}')
            node.server.cluster_work.raft._node.propose([Entry(0, 0, EntryType.NORMAL, request)])
            await node.put("k")
            index = node.server.cluster_work.snapshots.storage.last_index()
            await node.stop()
            patch.undo()
            await node.start()
            snapshots = node.server.cluster_work.snapshots
            await cluster.until("a snapshot", lambda: snapshots.last >= index)


@story
async def test_the_version_is_decided_once_all_can_be_asked(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cluster_work, "INTERVAL", 0.05)
    async with cluster_of(tmp_path) as cluster:
        leader = await primary(cluster)
        gone = cluster.followers(leader)[0]

        def versions() -> set[tuple[str, str]]:
            return {
                (n.server.state.cluster.version, n.server.cluster_work.storage_version())
                for n in cluster.running
            }

        await cluster.until("3.7", lambda: versions() == {("3.7.0", "3.7.0")})
        await leader.server.cluster_work.downgrades.enable("3.6")
        await cluster.until("3.6", lambda: versions() == {("3.6.0", "3.6.0")})
        await gone.stop()
        await cluster.leader()
        await cluster.running[0].server.cluster_work.downgrades.cancel()
        for _ in range(5):  # the version is not raised while one member cannot be asked
            await cluster.running[0].put("k")
            await asyncio.sleep(0.05)
        assert versions() == {("3.6.0", "3.6.0")}
        await gone.start()
        await cluster.until("3.7 again", lambda: versions() == {("3.7.0", "3.7.0")})


@story
async def test_a_downgrade_is_known_everywhere_and_after_a_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cluster_work, "INTERVAL", 0.05)
    async with cluster_of(tmp_path, names="a") as cluster:
        alone = await primary(cluster)
        await cluster.until("a version", lambda: alone.server.state.cluster.version == "3.7.0")
        snapshot = alone.server.upkeep.snapshots.last
        with pytest.raises(errors.InvalidDowngradeTargetVersion):
            await alone.server.cluster_work.downgrades.enable("3.5")
        assert await alone.server.cluster_work.downgrades.enable("3.6") == "3.7.0"
        # The second one, if the member works as 3.6 by now.
        with pytest.raises((errors.DowngradeInProcess, errors.InvalidDowngradeTargetVersion)):
            await alone.server.cluster_work.downgrades.validate("3.6")
        await cluster.until("3.6", lambda: alone.server.cluster_work.storage_version() == "3.6.0")
        await cluster.until("a short log", lambda: alone.server.upkeep.snapshots.last > snapshot)
        await alone.stop()
        await alone.start()
        alone = await primary(cluster)
        assert alone.server.state.cluster.downgrade_target == "3.6.0"
        assert (
            alone.server.state.cluster.version,
            alone.server.cluster_work.storage_version(),
        ) == (
            "3.6.0",
            "3.6.0",
        )
        with pytest.raises(errors.DowngradeInProcess):
            await alone.server.cluster_work.downgrades.enable("3.5")
        # The leader may raise the version again as soon as the cancellation is applied.
        assert await alone.server.cluster_work.downgrades.cancel() in ("3.6.0", "3.7.0")
        await cluster.until("3.7", lambda: alone.server.cluster_work.storage_version() == "3.7.0")


# Alarms


@story
async def test_an_alarm_of_one_member_stops_all_until_it_is_taken_back(tmp_path: Path) -> None:
    """Also after that member was removed: the alarm is the cluster's."""
    async with cluster_of(tmp_path) as cluster:
        leader = await primary(cluster)
        full, other = cluster.followers(leader)
        full.server.upkeep.no_space.refuse(Ignored())
        await cluster.until(
            "alarm", lambda: all(n.server.state.alarms.get() for n in cluster.running)
        )
        for node in cluster.running:
            with pytest.raises(Refused, match="space exceeded"):
                await node.put("k")
        (alarm,) = leader.server.state.alarms.get()
        assert (alarm.memberID, alarm.alarm) == (full.id, pb.NOSPACE)
        await leader.change(changes.removing(full.id))
        with pytest.raises(Refused, match="space exceeded"):
            await other.put("k")
        fields = {"memberID": alarm.memberID, "alarm": alarm.alarm}
        request = pb.AlarmRequest(action=pb.AlarmRequest.DEACTIVATE, **fields)
        await other.propose("alarm", request)
        await cluster.agree(leader, other)
        for node in (leader, other):
            await node.put("k")
