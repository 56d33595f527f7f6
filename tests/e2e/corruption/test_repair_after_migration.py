"""Tests repairing a member after it has been migrated from etcd, or while it is being downgraded
for a move back to etcd."""

from __future__ import annotations

from pathlib import Path

from harness.grpc_client import (
    PUT,
)
from harness.member_process import MemberFactory
from harness.operator_advice import (
    wait_for_fatal_error,
)
from harness.process_cluster import call_member
from harness.server_binaries import EtcdBinaries
from tests.e2e.corruption.corruption_helpers import (
    KEY_COUNT,
    make_key,
    start_populated_cluster,
)


def test_etcd_database_is_renamed_and_not_converted_twice(
    members: MemberFactory, kvorum: Path, etcd35: EtcdBinaries
) -> None:
    """A job that copies ``member/snap/db`` must fail, instead of saving outdated keys."""
    [member] = start_populated_cluster([members(etcd35.etcd)])
    member.stop()
    original = member.database_path().read_bytes()
    member.binary = kvorum
    call_member(member.start(), PUT, key=make_key(KEY_COUNT))
    assert not (member.snap_dir() / "db").exists()
    member.stop()
    (member.snap_dir() / "db").touch()  # as etcdutl does
    member.start().stop()
    assert not (member.snap_dir() / "db").exists()
    assert (member.snap_dir() / "db.old").read_bytes() == original
    member.database_path().unlink()
    member.spawn()
    assert "restore a backup" in wait_for_fatal_error(member)
