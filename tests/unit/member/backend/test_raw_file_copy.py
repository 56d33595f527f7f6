"""Tests for copying the raw database file during concurrent writes."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from harness.backend_helpers import run_with_backend
from kvorum._member.backend import Backend, Bucket, CorruptDatabaseError, ViewClosedError
from kvorum._member.backend.database import Database
from kvorum._member.backend.lmdb_header import is_lmdb_file
from kvorum._member.backend.raw_file_copy import RawFileCopy, read_value_from_file
from kvorum._member.backend.row_checksums import make_corrupt_row_error, verify_and_strip_checksums

RECORDS = {i.to_bytes(8, "big") + b"_" + bytes(8): b"%d" % i * 300 for i in range(3000)}


async def populate_backend(backend: Backend) -> None:
    for rev, record in RECORDS.items():
        backend.put_revision(rev, record)
    backend.put("meta", b"name", b"first")
    backend.put("authUsers", b"u" * 600, b"long")
    await backend.commit()


def read_remaining(image: RawFileCopy) -> bytes:
    chunks = []
    while chunk := image.read(100_000):
        chunks.append(chunk)
    return b"".join(chunks)


def read_buckets(path: Path) -> dict[str, dict[bytes, bytes]]:
    database = Database(path)
    try:
        with database.env.begin() as txn:
            return {
                bucket.value: dict(
                    verify_and_strip_checksums(
                        txn.cursor(database.dbs[bucket]), make_corrupt_row_error
                    )
                )
                for bucket in Bucket
            }
    finally:
        database.close()


def test_copy_excludes_later_writes(tmp_path: Path) -> None:
    copy = tmp_path / "copy"

    async def scenario(backend: Backend) -> None:
        await populate_backend(backend)
        image = await backend.open_raw_copy()
        first = image.read(1)
        for round_ in range(5):  # overwrite both meta pages and every free page
            for rev in RECORDS:
                backend.put_revision(rev, b"%d" % round_ * 500)
            backend.put("meta", b"name", b"later")
            await backend.commit()
        copy.write_bytes(first + read_remaining(image))
        assert copy.stat().st_size == image.size
        image.close()

    run_with_backend(tmp_path, scenario)
    assert is_lmdb_file(copy)
    buckets = read_buckets(copy)
    assert buckets["key"] == RECORDS
    assert buckets["meta"] == {b"name": b"first"}
    assert read_value_from_file(copy, Bucket.META, b"name") == b"first"
    assert read_value_from_file(copy, Bucket.META, b"other") is None
    assert read_value_from_file(copy, Bucket.AUTH_USERS, b"u" * 600) == b"long"


def test_copy_is_writable_database(tmp_path: Path) -> None:
    """Commit to the copy until both meta pages are replaced, and check that free pages are
    reused."""
    copy = tmp_path / "copy"

    async def make_copy(backend: Backend) -> None:
        await populate_backend(backend)
        backend.delete_revisions(list(RECORDS)[:2000])
        await backend.commit()
        backend.put("meta", b"name", b"second")  # another commit switches to the other meta page
        image = await backend.open_raw_copy()
        copy.write_bytes(read_remaining(image))
        image.close()

    run_with_backend(tmp_path, make_copy)
    size = copy.stat().st_size
    directory = tmp_path / "second"
    directory.mkdir()
    copy.rename(directory / "kvorum.mdb")

    async def write_to_copy(backend: Backend) -> None:
        for name in (b"a", b"b", b"c"):
            for rev in list(RECORDS)[:1000]:
                backend.put_revision(rev, name * 300)
            backend.put("meta", name, name)
            await backend.commit()

    run_with_backend(directory, write_to_copy)
    buckets = read_buckets(directory / "kvorum.mdb")
    assert buckets["meta"] == {b"a": b"a", b"b": b"b", b"c": b"c", b"name": b"second"}
    expected = dict.fromkeys(list(RECORDS)[:1000], b"c" * 300)
    assert buckets["key"] == expected | dict(list(RECORDS.items())[2000:])
    assert (directory / "kvorum.mdb").stat().st_size <= size * 1.1


def test_copy_fails_when_view_is_invalidated(tmp_path: Path) -> None:
    async def scenario(backend: Backend) -> None:
        await populate_backend(backend)
        image = await backend.open_raw_copy()
        image.read(1)
        backend.database.force_close_views()
        with pytest.raises(ViewClosedError):
            image.read(1000)
        image.close()

    run_with_backend(tmp_path, scenario)


@pytest.mark.parametrize("size", [0, 10, 5000, 9000])
def test_truncated_copy_is_rejected(tmp_path: Path, size: int) -> None:
    async def scenario(backend: Backend) -> None:
        await populate_backend(backend)

    run_with_backend(tmp_path, scenario)
    path = tmp_path / "kvorum.mdb"
    os.truncate(path, size)
    assert is_lmdb_file(path) == (size > 16)
    with pytest.raises(CorruptDatabaseError, match=r"is not a (complete|valid) LMDB file"):
        read_value_from_file(path, Bucket.META, b"name")
