"""Take periodic full backups, and back up changes every few seconds.

Changes wait for their upload in a `Spool`. If some are lost nevertheless, a new timeline starts
with a full backup, and the gap is reported.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Awaitable, Callable
from contextlib import suppress
from math import ceil, inf
from pathlib import Path
from typing import Final, NamedTuple

from kvorum.backup.archive import Archive
from kvorum.backup.catalog import ClusterDirectory
from kvorum.backup.chain import Chain
from kvorum.backup.download import BackupDownloader
from kvorum.backup.errors import (
    ArchiveAccessError,
    BackupError,
    DiskSpaceError,
    NoMatchingBackupError,
    VerificationError,
)
from kvorum.backup.forks import find_conflicts
from kvorum.backup.increment_codec import ChangeBatch
from kvorum.backup.lineage import Lineage
from kvorum.backup.listing import BackupListing, list_backups
from kvorum.backup.object_names import BackupObject, BackupObjectKind, generate_timeline_name
from kvorum.backup.recorder import LineageRecorder
from kvorum.backup.restore_point import IDLE_BACKUP_INTERVAL_SECONDS
from kvorum.backup.retention import DAY_SECONDS, RetentionPolicy
from kvorum.backup.source import BackupSource, DivergedError, HistoryGapError, LastArchivedRevision
from kvorum.backup.spool import TIMESTAMP_SLACK_SECONDS, Spool
from kvorum.backup.survey import ArchiveSurvey, SurveyResult
from kvorum.backup.timelines import Timeline, find_restore_chain, group_into_timelines
from kvorum.backup.verify import (
    verify_in_subprocess,
    write_corruption_markers,
    write_verification_marker,
)
from kvorum.common.backoff import Backoff
from kvorum.common.gocompat.text_format import format_byte_size
from kvorum.common.log import get_logger
from kvorum.common.supervision import log_failure
from kvorum.common.thread_pool import run_in_thread_to_completion

POLL_INTERVAL_SECONDS: Final = 5.0
"""Seconds between two checks for changes. Including the upload, backups are less than 10 s old."""
MAX_BACKOFF_SECONDS: Final = 640.0
"""Maximum seconds between retries."""
RESTART_DELAY_SECONDS: Final = 30.0
"""Seconds to wait before restarting after an unexpected error."""
SLOW_ARCHIVE_QUEUE_LENGTH: Final = 3
"""With this many files waiting, the archive is slow, and fewer but larger files are more
efficient."""
SLOW_ARCHIVE_INTERVAL_SECONDS: Final = 60.0
"""Seconds between two files while the archive is slow."""
CHECK_INTERVAL_SECONDS: Final = 60.0
"""Seconds between two checks for lost objects, and for those of other clusters."""
OBJECTS_PER_CHECK: Final = 10_000
"""For each this many objects, a check waits for one more interval. It takes a request per 1,000."""

# The operations that run when they are due or requested, by their names in error reports.
FULL_BACKUP: Final = "full backup"
TEST: Final = "test"
SURVEY: Final = "listing"

lg = get_logger()


class BackupStatus:
    """The state of the backups, for monitoring. Times are in seconds since 1970, or 0 for never."""

    def __init__(self) -> None:
        self.complete_until = 0.0
        """Everything written before this time is in the archive."""
        self.last_verified_at = 0.0
        self.errors: dict[str, str] = {}
        """Why the last attempt of each operation failed. Failed operations are retried."""
        self.corruption = ""
        """Why the newest backup cannot be restored; empty if it can."""
        self.fork = ""
        """Why a restore would not return this cluster's writes; empty if it would."""


class BackupSchedule(NamedTuple):
    """``full_interval`` is the time between full backups, in seconds. Without ``retention``,
    nothing is deleted. ``verify`` is false for encrypted backups, because members cannot decrypt
    them."""

    full_interval: float = DAY_SECONDS
    retention: RetentionPolicy | None = None
    verify: bool = True


async def always_true() -> bool:
    """Used when only one process takes backups."""
    return True


def _log_event(text: str, is_warning: bool) -> None:
    (lg.warn if is_warning else lg.info)(text)


