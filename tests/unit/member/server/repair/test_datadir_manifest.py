"""Tests for the data directory manifest, which stores the state that repairs depend on."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvorum.member.backend import CorruptDatabaseError
from kvorum.member.server.errors import DivergedDatabaseError
from kvorum.member.server.repair.datadir_manifest import (
    DataDirManifest,
    ManifestData,
    StorageFault,
    is_corruption_error,
)
from kvorum.member.server.repair.startup_check import undo_unfinished_rebuild


def test_corrupt_manifest_reads_as_empty(tmp_path: Path) -> None:
    manifest = DataDirManifest(tmp_path)
    manifest.update(member_id=7, log_is_complete=True)
    assert DataDirManifest(tmp_path).data == ManifestData(member_id=7, log_is_complete=True)
    intact = manifest.path.read_bytes()
    for offset in range(len(intact)):
        for corrupt in (
            intact[:offset],
            intact[:offset] + bytes([intact[offset] ^ 1]) + intact[offset + 1 :],
        ):
            manifest.path.write_bytes(corrupt)
            assert DataDirManifest(tmp_path).data == ManifestData()


def test_suspected_corruption_does_not_overwrite_recorded_divergence(tmp_path: Path) -> None:
    manifest = DataDirManifest(tmp_path)
    manifest.record_failure(OSError("not damage"))
    assert manifest.data.fault == StorageFault.NONE
    for error in (CorruptDatabaseError(""), DivergedDatabaseError(""), CorruptDatabaseError("")):
        manifest.record_failure(error)
    assert DataDirManifest(tmp_path).data.fault == StorageFault.DIVERGED


def test_failure_to_record_fault_prevents_automatic_restart(tmp_path: Path) -> None:
    error = DataDirManifest(tmp_path / "missing").record_failure(
        DivergedDatabaseError("it differs")
    )
    assert str(error).startswith("it differs. The next start would not know that")
    assert not is_corruption_error(error)


def test_recording_a_fault_needs_no_new_file(tmp_path: Path) -> None:
    manifest = DataDirManifest(tmp_path)
    manifest.update(member_id=7)
    reserved = (tmp_path / "manifest.tmp").stat()
    manifest.record_failure(DivergedDatabaseError(""))
    assert manifest.path.stat().st_ino == reserved.st_ino
    assert manifest.path.stat().st_size <= reserved.st_size


@pytest.mark.parametrize("can_undo", [False, True])
@pytest.mark.parametrize(
    ("first_segment", "expected_name"), [(0, "kvorum.mdb.undone"), (1, "kvorum.mdb")]
)
def test_stale_rebuild_manifest_does_not_destroy_database(
    tmp_path: Path, first_segment: int, expected_name: str, can_undo: bool
) -> None:
    (tmp_path / "wal").mkdir()
    (tmp_path / "wal" / f"{first_segment:016x}-{0:016x}.wal").touch()
    (tmp_path / "kvorum.mdb").write_text("current")
    (tmp_path / "kvorum.mdb.damaged").write_text("damaged")
    manifest = DataDirManifest(tmp_path)
    manifest.update(is_rebuilding=True, can_undo_rebuild=can_undo)
    undo_unfinished_rebuild(tmp_path / "kvorum.mdb", tmp_path / "wal", manifest)
    assert (tmp_path / expected_name).read_text() == "current"
