"""Tests for point-in-time restores, including from archives with corrupt or missing backups."""

from __future__ import annotations

import asyncio
import shutil
from datetime import UTC, datetime
from pathlib import Path

import pytest

from harness.random_seeds import get_session_seed
from kvorum._operations.backup.errors import BackupError, EmptyArchiveError, NoMatchingBackupError
from kvorum._operations.backup.object_names import (
    BackupObjectKind,
    format_compact_timestamp,
    format_time,
    generate_timeline_name,
)
from kvorum._operations.backup.restore_time import parse_revision_or_time
from tests.integration.operations.backup.archive_fixture import ArchiveFixture
from tests.integration.operations.backup.synthetic_history import START_TIME, SyntheticHistory


@pytest.fixture
def storage(tmp_path: Path) -> ArchiveFixture:
    return ArchiveFixture(tmp_path)


def test_any_revision_can_be_restored(storage: ArchiveFixture) -> None:
    history = SyntheticHistory(get_session_seed())
    storage.save_history(history)
    for revision in range(5, history.last_revision + 1, 2):
        assert storage.restore_keys(revision) == (revision, history.states[revision])
        assert storage.restore_leases(revision) == sorted(history.leases[revision])
    assert storage.restore_keys() == (history.last_revision, history.states[-1])


def test_time_resolves_to_revision_of_that_second(storage: ArchiveFixture) -> None:
    history = SyntheticHistory(1)
    storage.save_history(history)
    assert storage.restore_keys(format_time(START_TIME + 44)) == (44, history.states[44])
    with pytest.raises(NoMatchingBackupError, match="before the first backup"):
        storage.restore_keys(format_time(START_TIME))
    # A time shortly after the newest backup is accepted, because the cluster may have been idle. A
    # time a whole day later is rejected.
    assert storage.restore_keys(format_time(START_TIME + 600))[0] == history.last_revision
    with pytest.raises(NoMatchingBackupError, match="the newest backup is from"):
        storage.restore_keys(format_time(START_TIME + 86400))


def test_restore_can_be_limited_to_prefix(storage: ArchiveFixture) -> None:
    history = SyntheticHistory(2)
    storage.save_history(history)
    expected = {key: record for key, record in history.states[50].items() if key.startswith(b"a/")}
    assert storage.restore_keys(50, b"a/") == (50, expected)


