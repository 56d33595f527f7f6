"""Tests for the data directory manifest, which stores the state that repairs depend on."""

from __future__ import annotations

from pathlib import Path

from kvorum._member.server.repair.datadir_manifest import (
    DataDirManifest,
    ManifestData,
)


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
