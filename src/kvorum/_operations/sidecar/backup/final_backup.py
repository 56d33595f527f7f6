"""Upload what the archive still lacks when a member stops.

Every member does this, because it cannot know whether the others keep running. It needs no
majority: its database has only committed entries, including every write that this member has
acknowledged. If several members upload the same revisions, a restore uses them once.
"""

from __future__ import annotations

from contextlib import suppress

from kvorum._operations.backup.object_names import BackupObject, parse_object_name
from kvorum._operations.backup.source import HistoryGapError, LastArchivedRevision
from kvorum._operations.backup.timelines import is_complete
from kvorum._operations.backup.writer import BackupWriter
from kvorum._wire.pb import insightpb as pb


class FinalBackup:
    """The last backup of a member that has stopped at ``revision``, and had started at the Unix
    time ``started_at``. The scheduler's tasks must have ended."""

    def __init__(self, writer: BackupWriter, revision: int, started_at: float) -> None:
        self._writer = writer
        self._revision = revision
        self._started_at = started_at

    async def store(self, report: pb.BackupReport) -> None:
        """Make the archive complete up to the revision. ``report`` is a recent one from the member
        that takes the backups, or empty. Raises BackupError, EtcdError and OSError."""
        writer = self._writer
        await writer.upload_pending()
        # Listing days of changes can take longer than a stop may, so that is the last resort.
        with suppress(HistoryGapError):
            if await self._find_in_archive(writer.usable_full_name):
                await writer.recorder.store()
                return await writer.store_remaining_changes()
        with suppress(HistoryGapError):
            if report.archived and (full := await self._find_in_archive(report.full_name)):
                return await self._append(full.timeline, LastArchivedRevision(report.archived))
        with suppress(HistoryGapError):
            return await self._append_to_newest_timeline()
        await writer.start_new_timeline("")
        # The thread of a canceled full backup may still be using the usual file.
        await writer.store_full_backup("final")
        return await writer.store_remaining_changes()

    async def _find_in_archive(self, name: str) -> BackupObject | None:
        backup = parse_object_name(name)
        return backup if backup and await self._writer.archive.has_object(name) else None

    async def _append(self, timeline: str, end: LastArchivedRevision) -> None:
        # At the same revision, leases and users may still have changed.
        if end.revision <= self._revision:
            await self._writer.continue_timeline(timeline, end)
            await self._writer.recorder.store()
            await self._writer.store_remaining_changes()

    async def _append_to_newest_timeline(self) -> None:
        """Raises HistoryGapError if this member cannot continue it."""
        newest = next((one for one in await self._writer.list_timelines() if one.fulls), None)
        if newest is None or not is_complete(newest.with_damaged(newest.corrupt_backups)):
            raise HistoryGapError("there is no usable full backup")
        if newest.last_revision > self._revision and newest.end_time < self._started_at:
            # The member was up to date when it started to serve, so it is not merely behind.
            raise HistoryGapError("the cluster was restored from a backup")
        if newest.changes:
            end = LastArchivedRevision(newest.changes[-1].last, newest.changes[-1].revision_crc)
        elif self._writer.diverged or newest.last_sequence:
            raise HistoryGapError("a full backup alone does not show which history it belongs to")
        else:  # the backup that a new cluster stores before it serves has no sequence number
            end = LastArchivedRevision(newest.last_revision)
        await self._append(newest.name, end)
