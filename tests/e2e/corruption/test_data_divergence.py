"""Tests that a member whose data differs from its peers' is detected and repaired, even if all of
its checksums are valid."""

from __future__ import annotations

import re
import shutil
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest

from harness.forkserver import run_cli_tool
from harness.grpc_client import (
    ALARM,
    COMPACT,
    LEASE_GRANT,
    MEMBER_LIST,
    MOVE_LEADER,
    PUT,
    RANGE,
    STATUS,
    TXN,
    GrpcClient,
    RpcFailedError,
    make_rpc_method,
)
from harness.member_process import MemberFactory, MemberProcess
from harness.operator_advice import run_suggested_command
from harness.polling import wait_for
from harness.process_cluster import (
    call_member,
    pause_members,
    sort_leader_first,
    start_members,
)
from harness.server_binaries import EtcdBinaries
from harness.wal_corruption import copy_sparse_directory
from kvorum._member.backend import Backend, Bucket
from kvorum._member.backend.lmdb_engine import open_lmdb
from kvorum._member.mvcc.revision import encode_rev_key
from kvorum._member.server.repair.datadir_manifest import DataDirManifest
from kvorum._wire.pb import authpb
from kvorum._wire.pb import etcdserverpb as pb
from tests.e2e.corruption.corruption_helpers import (
    KEY_COUNT,
    assert_same_data,
    get_doctor_findings,
    make_cas_txn,
    make_key,
    make_value,
    put_test_keys,
    start_populated_cluster,
)

USER_ADD, ROLE_ADD = (
    make_rpc_method("Auth", name, f"Auth{name}") for name in ("UserAdd", "RoleAdd")
)
OUTVOTED_MESSAGE = "differs from that of the majority"


def edit_database_and_restart(member: MemberProcess, edit: Callable[[Backend], None]) -> None:
    """Stop a member, edit its database, and start the member again."""
    member.stop()
    with closing(Backend(member.database_path())) as backend:
        edit(backend)
        backend.commit_now()
    member.clear_log()
    member.spawn()


def change_stored_value(backend: Backend) -> None:
    revision = encode_rev_key(7 + 2)
    record = backend.require_revision(revision)
    backend.put(Bucket.KEY, revision, record.replace(make_value(7), make_value(8)))


def rename_member(backend: Backend) -> None:
    id, row = next(row for row in backend.scan(Bucket.MEMBERS) if b'"m0"' in row[1])
    backend.put(Bucket.MEMBERS, id, row.replace(b'"m0"', b'"other"'))


TABLE_EDITS: dict[str, Callable[[Backend], None]] = {
    Bucket.KEY: change_stored_value,
    Bucket.LEASE: lambda backend: backend.delete(Bucket.LEASE, (5).to_bytes(8, "big")),
    Bucket.ALARM: lambda backend: backend.put(
        Bucket.ALARM, pb.AlarmMember(memberID=1, alarm=pb.NOSPACE).SerializeToString(), b""
    ),
    Bucket.CLUSTER: lambda backend: backend.put(
        Bucket.CLUSTER, b"downgrade", b'{"target-version":"3.6.0","enabled":true}'
    ),
    Bucket.MEMBERS: rename_member,
    Bucket.MEMBERS_REMOVED: lambda backend: backend.put(Bucket.MEMBERS_REMOVED, b"1", b"removed"),
    Bucket.AUTH: lambda backend: backend.put(Bucket.AUTH, b"authEnabled", b"\x01"),
    Bucket.AUTH_USERS: lambda backend: backend.put(
        Bucket.AUTH_USERS, b"user", authpb.User(name=b"user", roles=["root"]).SerializeToString()
    ),
    Bucket.AUTH_ROLES: lambda backend: backend.delete(Bucket.AUTH_ROLES, b"role"),
}


def wait_until_outvoted(member: MemberProcess, timeout: float = 60.0) -> None:
    wait_for(lambda: OUTVOTED_MESSAGE in member.log_text(), "the detection", timeout=timeout)


