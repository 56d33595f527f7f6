"""The snapshot files of a member."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from kvorum.common.pb import raftpb, snappb
from kvorum.member.raft.types import ConfState, Snapshot, SnapshotMetadata
from kvorum.member.snap.errors import BrokenSnapshot, NoSnapshot, SnapError
from kvorum.member.snap.snapshotter import SnapshotFiles, read_snapshot


def snapshot(index: int, term: int = 1, data: bytes = b"data") -> Snapshot:
    return Snapshot(data, SnapshotMetadata(ConfState((1, 2), (3,)), index, term))


@pytest.fixture
def files(tmp_path: Path) -> SnapshotFiles:
    return SnapshotFiles(tmp_path)


def names(files: SnapshotFiles) -> list[str]:
    return sorted(path.name for path in files.directory.iterdir())


def test_a_snapshot_is_saved_and_loaded(files: SnapshotFiles) -> None:
    times = files.save(snapshot(0x1234, 5))
    assert names(files) == ["0000000000000005-0000000000001234.snap"]
    assert 0 < times.sync < times.total
    assert 0 < times.encode < times.total
    assert files.load_newest() == snapshot(0x1234, 5)


def test_the_bytes_are_etcds(files: SnapshotFiles) -> None:
    files.save(snapshot(7, 2))
    outer = snappb.snapshot.FromString(files.path_of(2, 7).read_bytes())
    inner = raftpb.Snapshot.FromString(outer.data)
    assert inner.data == b"data"
    assert (inner.metadata.index, inner.metadata.term) == (7, 2)
    assert list(inner.metadata.conf_state.voters) == [1, 2]
    assert list(inner.metadata.conf_state.learners) == [3]


def test_the_newest_is_loaded(files: SnapshotFiles) -> None:
    for index, term in ((10, 1), (20, 1), (15, 2), (30, 3)):
        files.save(snapshot(index, term))
    assert files.load_newest() == snapshot(30, 3)
    assert len(files.files()) == 4


def _spoil(path: Path, kind: str) -> None:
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
    ("kind", "why"),
    [
        ("empty", "empty snapshot"),
        ("flipped", "crc mismatch"),
        ("cut", "not a snapshot file"),
        ("no crc", "empty snapshot"),
        ("no data", "empty snapshot"),
        ("no raft snapshot", "not a raft snapshot"),
    ],
)
def test_a_broken_file_is_set_aside(files: SnapshotFiles, kind: str, why: str) -> None:
    files.save(snapshot(10))
    files.save(snapshot(20))
    path = files.path_of(1, 20)
    _spoil(path, kind)
    with pytest.raises(BrokenSnapshot, match=why):
        read_snapshot(path)
    assert files.load_newest() == snapshot(10)
    assert names(files) == [files.path_of(1, 10).name, f"{path.name}.broken"]


def test_purge_keeps_the_newest(files: SnapshotFiles) -> None:
    for index in range(1, 8):
        files.save(snapshot(index))
        files.db_path(index).touch()
    removed = files.purge(5)
    assert [path.name for path in removed] == [
        files.path_of(1, 1).name,
        files.path_of(1, 2).name,
    ]
    assert len(names(files)) == 12
    assert len(files.purge(3)) == 2


def test_received_databases(files: SnapshotFiles) -> None:
    path = files.db_path(0x20)
    assert path.name == "0000000000000020.snap.db"
    path.touch()
    assert files.find_db(0x20) == path
    with pytest.raises(NoSnapshot, match="doesn't exist"):
        files.find_db(0x21)
    files.db_path(0x30).touch()
    files.release_dbs(0x20)
    assert path.exists()
    files.release_dbs(0x30)
    assert names(files) == ["0000000000000030.snap.db"]


def test_the_lock_of_a_database_that_was_being_put_in_its_place(files: SnapshotFiles) -> None:
    """LMDB makes it as soon as the file is opened; the process was killed then."""
    for name in ("0000000000000010.snap.db-lock", "0000000000000020.snap.db-lock"):
        (files.directory / name).touch()
    files.release_dbs(0x20)
    assert names(files) == ["0000000000000020.snap.db-lock"]


def test_a_disk_that_refuses(files: SnapshotFiles, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(fd: int) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(os, "fsync", fail)
    with pytest.raises(SnapError, match=r"cannot be saved: .*No space left"):
        files.save(snapshot(10))
    assert names(files) == []
    with pytest.raises(NoSnapshot, match="no snapshot available"):
        files.load_newest()


def test_a_snapshot_is_on_disk_before_it_has_its_name(
    files: SnapshotFiles, monkeypatch: pytest.MonkeyPatch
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
    files.save(snapshot(10))
    made = f"tmp-{files.path_of(1, 10).name}"
    assert calls == [f"fsync {made}", f"rename {made}", f"fsync {files.directory.name}"]


def test_what_a_killed_member_was_making_is_removed(files: SnapshotFiles, tmp_path: Path) -> None:
    """A database that came, and the folder in which its index was being made."""
    (tmp_path / "tmp-received").write_bytes(b"half")
    (tmp_path / "tmp-folder").mkdir()
    (tmp_path / "tmp-folder" / "index.mdb").write_bytes(b"half")
    files.remove_temporary()
    assert list(tmp_path.iterdir()) == []
