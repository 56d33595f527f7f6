"""Decides when commits happen, and makes sure that there is only one at a time.

A commit starts `interval` seconds after the first write since the last commit. It starts earlier if
`limit` operations are pending, or if it is requested. It runs in a thread. Everything written in
the meantime belongs to the next commit. If the owner allows it, a small commit waits for more
writes (`Committer.max_extra_intervals`).
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

import lmdb

from kvorum._common import failpoint
from kvorum._member.backend.bucket import Bucket
from kvorum._member.backend.database import (
    LMDB_CORRUPTION_ERRORS,
    BucketWrites,
    Database,
    DatabaseSizes,
)
from kvorum._member.backend.disk_thread import DiskThread
from kvorum._member.backend.errors import (
    BackendError,
    CommitCorruptionError,
    CommitError,
    CorruptDatabaseError,
)
from kvorum._member.backend.packed_records import PackedRecords

if TYPE_CHECKING:
    from kvorum._member.backend.backend import Backend

CommitBatches = list[tuple[Bucket, BucketWrites | PackedRecords]]
"""The content of one commit: the changes of each bucket that has any."""

MIN_FREE_DISK_BYTES: Final = 1 << 20
"""The disk counts as full if it has fewer free bytes than this, because a commit needs several
pages at once."""
SMALL_COMMIT_BYTES: Final = 512 * 1024
"""Each commit rewrites about 40 KB of LMDB's own pages, which hardly matters from this size on."""


