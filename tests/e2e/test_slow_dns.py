"""Tests of clusters whose peer URLs take longer to resolve than an attempt to connect may take."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from harness.certificates import CertificateAuthority
from harness.grpc_client import MEMBER_ADD, PUT
from harness.member_process import MemberFactory, MemberProcess
from harness.process_cluster import (
    assert_same_state,
    call_member,
    call_with_retry,
    sort_leader_first,
    start_members,
    wait_for_cluster_version,
)
from harness.slow_dns import make_slow_dns_env

pytestmark = pytest.mark.slow


def get_named_url(member: MemberProcess) -> str:
    return f"{member.peer_scheme}://{member.name}.test:{member.peer_port}"


def use_names(cluster: list[MemberProcess], env: dict[str, str]) -> None:
    for member in cluster:
        member.env |= env
        member.flags.append(f"--initial-advertise-peer-urls={get_named_url(member)}")
        member.initial_cluster = ",".join(f"{m.name}={get_named_url(m)}" for m in cluster)


def test_member_rejoins_unless_its_log_is_outdated(
    members: MemberFactory, kvorum: Path, tmp_path: Path
) -> None:
    first, second = cluster = [members(kvorum, name=name) for name in "ab"]
    use_names(cluster, make_slow_dns_env(tmp_path, 0))
    start_members(cluster)
    second.kill()
    shutil.copytree(second.data_dir, tmp_path / "old")

    second.env |= make_slow_dns_env(tmp_path, 2.5)
    second.start()
    call_member(second, PUT, key=b"a")
    assert f"the DNS lookup of {first.name}.test took" in second.log_text()

    second.kill()
    shutil.rmtree(second.data_dir)
    second.spawn()
    assert second.wait_exit(timeout=60) != 0
    assert "has already been bootstrapped" in second.log_text()

    shutil.rmtree(second.data_dir)
    (tmp_path / "old").rename(second.data_dir)
    second.clear_log()
    second.spawn()
    assert second.wait_exit(timeout=60) != 0
    assert "this member" in second.log_tail()
    assert "serving peer traffic" not in second.log_text()


def test_dead_name_blocks_neither_start_nor_stop(
    members: MemberFactory, kvorum: Path, tmp_path: Path
) -> None:
    *running, _ = cluster = [members(kvorum, name=name) for name in ("a", "b", "dead")]
    use_names(cluster, make_slow_dns_env(tmp_path, 0))
    start_members(running)
    running[0].stop()
    running[0].start()


@pytest.mark.parametrize("scheme", ["http", "https"])
def test_cluster_forms_and_sends_snapshot_to_new_member(
    members: MemberFactory, kvorum: Path, tmp_path: Path, scheme: str
) -> None:
    *founders, new = cluster = [members(kvorum, name=name) for name in "abc"]
    ca, env = CertificateAuthority(tmp_path / "tls"), make_slow_dns_env(tmp_path, 5.01)
    for member in cluster:
        member.flags += ["--snapshot-count=5", "--snapshot-catchup-entries=1"]
        if scheme == "https":
            member.enable_peer_tls(
                ca.issue(member.name, ["dead.test", f"{member.name}.test"]), ca.ca_file
            )
    use_names(cluster, env)
    use_names(founders, env)
    start_members(founders)
    leader, follower = sort_leader_first(founders)
    wait_for_cluster_version(leader)
    call_with_retry(leader, MEMBER_ADD, "unhealthy", peerURLs=[get_named_url(new)])
    for _ in range(150):
        call_member(follower, PUT, key=b"a")
    new.flags.append("--initial-cluster-state=existing")
    new.start(timeout=60)
    assert_same_state(cluster)
    assert "sent database snapshot" in leader.log_text() + follower.log_text()
    assert not any("high clock drift" in member.log_text() for member in cluster)