def wait_for_corrupt_alarm(member: MemberProcess) -> None:
    def has_alarm() -> bool:
        with suppress(RpcFailedError):
            return [alarm.alarm for alarm in call_member(member, ALARM).alarms] == [pb.CORRUPT]
        return False

    wait_for(has_alarm, "the alarm", interval=0.2)


def replace_after_alarm(intact: MemberProcess, victim: MemberProcess) -> None:
    """Run the command that resolves a CORRUPT alarm, and follow its output."""
    ctl = f"kvorumctl --endpoints={intact.endpoint}"
    output = run_suggested_command(f"`{ctl} member replace {victim.name}`")
    victim.kill()
    shutil.rmtree(victim.data_dir)
    victim.flags += re.findall(r"--initial-cluster\S+", output)
    victim.start()
    promote = [*ctl.split(), *output.split()[-3:]]
    wait_for(lambda: run_cli_tool(promote, {}).code == 0, "the promotion", interval=0.5)
    assert_same_data([intact, victim])


@pytest.mark.parametrize(
    ("flags", "finding"),
    [
        ("--corrupt-check-time=1s", "then hashes must match"),
        (
            "--feature-gates=CompactHashCheck=true --compact-hash-check-time=1s",
            "compaction hash mismatch",
        ),
    ],
    ids=["periodic", "compaction"],
)
def test_alarm_of_hash_check_is_resolved(
    members: MemberFactory, kvorum: Path, flags: str, finding: str
) -> None:
    cluster = [members(kvorum, name=f"m{number}") for number in range(3)]
    start_populated_cluster(cluster, "--self-check-interval=0", *flags.split())
    leader, _, victim = sort_leader_first(cluster)
    edit_database_and_restart(victim, change_stored_value)
    if "Compact" in flags:
        victim.wait_ready()
        call_member(victim, COMPACT, revision=KEY_COUNT, physical=True)
    wait_for_corrupt_alarm(leader)
    assert any(finding in member.log_text() for member in cluster)
    replace_after_alarm(leader, victim)


def test_member_that_skips_write_stops_within_ten_seconds(
    three_members: list[MemberProcess],
) -> None:
    victim = three_members[2]
    assert_same_data(three_members)
    edit_database_and_restart(victim, change_stored_value)
    victim.wait_ready()
    assert call_member(three_members[0], TXN, **make_cas_txn(7, b"new")).succeeded
    wait_until_outvoted(victim, timeout=10)
    assert_same_data(three_members)
    assert call_member(victim, RANGE, key=make_key(7)).kvs[0].value == b"new"
    assert ("replaced", victim.name) in get_doctor_findings(three_members)


def make_two_branch_txn(number: int) -> dict[str, Any]:
    """Return a transaction that writes one key in each branch, so that members reach the same
    revision even if they take different branches."""
    wrong_put = pb.RequestOp(request_put=pb.PutRequest(key=make_key(number), value=b"wrong"))
    return make_cas_txn(number, b"right") | {"failure": [wrong_put]}


def test_entries_applied_during_catch_up_are_compared(three_members: list[MemberProcess]) -> None:
    victim = three_members[2]
    assert_same_data(three_members)
    victim.stop()
    assert call_member(three_members[0], TXN, **make_two_branch_txn(7)).succeeded
    edit_database_and_restart(victim, change_stored_value)
    wait_until_outvoted(victim, timeout=10)
    assert_same_data(three_members)
    assert call_member(victim, RANGE, key=make_key(7)).kvs[0].value == b"right"