class Committer:
    """Runs the commits of a backend, one at a time.

    Without an event loop, only `commit_now` works.
    """

    def __init__(
        self,
        backend: Backend,
        loop: asyncio.AbstractEventLoop | None,
        *,
        interval: float,
        limit: int,
    ) -> None:
        self.limit = limit
        self.max_extra_intervals = 0
        """How many more intervals a commit may wait while it is small and nobody needs it."""
        self._extra_intervals = 0
        self.failure: CommitError | None = None
        self._backend = backend
        self._loop = loop
        self._interval = interval
        self._worker = None if loop is None else DiskThread("kvorum-commit", loop)
        self._timer: asyncio.TimerHandle | None = None
        # Whether `_on_commit_soon` will be called in the next iteration of the event loop.
        self._scheduled = False
        self._committing = False  # a commit is running: `_batches` are being written
        self._paused = False  # between `pause` and `resume`, when no commit can start
        # Whether a commit was requested while none could start, so that it comes next.
        self._commit_requested = False
        self._idle: asyncio.Future[None] | None = None  # `pause` waits for the running commit
        self._batches: CommitBatches = []
        self._started_at = 0.0
        self._waiters: list[asyncio.Future[None]] = []
        """The callers that wait for the running commit."""
        self._next_waiters: list[asyncio.Future[None]] = []
        """The callers that arrived after that commit had started.

        Their writes are in the next one.
        """

    def schedule_commit(self, pending: int) -> None:
        """Make sure that `pending` operations will be committed.

        If they have reached the limit, this happens in the next iteration of the event loop, and
        otherwise within the interval.
        """
        if pending >= self.limit:
            self.commit_soon()
        elif self._timer is None and self._loop is not None:
            # All writes of an interval share one timer.
            self._timer = self._loop.call_later(self._interval, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        if self._can_wait_for_more_writes():
            self._extra_intervals += 1
            self.schedule_commit(self._backend.pending_ops)
        else:
            self._start_commit()

    def _can_wait_for_more_writes(self) -> bool:
        return (
            self._extra_intervals < self.max_extra_intervals
            and self._backend.uncommitted_bytes < SMALL_COMMIT_BYTES
            and not self._next_waiters
        )

    def commit_soon(self) -> None:
        """Commit in the next iteration of the event loop, after all callbacks that are ready
        now."""
        if not self._scheduled and self._loop is not None:
            self._scheduled = True
            self._loop.call_soon(self._on_commit_soon)

    def _on_commit_soon(self) -> None:
        self._scheduled = False
        self._start_commit()

    async def commit(self) -> None:
        """Wait until everything written before this call is on disk.

        Raises CommitError if this commit or an earlier one failed, and BackendError if there is no
        event loop or the backend is closed.
        """
        self._raise_if_failed()
        if self._loop is None or self._worker is None:
            raise BackendError(f"there are no background commits to {self._backend.database.path}")
        future: asyncio.Future[None] = self._loop.create_future()
        # A commit that is already running lacks the caller's last writes, so wait for the next one.
        self._next_waiters.append(future)
        self._start_commit()
        await future

    async def wait_until_committed(self) -> None:
        """Like `commit`, but without starting a commit earlier than usual."""
        self._raise_if_failed()
        assert self._loop is not None, "there are no background commits"
        if self._committing or self._backend.pending_ops:
            future: asyncio.Future[None] = self._loop.create_future()
            (self._next_waiters if self._backend.pending_ops else self._waiters).append(future)
            await future

    def commit_now(self) -> None:
        """Commit, and block the thread until this is done. Raises CommitError.

        This works without an event loop, or after `stop`.
        """
        assert not self._committing, "a commit is under way in the thread"
        # If the map were full, `_on_write_done` would pass the batches of this commit to the
        # worker.
        assert self._worker is None, "there is a thread for commits"
        self._raise_if_failed()
        if self._backend.holds_commits:
            raise BackendError(f"the writes to {self._backend.database.path} are incomplete")
        self._take_pending_writes()
        # While the backend is being closed, callers may still be waiting for a commit. This one is
        # theirs.
        self._waiters += self._next_waiters
        self._next_waiters = []
        if self._batches:
            self._committing = True
            # If the map is full, `_on_write_done` only enlarges it, and the same batches are tried
            # again.
            while self._committing:
                self._on_write_done(self._try_write())
        self._wake_waiters(None)
        if self.failure is not None:
            raise self.failure

    def _raise_if_failed(self) -> None:
        if self.failure is not None:
            raise self.failure

    def _try_write(self) -> DatabaseSizes | BaseException:
        """Write the batches in this thread, and return the result for `_on_write_done`."""
        try:
            return self._make_write_job()()
        except Exception as error:
            return error

    async def pause(self) -> None:
        """Block new commits until `resume` is called, and wait for any commit in progress to
        finish.

        Raises CommitError if a commit failed. In this case, do not call `resume`.
        """
        assert self._loop is not None
        assert not self._paused, "commits are held already"
        self._paused = True
        try:
            # After this commit, no other one can start, because `_paused` is already set.
            if self._committing:
                self._idle = self._loop.create_future()
                await self._idle
            self._raise_if_failed()
        except BaseException:
            self.resume()
            raise

    def resume(self) -> None:
        """Allow new commits after `pause`."""
        assert self._paused, "commits were not held"
        self._paused = False
        self.start_postponed_commit()

    def start_postponed_commit(self) -> None:
        """Start a commit if one was requested while none could start."""
        if self._commit_requested:
            self._start_commit()

    def _start_commit(self) -> None:
        """Start a commit. If that is not possible now, remember to do it later."""
        # `start_postponed_commit` will start the commit that was requested now.
        self._commit_requested = self._committing or self._paused or self._backend.holds_commits
        if self._commit_requested or self.failure is not None or self._worker is None:
            return
        self._take_pending_writes()
        self._waiters, self._next_waiters = self._next_waiters, []
        if self._batches:
            self._committing = True
            self._submit_write(self._worker)
        else:
            self._wake_waiters(None)

    def _take_pending_writes(self) -> None:
        """Take the pending writes of the backend."""
        assert not self._batches, "writes of an earlier commit are not on disk"
        self._batches = self._backend.take_pending_writes()
        # Cancel the timer after `take_pending_writes`, not before. The writes of the pre-commit
        # hook start it again, which would make an idle member commit forever.
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._extra_intervals = 0
        self._started_at = time.perf_counter()

    def _submit_write(self, worker: DiskThread) -> None:
        worker.submit(self._make_write_job(), self._on_write_done)

    def _make_write_job(self) -> Callable[[], DatabaseSizes]:
        """Return a function that writes the current batches, in any thread."""
        backend = self._backend
        return partial(_write_commit, backend.database, self._batches, backend.commit_delay)

    def _on_write_done(self, result: DatabaseSizes | BaseException) -> None:
        """Handle the end of a commit.

        The result is either the new size of the file or an exception.
        """
        if isinstance(result, lmdb.MapFullError):
            # Nothing was written. Try the same batches again with a larger map.
            self._backend.grow_map()
            if self._worker is not None:
                self._submit_write(self._worker)
            return
        assert self._committing, "no commit was under way"
        self._committing = False
        if isinstance(result, BaseException):
            self.fail(result)
        else:
            batches, self._batches = self._batches, []
            self._backend.finish_commit(batches, time.perf_counter() - self._started_at)
            self._wake_waiters(None)
        if self._idle is not None and not self._idle.done():
            self._idle.set_result(None)
        self.start_postponed_commit()

    def fail(self, cause: BaseException) -> None:
        """Refuse all further commits, and notify everybody who is waiting for one."""
        path = self._backend.database.path
        error_type = (
            CommitCorruptionError
            if isinstance(cause, (*LMDB_CORRUPTION_ERRORS, CorruptDatabaseError))
            else CommitError
        )
        error = error_type(
            f"cannot commit to the database {path}: {cause}{_get_disk_full_hint(path)}"
        )
        error.__cause__ = cause
        self.failure = error
        # No commit will follow, so callers that wait for the next one get the error, too.
        self._waiters += self._next_waiters
        self._next_waiters = []
        self._wake_waiters(error)
        # Uncommitted writes can still be read, but will never be on disk.
        self._backend.observer.on_fatal_error(error)

    def _wake_waiters(self, error: CommitError | None) -> None:
        """Wake all callers that waited for the last commit, with an error if it failed."""
        waiters, self._waiters = self._waiters, []
        for future in waiters:
            if future.done():  # its caller was canceled
                continue
            if error is None:
                future.set_result(None)
            else:
                future.set_exception(error)

    def stop(self) -> None:
        """Wait until the running commit has finished. After this, only `commit_now` can commit."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        worker, self._worker = self._worker, None
        if worker is not None:
            worker.close()
            worker.deliver_results()  # of the commit that was running
        # If the map was full, retry here, because there is no worker any more.
        while self._committing:
            self._on_write_done(self._try_write())


def _write_commit(database: Database, batches: CommitBatches, delay: float) -> DatabaseSizes:
    """Write one commit after ``delay`` seconds, which come from failpoints on the event loop.

    The failpoints have the same names as in etcd, which starts a transaction as soon as the last
    one has ended. Here, a transaction starts only with the commit, so the first three failpoints
    directly follow each other.
    """
    if delay:
        time.sleep(delay)
    if failpoint.active:
        failpoint.hit("beforeStartDBTxn")
        failpoint.hit("afterStartDBTxn")
        failpoint.hit("beforeCommit")
    sizes = database.write(batches)
    if failpoint.active:
        failpoint.hit("afterCommit")
    return sizes


def _get_disk_full_hint(path: Path) -> str:
    """Return an addition to the error message if the disk is full, or "" otherwise.

    LMDB does not report this clearly: a short write becomes an I/O error.
    """
    try:
        disk = os.statvfs(path.parent)
    except OSError:
        return ""
    is_full = disk.f_bavail * disk.f_frsize < MIN_FREE_DISK_BYTES
    return " (no space left on device)" if is_full else ""