class BackupScheduler:
    """Takes the backups of one cluster.

    ``directory`` holds temporary files, and ``member_dir`` may have the cluster's origin.
    ``should_take_backups`` returns whether this process should take the backups, because only one
    member of a cluster does. ``on_event`` is called with each user-facing message, and with whether
    it is a warning.
    """

    def __init__(
        self,
        source: BackupSource,
        archive: Archive,
        schedule: BackupSchedule,
        *,
        directory: Path,
        unix_time: Callable[[], float],
        member_dir: Path | None = None,
        should_take_backups: Callable[[], Awaitable[bool]] = always_true,
        on_event: Callable[[str, bool], None] = _log_event,
    ) -> None:
        self.state = BackupStatus()
        self.archive = archive
        self.is_active = False
        """Whether this process takes the backups, and has found the end of the newest timeline."""
        self.chain = Chain()
        self.spool = Spool(directory)
        self.recorder = LineageRecorder(archive, source.cluster, member_dir)
        self._source = source
        self._schedule = schedule
        self._unix_time = unix_time
        self._should_take_backups = should_take_backups
        self._on_event = on_event
        self._has_uploads = asyncio.Event()
        self._sequence = 0
        self._known_keys: list[str] = []
        self.diverged = set[str]()
        """The timelines that belong to another history of this cluster."""
        self._survey = SurveyResult(0.0, Lineage(), set(), False)
        self._requested = set[str]()
        self._wakeups = {name: asyncio.Event() for name in (FULL_BACKUP, TEST, SURVEY)}

    async def run(self) -> None:
        """Take backups until cancelled. Failures are reported and retried."""
        while True:
            try:
                await self._run_tasks()
            except Exception as error:
                # An unexpected error, or a failure of the local disk. Continue from what the
                # archive has.
                log_failure(error, restart_after=RESTART_DELAY_SECONDS)
                self.state.errors["backups"] = repr(error)
            self._stop_collecting()
            await asyncio.sleep(RESTART_DELAY_SECONDS)

    async def _run_tasks(self) -> None:
        await run_in_thread_to_completion(self.spool.recover)
        await self.remember_keys({self.archive.key})
        self.state.errors.pop("backups", None)
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._collect_changes_loop())
            tasks.create_task(self._upload_loop())
            tasks.create_task(self._check_loop())
            tasks.create_task(self._run_when_due(FULL_BACKUP, self._take_full_backup))
            tasks.create_task(self._run_when_due(SURVEY, self._survey_archive))
            if self._schedule.verify:
                tasks.create_task(self._run_when_due(TEST, self._verify_newest_backup))

    async def remember_keys(self, keys: set[str]) -> None:
        """Note keys that members of this cluster sign with. Raises OSError."""
        if not keys.issubset(self._known_keys):
            self._known_keys = await run_in_thread_to_completion(self.spool.remember_keys, keys)
            self.recorder.add_keys(self._known_keys)

    def _stop_collecting(self) -> None:
        self._source.stop_collecting()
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

    def trigger_now(self, operation: str) -> None:
        """Request a full backup or a test now. The error of an earlier attempt is cleared, so that
        the caller does not mistake it for the result."""
        if self.is_active:
            self.state.errors.pop(operation, None)
            self._request(operation)

    def _request(self, operation: str) -> None:
        self._requested.add(operation)
        self._wakeups[operation].set()

    async def _run_and_record_error(
        self, operation: str, work: Callable[[], Awaitable[None]]
    ) -> bool:
        """Run an operation that may fail, and return whether it succeeded."""
        try:
            await work()
        except Exception as error:
            if not isinstance(error, BackupError | OSError):
                log_failure(error, what=operation)
            reason = str(error) or repr(error)
            # The operation is retried every few seconds, so log each cause only once.
            if self.state.errors.get(operation) != reason:
                lg.warn(
                    "a backup operation has failed and will be retried",
                    what=operation,
                    error=reason,
                )
            self.state.errors[operation] = reason
            return False
        self.state.errors.pop(operation, None)
        return True

    async def _run_when_due(self, operation: str, work: Callable[[], Awaitable[None]]) -> None:
        backoff = Backoff(POLL_INTERVAL_SECONDS, MAX_BACKOFF_SECONDS)
        delay, wakeup = backoff.next_delay(), self._wakeups[operation]
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(delay):
                    await wakeup.wait()
            wakeup.clear()
            if self.is_active and self._is_due(operation):
                if await self._run_and_record_error(operation, work):
                    backoff.reset()
                delay = backoff.next_delay()

    def _is_due(self, operation: str) -> bool:
        full, is_requested = self.chain.full, operation in self._requested
        if full is None:
            return operation == FULL_BACKUP
        if operation == FULL_BACKUP:
            return is_requested or self._seconds_since(full.time) >= self._schedule.full_interval
        if operation == TEST:  # after a failed test, there may be a new backup by now
            is_old = self._seconds_since(self.state.last_verified_at) >= DAY_SECONDS
            return is_requested or is_old or bool(self.state.corruption)
        is_old = self._seconds_since(self._survey.time) >= DAY_SECONDS
        has_changed = self._survey.lineage != self.recorder.lineage
        return is_requested or is_old or has_changed or SURVEY in self.state.errors

    def _seconds_since(self, time: float) -> float:
        """Return the seconds since a time. A time in the future was set by a wrong clock, and
        counts as long ago."""
        elapsed = self._unix_time() - time
        return elapsed if elapsed > -TIMESTAMP_SLACK_SECONDS else inf

    def _make_backup(self, chain: Chain, kind: BackupObjectKind) -> BackupObject:
        """The sequence number is higher than any that this process has used or listed. It follows
        the clock, because a member that stops has no time to list the others' backups."""
        now, cluster = self._unix_time(), self._source.cluster
        self._sequence = sequence = max(self._sequence + 1, int(now * 1000))
        return BackupObject(
            cluster, chain.timeline, kind, 0, ceil(now), writer=chain.writer, sequence=sequence
        )

    # Timelines

    async def list_timelines(self) -> list[Timeline]:
        """Return the timelines that this process may continue, the highest first. They have its
        key, and include the files that wait for their upload."""
        listing = await self.recorder.list()
        await self._compare(listing)
        backups = [one for one in listing.trusted if one.signer == self.archive.key]
        backups += [upload.backup for upload in self.spool.queue]
        self._sequence = max([self._sequence, *(backup.sequence for backup in backups)])
        self._note_tests(listing)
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

    async def _compare(self, listing: BackupListing) -> None:
        """Find the timelines with writes that this cluster lacks, whatever their key."""
        waiting = [upload.backup for upload in self.spool.queue]
        backups = listing.trusted + listing.untrusted + waiting
        timelines = await asyncio.to_thread(group_into_timelines, backups)
        self.diverged |= await self._source.find_diverged(timelines)

    def _note_tests(self, listing: BackupListing) -> None:
        markers = listing.trusted + listing.untrusted_markers
        times = [one.time for one in markers if one.kind is BackupObjectKind.TEST]
        self.state.last_verified_at = max(times, default=0)

    async def _resume_or_start_timeline(self) -> None:
        """Continue the longest timeline that shares the cluster's history, no matter which member
        wrote it."""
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
        self._wakeups[FULL_BACKUP].set()
        self._request(SURVEY)

    async def continue_timeline(self, name: str, end: LastArchivedRevision | None) -> None:
        """Collect the changes after the end of a timeline that has a full backup, or from now on
        for a new one. Raises HistoryGapError."""
        await self._source.start_collecting(end)
        self.chain = Chain(name, secrets.token_hex(4), has_full=end is not None)
        self.recorder.add_divergences(name, self.diverged)
        self._has_uploads.set()  # changes may be waiting for a full backup that is now obsolete

    def _resume(self, timeline: Timeline) -> None:
        end, restorable = timeline.changes[-1], None
        try:
            restorable = find_restore_chain(timeline.with_damaged(timeline.corrupt_backups))
        except NoMatchingBackupError as error:
            # While the key changes, changes with the other one look like a gap.
            if timeline.fulls and not self.recorder.lineage.keys:
                self._report_unrestorable_backup(str(error))
        self.chain.has_full = bool(timeline.fulls)
        self.chain.resume(end, restorable)
        # If a clock was set back, the time in the name may be in the future, and proves nothing.
        is_past = self._seconds_since(end.time) < inf
        self.state.complete_until = end.time - TIMESTAMP_SLACK_SECONDS if is_past else 0
        if self.state.corruption:  # the member that found it may have stopped too soon
            self._requested.add(FULL_BACKUP)
        lg.info("taking over the backups", timeline=timeline.name, revision=end.last)

    async def start_new_timeline(self, reason: str) -> None:
        # Round down, because a restore refuses a cluster that was created in the future.
        await self.continue_timeline(generate_timeline_name(int(self._unix_time())), None)
        self._wakeups[FULL_BACKUP].set()
        if reason:
            self._on_event(
                f"Some changes were not backed up: {reason}. A full backup follows.", True
            )

    # Changes

    async def _collect_changes_loop(self) -> None:
        while True:
            # Wait first, because members that start at the same time do not know each other yet.
            with suppress(TimeoutError):
                async with asyncio.timeout(POLL_INTERVAL_SECONDS):
                    await self._source.flush_needed.wait()
            if not await self._run_and_record_error("changes", self._poll_for_changes):
                # While ``flush_needed`` is set, the next attempt would follow immediately.
                await asyncio.sleep(POLL_INTERVAL_SECONDS)

    async def _poll_for_changes(self) -> None:
        if not await self._should_take_backups():
            self._stop_collecting()
            self.chain = Chain()
            self._has_uploads.set()
            await self.recorder.store_origin()
            return
        try:
            if not self.is_active:
                await self._resume_or_start_timeline()
            elif self.chain.has_foreign_writes:
                await self.start_new_timeline("another cluster writes to the same timeline")
            await self._spool_pending_changes()
        except BaseException:
            # The last changes taken may be lost. Read them again, from the end of the archive.
            self._stop_collecting()
            raise

    async def _spool_pending_changes(self) -> None:
        spool = self.spool
        while True:
            # Read the time before taking the changes, so that they contain everything written by
            # then. Another member needs the checksum of changes, even empty ones, to continue.
            started_at, last = self._unix_time(), self.chain.last_changes
            elapsed = self._seconds_since(last.time) if last else inf
            if (
                len(spool.queue) >= SLOW_ARCHIVE_QUEUE_LENGTH
                and not self._source.flush_needed.is_set()
                and elapsed < SLOW_ARCHIVE_INTERVAL_SECONDS
            ):
                return
            if spool.is_full():
                spool.has_shrunk.clear()
                with suppress(TimeoutError):
                    async with asyncio.timeout(POLL_INTERVAL_SECONDS):
                        await spool.has_shrunk.wait()
                    continue
                return
            try:
                batch = await self._source.take_changes()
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
        self._has_uploads.set()

    async def store_remaining_changes(self) -> None:
        """After `run` was canceled, add all changes of the source to the timeline."""
        while True:
            batch = await self._source.take_changes()
            if not batch.is_empty:
                await self._spool_changes(batch, 0.0)
                await self.upload_pending()
            if not batch.has_more:
                return

    async def _upload_loop(self) -> None:
        while True:
            # Changes wait for the first full backup of their timeline. So if a restore finds
            # changes without one, it knows that an object is lost.
            queue, chain = self.spool.queue, self.chain
            if not queue or (queue[0].backup.timeline == chain.timeline and not chain.has_full):
                self._has_uploads.clear()
                await self._has_uploads.wait()
            elif not await self._run_and_record_error("upload", self._upload_oldest):
                await asyncio.sleep(POLL_INTERVAL_SECONDS)

    async def upload_pending(self) -> None:
        """After `run` was canceled, upload all waiting files."""
        while self.spool.queue:
            await self._upload_oldest()

    async def _upload_oldest(self) -> None:
        """Upload the file that has waited the longest, so that the archive never has a gap. Drop
        it if its timeline has no full backup."""
        (backup, complete_until), chain = self.spool.queue[0], self.chain
        is_current = backup.timeline == chain.timeline and chain.has_full
        if is_current or await self._has_full_backup(backup.cluster, backup.timeline):
            stored = await self.archive.upload_and_verify(backup, self.spool.get_path(backup))
            if is_current:
                chain.add_uploaded(stored)
            self.state.complete_until = complete_until or self.state.complete_until
        self.spool.remove_oldest()

    async def _has_full_backup(self, cluster: int, timeline: str) -> bool:
        directory = f"{cluster:016x}/{timeline}/{BackupObjectKind.FULL.value}"
        return any([page async for page in self.archive.list_object_pages(directory)])

    # Checks

    async def _check_loop(self) -> None:
        while True:
            count = len(self.chain.list_expected())
            await asyncio.sleep(CHECK_INTERVAL_SECONDS * (1 + count // OBJECTS_PER_CHECK))
            if self.is_active:
                await self._run_and_record_error("check", self._check_archive)

    async def _check_archive(self) -> None:
        """Check that everything for a restore of the newest revision is still there, and what
        others have added. This only lists names, and starts at the newest full backup."""
        chain = self.chain
        if chain.full is None:
            await self.recorder.store()  # a divergence must not wait for the full backup
            return
        expected = chain.list_expected()
        listing = await self.recorder.list(after=chain.first_name)
        await self._react_to_others(chain, listing)
        chain.loss = await self._find_loss(chain, expected, listing)
        if chain.loss:
            self._report_unrestorable_backup(chain.loss)
            self._requested.add(FULL_BACKUP)  # also after an earlier loss
        elif not self._schedule.verify:
            self.state.corruption = ""
        chain.needs_changes |= self._survey.has_other_lines
        if await self._survey.is_outdated(self.archive):
            self._request(SURVEY)

    async def _react_to_others(self, chain: Chain, listing: BackupListing) -> None:
        await self._compare(listing)
        chain.has_foreign_writes = chain.timeline in self.diverged
        if not chain.has_foreign_writes:
            self.recorder.add_divergences(chain.timeline, self.diverged)
        await self.recorder.store(listing)
        # Members that stop add their own changes. Those with another key would stop a restore
        # until there are newer ones.
        changes = [one for one in listing.trusted if one.kind is BackupObjectKind.CHANGES]
        key, last = self.archive.key, chain.last_changes
        chain.adopt(one for one in changes if (one.timeline, one.signer) == (chain.timeline, key))
        chain.needs_changes |= last is not None and any(
            one.signer != key and one.sequence > last.sequence for one in changes
        )

    async def _find_loss(
        self, chain: Chain, expected: list[BackupObject], listing: BackupListing
    ) -> str:
        listed = {backup.name for backup in listing.trusted}
        lost = [backup for backup in listing.trusted if backup.has_wrong_size]
        for backup in expected:
            # Some stores list new objects only after a while.
            is_missing = backup.name not in listed and chain.is_expected(backup)
            if is_missing and not await self.archive.has_object(backup.name):
                lost.append(backup)
                break
        names = [backup.display_name for backup in lost if chain.is_expected(backup)]
        return f"{min(names)} is missing or has the wrong size" if names else ""

    async def _survey_archive(self) -> None:
        """Report other lines of history, and delete the backups that the rules do not keep. The
        cluster keeps serving, because only an operator knows which line is the right one."""
        self._requested.discard(SURVEY)
        chain, listing = self.chain, await self.recorder.list()
        # The source only compares a timeline's end, but a copy may have added changes before that.
        current = [one for one in listing.timelines if one.name == chain.timeline]
        if await find_conflicts(current, self._load_checksums):
            self.diverged.add(chain.timeline)
        await self._react_to_others(chain, listing)
        if not self._schedule.verify:
            self._note_tests(listing)  # encrypted backups are tested elsewhere
        if chain.has_foreign_writes:
            return  # the next timeline requests another survey
        own = ClusterDirectory(self.archive, listing, self.recorder.lineage, self.recorder.damage)
        survey = await ArchiveSurvey.read(own, chain.timeline, self._unix_time())
        fork = survey.describe_fork()
        if fork and not self.state.fork:
            lg.error("the history in the archive has forked", error=fork)
        self._survey, self.state.fork = survey.result, fork
        # Otherwise, a successor would replace this cluster for as long as it is idle.
        chain.needs_changes |= survey.result.has_other_lines
        if (policy := self._schedule.retention) and not self.state.corruption:
            obsolete = self.recorder.find_obsolete(listing)
            await self._run_and_record_error(
                "old backups", lambda: survey.delete_expired(policy, obsolete)
            )

    async def _load_checksums(self, backup: BackupObject) -> dict[int, int]:
        if not self._schedule.verify:
            return {}  # members cannot decrypt it
        downloader = BackupDownloader(self.archive, self.spool.directory)
        return await downloader.fetch_revision_checksums(backup)

    # Full backups

    async def _take_full_backup(self) -> None:
        chain = self.chain
        await self.store_full_backup("full")
        self._request(SURVEY)
        if self.state.corruption:
            await self._run_and_record_error("check", self._check_archive)
            if chain.loss:
                raise BackupError(chain.loss)  # so that further full backups become rarer
            self._wakeups[TEST].set()

    async def store_full_backup(self, file_name: str) -> None:
        """Write a full backup to a temporary file with this name, and upload it."""
        chain, path = self.chain, self.spool.directory / file_name
        # If the upload has failed, the file is reused.
        if chain.pending_full is None:
            full = self._make_backup(chain, BackupObjectKind.FULL)
            # First, so that a restore never finds the full backup without its key and records.
            await self.recorder.store(renew=True)
            started_at = self._unix_time()
            revision = await self._source.save_full_backup(path)
            # The source reads the revision within a second, but may take minutes to write the file.
            time = ceil(min(started_at + 1, self._unix_time()))
            chain.pending_full = full._replace(last=revision, time=time)
        if not await self._wait_for_changes(chain, chain.pending_full.last):
            chain.pending_full = None
            await run_in_thread_to_completion(path.unlink)
            return
        chain.add_full(backup := await self.archive.upload_and_verify(chain.pending_full, path))
        self._has_uploads.set()
        self._requested.discard(FULL_BACKUP)
        await run_in_thread_to_completion(path.unlink)
        self._on_event(f"Full backup completed: {format_byte_size(backup.size)}", False)

    async def _wait_for_changes(self, chain: Chain, revision: int) -> bool:
        """Return False if the chain ends first. Only changes can be compared with those of a copy,
        so without them, a restore could add the copy's later writes to a full backup."""
        while chain.has_full and chain.archived_revision < revision:
            if chain is not self.chain or not self.is_active:
                return False
            if chain.last_changes is None or chain.last_changes.last < revision:
                self._source.flush_needed.set()
            await asyncio.sleep(POLL_INTERVAL_SECONDS / 50)
        return True

    # Verification

    async def _verify_newest_backup(self) -> None:
        """Read the newest backup, and compare it with the cluster's data."""
        chain = self.chain
        if chain.loss:
            raise BackupError(chain.loss)  # what is left may look complete
        listing = await list_backups(self.archive, self._source.cluster, {self.archive.key})
        newest = next((one for one in listing.timelines if one.name == chain.timeline), None)
        if newest is None:
            self._report_unrestorable_backup("it was deleted")
            raise NoMatchingBackupError("the newest backups were deleted")
        expected = await self._source.fetch_majority_hash(newest.last_revision)
        directory, started_at = self.spool.directory / "test", self._unix_time()
        try:
            await verify_in_subprocess(self.archive, newest, expected, directory)
        # If the archive does not respond or the disk is full, this says nothing about the backup.
        except (ArchiveAccessError, DiskSpaceError):
            raise
        except BackupError as error:
            if isinstance(error, VerificationError):
                await write_corruption_markers(self.archive, newest, error)
            self._report_unrestorable_backup(str(error))
            raise
        await write_verification_marker(self.archive, newest, expected, started_at)
        self.state.last_verified_at, self.state.corruption = started_at, chain.loss
        self._requested.discard(TEST)
        self._on_event("The newest backup was read back and verified", False)

    def _report_unrestorable_backup(self, reason: str) -> None:
        if not self.state.corruption:
            self._on_event(
                f"The newest backup cannot be restored: {reason}. A new full backup follows.", True
            )
            self._request(FULL_BACKUP)
        self.state.corruption = reason
