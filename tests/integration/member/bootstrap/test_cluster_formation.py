"""Tests for bootstrapping, joining and restarting a cluster, and for --force-new-cluster.

Some of the clusters include real etcd 3.5 members, and therefore run at version 3.5. A Kvorum-only
cluster moves to version 3.7, after which etcd 3.5 cannot join.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from harness.grpc_client import PUT, RANGE, GrpcClient
from harness.member_process import MemberFactory, MemberProcess
from harness.polling import HANG_SECONDS
from harness.process_cluster import (
    add_member,
    assert_same_state,
    call_member,
    call_with_retry,
    get_learner_flags,
    join_cluster,
    promote_learner,
    spawn_added_member,
    start_cluster,
    start_members,
)
from harness.server_binaries import EtcdBinaries
from kvorum._hosting.provisioning.source_database import open_database_readonly
from kvorum._member.backend.bucket import Bucket
from kvorum._member.membership import ClusterMember

pytestmark = pytest.mark.realtime

# Disable the strict reconfiguration check, because it treats a member as unhealthy until that
# member has been connected for 5 seconds.
MEMBER_FLAGS = [
    "--heartbeat-interval=20",
    "--election-timeout=200",
    "--strict-reconfig-check=false",
]
THREE_VOTERS = dict.fromkeys("abc", False)
NamedMemberFactory = Callable[..., MemberProcess]


@pytest.fixture
def new_member(members: MemberFactory) -> NamedMemberFactory:
    return lambda name, binary, *flags: members(binary, name=name, flags=[*MEMBER_FLAGS, *flags])


@pytest.fixture
def etcd_binary(etcd35: EtcdBinaries) -> Path:
    return etcd35.etcd


def put_keys(member: MemberProcess, count: int, *, prefix: str = "k") -> None:
    for number in range(count):
        # Retry, because the leader may change on a busy machine.
        key = f"{prefix}{number:04d}".encode()
        call_with_retry(member, PUT, "UNAVAILABLE", "dropped", key=key, value=b"v")


def get_value(member: MemberProcess, key: str) -> bytes:
    return bytes(call_with_retry(member, RANGE, "UNAVAILABLE", key=key.encode()).kvs[0].value)


@pytest.mark.slow
def test_cluster_restarts_after_all_members_are_killed(
    new_member: NamedMemberFactory, kvorum: Path
) -> None:
    """On restart, the members find each other regardless of --initial-cluster."""
    cluster = start_cluster([new_member(name, kvorum) for name in "abc"])
    put_keys(cluster[0], 20)
    assert [get_value(member, "k0019") for member in cluster] == [b"v"] * 3
    assert get_learner_flags(cluster[1]) == THREE_VOTERS
    for member in cluster:
        member.kill()
        member.flags.append("--initial-cluster=z=http://127.0.0.1:1")
    start_members(cluster)
    put_keys(cluster[2], 5, prefix="again")
    assert_same_state(cluster)


@pytest.mark.parametrize("etcd_names", ["a", "ab"])
def test_kvorum_joins_etcd_cluster(
    new_member: NamedMemberFactory, etcd_binary: Path, kvorum: Path, etcd_names: str
) -> None:
    """A Kvorum member added to an etcd cluster catches up and serves requests."""
    members = start_cluster([new_member(name, etcd_binary) for name in etcd_names])
    put_keys(members[0], 50)
    kvorum_member = join_cluster(new_member("k", kvorum), members)
    kvorum_member.wait_ready()
    members.append(kvorum_member)
    assert_same_state(members)
    put_keys(kvorum_member, 20, prefix="ours")
    put_keys(members[0], 20, prefix="theirs")
    assert get_value(kvorum_member, "theirs0019") == b"v"
    assert_same_state(members)
    assert get_learner_flags(members[0])["k"] is False


def test_kvorum_joins_etcd_cluster_from_snapshot(
    new_member: NamedMemberFactory, etcd_binary: Path, kvorum: Path
) -> None:
    """The log is compacted (etcd 3.5 keeps 5,000 entries), so the new member gets a snapshot."""
    etcd_member = new_member("a", etcd_binary, "--snapshot-count=100").start()
    puts = [PUT.request(key=b"many%d" % number).SerializeToString() for number in range(5300)]
    with GrpcClient(etcd_member.endpoint) as client:
        for start in range(0, len(puts), 200):
            assert all(
                response.ok
                for response in client.call_concurrently(PUT.path, puts[start : start + 200])
            )
    kvorum_member = join_cluster(new_member("k", kvorum), [etcd_member])
    kvorum_member.wait_ready()
    assert_same_state([etcd_member, kvorum_member])
    assert any(line["msg"] == "applied snapshot" for line in kvorum_member.log_entries())
    kvorum_member.kill()
    kvorum_member.spawn()
    kvorum_member.wait_ready()
    put_keys(kvorum_member, 5, prefix="after")
    assert_same_state([etcd_member, kvorum_member])


def test_kvorum_joins_etcd_cluster_as_learner(
    new_member: NamedMemberFactory, etcd_binary: Path, kvorum: Path
) -> None:
    etcd_member = new_member("a", etcd_binary).start()
    put_keys(etcd_member, 10)
    kvorum_member = join_cluster(new_member("k", kvorum), [etcd_member], is_learner=True)
    assert get_learner_flags(etcd_member)["k"] is True
    promote_learner(kvorum_member, etcd_member)
    assert get_learner_flags(etcd_member) == {"a": False, "k": False}
    put_keys(kvorum_member, 5, prefix="voter")
    assert_same_state([etcd_member, kvorum_member])


def test_etcd_joins_mixed_cluster(
    new_member: NamedMemberFactory, etcd_binary: Path, kvorum: Path
) -> None:
    """etcd 3.5 can join a cluster that has included an etcd 3.5 member from the start."""
    cluster = start_cluster(
        [new_member("a", kvorum), new_member("b", etcd_binary), new_member("c", kvorum)]
    )
    put_keys(cluster[0], 50)
    etcd_member = join_cluster(new_member("d", etcd_binary), cluster)
    etcd_member.wait_ready()
    put_keys(etcd_member, 10, prefix="theirs")
    assert_same_state([*cluster, etcd_member])


def test_older_etcd_cannot_join_kvorum_only_cluster(
    new_member: NamedMemberFactory, etcd_binary: Path, kvorum: Path
) -> None:
    kvorum_member = new_member("a", kvorum).start()
    etcd_member = new_member("b", etcd_binary)
    add_member(etcd_member, [kvorum_member], is_learner=True)
    spawn_added_member(etcd_member, [kvorum_member])
    assert etcd_member.wait_exit() == 1
    assert etcd_member.log_entries()[-1]["error"] == "incompatible with current running cluster"


def test_kvorum_takes_over_etcd_data_dir(
    new_member: NamedMemberFactory, etcd_binary: Path, kvorum: Path
) -> None:
    """In a three-member cluster, Kvorum can take over the data directory of an etcd member that was
    killed."""
    cluster = start_cluster([new_member(name, etcd_binary) for name in "abc"])
    put_keys(cluster[0], 30)
    for member in cluster[:2]:
        member.kill()
        member.binary = kvorum
        member.spawn()
        member.wait_ready()
        put_keys(member, 10, prefix=member.name)
        assert_same_state(cluster)
    assert get_learner_flags(cluster[2]) == THREE_VOTERS


@pytest.mark.parametrize("written_by_etcd", [False, True])
def test_force_new_cluster_recovers_from_quorum_loss(
    new_member: NamedMemberFactory, etcd_binary: Path, kvorum: Path, written_by_etcd: bool
) -> None:
    """After a permanent loss of quorum, the surviving member keeps all acknowledged writes, and new
    members can join it."""
    binary = etcd_binary if written_by_etcd else kvorum
    cluster = start_cluster([new_member(name, binary) for name in "abc"])
    put_keys(cluster[0], 30)
    revision = assert_same_state(cluster)
    for member in cluster:
        member.kill()
    survivor = cluster[1]
    survivor.binary = kvorum
    survivor.flags.append("--force-new-cluster")
    survivor.start()
    assert get_learner_flags(survivor) == {"b": False}
    assert get_value(survivor, "k0029") == b"v"
    put_keys(survivor, 5, prefix="alone")
    survivor.flags.remove("--force-new-cluster")
    survivor.kill()
    survivor.start()
    assert get_learner_flags(survivor) == {"b": False}
    joiner = join_cluster(new_member("d", kvorum), [survivor])
    joiner.wait_ready()
    put_keys(joiner, 5, prefix="two")
    assert assert_same_state([survivor, joiner]) == revision + 10


@pytest.mark.slow
def test_cluster_bootstraps_through_discovery(new_member: NamedMemberFactory, kvorum: Path) -> None:
    """A Kvorum member acts as the discovery service for a new cluster."""
    service = new_member("service", kvorum).start()
    call_member(service, PUT, key=b"/_etcd/registry/tok/_config/size", value=b"3")
    flags = ("--discovery-token=tok", f"--discovery-endpoints={service.endpoint}")
    cluster = [new_member(name, kvorum, *flags) for name in "abc"]
    for member in cluster:
        member.initial_cluster = None
    start_members(cluster)
    put_keys(cluster[0], 5)
    assert_same_state(cluster)
    extra_member = new_member("d", kvorum, *flags)
    extra_member.initial_cluster = None
    extra_member.spawn()
    assert extra_member.wait_exit() == 1
    messages = [(line["level"], line["msg"]) for line in extra_member.log_entries()]
    assert ("warn", "failed to bootstrap; discovery token was already used") in messages
    assert "discovery: cluster is full" in extra_member.log_entries()[-1]["error"]


def test_force_new_cluster_promotes_surviving_learner(
    new_member: NamedMemberFactory, kvorum: Path
) -> None:
    """A learner that is the only survivor becomes a voter and keeps all acknowledged writes."""
    voter = new_member("a", kvorum).start()
    put_keys(voter, 10)
    survivor = join_cluster(new_member("k", kvorum), [voter], is_learner=True)
    assert get_learner_flags(voter)["k"] is True
    voter.kill()
    survivor.kill()
    survivor.flags.append("--force-new-cluster")
    survivor.start()
    assert get_learner_flags(survivor) == {"k": False}
    put_keys(survivor, 1, prefix="alone")
    assert get_value(survivor, "k0009") == b"v"


def read_stored_member_names(member: MemberProcess) -> list[str]:
    with open_database_readonly(member.database_path(), timeout=HANG_SECONDS) as database:
        chunks = database.view.chunks(Bucket.MEMBERS, 10)
        return [ClusterMember.from_json(value).name for chunk in chunks for _, value in chunk]


def test_force_new_cluster_removes_promoted_members_from_database(
    new_member: NamedMemberFactory, kvorum: Path
) -> None:
    """This test replaces etcd's TestForceNewCluster_MemberCount, which cannot read Kvorum's
    database format."""
    survivor = new_member("a", kvorum).start()
    cluster = [survivor]
    for name in "bc":
        cluster.append(join_cluster(new_member(name, kvorum), cluster, is_learner=True))
        promote_learner(cluster[-1], survivor)
    for member in cluster:
        member.kill()
    survivor.flags.append("--force-new-cluster")
    assert get_learner_flags(survivor.start()) == {"a": False}
    survivor.stop()
    assert read_stored_member_names(survivor) == ["a"]
