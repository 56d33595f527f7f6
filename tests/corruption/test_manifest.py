"""The file with the facts that repairs depend on."""

from __future__ import annotations

from pathlib import Path

from kvorum.member.backend import CorruptError
from kvorum.member.server.errors import DivergedDatabase
from kvorum.member.server.repair.manifest import Facts, Fault, Manifest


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
