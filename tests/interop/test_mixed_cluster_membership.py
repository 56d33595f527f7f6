"""Test membership, leases and the cluster version in a mixed Kvorum and etcd 3.5 cluster."""

from __future__ import annotations

import http.client
import json

import grpc
import pytest

from harness.etcdctl_cluster_runner import ClusterEtcdctlRunner
from harness.etcdctl_runner import EtcdctlCommand, ctl_command
from harness.member_process import MemberProcess
from harness.polling import HANG_SECONDS, wait_for
from harness.process_cluster import assert_same_state, get_member_id, wait_for_promotion
from harness.server_binaries import EtcdBinaries
from kvorum._wire.pb import insightpb as pb


def fetch_versions(member: MemberProcess) -> dict[str, str]:
    """Return the versions that a member reports to its peers."""
    connection = http.client.HTTPConnection("127.0.0.1", member.peer_port, timeout=HANG_SECONDS)
    try:
        connection.request("GET", "/version")
        versions: dict[str, str] = json.loads(connection.getresponse().read())
    finally:
        connection.close()
    return versions


def wait_for_version(side: ClusterEtcdctlRunner, names: str, version: str) -> None:
    """Wait until the cluster version is `version`, and every Kvorum member reports it as its
    storage version too."""

    def is_version_reached() -> bool:
        versions = [fetch_versions(side.members[name]) for name in names]
        return all(v["etcdcluster"] == version == v.get("storage", version) for v in versions)

    wait_for(is_version_reached, f"version {version}")


def run_successfully(side: ClusterEtcdctlRunner, *steps: EtcdctlCommand) -> None:
    for step in steps:
        output = side.run_with_retry(step)
        assert output.code == 0, f"etcdctl {' '.join(step.args)}: {output.stderr}"


def test_leases_and_versions_work_with_kvorum_or_etcd_leader(
    mixed_cluster: ClusterEtcdctlRunner,
) -> None:
    wait_for_version(mixed_cluster, "abc", "3.5.0")
    for leader in "ab":
        mixed_cluster.make_leader(leader)
        run_successfully(
            mixed_cluster,
            ctl_command("lease", "grant", "100", save="lease"),
            ctl_command("@b", "put", "k", "v", "--lease={lease}"),
            *(
                ctl_command(f"@{name}", "lease", "keep-alive", "{lease}", "--once")
                for name in "abc"
            ),
        )
        outputs = [
            mixed_cluster.run_command(
                ctl_command(f"@{name}", "lease", "timetolive", "{lease}", "--keys")
            )[0].stdout
            for name in "abc"
        ]
        assert all("granted with TTL" in text and "keys([k])" in text for text in outputs), outputs
        run_successfully(mixed_cluster, ctl_command("@c", "lease", "revoke", "{lease}"))
        assert_same_state(mixed_cluster.members.values())
        wait_for_version(mixed_cluster, "abc", "3.5.0")


@pytest.mark.parametrize("leader", ["a", "b"])
def test_kvorum_and_etcd_members_join_and_leave(
    mixed_cluster: ClusterEtcdctlRunner, etcd35: EtcdBinaries, leader: str
) -> None:
    """The requests are sent to a follower, so that each promotion has to be forwarded from Kvorum
    to an etcd leader, or from etcd to a Kvorum leader."""
    mixed_cluster.make_leader(leader)
    for name, binary in {"d": etcd35.etcd, "e": mixed_cluster.binary}.items():
        follower = "@b" if leader == "a" else "@a"
        mixed_cluster.create_member(name, binary)
        add = ("member", "add", name, "--learner", f"--peer-urls={{{name}_url}}")
        run_successfully(mixed_cluster, ctl_command(follower, *add, save=name))
        # Wait for all members to apply the membership change. A new etcd member exits if the first
        # peer that it contacts does not know about it yet.
        assert_same_state(mixed_cluster.members.values())
        mixed_cluster.start_added_member(name)
        run_successfully(mixed_cluster, ctl_command(follower, "member", "promote", f"{{{name}}}"))
        wait_for_promotion(mixed_cluster.members[name])
        run_successfully(
            mixed_cluster,
            ctl_command(f"@{name}", "put", name, "votes"),
            ctl_command("@c", "member", "update", f"{{{name}}}", f"--peer-urls={{{name}_url}}"),
        )
        rejected = mixed_cluster.run_with_retry(
            ctl_command(follower, "member", "promote", f"{{{name}}}")
        )
        assert "can only promote a learner member" in rejected.stderr
        assert_same_state(mixed_cluster.members.values())
        run_successfully(mixed_cluster, ctl_command("@c", "member", "remove", f"{{{name}}}"))
        assert mixed_cluster.members[name].wait_exit() == 0
    member_lists = {
        mixed_cluster.run_command(ctl_command(f"@{name}", "member", "list"))[0].stdout
        for name in "abc"
    }
    assert len({tuple(sorted(text.splitlines())) for text in member_lists}) == 1


def test_cluster_version_rises_after_last_old_member_leaves(
    mixed_cluster: ClusterEtcdctlRunner,
) -> None:
    wait_for_version(mixed_cluster, "abc", "3.5.0")
    mixed_cluster.make_leader("a")
    mixed_cluster.saved_ids["b"] = f"{get_member_id(mixed_cluster.members['b']):x}"
    run_successfully(mixed_cluster, ctl_command("@a", "member", "remove", "{b}"))
    assert mixed_cluster.members["b"].wait_exit() == 0
    wait_for_version(mixed_cluster, "ac", "3.7.0")
    for name in "ac":
        mixed_cluster.members[name].stop()
    for name in "ac":
        mixed_cluster.members[name].spawn()
    mixed_cluster.wait_ready()
    wait_for_version(mixed_cluster, "ac", "3.7.0")
    run_successfully(mixed_cluster, ctl_command("@c", "put", "k", "v"))


def test_insight_reports_on_etcd_members(mixed_cluster: ClusterEtcdctlRunner) -> None:
    mixed_cluster.make_leader("a")
    run_successfully(mixed_cluster, ctl_command("@b", "put", "k", "v"))
    with grpc.insecure_channel(mixed_cluster.members["a"].endpoint) as channel:
        call = channel.unary_unary("/insightpb.Insight/Members")
        reports = pb.MembersResponse.FromString(call(b"", timeout=30)).members
    kvorum_report, etcd_report, _ = reports
    assert (etcd_report.name, etcd_report.release, etcd_report.silence) == ("b", "etcd", "")
    assert etcd_report.version.startswith("3.5.")
    assert etcd_report.state == pb.MemberReport.FOLLOWER
    assert etcd_report.behind <= 5
    assert abs(etcd_report.clock_offset) < 1
    assert kvorum_report.state == pb.MemberReport.LEADER