def test_leader_with_disputed_data_sends_no_snapshot(members: MemberFactory, kvorum: Path) -> None:
    """If the leader sent a snapshot, two of the three members would have the wrong data. They would
    then outvote the third member and cause it to discard the only correct database."""
    cluster = [members(kvorum, name=f"m{number}") for number in range(3)]
    flags = "--snapshot-count=20", "--snapshot-catchup-entries=5"
    diverged, intact, lagging = start_populated_cluster(cluster, *flags)
    lagging.stop()
    for _ in range(3):
        with GrpcClient(diverged.endpoint) as client:
            put_test_keys(client)
    call_member(diverged, COMPACT, revision=2, physical=True)
    intact.stop()

    def change_last_value(backend: Backend) -> None:
        revision = encode_rev_key(3 * KEY_COUNT + 7 + 2)
        record = backend.require_revision(revision)
        backend.put(Bucket.KEY, revision, record.replace(make_value(7), make_value(8)))

    edit_database_and_restart(diverged, change_last_value)
    intact.start()
    diverged.wait_ready()
    if sort_leader_first([diverged, intact])[0] is intact:
        call_member(intact, MOVE_LEADER, targetID=call_member(diverged, STATUS).header.member_id)
    assert call_member(intact, TXN, **make_two_branch_txn(7)).succeeded
    wait_for_corrupt_alarm(intact)
    lagging.spawn()
    wait_for(lambda: "own data is in doubt" in diverged.log_text(), "the refusal")
    assert "applied snapshot" not in lagging.log_text()


def test_member_detects_database_write_by_another_process(
    three_members: list[MemberProcess],
) -> None:
    victim = three_members[2]
    with open_lmdb(str(victim.database_path())) as env, env.begin(write=True) as txn:
        txn.put(b"anything", b"")
    wait_for(lambda: "changed by another program" in victim.log_text(), "the detection")
    assert_same_data(three_members)


def test_database_is_not_replaced_without_majority(members: MemberFactory, kvorum: Path) -> None:
    cluster = start_populated_cluster([members(kvorum, name=f"m{number}") for number in range(2)])
    edit_database_and_restart(cluster[1], TABLE_EDITS[Bucket.AUTH_USERS])

    wait_for_corrupt_alarm(cluster[0])
    for member in cluster:
        with pytest.raises(RpcFailedError, match="corrupt cluster"):
            call_member(member, RANGE, key=make_key(0))
        assert not list(member.snap_dir().glob("*.damaged"))
    assert "corrupt" in dict(get_doctor_findings(cluster))
    replace_after_alarm(*cluster)


def test_unresolved_divergence_persists_after_restart(members: MemberFactory, kvorum: Path) -> None:
    cluster = [members(kvorum, name=f"m{number}") for number in range(2)]
    intact, diverged = start_populated_cluster(cluster, "--self-check-interval=3s")
    edit_database_and_restart(diverged, change_stored_value)
    wait_for(lambda: DataDirManifest(diverged.data_dir / "member").data.disputed_with, "a scrub")
    diverged.stop()
    diverged.flags.append("--self-check-interval=24h")
    diverged.spawn()
    wait_for_corrupt_alarm(diverged)
    for member in (intact, diverged):
        with pytest.raises(RpcFailedError, match="corrupt cluster"):
            call_member(member, RANGE, key=make_key(7))


def test_members_migrated_from_etcd_3_5_are_not_reported_as_diverged(
    members: MemberFactory, kvorum: Path, etcd35: EtcdBinaries
) -> None:
    """Each member inherits its own copy of the member list from etcd, and different client URLs are
    missing from each copy. This must not be mistaken for divergence."""
    cluster = start_populated_cluster(
        [members(etcd35.etcd, name=f"m{number}") for number in range(3)]
    )
    for member in cluster:
        member.stop()
        member.binary = kvorum
        member.start()

    def are_member_lists_complete() -> bool:
        lists = [call_member(member, MEMBER_LIST).members for member in cluster]
        return all(entry.clientURLs for entries in lists for entry in entries)

    wait_for(are_member_lists_complete, "the client URLs of all members")
    cluster[1].stop()
    cluster[1].start()  # at startup, a member compares its data with its peers
    assert not any(OUTVOTED_MESSAGE in member.log_text() for member in cluster)


