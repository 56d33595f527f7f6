"""The archive summary lists only the points in time that can actually be restored."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path

import pytest

from kvorum._cli.ctl.backup_commands import format_backup_list
from kvorum._operations.backup.archive_summary import summarize_timelines
from kvorum._operations.backup.download import BackupDownloader
from kvorum._operations.backup.errors import NoMatchingBackupError, VerificationError
from kvorum._operations.backup.object_names import BackupObjectKind
from kvorum._operations.backup.retention import RetentionPolicy, find_expired_backups
from kvorum._operations.backup.timelines import Timeline, group_into_timelines
from kvorum._operations.backup.verify import download_and_hash, write_corruption_markers
from kvorum._wire.pb import insightpb as pb
from tests.integration.operations.backup.archive_fixture import ArchiveFixture
from tests.integration.operations.backup.synthetic_history import START_TIME, SyntheticHistory

HISTORY = SyntheticHistory(12)
FULL, CHANGES = BackupObjectKind.FULL, BackupObjectKind.CHANGES


def make_corrupt_archive(directory: Path, *objects: tuple[BackupObjectKind, int]) -> ArchiveFixture:
    """Create an archive, corrupt the given objects, and record the failed verification.

    The archive has full backups at revisions 10 and 40, and incremental backups that end at
    revisions 20, 30, 40, 50 and 60.
    """
    storage = ArchiveFixture(directory)
    storage.save_history(HISTORY, (10, 40), 10)
    for kind, number in objects:
        path = storage.list_files(kind)[number]
        path.write_bytes(path.read_bytes()[::-1])
    timeline = load_timeline(storage)
    downloader = BackupDownloader(storage.archive, storage.work_dir)
    with pytest.raises(VerificationError) as failure:
        download_and_hash(downloader, timeline, timeline.last_revision, 0)
    asyncio.run(write_corruption_markers(storage.archive, timeline, failure.value))
    return storage


def load_timeline(storage: ArchiveFixture) -> Timeline:
    [timeline] = group_into_timelines(asyncio.run(storage.list_backups()))
    return timeline


def summarize_archive(storage: ArchiveFixture) -> pb.BackupTimeline:
    [summary] = summarize_timelines(asyncio.run(storage.list_cluster()), time.time())
    return summary


@pytest.mark.parametrize(
    ("objects", "first", "last"),
    [([(FULL, 1)], 10, 60), ([(CHANGES, 4)], 10, 50), ([(FULL, 1), (CHANGES, 1)], 10, 20)],
)
def test_listed_range_is_restorable(
    tmp_path: Path, objects: list[tuple[BackupObjectKind, int]], first: int, last: int
) -> None:
    storage = make_corrupt_archive(tmp_path, *objects)
    summary = summarize_archive(storage)
    assert (summary.begun, summary.ended) == (
        1000 * (START_TIME + first),
        1000 * (START_TIME + last),
    )
    assert (summary.last, summary.broken) == (last, last < HISTORY.last_revision)
    assert [full.damaged for full in summary.fulls] == [(FULL, 1) in objects, False]
    assert storage.restore_keys(last) == (last, HISTORY.states[last])
    with pytest.raises(NoMatchingBackupError):
        storage.restore_keys(last + 1)


def test_no_range_is_listed_without_intact_full_backup(tmp_path: Path) -> None:
    summary = summarize_archive(make_corrupt_archive(tmp_path, (FULL, 0), (FULL, 1)))
    text = "\n".join(format_backup_list(pb.BackupsResponse(timelines=[summary])))
    assert "any moment" not in text
    assert text.count("DAMAGED") == 2


def test_corrupt_backup_does_not_displace_intact_backup(tmp_path: Path) -> None:
    timeline = load_timeline(make_corrupt_archive(tmp_path, (FULL, 1)))
    assert find_expired_backups([timeline], RetentionPolicy(5, ()), START_TIME + 60) == []
    assert timeline.fulls[0] in find_expired_backups(
        [timeline._replace(corruption_markers=())], RetentionPolicy(5, ()), START_TIME + 60
    )
