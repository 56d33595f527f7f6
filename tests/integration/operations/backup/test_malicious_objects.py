"""Tests for objects crafted by an attacker with write access to the archive."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from kvorum._member.mvcc.revision import encode_rev_key
from kvorum._operations.backup import compression_encryption
from kvorum._operations.backup.compression_encryption import (
    DECOMPRESS_CHUNK_BYTES,
    iter_decompressed_chunks,
    open_compressed_writer,
)
from kvorum._operations.backup.errors import CorruptBackupError
from kvorum._operations.backup.increment_codec import MAX_MEMORY_BYTES, IncrementalBackupReader
from kvorum._operations.backup.object_names import (
    BackupObject,
    BackupObjectKind,
    generate_timeline_name,
    parse_object_name,
)
from kvorum._wire.pb import backuppb as pb

INCREMENTAL_BACKUP = BackupObject(1, generate_timeline_name(5), BackupObjectKind.CHANGES, 9, 5, 1)
INCREMENT_HEADER = pb.Increment(cluster_id=1, after=1, last=9).SerializeToString()


def write_compressed_parts(path: Path, parts: Iterator[bytes]) -> Path:
    with open_compressed_writer(path) as file:
        for part in parts:
            file.write(part)
    return path


def test_decompression_bomb_is_read_in_bounded_chunks(tmp_path: Path) -> None:
    size = 64 << 20
    path = write_compressed_parts(tmp_path / "bomb", (bytes(1 << 20) for _ in range(size >> 20)))
    assert path.stat().st_size < compression_encryption.DECOMPRESS_CHUNK_BYTES // 100
    lengths = list(map(len, iter_decompressed_chunks(path)))
    assert sum(lengths) == size
    assert max(lengths) <= DECOMPRESS_CHUNK_BYTES


def _generate_huge_record() -> Iterator[bytes]:
    yield INCREMENT_HEADER
    length = MAX_MEMORY_BYTES + 1
    yield b"\x2a" + bytes(length >> shift & 0x7F | 0x80 for shift in (0, 7, 14))
    yield bytes((length >> 21,))
    yield from (bytes(1 << 20) for _ in range(200))


def _generate_many_leases() -> Iterator[bytes]:
    yield INCREMENT_HEADER
    increment = pb.Increment(leases=[pb.LeaseChange(revision=5, id=1 << 60, ttl=1 << 60)] * 50_000)
    yield from [increment.SerializeToString()] * 200


def _generate_many_revisions() -> Iterator[bytes]:
    yield INCREMENT_HEADER
    increment = pb.Increment(revisions=[encode_rev_key(5, 0)] * 50_000)
    yield from [increment.SerializeToString()] * 200


@pytest.mark.slow
@pytest.mark.parametrize(
    "content", [_generate_huge_record, _generate_many_leases, _generate_many_revisions]
)
def test_increment_over_memory_limit_is_rejected(
    tmp_path: Path, content: type[Iterator[bytes]], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The reader rejects the backup before loading all of it into memory."""
    bytes_read = 0

    def read_and_count(path: Path) -> Iterator[bytes]:
        nonlocal bytes_read
        for chunk in iter_decompressed_chunks(path):
            bytes_read += len(chunk)
            yield chunk

    monkeypatch.setattr(
        "kvorum._operations.backup.increment_codec.iter_decompressed_chunks", read_and_count
    )
    changes = IncrementalBackupReader(
        write_compressed_parts(tmp_path / "changes", content()), INCREMENTAL_BACKUP
    )
    with pytest.raises(CorruptBackupError, match="would take more than 128 MiB of memory"):
        changes.read_metadata()
    assert bytes_read <= MAX_MEMORY_BYTES + DECOMPRESS_CHUNK_BYTES


@pytest.mark.parametrize(
    "content",
    [
        b"\0" * 1000,
        b"\xff" * 1000,
        INCREMENT_HEADER + b"\x2a\x05abc",
        INCREMENT_HEADER + b"\x2d\x05abc",
        INCREMENT_HEADER + pb.Increment(records=[b"a"]).SerializeToString(),
        INCREMENT_HEADER + pb.Increment(revisions=[b"a"], records=[b"a"]).SerializeToString(),
        INCREMENT_HEADER
        + pb.Increment(revisions=[encode_rev_key(1, 0)], records=[b"a"]).SerializeToString(),
        INCREMENT_HEADER
        + pb.Increment(revisions=[encode_rev_key(5, 0)], records=[b"a"]).SerializeToString(),
        INCREMENT_HEADER
        + pb.Increment(
            revisions=[encode_rev_key(9, 0)] * 2, records=[b"a"] * 2
        ).SerializeToString(),
        pb.Increment(cluster_id=2, after=1, last=9).SerializeToString(),
    ],
)
def test_malformed_increment_is_rejected(tmp_path: Path, content: bytes) -> None:
    with pytest.raises(CorruptBackupError):
        IncrementalBackupReader(
            write_compressed_parts(tmp_path / "changes", iter([content])), INCREMENTAL_BACKUP
        ).read_metadata()


def test_names_with_impossible_revisions_are_rejected() -> None:
    valid_name = INCREMENTAL_BACKUP.with_new_name().name
    assert parse_object_name(valid_name) is not None
    for number, replacement in (("9", "9" * 20), ("9", "0"), ("1", "8"), ("1", "10")):
        name = valid_name.replace(f"-{number.zfill(20)}-", f"-{replacement.zfill(20)}-")
        name = name.replace(f"/{number.zfill(20)}-", f"/{replacement.zfill(20)}-")
        impossible = replacement in ("9" * 20, "0", "10")
        assert (parse_object_name(name) is None) == impossible, name
