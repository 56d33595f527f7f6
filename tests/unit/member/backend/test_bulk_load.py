"""Tests for bulk-loading a new database file."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import groupby
from pathlib import Path

import google_crc32c
import lmdb
import pytest

from kvorum._member.backend import Backend, Bucket, CommitError
from kvorum._member.backend import bulk_load as bulk_module
from kvorum._member.backend.bulk_load import BucketItems, write_database
from kvorum._member.backend.database import Database
from kvorum._member.backend.hash import hash_view


def generate_items() -> Iterator[tuple[str, bytes, bytes]]:
    for i in range(3000):
        yield "key", b"%017d" % i, b"v" * 300
    yield "authUsers", b"u" * 600, b"user"
    yield "meta", b"consistent_index", bytes(8)


def generate_batches() -> Iterator[BucketItems]:
    for bucket, group in groupby(generate_items(), key=lambda item: item[0]):
        pairs = [(key, value) for _, key, value in group]
        for start in range(0, len(pairs), 70):
            yield Bucket(bucket), pairs[start : start + 70]


@pytest.mark.parametrize("batch_bytes", [50_000, 32 << 20])
def test_bulk_load_writes_all_items(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, batch_bytes: int
) -> None:
    monkeypatch.setattr(bulk_module, "BATCH_BYTES", batch_bytes)
    path = tmp_path / "new.mdb"
    write_database(path, generate_batches())
    assert list(tmp_path.iterdir()) == [path]
    assert path.stat().st_mode & 0o777 == 0o600
    backend = Backend(path)
    actual = [(b, k, v) for b in Bucket for k, v in backend.range(b, b"", None)]
    assert sorted(actual) == sorted(generate_items())
    backend.close()


def test_failed_bulk_load_removes_partial_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def failing_batches() -> Iterator[BucketItems]:
        yield Bucket.KEY, [(b"a", b"b")]
        raise ValueError("the source is damaged")

    with pytest.raises(ValueError, match="the source is damaged"):
        write_database(tmp_path / "new.mdb", failing_batches())
    assert list(tmp_path.iterdir()) == []

    def failing_append(*_: object) -> None:
        raise lmdb.DiskError("mdb_txn_commit: No space left on device", 28)

    monkeypatch.setattr(Database, "append", failing_append)
    with pytest.raises(CommitError, match="No space left"):
        write_database(tmp_path / "new.mdb", generate_batches())
    assert list(tmp_path.iterdir()) == []


def test_hash_covers_buckets_in_name_order_with_full_keys(tmp_path: Path) -> None:
    write_database(tmp_path / "new.mdb", generate_batches())
    backend = Backend(tmp_path / "new.mdb")
    with backend.read_view() as view:
        default_hash, full_hash = hash_view(view), hash_view(view, frozenset())
    backend.close()
    crc = full_crc = 0
    for bucket in sorted(Bucket):
        pairs = sorted((k, v) for name, k, v in generate_items() if name == bucket)
        data = b"".join(key + value for key, value in pairs)
        full_crc = google_crc32c.extend(full_crc, bucket.encode() + data)
        crc = google_crc32c.extend(crc, bucket.encode() + (b"" if bucket == "meta" else data))
    assert (default_hash, full_hash) == (crc, full_crc)
