"""Tests that Kvorum's own checkpoints never shorten a lease that etcd renews, however they reach
etcd, and also after Kvorum has taken over again."""

from __future__ import annotations

import subprocess
import time
from pathlib import Path

import pytest

from harness.async_runner import poll_until, run_async
from harness.embedded_member import run_member_with_config
from harness.grpc_client import LEASE_GRANT, LEASE_TTL, PUT, STATUS
from harness.lease_checkpoints import age_and_checkpoint_lease
from harness.member_process import KVORUM_BINARY, MemberFactory, MemberProcess
from harness.process_cluster import (
    assert_same_state,
    call_member,
    call_with_retry,
    join_cluster,
    move_leader,
    wait_for_storage_version,
)
from harness.server_binaries import EtcdBinaries
from kvorum._member.config import make_config

pytestmark = [pytest.mark.slow, pytest.mark.etcd]

LEASE = 7
TTL = 86_400
CHECKPOINT = 3600


def run_tool(*command: object) -> None:
    subprocess.run(list(map(str, command)), check=True, capture_output=True)


def read_ttl(member: MemberProcess) -> int:
    return int(call_with_retry(member, LEASE_TTL, "UNAVAILABLE", ID=LEASE).TTL)


def renew(member: MemberProcess, etcd: EtcdBinaries) -> float:
    """Return the time until which the lease must now last."""
    deadline = time.monotonic() + TTL
    run_tool(etcd.etcdctl, f"--endpoints={member.endpoint}", "lease", "keep-alive", "--once", LEASE)
    assert_lasts(member, deadline)
    return deadline


def assert_lasts(member: MemberProcess, deadline: float) -> None:
    assert read_ttl(member) + 1 >= deadline - time.monotonic()


def migrate_to_etcd(member: MemberProcess, etcd: EtcdBinaries) -> None:
    member.stop()
    kvorumutl = KVORUM_BINARY.with_name("kvorumutl")
    run_tool(kvorumutl, "migrate", "--to-etcd", f"--data-dir={member.data_dir}")
    member.binary = etcd.etcd
    member.start()


def migrate_to_kvorum(member: MemberProcess) -> None:
    member.stop()
    member.binary = KVORUM_BINARY
    member.start()


@pytest.fixture
def member(members: MemberFactory, kvorum: Path) -> MemberProcess:
    """A stopped member with default settings, whose lease has a checkpoint."""
    member = members(kvorum, name="a")
    flags = (flag.removeprefix("--").partition("=") for flag in member.build_command()[1:])
    config = make_config(**{name.replace("-", "_"): value for name, _, value in flags})

    async def write_checkpoint() -> None:
        async with run_member_with_config(config) as (embedded, client):
            await poll_until(lambda: bool(embedded.server.state.cluster.version))
            await client.call(LEASE_GRANT, ID=LEASE, TTL=TTL)
            await age_and_checkpoint_lease(embedded.server, LEASE, TTL - CHECKPOINT)

    run_async(write_checkpoint())
    return member


@pytest.mark.parametrize("by_snapshot", [False, True], ids=["log", "snapshot"])
def test_etcd_joins_and_leads(
    member: MemberProcess, members: MemberFactory, etcd37: EtcdBinaries, by_snapshot: bool
) -> None:
    if by_snapshot:
        member.flags += ["--snapshot-count=5", "--snapshot-catchup-entries=1"]
    member.start()
    assert read_ttl(member) <= CHECKPOINT + 1
    for _ in range(20):
        call_member(member, PUT, key=b"key", lease=LEASE)
    joined = join_cluster(members(etcd37.etcd, name="b"), [member])
    move_leader([member, joined], joined)
    assert ("restored mvcc store" in joined.log_text()) == by_snapshot
    deadline = renew(joined, etcd37)
    assert_same_state([member, joined])
    move_leader([member, joined], member)
    migrate_to_kvorum(joined)
    assert_lasts(member, deadline)


def test_etcd_replaces_member_in_place(member: MemberProcess, etcd37: EtcdBinaries) -> None:
    wait_for_storage_version(member.start())
    migrate_to_etcd(member, etcd37)
    deadline = renew(member, etcd37)
    migrate_to_kvorum(member)
    assert_lasts(member, deadline)


@pytest.mark.parametrize("release", ["etcd35", "etcd37"])
def test_etcd_restores_snapshot(
    member: MemberProcess, members: MemberFactory, release: str, request: pytest.FixtureRequest
) -> None:
    """The restored cluster passes through the term in which the checkpoint was written."""
    etcd: EtcdBinaries = request.getfixturevalue(release)
    snapshot, restored = member.directory / "snapshot.db", members(etcd.etcd, name="b")
    term = call_member(member.start(), STATUS).raftTerm
    run_tool(etcd.etcdctl, f"--endpoints={member.endpoint}", "snapshot", "save", snapshot)
    run_tool(
        *(etcd.etcdutl, "snapshot", "restore", snapshot, f"--data-dir={restored.data_dir}"),
        *("--name=b", f"--initial-cluster=b={restored.peer_url}"),
        f"--initial-advertise-peer-urls={restored.peer_url}",
    )
    assert call_member(restored.start(), STATUS).raftTerm == term - 1
    deadline = renew(restored, etcd)
    migrate_to_kvorum(restored)
    wait_for_storage_version(restored)
    assert_lasts(restored, deadline)
