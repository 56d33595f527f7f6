from __future__ import annotations

import pytest

from harness.fake_backend import InMemoryBackend
from kvorum._common import errors
from kvorum._common.types import MemberID
from kvorum._member.membership import ClusterMember, RaftCluster, UnsupportedClusterVersionError


def make_member(number: int, **fields: object) -> ClusterMember:
    return ClusterMember(MemberID(number), (f"http://127.0.0.1:{number}",), **fields)


@pytest.fixture
def buckets() -> InMemoryBackend:
    return InMemoryBackend()


@pytest.fixture
def cluster(buckets: InMemoryBackend) -> RaftCluster:
    return RaftCluster(7, MemberID(1), buckets)


def test_member_records_match_etcd_json(cluster: RaftCluster, buckets: InMemoryBackend) -> None:
    cluster.add(make_member(0xAB))
    assert buckets.data["members"] == {b"ab": b'{"id":171,"peerURLs":["http://127.0.0.1:171"]}'}
    cluster.set_attributes(MemberID(0xAB), "a<b>&\u2028", ["http://c"])
    assert buckets.data["members"][b"ab"] == (
        b'{"id":171,"peerURLs":["http://127.0.0.1:171"],'
        rb'"name":"a\u003cb\u003e\u0026\u2028","clientURLs":["http://c"]}'
    )


def test_restore_loads_membership_and_versions(
    cluster: RaftCluster, buckets: InMemoryBackend
) -> None:
    cluster.add(make_member(1, name="one"))
    cluster.add(make_member(2, is_learner=True))
    cluster.add(make_member(3))
    cluster.remove(MemberID(3))
    cluster.set_version("3.7.0")
    cluster.set_downgrade(True, "3.6.0")
    restored = RaftCluster(7, MemberID(1), buckets)
    restored.restore()
    assert restored.members == cluster.members
    assert (restored.removed, restored.version, restored.downgrade_target) == (
        {3},
        "3.7.0",
        "3.6.0",
    )
    assert (restored.voters(), restored.learners()) == ([1], [2])
    assert not restored.is_learner()


@pytest.mark.parametrize(
    ("candidate", "error"),
    [
        (make_member(1), errors.MemberExist),
        (make_member(9), errors.MemberNotFound),
        (ClusterMember(MemberID(5), ("http://127.0.0.1:1",)), errors.PeerURLExist),
    ],
)
def test_add_rejects_duplicate_or_removed_member(
    cluster: RaftCluster, candidate: ClusterMember, error: type[errors.EtcdError]
) -> None:
    cluster.add(make_member(1))
    cluster.add(make_member(9))
    cluster.remove(MemberID(9))
    with pytest.raises(error):
        cluster.check_add(candidate)


def test_last_voter_cannot_be_removed(cluster: RaftCluster) -> None:
    """A cluster without voters could never commit anything. Restarting would not help, because the
    removal would be replayed from the log."""
    for member in (make_member(1), make_member(2), make_member(3, is_learner=True)):
        cluster.add(member)
    cluster.check_remove(MemberID(2))
    cluster.remove(MemberID(2))
    cluster.check_remove(MemberID(3))
    with pytest.raises(errors.MemberNotEnoughStarted):
        cluster.check_remove(MemberID(1))


def test_attributes_of_removed_member_are_ignored(cluster: RaftCluster) -> None:
    cluster.add(make_member(1))
    cluster.remove(MemberID(1))
    cluster.set_attributes(MemberID(1), "late", [])
    assert cluster.members == {}
    cluster.set_attributes(MemberID(2), "never added", [])
    assert cluster.members == {}


@pytest.mark.parametrize("data", [b"[]", b"{}", b'{"id":"x"}'])
def test_malformed_member_record_is_rejected(data: bytes) -> None:
    with pytest.raises(ValueError, match="not a member record"):
        ClusterMember.from_json(data)


def test_restore_replaces_previous_state(cluster: RaftCluster, buckets: InMemoryBackend) -> None:
    """This is what happens when a member receives the leader's database and reloads the membership
    from it."""
    cluster.add(make_member(1))
    cluster.add(make_member(2))
    cluster.remove(MemberID(2))
    cluster.set_version("3.7.0")
    cluster.set_downgrade(True, "3.6.0")
    other = InMemoryBackend()
    other.put("members", b"3", make_member(3).to_json())
    cluster._backend = other
    cluster.restore()
    assert (set(cluster.members), cluster.removed) == ({3}, set())
    assert (cluster.version, cluster.downgrade_target) == ("", "")


@pytest.mark.parametrize("version", ["3.8.0", "4.0.0", "3.7", "", "not_decided"])
def test_unsupported_cluster_version_is_rejected(
    cluster: RaftCluster, buckets: InMemoryBackend, version: str
) -> None:
    with pytest.raises(UnsupportedClusterVersionError, match="supports only versions up to"):
        cluster.set_version(version)
    assert cluster.version == ""
    if version:
        buckets.put("cluster", b"clusterVersion", version.encode())
        with pytest.raises(UnsupportedClusterVersionError):
            cluster.restore()