@pytest.mark.parametrize("repeats_term", [False, True])
@pytest.mark.parametrize("later_writes", [1, 60])
def test_rollback_of_majority_is_detected(
    three_members: list[MemberProcess], later_writes: int, repeats_term: bool
) -> None:
    """Only one member still has the lost writes. The rollback goes unnoticed while that member is
    down, and is detected once it comes back.

    If the rollback also erases an election, the next leader reuses the term number of the lost
    writes.
    """
    rolled_back, up_to_date, lagging = sort_leader_first(three_members)
    # Stop this member first, so that it misses any election triggered by the pause below.
    lagging.stop()
    with pause_members(rolled_back):
        copy_sparse_directory(rolled_back.data_dir, rolled_back.directory / "older")
    if repeats_term:
        target = call_member(up_to_date, STATUS).header.member_id
        call_member(sort_leader_first([rolled_back, up_to_date])[0], MOVE_LEADER, targetID=target)
    for _ in range(30):
        call_member(rolled_back, PUT, key=b"lost")
    assert_same_data([up_to_date])
    rolled_back.kill()
    up_to_date.stop()
    copy_sparse_directory(rolled_back.directory / "older", rolled_back.data_dir)
    start_members([rolled_back, lagging])
    for _ in range(later_writes):
        call_member(lagging, PUT, key=b"later")
    up_to_date.spawn()
    wait_for_corrupt_alarm(lagging)
    wait_for(
        lambda: DataDirManifest(lagging.data_dir / "member").data.forked_from,
        "a record of the fork",
    )
    # The leader's entries differ from those that `up_to_date` acknowledged, so `up_to_date` appears
    # to have lost its log. It must keep its files nevertheless.
    up_to_date.stop()
    up_to_date.clear_log()
    up_to_date.spawn()
    wait_for(lambda: "other members have different data" in up_to_date.log_text(), "the comparison")
    assert not list(up_to_date.data_dir.glob("**/*.damaged"))
    if later_writes == 1 and not repeats_term:  # the repair is the same in all cases
        replace_after_alarm(lagging, up_to_date)


def test_copy_of_diverged_database_does_not_outvote_intact_member(
    three_members: list[MemberProcess],
) -> None:
    receiver, intact, diverged = three_members
    assert_same_data(three_members)
    receiver.stop()
    intact.stop()
    receiver.database_path().unlink()
    edit_database_and_restart(diverged, TABLE_EDITS[Bucket.AUTH_USERS])
    wait_for(lambda: "serving peer traffic" in diverged.log_text(), "the start of the source")
    receiver.start()
    assert "replaced the damaged database" in receiver.log_text()
    intact.spawn()
    wait_for_corrupt_alarm(receiver)
    assert not list(intact.snap_dir().glob("*.damaged"))


@pytest.fixture(scope="module")
def scrubbing_cluster(module_members: MemberFactory, kvorum: Path) -> list[MemberProcess]:
    """A three-member cluster that runs frequent scrubs and has test data in its tables.

    The cluster consumes a third of a CPU core until all tests in this module have finished, so the
    test that needs it comes last.
    """
    cluster = [module_members(kvorum, name=f"m{number}") for number in range(3)]
    start_populated_cluster(cluster, "--self-check-interval=3s")
    call_member(cluster[0], USER_ADD, name="user", password="password")
    call_member(cluster[0], ROLE_ADD, name="role")
    call_member(cluster[0], LEASE_GRANT, ID=5, TTL=3600)
    return cluster


@pytest.mark.parametrize("table", TABLE_EDITS)
def test_member_with_modified_table_is_repaired(
    scrubbing_cluster: list[MemberProcess], table: str
) -> None:
    victim = scrubbing_cluster[2]
    assert_same_data(scrubbing_cluster)
    edit_database_and_restart(victim, TABLE_EDITS[table])
    wait_until_outvoted(victim)
    wait_for(lambda: "replaced the damaged database" in victim.log_text(), "the repair")
    assert_same_data(scrubbing_cluster)
    assert ("replaced", victim.name) in get_doctor_findings(scrubbing_cluster)
