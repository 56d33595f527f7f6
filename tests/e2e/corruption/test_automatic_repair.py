"""Tests that members use their peers to repair corrupt or lost data, and that a member without
peers reports any data that it cannot recover."""

from __future__ import annotations

import os
import random
import re
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing, suppress
from http.client import HTTPConnection
from pathlib import Path
from socket import create_connection
from typing import Any

import pytest

from harness.grpc_client import (
    DELETE_RANGE,
    HASH_KV,
    MEMBER_LIST,
    PUT,
    RANGE,
    TXN,
    GrpcClient,
    RpcFailedError,
    RpcMethod,
)
from harness.member_process import KVORUM_BINARY, MemberFactory, MemberProcess
from harness.operator_advice import (
    replace_as_advised,
    wait_for_fatal_error,
    wait_for_lost_log,
)
from harness.polling import HANG_SECONDS, wait_for
from harness.process_cluster import (
    call_member,
    call_with_retry,
    move_leader,
    sort_leader_first,
    start_cluster,
)
from harness.random_seeds import make_rng
from harness.wal_corruption import WalSegmentEditor
from kvorum._common.errors import AppliedButResponseCorrupt, Code, CorruptRecord
from kvorum._member.backend.integrity_check import SMALL_FILE_ROWS, is_small_file
from kvorum._member.mvcc.revision import REV_KEY_LEN, encode_rev_key
from kvorum.client import Client as KvorumClient
from kvorum.client.errors import Compacted
from tests.e2e.corruption.corruption_helpers import (
    KEY_COUNT,
    PAGE_BYTES,
    assert_same_data,
    find_record_pages,
    flip_bit_in_database,
    flush_key_index,
    make_value,
    overwrite_database_bytes,
    put_test_keys,
    start_member_with_lost_record,
    start_populated_cluster,
)


def test_corrupt_records_are_repaired_from_peers(three_members: list[MemberProcess]) -> None:
    victim = three_members[2]
    # Records written since the key index was last flushed are read at startup. Older records are
    # read on demand.
    victim.stop()
    assert flip_bit_in_database(victim, make_value(7))
    assert flip_bit_in_database(victim, make_value(30))
    # Corrupt a revision key, so that its record cannot be found.
    assert flip_bit_in_database(victim, (20).to_bytes(8, "big") + b"_" + bytes(8))
    victim.start()
    with GrpcClient(victim.endpoint) as client:
        for number in range(KEY_COUNT):
            [kv] = client.call(RANGE, key=b"k%03d" % number, serializable=True).kvs
            assert kv.value == make_value(number)
    assert_same_data(three_members)
    assert "is damaged: the record of revision" in victim.log_text()


def test_watch_receives_repaired_records(three_members: list[MemberProcess]) -> None:
    victim = three_members[2]
    call_member(victim, PUT, key=b"last")  # the last record is always read at startup
    flush_key_index(victim)
    victim.stop()
    for number in range(1, KEY_COUNT, 2):
        assert flip_bit_in_database(victim, make_value(number))
    victim.start()
    with KvorumClient(victim.endpoint) as db:
        db.put("new", "")  # This key stays in memory, whereas the other keys are on disk.
        with db.watch(prefix="k", after=2) as changes:
            entries = [changes.wait(HANG_SECONDS).entry for _ in range(1, KEY_COUNT)]
    assert [entry.value for entry in entries if entry] == [
        make_value(number) for number in range(1, KEY_COUNT)
    ]
    assert b"\nkvorum_damaged_records_repaired_total 30\n" in victim.http_get("/metrics")[1]
    doctor = [KVORUM_BINARY.with_name("kvorumctl"), f"--endpoints={victim.endpoint}", "doctor"]
    output = subprocess.run(doctor, capture_output=True, text=True, check=False).stdout
    assert "m2's disk damages data. 30 records were repaired" in " ".join(output.split()), output


def zero_file(path: Path) -> None:
    path.write_bytes(bytes(path.stat().st_size))


