"""Tests for cluster-wide coordination of leases, learner promotion, versions and alarms."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path

import pytest

from harness.embedded_member import async_test, txn_op
from harness.inprocess_cluster import (
    InProcessCluster,
    InProcessNode,
    RequestFailedError,
    run_inprocess_cluster,
)
from kvorum._common import errors
from kvorum._common.types import LeaseID
from kvorum._member.membership import conf_change_codec, reconfig_checks
from kvorum._member.raft.types import Entry, EntryType
from kvorum._member.server.consensus.proposer import NullCaller
from kvorum._member.server.errors import LogLossError
from kvorum._member.server.versions import manager
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb.lenient_decoder import decode_leniently
from tests.unit.member.server.applier_harness import encode_v2_request

LEASE_ID = LeaseID(7)


async def grant_lease(node: InProcessNode, ttl: int, lease: LeaseID = LEASE_ID) -> None:
    await node.propose("lease_grant", pb.LeaseGrantRequest(ID=lease, TTL=ttl))


async def wait_for_primary_lessor(
    cluster: InProcessCluster, *candidates: InProcessNode
) -> InProcessNode:
    """Wait until the leader's lessor is primary, and return the leader."""
    leader = await cluster.wait_for_leader(*candidates)
    await cluster.wait_until("a primary lessor", lambda: leader.server.state.lessor.primary)
    return leader


def has_lease(node: InProcessNode) -> bool:
    return node.server.state.lessor.has_lease(LEASE_ID)


# Leases


@async_test
async def test_lease_can_be_renewed_through_any_member(tmp_path: Path) -> None:
    async with run_inprocess_cluster(tmp_path) as cluster:
        leader = await wait_for_primary_lessor(cluster)
        follower, other = cluster.get_followers(leader)
        await grant_lease(follower, 60)
        request = pb.PutRequest(key=b"k", lease=LEASE_ID)
        await other.propose("put", request)
        lease = leader.server.state.lessor.get(LEASE_ID)
        assert lease is not None
        for node in (leader, follower, other):
            lease.expiry -= 30
            assert await node.server.leases.renew(LEASE_ID) == 60
            response = await node.server.leases.time_to_live(LEASE_ID, keys=True)
            assert response.TTL in (59, 60)
            assert (response.grantedTTL, list(response.keys)) == (60, [b"k"])
            assert await node.server.leases.renew(LeaseID(9)) == 0
            assert (await node.server.leases.time_to_live(LeaseID(9), keys=True)).TTL == -1


@pytest.mark.slow
@async_test
async def test_lease_survives_leader_change_and_then_expires(tmp_path: Path) -> None:
    """The new leader resets the lease to its full TTL plus one election timeout."""
    async with run_inprocess_cluster(tmp_path) as cluster:
        leader = await wait_for_primary_lessor(cluster)
        followers = cluster.get_followers(leader)
        await grant_lease(followers[0], 3)
        await followers[0].propose("put", pb.PutRequest(key=b"k", lease=LEASE_ID))
        killed_at = asyncio.get_running_loop().time()
        await leader.kill()
        new_leader = await wait_for_primary_lessor(cluster, *followers)
        remaining = new_leader.server.state.lessor.time_to_live(
            LEASE_ID, new_leader.server.loop.time()
        )
        assert remaining is not None
        lease = new_leader.server.state.lessor.get(LEASE_ID)
        assert lease is not None
        assert lease.expiry > killed_at + 3
        for _ in range(9):
            assert await followers[0].server.leases.renew(LEASE_ID) == 3
            await asyncio.sleep(0.4)
        assert all(map(has_lease, followers))
        await cluster.wait_until("lease expiry", lambda: not any(map(has_lease, followers)))
        assert [node.get_local("k") for node in followers] == [None, None]


@pytest.mark.slow
@async_test
async def test_deposed_leader_does_not_expire_leases(tmp_path: Path) -> None:
    """The isolated leader sees no renewals, because they go to the new leader."""
    async with run_inprocess_cluster(tmp_path) as cluster:
        old_leader = await wait_for_primary_lessor(cluster)
        followers = cluster.get_followers(old_leader)
        await grant_lease(old_leader, 3)
        cluster.network.isolate(old_leader.id)
        new_leader = await wait_for_primary_lessor(cluster, *followers)
        for _ in range(16):
            assert await new_leader.server.leases.renew(LEASE_ID) == 3
            await asyncio.sleep(0.25)
        cluster.network.heal()
        await cluster.wait_for_leader()
        for _ in range(4):
            assert await old_leader.server.leases.renew(LEASE_ID) == 3
            await asyncio.sleep(0.25)
        assert all(map(has_lease, cluster.running_nodes))


