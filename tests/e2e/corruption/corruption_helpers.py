"""Helpers that write test data to real member processes, corrupt their databases and observe the
results."""

from __future__ import annotations

import json
import os
import re
import struct
from functools import partial
from pathlib import Path
from typing import Any

from harness.forkserver import run_cli_tool
from harness.grpc_client import (
    COMPACT,
    HASH_KV,
    LEASE_GRANT,
    LEASE_REVOKE,
    PUT,
    RANGE,
    GrpcClient,
    RpcFailedError,
)
from harness.member_process import MemberProcess
from harness.polling import wait_for
from harness.process_cluster import call_member, call_with_retry, pause_members, start_cluster
from kvorum._common.errors import Code
from kvorum._member.backend import INDEX_FILE_NAME
from kvorum._member.backend.lmdb_engine import open_lmdb
from kvorum._member.mvcc.revision import encode_rev_key
from kvorum._wire.pb import etcdserverpb as pb

KEY_COUNT = 60
PAGE_BYTES = 4096


def make_key(number: int) -> bytes:
    return b"k%03d" % number


def make_value(number: int) -> bytes:
    return b"value-%03d-" % number * 20


def put_test_keys(client: GrpcClient) -> None:
    for number in range(KEY_COUNT):
        client.call(PUT, key=make_key(number), value=make_value(number))


def start_populated_cluster(members: list[MemberProcess], *flags: str) -> list[MemberProcess]:
    start_cluster(members, *flags)
    with GrpcClient(members[0].endpoint) as client:
        put_test_keys(client)
    for member in members[1:]:
        # This linearizable read waits until the member has applied the puts.
        call_with_retry(member, RANGE, "UNAVAILABLE", key=make_key(0))
    return members


def flush_key_index(member: MemberProcess) -> None:
    """Commit the database and flush the key index, so that the member does not have to read any
    records the next time it starts."""
    call_member(member, COMPACT, revision=2, physical=True)