def truncate_to_half(path: Path) -> None:
    os.truncate(path, path.stat().st_size // 2)


def truncate_to_nothing(path: Path) -> None:
    os.truncate(path, 0)


def flip_bit_in_each_page(path: Path) -> None:
    """Flip a bit in every page except the two meta pages. This also affects the pages that LMDB
    uses internally."""
    data = bytearray(path.read_bytes())
    for page in range(8192, len(data), 4096):
        data[page + random.randrange(4096)] ^= 1 << random.randrange(8)
    path.write_bytes(data)


@pytest.mark.parametrize(
    ("corrupt", "finding"),
    [
        (Path.unlink, "is missing or empty"),
        (zero_file, "does not start like an LMDB file"),
        (truncate_to_half, "is damaged"),
        (flip_bit_in_each_page, ""),
    ],
)
def test_lost_database_is_fetched_from_peer(
    three_members: list[MemberProcess], corrupt: Callable[[Path], None], finding: str
) -> None:
    victim = three_members[2]
    victim.stop()
    with GrpcClient(three_members[0].endpoint) as client:
        client.call(PUT, key=b"later", value=b"")  # make the victim's log fall behind too
    corrupt(victim.database_path())
    victim.start()
    assert_same_data(three_members)
    victim.stop()
    victim.start()
    assert_same_data(three_members)
    assert finding in victim.log_text()


def corrupt_last_value(path: Path) -> None:
    data = path.read_bytes()
    assert make_value(KEY_COUNT - 1) in data
    path.write_bytes(data.replace(make_value(KEY_COUNT - 1), b"!" + make_value(KEY_COUNT - 1)[1:]))


def is_port_listening(port: int) -> bool:
    with suppress(ConnectionRefusedError), closing(create_connection(("127.0.0.1", port))):
        return True
    return False


@pytest.mark.parametrize("corrupt", [truncate_to_half, corrupt_last_value])
def test_repair_does_not_use_lagging_member(
    members: MemberFactory, kvorum: Path, corrupt: Callable[[Path], None]
) -> None:
    lagging, other, victim = cluster = [
        members(kvorum, name=f"m{number}", flags=["--snapshot-count=10"]) for number in range(3)
    ]
    start_cluster(cluster)
    lagging.stop()
    with GrpcClient(other.endpoint) as client:
        put_test_keys(client)
    with GrpcClient(victim.endpoint) as client:
        client.call(RANGE, key=b"k")  # a linearizable read waits for all writes
    victim.stop()
    other.stop()
    corrupt(victim.database_path())
    lagging.spawn()
    wait_for(lambda: is_port_listening(lagging.peer_port), "the lagging member")
    victim.spawn()
    wait_for(lambda: "ends before this member's log" in victim.log_text(), "the refusal")
    other.start()
    victim.wait_ready()
    assert_same_data(cluster)


def get_last_wal_segment(member: MemberProcess) -> Path:
    return member.wal_files()[-1]


def flip_bit_in_wal_entry(member: MemberProcess) -> None:
    log = WalSegmentEditor(get_last_wal_segment(member), make_rng())
    log.flip_bit(log.get_entry_frames()[30].end - 16)


def delete_wal(member: MemberProcess) -> None:
    for path in member.wal_files():
        path.unlink()


def truncate_wal(member: MemberProcess) -> None:
    """Remove entries from the end of the WAL, as if they had never been written."""
    log = WalSegmentEditor(get_last_wal_segment(member), make_rng())
    log.truncate(log.get_entry_frames()[40].start)


def change_wal_record_type(member: MemberProcess) -> None:
    """Change the record type of the last entry to "hard state". The checksum stays valid, because
    it does not cover the type."""
    log = WalSegmentEditor(get_last_wal_segment(member), make_rng())
    offset = log.get_entry_frames()[-1].start + 9
    with log.path.open("r+b") as file:
        file.seek(offset)
        assert file.read(1) == b"\x02"
        log.write(offset, b"\x03")


def truncate_wal_and_delete_database(member: MemberProcess) -> None:
    """Truncate the WAL and delete the database, so that only peers can detect the loss."""
    truncate_wal(member)
    member.database_path().unlink()


def empty_wal_and_delete_database(member: MemberProcess) -> None:
    """Remove all WAL entries and delete the database, so that the member appears to have been
    interrupted during its first startup."""
    log = WalSegmentEditor(get_last_wal_segment(member), make_rng())
    log.truncate(log.get_entry_frames()[0].start)
    member.database_path().unlink()


@pytest.mark.parametrize(
    "corrupt", [truncate_wal_and_delete_database, empty_wal_and_delete_database]
)
def test_fetched_database_covers_lost_wal_entries(
    three_members: list[MemberProcess], corrupt: Callable[[MemberProcess], None]
) -> None:
    """A database cannot cover a lost vote, so the member misses the last election."""
    *others, victim = three_members
    victim.stop()
    move_leader(others, sort_leader_first(others)[1])
    victim.start()
    assert_same_data(three_members)
    victim.stop()
    corrupt(victim)
    victim.start()
    assert_same_data(three_members)


@pytest.mark.parametrize(
    ("corrupt", "finding"),
    [
        (flip_bit_in_wal_entry, "has checksum"),
        (delete_wal, "there is no log"),
        (truncate_wal, "the log was truncated"),
        (change_wal_record_type, ""),
    ],
)
def test_member_with_lost_wal_is_replaced_as_advised(
    three_members: list[MemberProcess], corrupt: Callable[[MemberProcess], None], finding: str
) -> None:
    """The member gets a new ID, because it may have forgotten how it voted and which entries it
    acknowledged."""
    victim = three_members[2]
    with GrpcClient(three_members[0].endpoint) as client:
        old_ids = {member.ID for member in client.call(MEMBER_LIST).members}
    victim.stop()
    corrupt(victim)
    victim.spawn()
    message = wait_for_lost_log(victim)
    assert finding in message
    assert {member.ID for member in call_member(three_members[0], MEMBER_LIST).members} == old_ids
    replace_as_advised(victim, message)
    victim.start()
    with GrpcClient(three_members[0].endpoint) as client:

        def has_three_voters() -> bool:
            members = client.call(MEMBER_LIST).members
            return len(members) == 3 and not any(member.isLearner for member in members)

        wait_for(has_three_voters, "three voters")
        assert len(old_ids & {member.ID for member in client.call(MEMBER_LIST).members}) == 2
    assert_same_data(three_members)


@pytest.mark.parametrize("corrupt", [Path.unlink, truncate_to_nothing, flip_bit_in_each_page])
def test_single_member_does_not_start_without_its_database(
    members: MemberFactory, kvorum: Path, corrupt: Callable[[Path], None]
) -> None:
    [member] = start_populated_cluster([members(kvorum)])
    member.stop()
    intact = member.database_path().read_bytes()
    corrupt(member.database_path())
    for _ in range(2):  # a failed start must not leave an empty database for the next one
        member.spawn()
        assert "restore a backup" in wait_for_fatal_error(member)
    (member.snap_dir() / "kvorum.mdb").write_bytes(intact)
    assert_same_data([member.start()])


def test_lost_record_ends_only_the_watches_that_need_it(
    members: MemberFactory, kvorum: Path
) -> None:
    member = start_member_with_lost_record(members(kvorum), 7)
    with KvorumClient(member.endpoint) as db, db.watch("healthy") as healthy:
        with db.watch(prefix="k", after=2) as failing, pytest.raises(Compacted):
            list(failing)
        with db.watch(prefix="k", after=20) as later:
            assert later.wait(HANG_SECONDS).revision == 21
        db.put("healthy", "yes")
        assert healthy.wait(HANG_SECONDS).entry is not None


def test_single_member_reports_lost_record_and_serves_other_keys(
    members: MemberFactory, kvorum: Path
) -> None:
    member = start_member_with_lost_record(members(kvorum), 7)
    with GrpcClient(member.endpoint) as client:
        assert fails_with_data_loss(client, RANGE, key=b"k007")
        # Other keys can still be read. A put is applied even if the previous value is lost and
        # cannot be returned in prev_kv.
        assert len(client.call(RANGE, key=b"k008", range_end=b"l").kvs) == KEY_COUNT - 8
        with pytest.raises(RpcFailedError, match=AppliedButResponseCorrupt.message):
            client.call(PUT, key=b"k007", value=b"new", prev_kv=True)
        assert client.call(RANGE, key=b"k007").kvs[0].value == b"new"
        assert client.call(DELETE_RANGE, key=b"k", range_end=b"l").deleted == KEY_COUNT


def fails_with_data_loss(client: GrpcClient, rpc: RpcMethod, **fields: Any) -> bool:
    reply = client.call_raw(rpc.path, rpc.request(**fields).SerializeToString())
    return (reply.code, reply.details) == (Code.DATA_LOSS.name, CorruptRecord.message)


def test_read_transaction_closes_when_database_receiver_disconnects(
    members: MemberFactory, kvorum: Path
) -> None:
    member = members(kvorum).start()
    with GrpcClient(member.endpoint) as client:
        for number in range(30):
            response = client.call(PUT, key=b"%d" % number, value=os.urandom(1 << 20))

    def get_open_readers_metric() -> bytes:
        lines = member.http_get("/metrics")[1].splitlines()
        return next(
            line for line in lines if line.startswith(b"etcd_mvcc_db_open_read_transactions ")
        )

    idle = get_open_readers_metric()
    with create_connection(("127.0.0.1", member.peer_port)) as receiver:
        receiver.sendall(
            b"GET /kvorum/database HTTP/1.1\r\nHost: localhost\r\nX-Etcd-Cluster-ID: %x\r\n\r\n"
            % response.header.cluster_id
        )
        assert receiver.recv(100).startswith(b"HTTP/1.1 200")
        wait_for(lambda: get_open_readers_metric() != idle, "a read transaction")
    wait_for(lambda: get_open_readers_metric() == idle, "the end of the read transaction")


@pytest.mark.parametrize(("method", "path"), [("GET", "database"), ("POST", "records")])
def test_repair_endpoints_require_the_cluster_id(
    members: MemberFactory, kvorum: Path, method: str, path: str
) -> None:
    """Otherwise, a web page could call them."""
    member = members(kvorum).start()
    with closing(HTTPConnection("127.0.0.1", member.peer_port, timeout=HANG_SECONDS)) as connection:
        connection.request(method, f"/kvorum/{path}")
        assert connection.getresponse().status == 412


@pytest.mark.parametrize(
    ("length", "revision"),
    [(REV_KEY_LEN + 2, 30), (REV_KEY_LEN, 30 ^ 1 << 56), (REV_KEY_LEN, 30 ^ 16)],
    ids=["longer", "out of order", "of another record"],
)
def test_record_with_corrupt_revision_is_repaired(
    three_members: list[MemberProcess], length: int, revision: int
) -> None:
    """A record whose revision key is corrupt can no longer be looked up, so the member must replace
    its entire database."""
    victim = three_members[2]
    victim.stop()
    flush_key_index(victim.start())
    with victim.database_path().open("r+b") as file:
        # LMDB stores the length of a key immediately before the key.
        node = REV_KEY_LEN.to_bytes(2, sys.byteorder) + encode_rev_key(30, 0)
        changed = length.to_bytes(2, sys.byteorder) + encode_rev_key(revision, 0)
        for match in re.finditer(re.escape(node), file.read()):
            os.pwrite(file.fileno(), changed, match.start())
    with suppress(RpcFailedError):
        call_member(victim, HASH_KV)
    wait_for(lambda: "replaced the damaged database" in victim.log_text(), "the repair")
    assert_same_data(three_members)


def test_large_database_is_checked_by_a_worker_after_a_crash(
    members: MemberFactory, kvorum: Path
) -> None:
    cluster = [members(kvorum, name=f"m{number}") for number in range(3)]
    victim = start_populated_cluster(cluster, f"--max-txn-ops={SMALL_FILE_ROWS}")[2]
    puts = [{"request_put": {"key": b"%d" % number}} for number in range(SMALL_FILE_ROWS)]
    call_member(victim, TXN, success=puts)
    flush_key_index(victim)
    victim.stop()
    assert not is_small_file(victim.database_path())
    (victim.data_dir / "member" / "reading-database").touch()
    for offset, page in find_record_pages(victim, make_value(30)).items():
        # Swap two rows. The page's header and all checksums stay valid.
        overwrite_database_bytes(victim, offset + 16, page[18:20] + page[16:18])
    victim.start()
    assert "its rows are out of order" in victim.log_text()
    assert_same_data(cluster)


def test_damage_that_a_commit_finds_is_repaired(three_members: list[MemberProcess]) -> None:
    victim = three_members[2]
    call_member(victim, PUT, key=b"the newest record")
    flush_key_index(victim)
    for offset in find_record_pages(victim, b"the newest record"):
        overwrite_database_bytes(victim, offset, bytes(PAGE_BYTES))
    call_with_retry(three_members[0], PUT, key=b"appended to that page")
    wait_for(lambda: "replaced the damaged database" in victim.log_text(), "the repair")
    assert "cannot commit to the database" in victim.log_text()
    assert_same_data(three_members)
