"""Follows the checks of a start, a read or a write from the damage to the repair.

Each kind of damage passes all earlier checks.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from harness.forkserver import run_cli_tool
from harness.grpc_client import COMPACT, HASH_KV, PUT, RANGE, TXN, GrpcClient, RpcFailedError
from harness.member_process import MemberFactory, MemberProcess
from harness.polling import wait_for
from harness.process_cluster import call_member, call_with_retry, sort_leader_first
from harness.random_seeds import make_rng
from harness.wal_corruption import WalSegmentEditor, append_torn_record_at_eof
from kvorum._member.backend import INDEX_FILE_NAME
from kvorum._member.backend.integrity_check import SMALL_FILE_ROWS
from kvorum._member.backend.lmdb_engine import open_lmdb
from kvorum._member.mvcc.revision import encode_rev_key
from kvorum.client import Client
from tests.e2e.corruption.corruption_helpers import (
    KEY_COUNT,
    PAGE_BYTES,
    assert_same_data,
    find_record_pages,
    flip_bit_in_database,
    flip_index_bit,
    flush_key_index,
    hide_record,
    make_cas_txn,
    make_key,
    make_value,
    overwrite_database_bytes,
    put_test_keys,
    revert_lease_row,
    start_populated_cluster,
    write_and_flush,
)

REPLACED = "replaced the damaged database"


def start_with_outdated_row(member: MemberProcess) -> None:
    revert_lease_row(member)
    member.stop()


def start_with_damaged_row(member: MemberProcess) -> None:
    member.stop()
    assert flip_bit_in_database(member, b'"name":"m0"')


def start_without_record(member: MemberProcess, revision: int = 30) -> None:
    member.stop()
    with (
        open_lmdb(str(member.database_path()), max_dbs=1) as env,
        env.begin(env.open_db(b"key"), write=True) as txn,
    ):
        assert txn.delete(encode_rev_key(revision))


def start_without_last_record(member: MemberProcess) -> None:
    start_without_record(member, KEY_COUNT + 1)


def start_large_database_with_zeroed_page(member: MemberProcess) -> None:
    puts = [{"request_put": {"key": b"%d" % number}} for number in range(SMALL_FILE_ROWS)]
    call_member(member, TXN, success=puts)
    member.stop()
    for offset in find_record_pages(member, make_value(30)):
        overwrite_database_bytes(member, offset, bytes(PAGE_BYTES))


def start_with_damaged_index(member: MemberProcess) -> None:
    flush_key_index(member)
    flip_index_bit(member)
    member.stop()


def start_with_outdated_index(member: MemberProcess) -> None:
    index = member.snap_dir() / INDEX_FILE_NAME
    flush_key_index(member)
    member.stop()
    older = index.read_bytes()
    write_and_flush(member.start())
    member.stop()
    index.write_bytes(older)


def start_with_damaged_small_files(member: MemberProcess) -> None:
    member.stop()
    for path in (max(member.snap_dir().glob("*.snap")), member.data_dir / "member/manifest"):
        data = bytearray(path.read_bytes())
        data[len(data) // 2] ^= 1
        path.write_bytes(data)


def start_with_torn_log(member: MemberProcess) -> None:
    member.stop()
    append_torn_record_at_eof(WalSegmentEditor(member.wal_files()[-1], make_rng()))


def apply_with_damaged_record(member: MemberProcess) -> None:
    flush_key_index(member)
    assert flip_bit_in_database(member, make_value(30))
    assert call_member(member, TXN, **make_cas_txn(30, make_value(30))).succeeded


def compact_with_damaged_index(member: MemberProcess) -> None:
    call_member(member, PUT, key=make_key(30), value=make_value(30))
    flush_key_index(member)
    flip_index_bit(member)
    call_member(member, COMPACT, revision=KEY_COUNT + 2)


def hide_uncached_record(member: MemberProcess) -> None:
    flush_key_index(member)
    member.stop()
    hide_record(member.start())


def read_hidden_record(member: MemberProcess) -> None:
    hide_uncached_record(member)
    with pytest.raises(RpcFailedError, match="UNAVAILABLE"):
        call_member(member, RANGE, key=b"k", range_end=b"l")


def watch_hidden_record(member: MemberProcess) -> None:
    hide_uncached_record(member)
    with Client(member.endpoint) as db, db.watch(prefix="k", after=2) as changes:
        for revision in range(3, KEY_COUNT + 2):
            assert changes.wait(30).revision == revision


def back_up_hidden_record(member: MemberProcess) -> None:
    hide_uncached_record(member)
    save = ["snapshot", "save", str(member.directory / "backup.db")]
    assert run_cli_tool(["kvorumctl", f"--endpoints={member.endpoint}", *save], {}).code != 0


def hash_swapped_records(member: MemberProcess) -> None:
    flush_key_index(member)
    for offset, page in find_record_pages(member, make_value(30)).items():
        overwrite_database_bytes(member, offset + 16, page[18:20] + page[16:18])
    with pytest.raises(RpcFailedError):
        call_member(member, HASH_KV)


SCENARIOS: dict[Callable[[MemberProcess], None], tuple[str, ...]] = {
    start_with_outdated_row: ("the table lease has missing or outdated rows", REPLACED),
    start_with_damaged_row: ("a row of the table members", REPLACED),
    start_without_record: ("records are missing before revision 31", REPLACED),
    start_without_last_record: ("the newest records are missing", REPLACED),
    start_large_database_with_zeroed_page: ("is damaged: page ", REPLACED),
    start_with_damaged_index: ("the index does not match the database", "a wrong checksum"),
    start_with_outdated_index: ("the index does not belong to the database",),
    start_with_damaged_small_files: ("renamed to a broken snap file", "ignored a damaged manifest"),
    start_with_torn_log: ('"repaired"',),
    apply_with_damaged_record: ("replaced damaged records",),
    compact_with_damaged_index: ("a wrong checksum",),
    read_hidden_record: ("is in the index, but has no record", REPLACED),
    watch_hidden_record: ("records are missing before revision", REPLACED),
    back_up_hidden_record: ("missing or outdated rows", REPLACED),
    hash_swapped_records: ("has rows out of order", REPLACED),
}
"""What the member must log in each scenario."""


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_finding_is_repaired(
    members: MemberFactory, kvorum: Path, scenario: Callable[[MemberProcess], None]
) -> None:
    cluster = [members(kvorum, name=f"m{number}") for number in range(3)]
    start_populated_cluster(
        cluster,
        "--self-check-interval=0",  # a scrub would hide a broken check
        "--snapshot-count=20",
        f"--max-txn-ops={SMALL_FILE_ROWS}",
        "--max-txn-read-bytes=0",  # this check would read a record before the entry is applied
    )
    victim = sort_leader_first(cluster)[2]
    scenario(victim)
    if scenario.__name__.startswith("start"):
        victim.start()
    wait_for(lambda: all(text in victim.log_text() for text in SCENARIOS[scenario]), "the repair")
    assert_same_data(cluster)
    kvs = call_with_retry(victim, RANGE, key=b"k", range_end=b"l").kvs
    assert [kv.value for kv in kvs] == [make_value(number) for number in range(KEY_COUNT)]


def test_leader_repairs_the_snapshot_that_a_follower_rejects(
    members: MemberFactory, kvorum: Path
) -> None:
    cluster = [members(kvorum, name=f"m{number}") for number in range(3)]
    start_populated_cluster(cluster, "--snapshot-count=20", "--snapshot-catchup-entries=5")
    leader, _, lagging = sort_leader_first(cluster)
    lagging.stop()
    with GrpcClient(leader.endpoint) as client:
        for _ in range(3):
            put_test_keys(client)
    flush_key_index(leader)
    assert flip_bit_in_database(leader, make_value(30))
    lagging.start()
    assert "the received file is not a database" in lagging.log_text()
    assert_same_data(cluster)