# Membership


@pytest.fixture
def short_health_interval(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reconfig_checks, "HEALTH_INTERVAL_SECONDS", 0.05)


async def retry_membership_change(
    node: InProcessNode, method: str, *arguments: object, **options: object
) -> object:
    """Retry a membership change until the cluster is healthy and any learner is ready."""
    while True:
        try:
            return await getattr(node.server.members, method)(*arguments, **options)
        except (errors.Unhealthy, errors.LearnerNotReady):
            await asyncio.sleep(0.01)


@pytest.mark.usefixtures("short_health_interval")
@async_test
async def test_learner_is_added_and_promoted_through_follower(tmp_path: Path) -> None:
    async with run_inprocess_cluster(tmp_path) as cluster:
        leader = await wait_for_primary_lessor(cluster)
        follower = cluster.get_followers(leader)[0]
        for number in range(50):
            await leader.put(f"k{number}")
        url = cluster.get_peer_url("d")
        await retry_membership_change(follower, "add", [url], learner=True)
        (learner_id,) = follower.server.state.cluster.learners()
        # The followers can form a quorum before the leader has written the entry to its own disk,
        # so the leader might apply the entry later than they do.
        await cluster.wait_until(
            "learner added", lambda: bool(leader.server.state.cluster.learners())
        )
        with pytest.raises(errors.LearnerNotReady):
            await follower.server.members.promote(learner_id)
        learner = await cluster.join("d")
        assert learner.id == learner_id
        await cluster.wait_until("learner catch-up", lambda: learner.get_local("k49") is not None)
        assert learner.server.state.cluster.is_learner()
        members = await retry_membership_change(follower, "promote", learner_id)
        assert isinstance(members, list)
        assert {m.id: m.is_learner for m in members}[learner_id] is False
        await cluster.wait_until("promotion", lambda: not learner.server.state.cluster.is_learner())
        await learner.put("k", "v")
        await cluster.wait_for_same_state()
        with pytest.raises(errors.MemberNotLearner):
            await follower.server.members.promote(learner_id)


@pytest.mark.usefixtures("short_health_interval")
@pytest.mark.parametrize("wiped", [False, True])
@async_test
async def test_stopped_or_wiped_learner_is_not_promoted(tmp_path: Path, wiped: bool) -> None:
    async with run_inprocess_cluster(tmp_path) as cluster:
        leader = await wait_for_primary_lessor(cluster)
        await retry_membership_change(leader, "add", [cluster.get_peer_url("d")], learner=True)
        (learner_id,) = leader.server.state.cluster.learners()
        learner = await cluster.join("d")
        await leader.put("k", "v")
        await cluster.wait_until("learner catch-up", lambda: learner.get_local("k") == "v")
        await learner.kill()
        progress = leader.server.consensus.raft.progress
        await cluster.wait_until(
            "inactive learner", lambda: not progress()[learner_id].recent_active
        )
        if wiped:
            shutil.rmtree(learner.config.data_dir)
            with pytest.raises(LogLossError, match="has run before"):
                await learner.start()
        with pytest.raises(errors.LearnerNotReady):
            await leader.server.members.promote(learner_id)
        assert leader.server.state.cluster.learners()


@pytest.mark.usefixtures("short_health_interval")
@async_test
async def test_membership_change_that_would_break_quorum_is_rejected(tmp_path: Path) -> None:
    async with run_inprocess_cluster(tmp_path) as cluster:
        leader = await wait_for_primary_lessor(cluster)
        follower, stopped = cluster.get_followers(leader)
        await cluster.wait_until(
            "names", lambda: all(m.name for m in leader.server.state.cluster.sorted_members())
        )
        stopped_id, transport = stopped.id, leader.server.consensus.raft.transport
        await stopped.stop()
        await cluster.wait_until("disconnect", lambda: transport.active_since(stopped_id) is None)
        members = leader.server.members
        with pytest.raises(errors.Unhealthy):
            await members.add(["http://127.0.0.1:99"], learner=False)
        with pytest.raises(errors.Unhealthy):
            await members.remove(follower.id)
        await retry_membership_change(leader, "remove", stopped_id)
        assert sorted(leader.server.state.cluster.members) == sorted((leader.id, follower.id))


# Versions


