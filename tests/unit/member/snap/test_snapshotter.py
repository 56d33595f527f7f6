"""Tests for saving, loading and purging a member's snapshot files."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from kvorum._member.raft.types import ConfState, Snapshot, SnapshotMetadata
from kvorum._member.snap.errors import CorruptSnapshotError, NoSnapshotError, SnapError
from kvorum._member.snap.snapshotter import SnapshotFiles, read_snapshot
from kvorum._wire.pb import raftpb, snappb


def make_snapshot(index: int, term: int = 1, data: bytes = b"data") -> Snapshot:
    return Snapshot(data, SnapshotMetadata(ConfState((1, 2), (3,)), index, term))


@pytest.fixture
def snapshot_files(tmp_path: Path) -> SnapshotFiles:
    return SnapshotFiles(tmp_path)


def list_file_names(snapshot_files: SnapshotFiles) -> list[str]:
    return sorted(path.name for path in snapshot_files.directory.iterdir())


def test_snapshot_is_saved_and_loaded(snapshot_files: SnapshotFiles) -> None:
    durations = snapshot_files.save(make_snapshot(0x1234, 5))
    assert list_file_names(snapshot_files) == ["0000000000000005-0000000000001234.snap"]
    assert 0 < durations.sync < durations.total
    assert 0 < durations.encode < durations.total
    assert snapshot_files.load_newest() == make_snapshot(0x1234, 5)


def test_file_format_matches_etcd(snapshot_files: SnapshotFiles) -> None:
    snapshot_files.save(make_snapshot(7, 2))
    outer = snappb.snapshot.FromString(snapshot_files.snapshot_path(2, 7).read_bytes())
    inner = raftpb.Snapshot.FromString(outer.data)
    assert inner.data == b"data"
    assert (inner.metadata.index, inner.metadata.term) == (7, 2)
    assert list(inner.metadata.conf_state.voters) == [1, 2]
    assert list(inner.metadata.conf_state.learners) == [3]


def test_newest_snapshot_is_loaded(snapshot_files: SnapshotFiles) -> None:
    for index, term in ((10, 1), (20, 1), (15, 2), (30, 3)):
        snapshot_files.save(make_snapshot(index, term))
    assert snapshot_files.load_newest() == make_snapshot(30, 3)
    assert len(snapshot_files.list_files()) == 4


def _corrupt_file(path: Path, kind: str) -> None:
    content = bytearray(path.read_bytes())
    if kind == "empty":
        content.clear()
    elif kind == "flipped":
        content[-10] ^= 1
    elif kind == "cut":
        del content[-3:]
    elif kind == "no crc":
        data = snappb.snapshot.FromString(bytes(content)).data
        content[:] = snappb.snapshot(data=data).SerializeToString()
    elif kind == "no data":
        content[:] = snappb.snapshot(crc=7).SerializeToString()
    else:
        from google_crc32c import value

        content[:] = snappb.snapshot(crc=value(b"\x08"), data=b"\x08").SerializeToString()
    path.write_bytes(content)


@pytest.mark.parametrize(
    ("kind", "message"),
    [
        ("empty", "empty snapshot"),
        ("flipped", "crc mismatch"),
        ("cut", "not a snapshot file"),
        ("no crc", "empty snapshot"),
        ("no data", "empty snapshot"),
        ("no raft snapshot", "not a raft snapshot"),
    ],
)
def test_corrupt_file_is_quarantined(
    snapshot_files: SnapshotFiles, kind: str, message: str
) -> None:
    snapshot_files.save(make_snapshot(10))
    snapshot_files.save(make_snapshot(20))
    path = snapshot_files.snapshot_path(1, 20)
    _corrupt_file(path, kind)
    with pytest.raises(CorruptSnapshotError, match=message):
        read_snapshot(path)
    assert snapshot_files.load_newest() == make_snapshot(10)
    assert list_file_names(snapshot_files) == [
        snapshot_files.snapshot_path(1, 10).name,
        f"{path.name}.broken",
    ]


def test_purge_keeps_newest_snapshots(snapshot_files: SnapshotFiles) -> None:
    for index in range(1, 8):
        snapshot_files.save(make_snapshot(index))
        snapshot_files.db_path(index).touch()
    removed = snapshot_files.purge(5)
    assert [path.name for path in removed] == [
        snapshot_files.snapshot_path(1, 1).name,
        snapshot_files.snapshot_path(1, 2).name,
    ]
    assert len(list_file_names(snapshot_files)) == 12
    assert len(snapshot_files.purge(3)) == 2


def test_received_databases_are_found_and_released(snapshot_files: SnapshotFiles) -> None:
    path = snapshot_files.db_path(0x20)
    assert path.name == "0000000000000020.snap.db"
    path.touch()
    assert snapshot_files.find_db(0x20) == path
    with pytest.raises(NoSnapshotError, match="doesn't exist"):
        snapshot_files.find_db(0x21)
    snapshot_files.db_path(0x30).touch()
    snapshot_files.delete_dbs_before(0x20)
    assert path.exists()
    snapshot_files.delete_dbs_before(0x30)
    assert list_file_names(snapshot_files) == ["0000000000000030.snap.db"]


def test_orphaned_database_lock_file_is_removed(snapshot_files: SnapshotFiles) -> None:
    """LMDB creates a lock file when it opens a database. The file can be left behind if the member
    crashes while installing a snapshot."""
    for name in ("0000000000000010.snap.db-lock", "0000000000000020.snap.db-lock"):
        (snapshot_files.directory / name).touch()
    snapshot_files.delete_dbs_before(0x20)
    assert list_file_names(snapshot_files) == ["0000000000000020.snap.db-lock"]


def test_failed_save_leaves_no_file(
    snapshot_files: SnapshotFiles, monkeypatch: pytest.MonkeyPatch
) -> None:
    def raise_enospc(fd: int) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(os, "fsync", raise_enospc)
    with pytest.raises(SnapError, match=r"cannot be saved: .*No space left"):
        snapshot_files.save(make_snapshot(10))
    assert list_file_names(snapshot_files) == []
    with pytest.raises(NoSnapshotError, match="no snapshot available"):
        snapshot_files.load_newest()


def test_snapshot_is_synced_before_rename(
    snapshot_files: SnapshotFiles, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls: list[str] = []
    fsync, replace = os.fsync, os.replace

    def record_fsync(fd: int) -> None:
        calls.append(f"fsync {Path(os.readlink(f'/proc/self/fd/{fd}')).name}")
        fsync(fd)

    def record_replace(source: Path, target: Path) -> None:
        calls.append(f"rename {Path(source).name}")
        replace(source, target)

    monkeypatch.setattr(os, "fsync", record_fsync)
    monkeypatch.setattr(os, "replace", record_replace)
    snapshot_files.save(make_snapshot(10))
    temp_name = f"tmp-{snapshot_files.snapshot_path(1, 10).name}"
    assert calls == [
        f"fsync {temp_name}",
        f"rename {temp_name}",
        f"fsync {snapshot_files.directory.name}",
    ]


def test_temporary_files_left_by_crash_are_removed(
    snapshot_files: SnapshotFiles, tmp_path: Path
) -> None:
    """The crash has left behind a partially received database, and a directory with a partially
    built index."""
    (tmp_path / "tmp-received").write_bytes(b"half")
    (tmp_path / "tmp-dir").mkdir()
    (tmp_path / "tmp-dir" / "index.mdb").write_bytes(b"half")
    snapshot_files.remove_temp_files()
    assert list(tmp_path.iterdir()) == []
