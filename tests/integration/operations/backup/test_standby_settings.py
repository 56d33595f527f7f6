"""Flags also count on a member that is not the one that takes the backups."""

from __future__ import annotations

from pathlib import Path

import pyrage
import pytest

from harness.embedded_member import async_test
from kvorum._operations.backup.archive import Archive
from kvorum._operations.backup.catalog import store_lineage
from kvorum._operations.backup.lineage import Lineage, Setting
from kvorum._operations.backup.object_names import (
    BackupObject,
    BackupObjectKind,
    generate_timeline_name,
)
from kvorum._operations.backup.protection import DEFAULT_RETENTION, ProtectionFlags
from kvorum._operations.backup.recorder import LineageRecorder
from tests.integration.operations.backup.archive_fixture import generate_key

FLAGS = ProtectionFlags(str(pyrage.x25519.Identity.generate().to_public()), "90d")


@pytest.mark.parametrize(
    ("is_signed", "flags", "is_followed"),
    [(True, FLAGS, True), (True, ProtectionFlags(), False), (False, FLAGS, False)],
)
@async_test
async def test_active_member_follows_the_signed_flags_of_a_standby(
    tmp_path: Path, is_signed: bool, flags: ProtectionFlags, is_followed: bool
) -> None:
    archive = Archive((tmp_path / "archive").as_uri(), create=True)
    archive.signer = generate_key() if is_signed else None
    active = LineageRecorder(archive, 1, tmp_path)
    await active.store()

    await LineageRecorder(archive, 1, tmp_path, flags=flags).store_as_standby()
    await active.store()

    active.check_recipient()
    assert active.is_encrypting == is_followed
    assert active.retention == ("90d" if is_followed else DEFAULT_RETENTION)


@async_test
async def test_next_upload_follows_a_member_that_encrypts(tmp_path: Path) -> None:
    archive = Archive((tmp_path / "archive").as_uri(), create=True)
    archive.signer = generate_key()
    active = LineageRecorder(archive, 1, tmp_path)
    await active.store()
    active.note_peer(is_encrypting=True, full_name="")
    await LineageRecorder(archive, 1, tmp_path, flags=FLAGS).store_as_standby()

    (file := tmp_path / "full").write_bytes(b"data")
    backup = BackupObject(1, generate_timeline_name(0), BackupObjectKind.FULL, 1, 0)
    assert (await active.upload(backup, file)).is_encrypted


@async_test
async def test_stranger_cannot_stop_a_running_member(tmp_path: Path) -> None:
    archive = Archive((tmp_path / "archive").as_uri(), create=True)
    archive.signer = generate_key()
    active = LineageRecorder(archive, 1, tmp_path)
    await active.store()

    forged = Lineage(recipient=Setting(1 << 50, FLAGS.recipient))
    await store_lineage(archive, 1, forged, generate_key())
    await active.store()

    active.check_recipient()
    assert not active.is_encrypting
