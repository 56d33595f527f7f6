"""Objects that somebody who may write to the archive has made up."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from kvorum.common.pb import backuppb as pb
from kvorum.member.mvcc.revision import rev_key
from kvorum.sidecar.backup import packing
from kvorum.sidecar.backup.errors import DamagedBackup
from kvorum.sidecar.backup.increment import MAX_HELD, Changes
from kvorum.sidecar.backup.names import Backup, BackupKind, new_timeline, read_name
from kvorum.sidecar.backup.packing import UNPACKED, packed, pieces

CHANGES = Backup(1, new_timeline(5), BackupKind.CHANGES, 9, 5, 1)
HEAD = pb.Increment(cluster_id=1, after=1, last=9).SerializeToString()


def pack(path: Path, parts: Iterator[bytes]) -> Path:
    with packed(path) as file:
        for part in parts:
            file.write(part)
    return path


def test_little_that_unpacks_to_much_comes_in_pieces(tmp_path: Path) -> None:
    size = 64 << 20
    path = pack(tmp_path / "bomb", (bytes(1 << 20) for _ in range(size >> 20)))
    assert path.stat().st_size < packing.UNPACKED // 100
    lengths = list(map(len, pieces(path)))
    assert sum(lengths) == size
    assert max(lengths) <= UNPACKED


def _one_record() -> Iterator[bytes]:
    yield HEAD
    length = MAX_HELD + 1
    yield b"\x2a" + bytes(length >> shift & 0x7F | 0x80 for shift in (0, 7, 14))
    yield bytes((length >> 21,))
    yield from (bytes(1 << 20) for _ in range(200))


def _leases() -> Iterator[bytes]:
    yield HEAD
    some = pb.Increment(leases=[pb.LeaseChange(revision=5, id=1 << 60, ttl=1 << 60)] * 50_000)
    yield from [some.SerializeToString()] * 200


def _revisions() -> Iterator[bytes]:
    yield HEAD
    some = pb.Increment(revisions=[rev_key(5, 0)] * 50_000)
    yield from [some.SerializeToString()] * 200


@pytest.mark.slow
@pytest.mark.parametrize("content", [_one_record, _leases, _revisions])
def test_changes_that_need_much_memory(
    tmp_path: Path, content: type[Iterator[bytes]], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whoever reads them gives up before the memory is taken."""
    read = 0

    def counted(path: Path) -> Iterator[bytes]:
        nonlocal read
        for piece in pieces(path):
            read += len(piece)
            yield piece

    monkeypatch.setattr("kvorum.sidecar.backup.increment.pieces", counted)
    changes = Changes(pack(tmp_path / "changes", content()), CHANGES)
    with pytest.raises(DamagedBackup, match="would take more than 128 MiB of memory"):
        changes.rest()
    assert read <= MAX_HELD + UNPACKED


@pytest.mark.parametrize(
    "content",
    [
        b"\0" * 1000,
        b"\xff" * 1000,
        HEAD + b"\x2a\x05abc",
        HEAD + b"\x2d\x05abc",
        HEAD + pb.Increment(records=[b"a"]).SerializeToString(),
        HEAD + pb.Increment(revisions=[b"a"], records=[b"a"]).SerializeToString(),
        HEAD + pb.Increment(revisions=[rev_key(1, 0)], records=[b"a"]).SerializeToString(),
        HEAD + pb.Increment(revisions=[rev_key(5, 0)], records=[b"a"]).SerializeToString(),
        HEAD + pb.Increment(revisions=[rev_key(9, 0)] * 2, records=[b"a"] * 2).SerializeToString(),
        pb.Increment(cluster_id=2, after=1, last=9).SerializeToString(),
    ],
)
def test_what_is_no_change(tmp_path: Path, content: bytes) -> None:
    with pytest.raises(DamagedBackup):
        Changes(pack(tmp_path / "changes", iter([content])), CHANGES).rest()


def test_names_with_impossible_numbers() -> None:
    good = CHANGES.named().name
    assert read_name(good) is not None
    for number, other in (("9", "9" * 20), ("9", "0"), ("1", "8"), ("1", "10")):
        name = good.replace(f"-{number.zfill(20)}-", f"-{other.zfill(20)}-")
        name = name.replace(f"/{number.zfill(20)}-", f"/{other.zfill(20)}-")
        impossible = other in ("9" * 20, "0", "10")
        assert (read_name(name) is None) == impossible, name
