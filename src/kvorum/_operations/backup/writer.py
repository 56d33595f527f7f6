"""Write a cluster's full backups and changes to a timeline.

Changes wait for their upload in a `Spool`. If some are lost nevertheless, a new timeline starts
with a full backup, and the gap is reported.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable
from contextlib import suppress
from math import ceil, inf
from pathlib import Path
from typing import Final

from kvorum._common.gocompat.text_format import format_byte_size
from kvorum._common.log import get_logger
from kvorum._common.thread_pool import run_in_thread_to_completion
from kvorum._operations.backup.archive import Archive
from kvorum._operations.backup.chain import Chain
from kvorum._operations.backup.errors import (
    NoMatchingBackupError,
)
from kvorum._operations.backup.increment_codec import ChangeBatch
from kvorum._operations.backup.listing import BackupListing
from kvorum._operations.backup.object_names import (
    BackupObject,
    BackupObjectKind,
    generate_timeline_name,
)
from kvorum._operations.backup.protection import ProtectionFlags
from kvorum._operations.backup.recorder import LineageRecorder
from kvorum._operations.backup.restore_time import IDLE_BACKUP_INTERVAL_SECONDS
from kvorum._operations.backup.source import (
    BackupSource,
    DivergedError,
    HistoryGapError,
    LastArchivedRevision,
)
from kvorum._operations.backup.spool import TIMESTAMP_SLACK_SECONDS, Spool
from kvorum._operations.backup.status import FULL_BACKUP, SURVEY, BackupStatus
from kvorum._operations.backup.timelines import Timeline, find_restore_chain, group_into_timelines

SLOW_ARCHIVE_QUEUE_LENGTH: Final = 3
"""With this many files waiting, the archive is slow, and fewer but larger files are more
efficient."""
SLOW_ARCHIVE_INTERVAL_SECONDS: Final = 60.0
"""Seconds between two files while the archive is slow."""
_FULL_SPOOL_WAIT_SECONDS: Final = 5.0
"""Seconds to wait for an upload to make room, before the caller gets its turn."""
_UPLOAD_POLL_SECONDS: Final = 0.1

lg = get_logger()


class BackupWriter:
    """``directory`` holds temporary files, and ``member_dir`` may have the cluster's origin."""

    def __init__(
        self,
        source: BackupSource,
        archive: Archive,
        state: BackupStatus,
        *,
        directory: Path,
        unix_time: Callable[[], float],
        member_dir: Path | None,
        flags: ProtectionFlags,
    ) -> None:
        self.source = source
        self.archive = archive
        self.state = state
        self.unix_time = unix_time
        self.is_active = False
        """Whether this process takes the backups, and has found the end of the newest timeline."""
        self.chain = Chain()
        self.spool = Spool(directory)
        self.recorder = LineageRecorder(
            archive, source.cluster, member_dir, spool=self.spool, flags=flags, unix_time=unix_time
        )
        self.diverged = set[str]()
        """The timelines that belong to another history of this cluster."""
        self.has_uploads = asyncio.Event()
        self._sequence = 0
        self._known_keys: list[str] = []

    async def remember_keys(self, keys: set[str]) -> None:
        """Note keys that members of this cluster sign with. Raises OSError."""
        if not keys.issubset(self._known_keys):
            self._known_keys = await run_in_thread_to_completion(self.spool.remember_keys, keys)
            self.recorder.add_keys(self._known_keys)

    def stop_collecting(self) -> None:
        self.source.stop_collecting()
        self.is_active = False

    @property
    def usable_full_name(self) -> str:
        """The name of the full backup that this process's changes continue; empty if there is none,
        or if it cannot be restored."""
        full, is_usable = (
            self.chain.full,
            not (self.state.corruption or self.chain.has_foreign_writes),
        )
        return full.name if full and self.is_active and is_usable else ""

    @property
    def is_unreadable(self) -> bool:
        """Whether the backups are encrypted for a key that only the operator has."""
        is_encrypted = self.recorder.is_encrypting or self.chain.is_encrypted
        return is_encrypted and not self.archive.private_keys

    def seconds_since(self, time: float) -> float:
        """Return the seconds since a time. A time in the future was set by a wrong clock, and
        counts as long ago."""
        elapsed = self.unix_time() - time
        return elapsed if elapsed > -TIMESTAMP_SLACK_SECONDS else inf

    def _make_backup(self, chain: Chain, kind: BackupObjectKind) -> BackupObject:
        """The sequence number is higher than any that this process has used or listed. It follows
        the clock, because a member that stops has no time to list the others' backups."""
        now, cluster = self.unix_time(), self.source.cluster
        self._sequence = sequence = max(self._sequence + 1, int(now * 1000))
        return BackupObject(
            cluster, chain.timeline, kind, 0, ceil(now), writer=chain.writer, sequence=sequence
        )

    # Timelines

    async def list_timelines(self) -> list[Timeline]:
        """Return the timelines that this process may continue, the highest first. They have its
        key, and include the files that wait for their upload."""
        listing = await self.recorder.list()
        await self.compare(listing)
        backups = [one for one in listing.trusted if one.signer == self.archive.key]
        backups += [upload.backup for upload in self.spool.queue]
        self._sequence = max([self._sequence, *(backup.sequence for backup in backups)])
        self.note_tests(listing)
        timelines = await asyncio.to_thread(
            group_into_timelines, backups + listing.untrusted_markers
        )
        lineage = self.recorder.lineage
        abandoned = lineage.choice.timelines
        timelines.sort(key=lambda one: (one.last_revision, one.name not in abandoned))
        for highest in [one.name for one in timelines if one.name not in self.diverged][-1:]:
            if highest in abandoned:  # this cluster must not continue the one that was preferred
                self.diverged |= {name for name, other in lineage.divergences if other == highest}
        return [one for one in timelines[::-1] if one.name not in {*self.diverged, *abandoned}]

    async def compare(self, listing: BackupListing) -> None:
        """Find the timelines with writes that this cluster lacks, whatever their key."""
        waiting = [upload.backup for upload in self.spool.queue]
        backups = listing.trusted + listing.untrusted + waiting
        timelines = await asyncio.to_thread(group_into_timelines, backups)
        self.diverged |= await self.source.find_diverged(timelines)

    def note_tests(self, listing: BackupListing) -> None:
        markers = listing.trusted + listing.untrusted_markers
        times = [one.time for one in markers if one.kind is BackupObjectKind.TEST]
        self.state.last_verified_at = max(times, default=0)

    async def resume_or_start_timeline(self) -> None:
        """Continue the longest timeline that shares the cluster's history, no matter which member
        wrote it."""
        # First, so that a member that cannot encrypt the backups leaves them to another one.
        await self.recorder.store()
        self.recorder.check_recipient()
        timelines = await self.list_timelines()
        reason = "the cluster was rolled back, or restored from a backup" if self.diverged else ""
        # Only changes have the revision checksum that identifies a history.
        for timeline in [timeline for timeline in timelines if timeline.changes]:
            end = timeline.changes[-1]
            try:
                await self.continue_timeline(
                    timeline.name, LastArchivedRevision(end.last, end.revision_crc)
                )
            except HistoryGapError as error:
                reason = reason or str(error)
                if isinstance(error, DivergedError):
                    self.diverged.add(timeline.name)
            else:
                self._resume(timeline)
                break
        else:
            await self.start_new_timeline(reason)
        self.is_active = True
        self.state.wakeups[FULL_BACKUP].set()
        self.state.request(SURVEY)

    async def continue_timeline(self, name: str, end: LastArchivedRevision | None) -> None:
        """Collect the changes after the end of a timeline that has a full backup, or from now on
        for a new one. Raises HistoryGapError."""
        await self.source.start_collecting(end)
        self.chain = Chain(name, secrets.token_hex(4), has_full=end is not None)
        self.recorder.add_divergences(name, self.diverged)
        self.has_uploads.set()  # changes may be waiting for a full backup that is now obsolete

    def _resume(self, timeline: Timeline) -> None:
        end, restorable = timeline.changes[-1], None
        try:
            restorable = find_restore_chain(timeline.with_damaged(timeline.corrupt_backups))
        except NoMatchingBackupError as error:
            # While the key changes, changes with the other one look like a gap.
            if timeline.fulls and not self.recorder.lineage.keys:
                self.state.report_unrestorable(str(error))
        self.chain.has_full = bool(timeline.fulls)
        self.chain.resume(end, restorable)
        # If a clock was set back, the time in the name may be in the future, and proves nothing.
        is_past = self.seconds_since(end.time) < inf
        self.state.complete_until = end.time - TIMESTAMP_SLACK_SECONDS if is_past else 0
        if self.state.corruption:  # the member that found it may have stopped too soon
            self.state.requested.add(FULL_BACKUP)
        lg.info("taking over the backups", timeline=timeline.name, revision=end.last)

    async def start_new_timeline(self, reason: str) -> None:
        # Round down, because a restore refuses a cluster that was created in the future.
        await self.continue_timeline(generate_timeline_name(int(self.unix_time())), None)
        self.state.wakeups[FULL_BACKUP].set()
        if reason:
            self.state.on_event(
                f"Some changes were not backed up: {reason}. A full backup follows.", True
            )

    # Changes

    async def spool_pending_changes(self) -> None:
        spool = self.spool
        while True:
            # Read the time before taking the changes, so that they contain everything written by
            # then. Another member needs the checksum of changes, even empty ones, to continue.
            started_at, last = self.unix_time(), self.chain.last_changes
            elapsed = self.seconds_since(last.time) if last else inf
            if (
                len(spool.queue) >= SLOW_ARCHIVE_QUEUE_LENGTH
                and not self.source.flush_needed.is_set()
                and elapsed < SLOW_ARCHIVE_INTERVAL_SECONDS
            ):
                return
            if spool.is_full():
                spool.has_shrunk.clear()
                with suppress(TimeoutError):
                    async with asyncio.timeout(_FULL_SPOOL_WAIT_SECONDS):
                        await spool.has_shrunk.wait()
                    continue
                return
            try:
                batch = await self.source.take_changes()
            except HistoryGapError as error:
                await self.start_new_timeline(str(error))
                continue
            is_due = self.chain.needs_changes or elapsed >= IDLE_BACKUP_INTERVAL_SECONDS
            if is_due or not batch.is_empty:
                await self._spool_changes(batch, 0.0 if batch.has_more else started_at)
            elif not spool.queue:
                # Nothing was written, and everything before is in the archive.
                self.state.complete_until = started_at
            if not batch.has_more:
                return

    async def _spool_changes(self, batch: ChangeBatch, complete_until: float) -> None:
        chain = self.chain
        backup = self._make_backup(chain, BackupObjectKind.CHANGES)._replace(
            after=batch.after, last=batch.last, revision_crc=batch.revision_crc
        )
        chain.add_collected(await self.spool.add(backup, batch, complete_until))
        self.has_uploads.set()

    async def store_remaining_changes(self) -> None:
        """Add all changes of the source to the timeline."""
        while True:
            batch = await self.source.take_changes()
            if not batch.is_empty:
                await self._spool_changes(batch, 0.0)
                await self.upload_pending()
            if not batch.has_more:
                return

    async def upload_pending(self) -> None:
        """Upload all waiting files. Nothing else may be uploading."""
        while self.spool.queue:
            await self.upload_oldest()

    async def upload_oldest(self) -> None:
        """Upload the file that has waited the longest, so that the archive never has a gap. Drop
        it if its timeline has no full backup."""
        (backup, complete_until), chain = self.spool.queue[0], self.chain
        is_current = backup.timeline == chain.timeline and chain.has_full
        if is_current or await self._has_full_backup(backup.cluster, backup.timeline):
            if not (is_current and self.is_active):
                await self.recorder.store()  # the recipient may have changed since the last check
            stored = await self.recorder.upload(backup, self.spool.get_path(backup))
            if is_current:
                chain.add_uploaded(stored)
            self.state.complete_until = complete_until or self.state.complete_until
        self.spool.remove_oldest()

    async def _has_full_backup(self, cluster: int, timeline: str) -> bool:
        directory = f"{cluster:016x}/{timeline}/{BackupObjectKind.FULL.value}"
        return any([page async for page in self.archive.list_object_pages(directory)])

    # Full backups

    async def store_full_backup(self, file_name: str) -> None:
        """Write a full backup to a temporary file with this name, and upload it."""
        chain, path = self.chain, self.spool.directory / file_name
        # If the upload has failed, the file is reused.
        if chain.pending_full is None:
            full = self._make_backup(chain, BackupObjectKind.FULL)
            # First, so that a restore never finds the full backup without its key and records.
            await self.recorder.store(renew=True)
            started_at = self.unix_time()
            revision = await self.source.save_full_backup(path)
            # The source reads the revision within a second, but may take minutes to write the file.
            time = ceil(min(started_at + 1, self.unix_time()))
            chain.pending_full = full._replace(last=revision, time=time)
        if not await self._wait_for_changes(chain, chain.pending_full.last):
            chain.pending_full = None
            await run_in_thread_to_completion(path.unlink)
            return
        chain.add_full(backup := await self.recorder.upload(chain.pending_full, path))
        self.has_uploads.set()
        self.state.requested.discard(FULL_BACKUP)
        await run_in_thread_to_completion(path.unlink)
        self.state.on_event(f"Full backup completed: {format_byte_size(backup.size)}", False)

    async def _wait_for_changes(self, chain: Chain, revision: int) -> bool:
        """Return False if the chain ends first. Only changes can be compared with those of a copy,
        so without them, a restore could add the copy's later writes to a full backup."""
        while chain.has_full and chain.archived_revision < revision:
            if chain is not self.chain or not self.is_active:
                return False
            if chain.last_changes is None or chain.last_changes.last < revision:
                self.source.flush_needed.set()
            await asyncio.sleep(_UPLOAD_POLL_SECONDS)
        return True