@pytest.mark.parametrize("has_version", [False, True])
@async_test
async def test_v2_requests_in_log_trigger_snapshot(tmp_path: Path, has_version: bool) -> None:
    """A member that restarts with v2 requests in its log takes a snapshot.

    One case simulates an etcd 3.5 member that stopped before it set the cluster version. The other
    simulates a Kvorum member that stopped just after it raised the cluster version.
    """
    with pytest.MonkeyPatch.context() as patch:
        if not has_version:
            patch.setattr(manager.ClusterVersionMonitor, "update_if_needed", lambda _: None)
        async with run_inprocess_cluster(tmp_path, "a") as cluster:
            node = await wait_for_primary_lessor(cluster)
            await node.put("k")
            assert bool(node.server.state.cluster.version) == has_version
            request = encode_v2_request(f"/0/members/{node.id:x}/attributes", '{"name":"a"}')
            node.server.versions.raft._node.propose([Entry(0, 0, EntryType.NORMAL, request)])
            await node.put("k")
            index = node.server.versions.snapshots.storage.last_index()
            await node.stop()
            patch.undo()
            await node.start()
            snapshots = node.server.versions.snapshots
            await cluster.wait_until("a snapshot", lambda: snapshots.last_snapshot_index >= index)


@async_test
async def test_version_is_raised_only_when_all_members_are_reachable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvorum._member.server.server.VERSION_CHECK_INTERVAL_SECONDS", 0.05)
    async with run_inprocess_cluster(tmp_path) as cluster:
        leader = await wait_for_primary_lessor(cluster)
        follower = cluster.get_followers(leader)[0]

        def get_versions() -> set[tuple[str, str]]:
            return {
                (n.server.state.cluster.version, n.server.versions.storage_version())
                for n in cluster.running_nodes
            }

        await cluster.wait_until("3.7", lambda: get_versions() == {("3.7.0", "3.7.0")})
        await leader.server.versions.downgrades.enable("3.6")
        await cluster.wait_until("3.6", lambda: get_versions() == {("3.6.0", "3.6.0")})
        await follower.stop()
        await cluster.wait_for_leader()
        await cluster.running_nodes[0].server.versions.downgrades.cancel()
        for _ in range(5):  # the version is not raised while a member is unreachable
            await cluster.running_nodes[0].put("k")
            await asyncio.sleep(0.05)
        assert get_versions() == {("3.6.0", "3.6.0")}
        await follower.start()
        await cluster.wait_until("3.7 again", lambda: get_versions() == {("3.7.0", "3.7.0")})


@async_test
async def test_downgrade_persists_across_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvorum._member.server.server.VERSION_CHECK_INTERVAL_SECONDS", 0.05)
    async with run_inprocess_cluster(tmp_path, names="a") as cluster:
        node = await wait_for_primary_lessor(cluster)
        await cluster.wait_until("a version", lambda: node.server.state.cluster.version == "3.7.0")
        snapshot = node.server.maintenance.snapshots.last_snapshot_index
        with pytest.raises(errors.InvalidDowngradeTargetVersion):
            await node.server.versions.downgrades.enable("3.5")
        await node.server.versions.downgrades.enable("3.6")
        # InvalidDowngradeTargetVersion is raised if the cluster version is already 3.6.
        with pytest.raises((errors.DowngradeInProcess, errors.InvalidDowngradeTargetVersion)):
            await node.server.versions.downgrades.validate("3.6")
        await cluster.wait_until("3.6", lambda: node.server.versions.storage_version() == "3.6.0")
        await cluster.wait_until(
            "a snapshot", lambda: node.server.maintenance.snapshots.last_snapshot_index > snapshot
        )
        await node.stop()
        await node.start()
        node = await wait_for_primary_lessor(cluster)
        assert node.server.state.cluster.downgrade_target == "3.6.0"
        assert (
            node.server.state.cluster.version,
            node.server.versions.storage_version(),
        ) == (
            "3.6.0",
            "3.6.0",
        )
        with pytest.raises(errors.DowngradeInProcess):
            await node.server.versions.downgrades.enable("3.5")
        # The leader may raise the version again as soon as the cancellation is applied.
        assert await node.server.versions.downgrades.cancel() in ("3.6.0", "3.7.0")
        await cluster.wait_until("3.7", lambda: node.server.versions.storage_version() == "3.7.0")


# Alarms


