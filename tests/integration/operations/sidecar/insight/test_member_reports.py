"""Tests for the status reports that real members return about themselves and their peers."""

from __future__ import annotations

import pytest

from harness.polling import wait_for
from kvorum import Client, OutcomeUnknown
from kvorum._operations.sidecar.insight.handlers.member_status import RELEASE
from kvorum._wire.pb import insightpb as pb
from kvorum.testing import Cluster
from kvorum.testing.members import Factory
from kvorum.version import ETCD_VERSION
from tests.integration.operations.sidecar.insight.blocking_insight_client import (
    call_insight,
    fetch_member_reports,
    fill_database,
)

pytestmark = pytest.mark.realtime

MemberState = pb.MemberReport


def test_healthy_cluster_has_complete_reports(kvorum_factory: Factory) -> None:
    with kvorum_factory.cluster(unsafe_no_fsync=False) as cluster:
        leader = cluster.leader()
        Client(leader.endpoint).put("a", "b")
        queried = next(member for member in cluster.members if member is not leader)
        by_name = fetch_member_reports(queried)
    assert list(by_name) == ["m1", "m2", "m3"]
    for name, report in by_name.items():
        assert report.state == (MemberState.LEADER if name == leader.name else MemberState.FOLLOWER)
        assert not report.silence
        assert report.version == ETCD_VERSION
        assert report.release == RELEASE
        assert report.leader == by_name[leader.name].id
        assert 0 <= report.behind <= 2
        assert abs(report.clock_offset) < 1
        assert 0 < report.sync_p50 <= report.sync_p99
        assert 0 < report.db_size_in_use <= report.db_size < report.quota
        assert 0 < report.disk_free < report.disk_size
        assert report.memory > 1 << 20
        assert report.HasField("cpu")
        assert report.HasField("disk_reads")
        assert report.started <= report.last_heard
    assert by_name[queried.name].clock_offset == 0


def test_local_request_returns_only_own_report(kvorum_cluster: Cluster) -> None:
    queried = kvorum_cluster.members[1]
    response = call_insight(queried, "Members", pb.MembersRequest(local=True), pb.MembersResponse)
    assert [report.name for report in response.members] == [queried.name]


@pytest.mark.slow
def test_survivor_without_quorum_reports_why_peers_are_unresponsive(
    kvorum_cluster: Cluster,
) -> None:
    survivor, killed, paused = kvorum_cluster.members
    before = fetch_member_reports(survivor)[killed.name].last_heard
    killed.kill()
    paused.pause()
    by_name = fetch_member_reports(survivor)
    assert by_name[killed.name].silence == "connection refused"
    assert by_name[killed.name].silence_cause == pb.MemberReport.REFUSED
    assert by_name[paused.name].silence == "no response within 1 s"
    assert by_name[killed.name].last_heard >= before
    assert by_name[killed.name].client_urls == [killed.url]
    assert not by_name[survivor.name].silence
    wait_for(
        lambda: fetch_member_reports(survivor)[survivor.name].state == MemberState.CANDIDATE,
        "loss of the leader",
    )


@pytest.mark.slow
def test_slow_disk_appears_in_sync_latency(kvorum_cluster: Cluster) -> None:
    slow = kvorum_cluster.members[2]
    slow.slow_disk(0.2)
    db = Client(kvorum_cluster.members[0].endpoint)

    def poll_slow_report() -> pb.MemberReport | None:
        db.put("a", "b")
        report = fetch_member_reports(slow)[slow.name]
        return report if report.sync_p99 >= 0.18 else None

    assert wait_for(poll_slow_report, "slow sync").sync_history[-1] >= 0.18


def test_stalled_disk_is_reported_before_sync_finishes(kvorum_factory: Factory) -> None:
    with kvorum_factory.member() as member, Client(member.endpoint, timeout=60) as db:
        db.revision()  # connecting may take longer than the write's timeout
        member.slow_disk(3000)
        with pytest.raises(OutcomeUnknown):
            db.with_options(timeout=0.5).put("a", "b")

        def poll_stalled_report() -> pb.MemberReport | None:
            [report] = fetch_member_reports(member).values()
            return report if report.sync_p99 > 1 else None

        assert wait_for(poll_stalled_report, "stalled disk").sync_p50 > 1


def test_alarms_appear_in_member_report(kvorum_factory: Factory) -> None:
    with kvorum_factory.member(quota_backend_bytes=1 << 20) as member:
        fill_database(Client(member.endpoint))
        [report] = fetch_member_reports(member).values()
        assert report.alarms == ["NOSPACE"]
        assert report.quota == 1 << 20
