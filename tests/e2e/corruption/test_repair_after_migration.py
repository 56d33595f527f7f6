"""Tests repairing a member after it has been migrated from etcd, or while it is being downgraded
for a move back to etcd."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from kvorum.pb import etcdserverpb as pb
from tests.e2e.corruption.corruption_helpers import (
    KEY_COUNT,
    assert_same_data,
    flip_bit_in_database,
    flush_key_index,
    make_key,
    make_value,
    put_test_keys,
    run_suggested_command,
    start_populated_cluster,
    wait_for_fatal_error,
)
from tests.harness.forkserver import run_cli_tool
from tests.harness.grpc_client import (
    COMPACT,
    DELETE_RANGE,
    DOWNGRADE,
    PUT,
    RANGE,
    STATUS,
    TXN,
    GrpcClient,
    RpcFailedError,
)
from tests.harness.member_process import MemberFactory, MemberProcess
from tests.harness.polling import wait_for
from tests.harness.process_cluster import call_member
from tests.harness.server_binaries import EtcdBinaries


def restore_only_database_into_etcd(source: MemberProcess, member: MemberProcess) -> None:
    """Set up an etcd member with a restored database and a brand-new WAL. Unlike a WAL created by a
    restore, this WAL appears to contain the cluster's entire history."""
    backup = str(source.directory / "backup.db")
    save = ["kvorumctl", f"--endpoints={source.endpoint}", "snapshot", "save", backup]
    restore = ["kvorumutl", "snapshot", "restore", backup, f"--data-dir={member.data_dir}"]
    restore += [
        f"--name={member.name}",
        f"--initial-cluster={member.name}={member.peer_url}",
        f"--initial-advertise-peer-urls={member.peer_url}",
    ]
    assert run_cli_tool(save, {}).code == run_cli_tool([*restore, "--to-etcd"], {}).code == 0
    restored = member.data_dir.rename(member.directory / "restored")
    member.start().stop()
    shutil.copy(restored / "member/snap/db", member.snap_dir())


def test_etcd_database_is_not_converted_twice(
    members: MemberFactory, kvorum: Path, etcd35: EtcdBinaries
) -> None:
    [member] = start_populated_cluster([members(etcd35.etcd)])
    member.stop()
    member.binary = kvorum
    member.flags.append("--snapshot-count=10")
    with GrpcClient(member.start().endpoint) as client:
        for number in range(KEY_COUNT, 2 * KEY_COUNT):
            client.call(PUT, key=make_key(number))
    member.stop()
    member.database_path().unlink()
    assert_same_data([member.start()], 2 * KEY_COUNT)


def test_rebuild_missing_etcd_data_is_rolled_back(
    members: MemberFactory, kvorum: Path, etcd35: EtcdBinaries
) -> None:
    """Nothing in etcd's data directory shows that its database came from a backup."""
    [source], member = start_populated_cluster([members(kvorum)]), members(etcd35.etcd)
    restore_only_database_into_etcd(source, member)
    member.start().stop()
    member.binary = kvorum
    flush_key_index(member.start())
    assert flip_bit_in_database(member, make_value(7))
    with pytest.raises(RpcFailedError):
        call_member(member, RANGE, key=make_key(7))
    run_suggested_command(wait_for_fatal_error(member))
    assert "undid a rebuild" in member.log_text()
    assert_same_data([member.start()], KEY_COUNT - 1)


def create_key_if_missing(member: MemberProcess, content: bytes) -> None:
    put = pb.RequestOp(request_put=pb.PutRequest(key=make_key(0), value=content))
    call_member(member, TXN, compare=[pb.Compare(key=make_key(0), target="CREATE")], success=[put])


@pytest.mark.parametrize("is_overwritten", [False, True])
def test_rebuild_with_correct_revision_but_wrong_values_is_rolled_back(
    members: MemberFactory, kvorum: Path, etcd35: EtcdBinaries, is_overwritten: bool
) -> None:
    """The key came from the backup, so replaying the WAL does not recreate it. A create-if-missing
    transaction that failed the first time would therefore succeed during the replay and write the
    wrong value."""
    source, member = members(kvorum).start(), members(etcd35.etcd)
    create_key_if_missing(source, b"original")
    restore_only_database_into_etcd(source, member)
    create_key_if_missing(member.start(), b"never written")
    if is_overwritten:
        call_member(member, PUT, key=make_key(0))
    member.stop()
    member.binary = kvorum
    member.start().stop()
    member.database_path().unlink()
    member.spawn()
    assert "restore a backup" in wait_for_fatal_error(member)


def test_rebuild_reproduces_etcd_compaction(
    members: MemberFactory, kvorum: Path, etcd35: EtcdBinaries
) -> None:
    [member] = start_populated_cluster([members(etcd35.etcd)])
    call_member(member, PUT, key=make_key(1))
    deleted = call_member(member, DELETE_RANGE, key=make_key(2))
    call_member(member, COMPACT, revision=deleted.header.revision, physical=True)
    call_member(member, PUT, key=make_key(1), value=b"again")
    member.stop()
    member.binary = kvorum
    member.start().stop()
    member.database_path().unlink()
    assert_same_data([member.start()], KEY_COUNT - 1)


def test_member_is_replaced_during_downgrade(three_members: list[MemberProcess]) -> None:
    wait_for(
        lambda: call_member(three_members[0], STATUS).storageVersion == "3.7.0",
        "the cluster's version",
    )
    call_member(three_members[0], DOWNGRADE, action="ENABLE", version="3.6")
    victim = three_members[2]
    victim.stop()
    shutil.rmtree(victim.wal_files()[0].parent)
    victim.start(timeout=60)
    assert_same_data(three_members)


def test_wal_ending_before_migration_is_not_replayed(
    members: MemberFactory, kvorum: Path, etcd35: EtcdBinaries
) -> None:
    """If the database were rebuilt from this WAL, the missing data would go unnoticed until new
    writes reached the log index at which the member was migrated."""
    member = members(etcd35.etcd).start()
    older = member.wal_files()[0].read_bytes()
    with GrpcClient(member.endpoint) as client:
        put_test_keys(client)
    member.stop()
    member.binary = kvorum
    member.start().stop()
    member.wal_files()[0].write_bytes(older)
    member.database_path().unlink()
    member.spawn()
    assert "To continue, restore a backup" in wait_for_fatal_error(member)
