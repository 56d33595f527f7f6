"""Tests that records are compressed in the database, and that no reader notices."""

from __future__ import annotations

import random
from contextlib import closing
from pathlib import Path

import pytest

from harness.compressible_values import make_compressible_value
from kvorum._member.backend import Backend, Bucket, CorruptDatabaseError
from kvorum._member.backend.record_compression import compress_record, decompress_record
from kvorum._member.mvcc.revision import rev_lower_bound

COMPRESSIBLE = [make_compressible_value(1, size) for size in (2000, 6000, 65536)]
STORED_UNCHANGED = [
    make_compressible_value(1, 1996),
    make_compressible_value(1, 65540),
    b"x" * 6000,
    random.Random(1).randbytes(6000),
]
LOOK_COMPRESSED = [b"\x07", compress_record(COMPRESSIBLE[0])]


def test_only_records_of_medium_size_and_ratio_are_compressed() -> None:
    assert all(len(compress_record(record)) < len(record) / 3 for record in COMPRESSIBLE)
    assert all(compress_record(record) == record for record in STORED_UNCHANGED)


@pytest.mark.parametrize("length", [1, 3, 100, -1])
def test_truncated_record_is_reported_as_corrupt(length: int) -> None:
    with pytest.raises(CorruptDatabaseError):
        decompress_record(compress_record(COMPRESSIBLE[0])[:length])


def assert_readable(backend: Backend, rows: dict[bytes, bytes]) -> None:
    assert {rev: backend.get(Bucket.KEY, rev) for rev in rows} == rows
    assert {rev: backend.get_revision(rev) for rev in rows} == rows
    assert backend.get_revisions(list(rows), 1 << 30) == list(rows.values())
    assert dict(backend.range(Bucket.KEY, b"", None)) == rows


def test_reads_return_original_before_and_after_commit(tmp_path: Path) -> None:
    records = COMPRESSIBLE + STORED_UNCHANGED + LOOK_COMPRESSED
    rows: dict[bytes, bytes] = {rev_lower_bound(i): record for i, record in enumerate(records, 2)}
    with closing(Backend(tmp_path / "db")) as backend:
        for rev, record in rows.items():
            backend.put(Bucket.KEY, rev, record)
        assert_readable(backend, rows)
    with closing(Backend(tmp_path / "db")) as backend:
        assert_readable(backend, rows)
        assert backend.get_stored_size(min(rows)) == len(compress_record(records[0]))
