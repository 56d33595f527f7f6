"""A corrupt page header can hide rows without causing a checksum error. These tests check that
snapshots, backups and reads never silently omit the hidden rows."""

from __future__ import annotations

import struct
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from harness.grpc_client import RANGE, RpcFailedError
from harness.member_process import MemberProcess
from harness.process_cluster import call_member
from kvorum._member.backend import Backend, Bucket, CorruptDatabaseError, ReadView
from kvorum._member.mvcc.revision import encode_rev_key
from kvorum._member.snap.bolt_export import BoltExporter
from kvorum._operations.backup.errors import BackupError
from kvorum._operations.sidecar.backup.member_source import _read_key_records
from tests.e2e.corruption.corruption_helpers import (
    KEY_COUNT,
    PAGE_BYTES,
    assert_same_data,
    find_pages_containing,
    flush_key_index,
    make_value,
    overwrite_database_bytes,
)

LAST_REVISION = 200


@pytest.fixture
def corrupt_view(tmp_path: Path) -> Iterator[ReadView]:
    """A database in which one page has lost its last row."""
    path = tmp_path / "kvorum.mdb"
    with closing(Backend(path)) as backend:
        for revision in range(2, LAST_REVISION + 1):
            backend.put(Bucket.KEY, encode_rev_key(revision), make_value(revision))
        backend.commit_now()
    data = bytearray(path.read_bytes())
    end_of_offsets = data.index(make_value(100)) // PAGE_BYTES * PAGE_BYTES + 12
    [end] = struct.unpack_from("=H", data, end_of_offsets)
    struct.pack_into("=H", data, end_of_offsets, end - 2)
    path.write_bytes(data)
    with closing(Backend(path)) as backend, backend.read_view() as read_view:
        yield read_view


def test_snapshot_fails_if_row_is_hidden(corrupt_view: ReadView) -> None:
    with pytest.raises(CorruptDatabaseError, match="missing or outdated rows"):
        list(BoltExporter(corrupt_view, yield_gil=lambda: None).iter_chunks())


def test_incremental_backup_fails_if_row_is_hidden(corrupt_view: ReadView) -> None:
    assert len(_read_key_records(corrupt_view, 1, 50)) == 49
    with pytest.raises(BackupError, match="lacks records"):
        _read_key_records(corrupt_view, 50, LAST_REVISION)


def test_incremental_backup_fails_if_last_record_is_hidden(corrupt_view: ReadView) -> None:
    [hidden] = [
        n
        for n in range(2, LAST_REVISION)
        if corrupt_view.get(Bucket.KEY, encode_rev_key(n)) is None
    ]
    with pytest.raises(BackupError, match=f"revision {hidden}"):
        _read_key_records(corrupt_view, 50, hidden)


@pytest.mark.parametrize("serializable", [False, True])
def test_range_fails_with_a_retryable_code(
    three_members: list[MemberProcess], serializable: bool
) -> None:
    member = three_members[2]
    flush_key_index(member)
    member.stop()
    member.start()  # restart to empty the record cache
    for offset, page in find_pages_containing(member, make_value(20)).items():
        [end] = struct.unpack_from("=H", page, 12)
        overwrite_database_bytes(member, offset + 12, struct.pack("=H", end - 2))
    try:
        response = call_member(member, RANGE, key=b"k", range_end=b"l", serializable=serializable)
    except RpcFailedError as error:
        outcome: str | int = error.reply.code
    else:
        outcome = len(response.kvs)  # a scrub has already replaced the database
    assert outcome in ("UNAVAILABLE", KEY_COUNT)
    assert_same_data(three_members)