@async_test
async def test_alarm_blocks_writes_on_all_members_until_deactivated(tmp_path: Path) -> None:
    """Alarms are cluster-wide state, so they outlast the removal of the member that raised them."""
    async with run_inprocess_cluster(tmp_path) as cluster:
        leader = await wait_for_primary_lessor(cluster)
        full_node, other = cluster.get_followers(leader)
        full_node.server.maintenance.no_space.raise_alarm_and_reject(NullCaller())
        await cluster.wait_until(
            "alarm", lambda: all(n.server.state.alarms.get() for n in cluster.running_nodes)
        )
        for node in cluster.running_nodes:
            with pytest.raises(RequestFailedError, match="space exceeded"):
                await node.put("k")
        (alarm,) = leader.server.state.alarms.get()
        assert (alarm.memberID, alarm.alarm) == (full_node.id, pb.NOSPACE)
        await leader.propose_conf_change(conf_change_codec.make_remove_change(full_node.id))
        with pytest.raises(RequestFailedError, match="space exceeded"):
            await other.put("k")
        fields = {"memberID": alarm.memberID, "alarm": alarm.alarm}
        request = pb.AlarmRequest(action=pb.AlarmRequest.DEACTIVATE, **fields)
        await other.propose("alarm", request)
        await cluster.wait_for_same_state(leader, other)
        for node in (leader, other):
            await node.put("k")


def nest(operation: pb.RequestOp, depth: int) -> pb.TxnRequest:
    for _ in range(depth):
        operation = txn_op("txn", success=[operation])
    return pb.TxnRequest(success=[operation])


@pytest.mark.parametrize("alarm", [pb.NOSPACE, pb.CORRUPT])
@async_test
async def test_what_an_alarm_forbids_stays_out_of_the_log(tmp_path: Path, alarm: int) -> None:
    put, delete = txn_op("put", key=b"k"), txn_op("delete_range", key=b"k")
    growing = [
        ("put", put.request_put),
        ("lease_grant", pb.LeaseGrantRequest(ID=8, TTL=100)),
        *(("txn", nest(put, depth)) for depth in (0, 1, 5)),
    ]
    shrinking = [
        ("delete_range", delete.request_delete_range),
        ("lease_revoke", pb.LeaseRevokeRequest(ID=LEASE_ID)),
        ("compaction", pb.CompactionRequest(revision=1)),
        *(("txn", nest(delete, depth)) for depth in (0, 1, 5)),
    ]
    async with run_inprocess_cluster(tmp_path) as cluster:
        leader = await wait_for_primary_lessor(cluster)
        node = cluster.get_followers(leader)[0]
        await cluster.wait_for_bootstrap()
        await grant_lease(node, 100)
        request = pb.AlarmRequest(action=pb.AlarmRequest.ACTIVATE, memberID=1, alarm=alarm)
        await node.propose("alarm", request)
        log = leader.server.consensus.raft.core.log
        last_index = log.last_index()
        for kind, request in growing + shrinking * (alarm == pb.CORRUPT):
            with pytest.raises(RequestFailedError, match=r"space exceeded|corrupt cluster"):
                await node.propose(kind, request)
        assert log.last_index() == last_index
        for kind, request in shrinking * (alarm == pb.NOSPACE):
            await node.propose(kind, request)


@async_test
async def test_follower_that_lags_behind_does_not_enforce_a_disarmed_alarm(tmp_path: Path) -> None:
    async with run_inprocess_cluster(tmp_path) as cluster:
        leader = await wait_for_primary_lessor(cluster)
        follower = cluster.get_followers(leader)[0]
        alarm = {"memberID": 1, "alarm": pb.NOSPACE}
        await follower.propose("alarm", pb.AlarmRequest(action="ACTIVATE", **alarm))
        cluster.network.isolate(follower.id)
        await leader.propose("alarm", pb.AlarmRequest(action="DEACTIVATE", **alarm))
        cluster.network.heal()
        assert follower.server.state.alarms.get()
        await follower.put("k")


@pytest.mark.parametrize("depth", [1, 29, 30, 48, 49])
@async_test
async def test_wrapped_transaction_has_its_own_response(tmp_path: Path, depth: int) -> None:
    """Other members read the entry, which is one level deeper than the request."""
    async with run_inprocess_cluster(tmp_path) as cluster:
        leader = await wait_for_primary_lessor(cluster)
        request = pb.TxnRequest()
        innermost = request
        for _ in range(depth):
            innermost = innermost.success.add().request_txn
        innermost.success.add().request_put.key = b"k"
        body = await cluster.get_followers(leader)[0].propose("txn", request)
        response = decode_leniently(pb.TxnResponse, body)
        for _ in range(depth):
            response = response.responses[0].response_txn
        assert response.responses[0].HasField("response_put")
        await cluster.wait_for_same_state()
