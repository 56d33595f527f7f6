"""The file with the facts that repairs depend on."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvorum.member.backend import CorruptError
from kvorum.member.server.errors import DivergedDatabase
from kvorum.member.server.repair.manifest import Facts, Fault, Manifest, is_damage
from kvorum.member.server.repair.startup_check import undo_unfinished_rebuild


def test_no_damage_makes_a_manifest_claim_anything(tmp_path: Path) -> None:
    manifest = Manifest(tmp_path)
    manifest.update(member_id=7, log_is_complete=True)
    assert Manifest(tmp_path).facts == Facts(member_id=7, log_is_complete=True)
    intact = manifest.path.read_bytes()
    for at in range(len(intact)):
        for damaged in (intact[:at], intact[:at] + bytes([intact[at] ^ 1]) + intact[at + 1 :]):
            manifest.path.write_bytes(damaged)
            assert Manifest(tmp_path).facts == Facts()


def test_a_suspicion_does_not_replace_a_known_fault(tmp_path: Path) -> None:
    manifest = Manifest(tmp_path)
    manifest.record_failure(OSError("not damage"))
    assert manifest.facts.fault == Fault.NONE
    for error in (CorruptError(""), DivergedDatabase(""), CorruptError("")):
        manifest.record_failure(error)
    assert Manifest(tmp_path).facts.fault == Fault.DIVERGED


def test_a_fault_that_cannot_be_recorded_allows_no_restart(tmp_path: Path) -> None:
    error = Manifest(tmp_path / "missing").record_failure(DivergedDatabase("it differs"))
    assert str(error).startswith("it differs. The next start would not know that")
    assert not is_damage(error)


def test_recording_a_fault_needs_no_new_file(tmp_path: Path) -> None:
    manifest = Manifest(tmp_path)
    manifest.update(member_id=7)
    reserved = (tmp_path / "manifest.tmp").stat()
    manifest.record_failure(DivergedDatabase(""))
    assert manifest.path.stat().st_ino == reserved.st_ino
    assert manifest.path.stat().st_size <= reserved.st_size


@pytest.mark.parametrize("can_undo", [False, True])
@pytest.mark.parametrize(
    ("first_segment", "kept_as"), [(0, "kvorum.mdb.undone"), (1, "kvorum.mdb")]
)
def test_a_manifest_from_an_earlier_rebuild_destroys_no_database(
    tmp_path: Path, first_segment: int, kept_as: str, can_undo: bool
) -> None:
    (tmp_path / "wal").mkdir()
    (tmp_path / "wal" / f"{first_segment:016x}-{0:016x}.wal").touch()
    (tmp_path / "kvorum.mdb").write_text("current")
    (tmp_path / "kvorum.mdb.damaged").write_text("damaged")
    manifest = Manifest(tmp_path)
    manifest.update(is_rebuilding=True, can_undo_rebuild=can_undo)
    undo_unfinished_rebuild(tmp_path / "kvorum.mdb", tmp_path / "wal", manifest)
    assert (tmp_path / kept_as).read_text() == "current"