def flip_bit_in_database(member: MemberProcess, pattern: bytes) -> int:
    """Flip a bit in each occurrence of ``pattern`` in a member's database. Return the number of
    occurrences."""
    with member.database_path().open("r+b") as file:
        offsets = [
            match.start() + len(pattern) // 2
            for match in re.finditer(re.escape(pattern), file.read())
        ]
        for offset in offsets:
            os.pwrite(file.fileno(), bytes([pattern[len(pattern) // 2] ^ 1]), offset)
    return len(offsets)


def find_pages_containing(member: MemberProcess, text: bytes) -> dict[int, bytes]:
    data = member.database_path().read_bytes()
    pages = {
        offset: data[offset : offset + PAGE_BYTES] for offset in range(0, len(data), PAGE_BYTES)
    }
    return {offset: page for offset, page in pages.items() if text in page}


def find_record_pages(member: MemberProcess, text: bytes) -> dict[int, bytes]:
    """Return the leaves of the records' table that have ``text`` in a row. The unused space of any
    other page can contain it, too."""
    pages = {}
    for offset, page in find_pages_containing(member, text).items():
        flags, _, rows_start, first_row = struct.unpack_from("=4H", page, 10)
        is_leaf = flags == 2
        if is_leaf and text in page[rows_start:]:
            [key_bytes] = struct.unpack_from("=H", page, first_row + 6)
            if key_bytes == len(encode_rev_key(1)):
                pages[offset] = page
    assert pages
    return pages


def overwrite_database_bytes(member: MemberProcess, offset: int, data: bytes) -> None:
    with member.database_path().open("r+b") as file:
        os.pwrite(file.fileno(), data, offset)


def read_live_index_row(index: Path, name: bytes) -> bytes:
    """Return a key and its value as they are stored in the index."""
    return read_row(index, b"live", name)


def read_row(path: Path, table: bytes, name: bytes) -> bytes:
    with (
        open_lmdb(str(path), readonly=True, lock=False, max_dbs=20) as env,
        env.begin() as txn,
    ):
        rows = txn.cursor(env.open_db(table, txn, create=False))
        return next(row_key + value for row_key, value in rows if row_key.endswith(name))


def replace_bytes_in_file(path: Path, old: bytes, new: bytes) -> int:
    """Replace each occurrence of ``old`` with ``new`` in place, so that this also works on a file
    that is in use. Return the number of replacements."""
    assert len(old) == len(new)
    with path.open("r+b") as file:
        matches = list(re.finditer(re.escape(old), file.read()))
        for match in matches:
            os.pwrite(file.fileno(), new, match.start())
    return len(matches)


def write_and_flush(member: MemberProcess, value: bytes = make_value(7)) -> None:
    """Write key 7, and wait until both files have it."""
    call_with_retry(member, PUT, key=make_key(7), value=value)
    revision = call_with_retry(member, PUT, key=b"last").header.revision
    call_member(member, COMPACT, revision=revision, physical=True)


def flip_index_bit(member: MemberProcess) -> None:
    index = member.database_path().with_name(INDEX_FILE_NAME)
    with pause_members(member):
        row = read_live_index_row(index, make_key(30))
        assert replace_bytes_in_file(index, row, row[:-1] + bytes([row[-1] ^ 1]))


def hide_record(member: MemberProcess) -> None:
    for offset, page in find_record_pages(member, make_value(30)).items():
        [end] = struct.unpack_from("=H", page, 12)
        overwrite_database_bytes(member, offset + 12, struct.pack("=H", end - 2))


def revert_lease_row(member: MemberProcess) -> None:
    """Restore an older version of a row. All pages and checksums stay valid."""
    path, rows = member.database_path(), []
    for ttl in (1000, 2000):
        if rows:
            call_member(member, LEASE_REVOKE, ID=5)
        call_member(member, LEASE_GRANT, ID=5, TTL=ttl)
        write_and_flush(member)
        with pause_members(member):
            rows.append(read_row(path, b"lease", b"\5"))
    with pause_members(member):
        assert replace_bytes_in_file(path, rows[1], rows[0])


def start_member_with_lost_record(member: MemberProcess, number: int) -> MemberProcess:
    """Start a single-member cluster that has a corrupt record and no way to recover it."""
    start_populated_cluster([member])
    flush_key_index(member)
    member.stop()
    assert flip_bit_in_database(member, make_value(number))
    return member.start()


def make_cas_txn(number: int, new_value: bytes) -> dict[str, Any]:
    """Return the fields for a compare-and-swap transaction that sets a key to ``new_value`` if it
    still has its original value."""
    return {
        "compare": [pb.Compare(key=make_key(number), target="VALUE", value=make_value(number))],
        "success": [pb.RequestOp(request_put=pb.PutRequest(key=make_key(number), value=new_value))],
    }


def assert_same_data(members: list[MemberProcess], count: int = KEY_COUNT) -> None:
    """Assert that all members have the same data, and that exactly ``count`` keys start with
    ``k``."""
    hashes = [
        wait_for(partial(_fetch_kv_hash, member, count), f"a response from {member.name}")
        for member in members
    ]
    assert len(set(hashes)) == 1


def _fetch_kv_hash(member: MemberProcess, count: int) -> int | None:
    """Return the hash of a member's keys, or None if the member is restarting to replace a file."""
    try:
        assert len(call_member(member, RANGE, key=b"k", range_end=b"l").kvs) == count
        return int(call_member(member, HASH_KV).hash)
    except RpcFailedError as error:
        if error.reply.code != Code.UNAVAILABLE.name:
            raise
        return None


def get_doctor_findings(members: list[MemberProcess]) -> list[tuple[str, str]]:
    """Return the rule name and the affected member for each current finding of ``doctor``."""
    endpoints = ",".join(member.endpoint for member in members)
    result = run_cli_tool(["kvorumctl", f"--endpoints={endpoints}", "doctor", "-w", "json"], {})
    return [
        (finding["rule"], finding.get("member", ""))
        for finding in json.loads(result.stdout).get("findings", ())
        if "ended" not in finding
    ]
