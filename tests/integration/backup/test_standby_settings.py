"""Flags also count on a member that is not the one that takes the backups."""

from __future__ import annotations

from pathlib import Path

import pyrage
import pytest

from kvorum.backup.archive import Archive
from kvorum.backup.protection import DEFAULT_RETENTION, ProtectionFlags
from kvorum.backup.recorder import LineageRecorder
from tests.harness.embedded_member import async_test
from tests.integration.backup.archive_fixture import generate_key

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
