"""Tests that a view's scan of the records, which verifies a chunk at a time, misses no damage."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from kvorum._common.types import KeyValuePair
from kvorum._member.backend import Backend, Bucket, CorruptDatabaseError, CorruptRecordError
from kvorum._member.backend.bulk_load import write_database
from kvorum._member.backend.read_view import CHUNK_BYTES
from kvorum._member.backend.row_checksums import append_checksums
from kvorum._member.mvcc.revision import encode_rev_key

RECORDS: list[KeyValuePair] = [(encode_rev_key(i), b"record %03d" % i) for i in range(30)]
CHUNK_SIZE = 10


@pytest.fixture
def path(tmp_path: Path) -> Path:
    write_database(tmp_path / "kvorum.mdb", [(Bucket.KEY, RECORDS)])
    return tmp_path / "kvorum.mdb"


def scan(path: Path, lo: bytes = b"", hi: bytes | None = None) -> list[list[KeyValuePair]]:
    with closing(Backend(path)) as backend, backend.read_view() as view:
        return list(view.chunks(Bucket.KEY, CHUNK_SIZE, lo, hi))


def replace_in_file(path: Path, old: bytes, new: bytes) -> None:
    data = path.read_bytes()
    assert old in data
    path.write_bytes(data.replace(old, new))


def encode_row(number: int) -> bytes:
    [row] = append_checksums(dict([RECORDS[number]]))
    return b"".join(row)


@pytest.mark.parametrize("first", [0, 1, 29, 30])
@pytest.mark.parametrize("end", [0, 1, 9, 10, 11, 29, 30, 31])
def test_range_ends_anywhere_in_a_chunk(path: Path, first: int, end: int) -> None:
    expected = RECORDS[first:end]
    assert scan(path, encode_rev_key(first), encode_rev_key(end)) == [
        expected[i : i + CHUNK_SIZE] for i in range(0, len(expected), CHUNK_SIZE)
    ]


@pytest.mark.parametrize("number", [0, 5, 9, 10, 28])
def test_damaged_record_is_named(path: Path, number: int) -> None:
    replace_in_file(path, RECORDS[number][1], b"x" * 10)
    with pytest.raises(CorruptRecordError) as raised:
        scan(path)
    assert raised.value.revisions == [RECORDS[number][0]]


def test_damaged_key_does_not_end_a_range_early(path: Path) -> None:
    replace_in_file(path, RECORDS[5][0], encode_rev_key(999))
    with pytest.raises(CorruptDatabaseError, match="a damaged key"):
        scan(path, hi=encode_rev_key(20))


def test_damage_after_a_range_is_ignored(path: Path) -> None:
    replace_in_file(path, RECORDS[7][1], b"x" * 10)
    assert scan(path, hi=encode_rev_key(5)) == [RECORDS[:5]]


@pytest.mark.parametrize("number", [5, CHUNK_SIZE])
def test_intact_row_in_the_wrong_place_is_detected(path: Path, number: int) -> None:
    replace_in_file(path, encode_row(number), encode_row(number - 1))
    with pytest.raises(CorruptDatabaseError, match="out of order"):
        scan(path)


def test_chunks_are_limited_by_their_size_after_decompression(tmp_path: Path) -> None:
    record = b"".join(b"%20d" % i for i in range(3000))
    records = [(encode_rev_key(i), record) for i in range(100)]
    write_database(tmp_path / "kvorum.mdb", [(Bucket.KEY, records)])
    with closing(Backend(tmp_path / "kvorum.mdb")) as backend, backend.read_view() as view:
        assert backend.size_in_use() < len(records) * len(record) / 2
        longest = max(map(len, view.chunks(Bucket.KEY, len(records))))
    assert longest == CHUNK_BYTES // len(record) + 1