def test_restore_falls_back_to_older_full_backup_if_newest_is_corrupt(
    storage: ArchiveFixture,
) -> None:
    history = SyntheticHistory(3)
    storage.save_history(history)
    newest = storage.list_files(BackupObjectKind.FULL)[-1]
    data = bytearray(newest.read_bytes())
    data[len(data) // 2] ^= 1
    newest.write_bytes(data)
    assert storage.restore_keys() == (history.last_revision, history.states[-1])
    newest.unlink()
    assert storage.restore_keys(31) == (31, history.states[31])


def test_time_of_lost_changes_before_a_full_backup_raises_error(storage: ArchiveFixture) -> None:
    history = SyntheticHistory(1)
    storage.save_history(history, (5, history.last_revision))
    for path in storage.list_files(BackupObjectKind.CHANGES)[2:]:
        path.unlink()
    with pytest.raises(NoMatchingBackupError, match="revisions 20 to 60 are missing"):
        storage.restore_keys(format_time(START_TIME + 55))


def test_changes_of_another_member_close_a_gap(storage: ArchiveFixture) -> None:
    history = SyntheticHistory(1)
    asyncio.run(history.save_full_backup(storage.archive, storage.work_dir, 5))
    for after, last in (7, 10), (5, 12):
        asyncio.run(history.save_incremental_backup(storage.archive, storage.work_dir, after, last))
    for revision in (8, 12):
        assert storage.restore_keys(revision) == (revision, history.states[revision])


def test_time_inside_gap_raises_error(storage: ArchiveFixture) -> None:
    """Restoring to a time that no backup covers must fail, not silently return an older state."""
    history = SyntheticHistory(4)
    storage.save_history(history, full_revisions=(5,), step=5)
    lost = storage.list_files(BackupObjectKind.CHANGES)[2]
    times = [format_time(START_TIME + revision) for revision in (14, 18, 22)]
    assert [storage.restore_keys(time)[0] for time in times] == [14, 18, 22]
    lost.unlink()
    storage = ArchiveFixture(storage.directory.parent)  # discard previously downloaded files
    shutil.rmtree(storage.work_dir)
    storage.work_dir.mkdir()
    assert storage.restore_keys(times[0])[0] == 14
    for time in times[1:]:
        with pytest.raises(
            NoMatchingBackupError, match=r"revisions 16 to 20 are missing\. Try --at 15"
        ):
            storage.restore_keys(time)


def test_swapped_objects_are_detected(storage: ArchiveFixture) -> None:
    """Both objects are intact, but each has the other's name."""
    history = SyntheticHistory(12)
    storage.save_history(history, full_revisions=(5, 30, 45))
    _, first, second = storage.list_files(BackupObjectKind.FULL)
    content = first.read_bytes()
    first.write_bytes(second.read_bytes())
    second.write_bytes(content)
    assert storage.restore_keys() == (history.last_revision, history.states[-1])
    storage.list_files(BackupObjectKind.FULL)[0].unlink()
    with pytest.raises(NoMatchingBackupError, match=f"Damaged or missing: .*{first.name[:50]}"):
        storage.restore_keys(30)


def test_time_is_ambiguous_after_clock_is_set_back(storage: ArchiveFixture) -> None:
    history = SyntheticHistory(13)
    storage.save_history(history, full_revisions=(5,), step=5)
    for path in storage.list_files(BackupObjectKind.CHANGES)[-4:]:
        last = int(path.name.split("-")[1])
        old_stamp, new_stamp = (
            format_compact_timestamp(START_TIME + last - offset) for offset in (0, 30)
        )
        path.rename(path.with_name(path.name.replace(old_stamp, new_stamp)))
    with pytest.raises(NoMatchingBackupError, match="Specify a revision instead, from 35 to 50"):
        storage.restore_keys(format_time(START_TIME + 22))
    assert storage.restore_keys(22) == (22, history.states[22])


def test_leases_that_end_as_full_backup_starts_are_restored(storage: ArchiveFixture) -> None:
    """A full backup contains the keys as of one revision, but the leases are read slightly later. A
    lease that expires or is revoked in between is therefore missing from the backup."""
    history = SyntheticHistory(14)
    leases = history.leases
    revision = next(rev for rev in range(10, 50) if leases[rev].keys() - leases[rev + 2].keys())
    expected, leases[revision] = leases[revision], leases[revision + 2]
    storage.save_history(history, full_revisions=(revision,))
    assert expected.keys() <= set(storage.restore_leases(revision))


def test_unrelated_files_are_ignored(storage: ArchiveFixture) -> None:
    history = SyntheticHistory(5)
    storage.save_history(history)
    (storage.directory / "README").write_text("nothing to restore")
    (storage.list_files(BackupObjectKind.FULL)[0].parent / "full.db.zst").write_text("nor here")
    assert storage.restore_keys()[0] == history.last_revision


def test_archive_with_two_clusters_requires_a_choice(storage: ArchiveFixture) -> None:
    for history in (SyntheticHistory(7), SyntheticHistory(8, cluster=0xC2)):
        storage.save_history(history)
    with pytest.raises(BackupError, match=r"backup choose c1 .*backup choose c2 .*--cluster-id"):
        storage.restore_keys()


def test_decoy_directories_cannot_hide_cluster(storage: ArchiveFixture) -> None:
    """An attacker adds a forged cluster and many empty clusters to the archive, with IDs that sort
    before the real cluster's ID."""
    storage.save_history(SyntheticHistory(7))
    storage.save_history(SyntheticHistory(8, cluster=1))
    for number in range(2, 62):
        (storage.directory / f"{number:016x}").mkdir()
    with pytest.raises(BackupError, match="backup choose c1 "):
        storage.restore_keys()


def test_archive_in_another_format_is_not_empty(storage: ArchiveFixture) -> None:
    name = "00000000000000000005-20231114T221325Z-0-412-9e5b-1a2b3c4d.db.zst"
    directory = storage.directory / f"{1:016x}" / generate_timeline_name(START_TIME) / "full"
    directory.mkdir(parents=True)
    (directory / name).write_bytes(bytes(412))
    with pytest.raises(BackupError, match="from an earlier release") as raised:
        storage.restore_keys()
    assert not isinstance(raised.value, EmptyArchiveError)


@pytest.mark.realtime
def test_encrypted_backups_require_private_key(tmp_path: Path) -> None:
    import pyrage

    key = pyrage.x25519.Identity.generate()
    (tmp_path / "key").write_text(f"# made by a test\n{key}\n")
    recipient = str(key.to_public())
    storage = ArchiveFixture(tmp_path, recipient=recipient, identity=str(tmp_path / "key"))
    history = SyntheticHistory(11, revisions=200)
    storage.save_history(history, full_revisions=(150,), step=20)
    objects = [path for kind in BackupObjectKind for path in storage.list_files(kind)]
    assert all(path.read_bytes().startswith(b"age-encryption.org") for path in objects)
    assert storage.restore_keys() == (history.last_revision, history.states[-1])
    shutil.rmtree(storage.work_dir)
    with pytest.raises(BackupError, match="pass the file with the private key"):
        ArchiveFixture(tmp_path).restore_keys()


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("0", "revisions start at 1"),
        ("12:30", "2026-12-21 12:30:00 UTC is in the future: it is now 10:42:00 UTC"),
        ("2030-01-01", "is in the future"),
        ("10:30-01:00", "11:30:00 UTC is in the future"),
        ("2026-13-45", "neither a revision nor a time"),
        ("10.5", "neither a revision nor a time"),
    ],
)
def test_revision_zero_and_future_times_are_rejected(text: str, error: str) -> None:
    with pytest.raises(BackupError, match=error):
        parse_revision_or_time(text, datetime(2026, 12, 21, 10, 42, tzinfo=UTC))


@pytest.mark.parametrize(
    "text",
    [
        *("2026-12-21 09:41:05", "2026-12-21 9:41:05 UTC", "2026-12-21T09:41:05Z"),
        *("2026-12-21T09:41:05+00:00", "2026-12-21 10:41:05.000+01:00", "20261221T094105Z"),
        *("9:41:05", "09:41:05Z", "22:41:05-11:00"),
    ],
)
def test_time_can_be_written_in_several_ways(text: str) -> None:
    now = datetime(2026, 12, 21, 10, 42, tzinfo=UTC)
    assert parse_revision_or_time(text, now) == now.replace(hour=9, minute=41, second=5)
