"""A damaged page header hides rows without failing a checksum. No copy may silently omit them."""

from __future__ import annotations

import struct
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from kvorum.member.backend import Backend, Bucket, CorruptError, ReadView
from kvorum.member.mvcc.revision import rev_key
from kvorum.member.snap.bolt_export import BoltExport
from kvorum.sidecar.backup.errors import BackupError
from kvorum.sidecar.backup.member import _records
from tests.e2e.corruption.clusters import (
    MANY,
    PAGE,
    agree,
    overwrite,
    pages_with,
    value,
    write_index,
)
from tests.harness.cluster import call
from tests.harness.member import Member
from tests.harness.rpc import RANGE, RpcFailed

LAST_REVISION = 200


@pytest.fixture
def view(tmp_path: Path) -> Iterator[ReadView]:
    """A database in which one page has lost its last row."""
    path = tmp_path / "kvorum.mdb"
    with closing(Backend(path)) as backend:
        for revision in range(2, LAST_REVISION + 1):
            backend.put(Bucket.KEY, rev_key(revision), value(revision))
        backend.commit_now()
    data = bytearray(path.read_bytes())
    end_of_offsets = data.index(value(100)) // PAGE * PAGE + 12
    [end] = struct.unpack_from("=H", data, end_of_offsets)
    struct.pack_into("=H", data, end_of_offsets, end - 2)
    path.write_bytes(data)
    with closing(Backend(path)) as backend, backend.read_view() as opened:
        yield opened


def test_a_snapshot_fails(view: ReadView) -> None:
    with pytest.raises(CorruptError, match="missing or outdated rows"):
        list(BoltExport(view, nap=lambda: None).pieces())


def test_an_incremental_backup_fails(view: ReadView) -> None:
    assert len(_records(view, 1, 50)) == 49
    with pytest.raises(BackupError, match="lacks records"):
        _records(view, 50, LAST_REVISION)


def test_an_incremental_backup_fails_if_it_ends_with_the_hidden_record(view: ReadView) -> None:
    [hidden] = [n for n in range(2, LAST_REVISION) if view.get(Bucket.KEY, rev_key(n)) is None]
    with pytest.raises(BackupError, match=f"revision {hidden}"):
        _records(view, 50, hidden)


@pytest.mark.parametrize("serializable", [False, True])
def test_range_fails_with_a_retryable_code(three: list[Member], serializable: bool) -> None:
    member = three[2]
    write_index(member)
    member.stop()
    member.start()  # with an empty record cache
    for offset, page in pages_with(member, value(20)).items():
        [end] = struct.unpack_from("=H", page, 12)
        overwrite(member, offset + 12, struct.pack("=H", end - 2))
    try:
        response = call(member, RANGE, key=b"k", range_end=b"l", serializable=serializable)
    except RpcFailed as error:
        outcome: str | int = error.reply.code
    else:
        outcome = len(response.kvs)  # a scrub was faster, and the database has been replaced
    assert outcome in ("UNAVAILABLE", MANY)
    agree(three)
