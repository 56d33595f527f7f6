"""What members know of each other, asked of real ones."""

from __future__ import annotations

import pytest

from kvorum import Client, OutcomeUnknown
from kvorum.common.pb import insightpb as pb
from kvorum.sidecar.insight.members import RELEASE
from kvorum.testing import Cluster
from kvorum.testing.members import Factory
from kvorum.version import ETCD_VERSION
from tests.harness.wait import wait_for
from tests.integration.sidecar.insight.asking import ask, fill, reports

STATES = pb.MemberReport


def test_a_cluster_that_is_well(kvorum_factory: Factory) -> None:
    with kvorum_factory.cluster(unsafe_no_fsync=False) as cluster:
        leader = cluster.leader()
        Client(leader.endpoint).put("a", "b")
        asked = next(member for member in cluster.members if member is not leader)
        found = reports(asked)
    assert list(found) == ["m1", "m2", "m3"]
    for name, report in found.items():
        assert report.state == (STATES.LEADER if name == leader.name else STATES.FOLLOWER)
        assert not report.silence
        assert report.version == ETCD_VERSION
        assert report.release == RELEASE
        assert report.leader == found[leader.name].id
        assert 0 <= report.behind <= 2
        assert abs(report.clock_offset) < 1
        assert 0 < report.sync_p50 <= report.sync_p99
        assert 0 < report.db_size_in_use <= report.db_size < report.quota
        assert 0 < report.disk_free < report.disk_size
        assert report.memory > 1 << 20
        assert report.HasField("cpu")
        assert report.started <= report.last_heard
    assert found[asked.name].clock_offset == 0


def test_one_speaks_only_for_itself(kvorum_cluster: Cluster) -> None:
    asked = kvorum_cluster.members[1]
    found = ask(asked, "Members", pb.MembersRequest(local=True), pb.MembersResponse)
    assert [report.name for report in found.members] == [asked.name]


@pytest.mark.slow
def test_without_a_quorum_the_last_one_says_who_is_silent_and_why(kvorum_cluster: Cluster) -> None:
    left, killed, paused = kvorum_cluster.members
    before = reports(left)[killed.name].last_heard
    killed.kill()
    paused.pause()
    found = reports(left)
    assert found[killed.name].silence == "connection refused"
    assert found[paused.name].silence == "no response within 1 s"
    assert found[killed.name].last_heard >= before
    assert found[killed.name].client_urls == [killed.url]
    assert not found[left.name].silence
    wait_for(lambda: reports(left)[left.name].state == STATES.CANDIDATE, "lost leader")


@pytest.mark.slow
def test_a_slow_disk(kvorum_cluster: Cluster) -> None:
    slow = kvorum_cluster.members[2]
    slow.slow_disk(0.2)
    db = Client(kvorum_cluster.members[0].endpoint)

    def odd() -> pb.MemberReport | None:
        db.put("a", "b")
        report = reports(slow)[slow.name]
        return report if report.sync_p99 >= 0.18 else None

    assert wait_for(odd, "slow sync").sync_history[-1] >= 0.18


def test_a_disk_that_hangs_is_known_before_its_sync_ends(kvorum_factory: Factory) -> None:
    with kvorum_factory.member() as member:
        member.slow_disk(3000)
        with pytest.raises(OutcomeUnknown):
            Client(member.endpoint, timeout=0.5).put("a", "b")

        def hanging() -> pb.MemberReport | None:
            [report] = reports(member).values()
            return report if report.sync_p99 > 1 else None

        assert wait_for(hanging, "hanging disk").sync_p50 > 1


def test_alarms_stand_with_their_member(kvorum_factory: Factory) -> None:
    with kvorum_factory.member(quota_backend_bytes=1 << 20) as member:
        fill(Client(member.endpoint))
        [report] = reports(member).values()
        assert report.alarms == ["NOSPACE"]
        assert report.quota == 1 << 20
