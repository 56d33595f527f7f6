"""Decide when to take, check and test backups, and retry what fails."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from kvorum._common.backoff import Backoff
from kvorum._common.supervision import log_failure
from kvorum._common.thread_pool import run_in_thread_to_completion
from kvorum._operations.backup.archive import Archive
from kvorum._operations.backup.chain import Chain
from kvorum._operations.backup.checker import BackupChecker
from kvorum._operations.backup.errors import BackupError
from kvorum._operations.backup.protection import ProtectionFlags
from kvorum._operations.backup.retention import DAY_SECONDS
from kvorum._operations.backup.source import BackupSource
from kvorum._operations.backup.status import FULL_BACKUP, SURVEY, TEST, BackupStatus, log_event
from kvorum._operations.backup.writer import BackupWriter

POLL_INTERVAL_SECONDS: Final = 5.0
"""Seconds between two checks for changes. Including the upload, backups are less than 10 s old."""
MAX_BACKOFF_SECONDS: Final = 640.0
"""Maximum seconds between retries."""
RESTART_DELAY_SECONDS: Final = 30.0
"""Seconds to wait before restarting after an unexpected error."""
CHECK_INTERVAL_SECONDS: Final = 60.0
"""Seconds between two checks for lost objects, and for those of other clusters."""
OBJECTS_PER_CHECK: Final = 10_000
"""For each this many objects, a check waits for one more interval. It takes a request per 1,000."""


async def always_true() -> bool:
    """Used when only one process takes backups."""
    return True


class BackupScheduler:
    """Takes the backups of one cluster.

    ``full_interval`` is the time between full backups, in seconds. ``directory`` holds temporary
    files, and ``member_dir`` may have the cluster's origin.
    ``should_take_backups`` returns whether this process should take the backups, because only one
    member of a cluster does. ``on_event`` is called with each user-facing message, and with whether
    it is a warning.
    """

    def __init__(
        self,
        source: BackupSource,
        archive: Archive,
        flags: ProtectionFlags,
        *,
        full_interval: float = DAY_SECONDS,
        directory: Path,
        unix_time: Callable[[], float],
        member_dir: Path | None = None,
        should_take_backups: Callable[[], Awaitable[bool]] = always_true,
        on_event: Callable[[str, bool], None] = log_event,
    ) -> None:
        self.state = BackupStatus(on_event)
        self.writer = BackupWriter(
            source,
            archive,
            self.state,
            directory=directory,
            unix_time=unix_time,
            member_dir=member_dir,
            flags=flags,
        )
        self._checker = BackupChecker(self.writer)
        self._full_interval = full_interval
        self._should_take_backups = should_take_backups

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
            self.writer.stop_collecting()
            await asyncio.sleep(RESTART_DELAY_SECONDS)

    async def _run_tasks(self) -> None:
        await run_in_thread_to_completion(self.writer.spool.recover)
        await self.writer.remember_keys({self.writer.archive.key})
        self.state.errors.pop("backups", None)
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._collect_changes_loop())
            tasks.create_task(self._upload_loop())
            tasks.create_task(self._check_loop())
            tasks.create_task(self._run_when_due(FULL_BACKUP, self._take_full_backup))
            tasks.create_task(self._run_when_due(SURVEY, self._checker.survey_archive))
            tasks.create_task(self._run_when_due(TEST, self._checker.verify_newest_backup))

    def trigger_now(self, operation: str) -> None:
        """Request a full backup or a test now. The error of an earlier attempt is cleared, so that
        the caller does not mistake it for the result."""
        if self.writer.is_active:
            self.state.errors.pop(operation, None)
            self.state.request(operation)

    async def _run_when_due(self, operation: str, work: Callable[[], Awaitable[None]]) -> None:
        backoff = Backoff(POLL_INTERVAL_SECONDS, MAX_BACKOFF_SECONDS)
        delay, wakeup = backoff.next_delay(), self.state.wakeups[operation]
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(delay):
                    await wakeup.wait()
            wakeup.clear()
            if self.writer.is_active and self._is_due(operation):
                if await self.state.run_and_record_error(operation, work):
                    backoff.reset()
                delay = backoff.next_delay()

    def _is_due(self, operation: str) -> bool:
        full, is_requested = self.writer.chain.full, operation in self.state.requested
        if full is None:
            return operation == FULL_BACKUP
        if operation == FULL_BACKUP:
            is_old = self.writer.seconds_since(full.time) >= self._full_interval
            return is_requested or is_old or self._is_encryption_outdated()
        if operation == TEST:  # after a failed test, there may be a new backup by now
            if self.writer.is_unreadable:
                return False
            is_old = self.writer.seconds_since(self.state.last_verified_at) >= DAY_SECONDS
            return is_requested or is_old or bool(self.state.corruption)
        is_old = self.writer.seconds_since(self._checker.last_survey.time) >= DAY_SECONDS
        has_changed = self._checker.last_survey.lineage != self.writer.recorder.lineage
        return is_requested or is_old or has_changed or SURVEY in self.state.errors

    def _is_encryption_outdated(self) -> bool:
        """Whether the recipient has changed since the last full backup. Until the next one, a
        restore would need both keys."""
        full, recorder = self.writer.chain.full, self.writer.recorder
        if full is None:
            return False
        # Both numbers are times, in milliseconds.
        is_new = full.sequence < recorder.lineage.recipient.number <= 1000 * self.writer.unix_time()
        return full.is_encrypted != recorder.is_encrypting or (is_new and full.is_encrypted)

    async def _collect_changes_loop(self) -> None:
        while True:
            # Wait first, because members that start at the same time do not know each other yet.
            with suppress(TimeoutError):
                async with asyncio.timeout(POLL_INTERVAL_SECONDS):
                    await self.writer.source.flush_needed.wait()
            if not await self.state.run_and_record_error("changes", self._poll_for_changes):
                # While ``flush_needed`` is set, the next attempt would follow immediately.
                await asyncio.sleep(POLL_INTERVAL_SECONDS)

    async def _poll_for_changes(self) -> None:
        if not await self._should_take_backups():
            self.writer.stop_collecting()
            self.writer.chain = Chain()
            self.writer.has_uploads.set()
            await self.writer.recorder.store_as_standby()
            return
        try:
            if not self.writer.is_active:
                await self.writer.resume_or_start_timeline()
            elif self.writer.chain.has_foreign_writes:
                await self.writer.start_new_timeline("another cluster writes to the same timeline")
            await self.writer.spool_pending_changes()
        except BaseException:
            # The last changes taken may be lost. Read them again, from the end of the archive.
            self.writer.stop_collecting()
            raise

    async def _upload_loop(self) -> None:
        while True:
            # Changes wait for the first full backup of their timeline. So if a restore finds
            # changes without one, it knows that an object is lost.
            queue, chain = self.writer.spool.queue, self.writer.chain
            if not queue or (queue[0].backup.timeline == chain.timeline and not chain.has_full):
                self.writer.has_uploads.clear()
                await self.writer.has_uploads.wait()
            elif not await self.state.run_and_record_error("upload", self.writer.upload_oldest):
                await asyncio.sleep(POLL_INTERVAL_SECONDS)

    async def _check_loop(self) -> None:
        while True:
            count = len(self.writer.chain.list_expected())
            await asyncio.sleep(CHECK_INTERVAL_SECONDS * (1 + count // OBJECTS_PER_CHECK))
            if self.writer.is_active:
                await self.state.run_and_record_error("check", self._checker.check_archive)

    async def _take_full_backup(self) -> None:
        chain = self.writer.chain
        await self.writer.store_full_backup("full")
        self.state.request(SURVEY)
        if self.state.corruption:
            await self.state.run_and_record_error("check", self._checker.check_archive)
            if chain.loss:
                raise BackupError(chain.loss)  # so that further full backups become rarer
            self.state.wakeups[TEST].set()
