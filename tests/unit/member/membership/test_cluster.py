from __future__ import annotations

import pytest

from kvorum.common import errors
from kvorum.common.types import MemberID
from kvorum.member.membership import ClusterMember, FutureVersion, RaftCluster
from tests.harness.buckets import DictBuckets


def member(number: int, **fields: object) -> ClusterMember:
    return ClusterMember(MemberID(number), (f"http://127.0.0.1:{number}",), **fields)  # type: ignore[arg-type]


@pytest.fixture
def buckets() -> DictBuckets:
    return DictBuckets()


@pytest.fixture
def cluster(buckets: DictBuckets) -> RaftCluster:
    return RaftCluster(7, MemberID(1), buckets)


def test_records_are_etcds_json(cluster: RaftCluster, buckets: DictBuckets) -> None:
    cluster.add(member(0xAB))
    assert buckets.data["members"] == {b"ab": b'{"id":171,"peerURLs":["http://127.0.0.1:171"]}'}
    cluster.set_attributes(MemberID(0xAB), "a<b>&\u2028", ["http://c"])
    assert buckets.data["members"][b"ab"] == (
        b'{"id":171,"peerURLs":["http://127.0.0.1:171"],'
        rb'"name":"a\u003cb\u003e\u0026\u2028","clientURLs":["http://c"]}'
    )


def test_a_restored_list_is_the_same(cluster: RaftCluster, buckets: DictBuckets) -> None:
    cluster.add(member(1, name="one"))
    cluster.add(member(2, is_learner=True))
    cluster.add(member(3))
    cluster.remove(MemberID(3))
    cluster.set_version("3.7.0")
    cluster.set_downgrade(True, "3.6.0")
    again = RaftCluster(7, MemberID(1), buckets)
    again.restore()
    assert again.members == cluster.members
    assert (again.removed, again.version, again.downgrade_target) == ({3}, "3.7.0", "3.6.0")
    assert (again.voters(), again.learners()) == ([1], [2])
    assert not again.is_learner()


@pytest.mark.parametrize(
    ("candidate", "refusal"),
    [
        (member(1), errors.MemberExist),
        (member(9), errors.MemberNotFound),
        (ClusterMember(MemberID(5), ("http://127.0.0.1:1",)), errors.PeerURLExist),
    ],
)
def test_what_may_not_be_added(
    cluster: RaftCluster, candidate: ClusterMember, refusal: type[errors.EtcdError]
) -> None:
    cluster.add(member(1))
    cluster.add(member(9))
    cluster.remove(MemberID(9))
    with pytest.raises(refusal):
        cluster.check_add(candidate)


def test_the_last_voter_stays(cluster: RaftCluster) -> None:
    """Nothing could be decided without it, its removal from every start on included."""
    for one in (member(1), member(2), member(3, is_learner=True)):
        cluster.add(one)
    cluster.check_remove(MemberID(2))
    cluster.remove(MemberID(2))
    cluster.check_remove(MemberID(3))
    with pytest.raises(errors.MemberNotEnoughStarted):
        cluster.check_remove(MemberID(1))


def test_attributes_of_a_removed_member_are_passed_over(cluster: RaftCluster) -> None:
    cluster.add(member(1))
    cluster.remove(MemberID(1))
    cluster.set_attributes(MemberID(1), "late", [])
    assert cluster.members == {}
    cluster.set_attributes(MemberID(2), "never added", [])
    assert cluster.members == {}


@pytest.mark.parametrize("data", [b"[]", b"{}", b'{"id":"x"}'])
def test_a_broken_record_is_refused(data: bytes) -> None:
    with pytest.raises(ValueError, match="not a member record"):
        ClusterMember.from_json(data)


def test_what_is_restored_replaces_what_was_known(
    cluster: RaftCluster, buckets: DictBuckets
) -> None:
    """As it does when the leader has sent its database."""
    cluster.add(member(1))
    cluster.add(member(2))
    cluster.remove(MemberID(2))
    cluster.set_version("3.7.0")
    cluster.set_downgrade(True, "3.6.0")
    other = DictBuckets()
    other.put("members", b"3", member(3).to_json())
    cluster._backend = other
    cluster.restore()
    assert (set(cluster.members), cluster.removed) == ({3}, set())
    assert (cluster.version, cluster.downgrade_target) == ("", "")


@pytest.mark.parametrize("version", ["3.8.0", "4.0.0", "3.7", "", "not_decided"])
def test_a_version_that_this_member_does_not_know(
    cluster: RaftCluster, buckets: DictBuckets, version: str
) -> None:
    with pytest.raises(FutureVersion, match="supports only versions up to"):
        cluster.set_version(version)
    assert cluster.version == ""
    if version:
        buckets.put("cluster", b"clusterVersion", version.encode())
        with pytest.raises(FutureVersion):
            cluster.restore()
