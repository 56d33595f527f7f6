"""Decides when commits happen, and makes sure that there is only one at a time.

A commit starts `interval` seconds after the first write since the last commit. It starts earlier if
`limit` operations are pending, or if it is requested. It runs in a thread. Everything written in
the meantime belongs to the next commit.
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

from kvorum.common import failpoint
from kvorum.member.backend.bucket import Bucket
from kvorum.member.backend.database import DAMAGED, BucketWrites, Database, Sizes
from kvorum.member.backend.errors import BackendError, CommitError, CorruptError, DamagedCommit
from kvorum.member.backend.worker import Worker

if TYPE_CHECKING:
    from kvorum.member.backend.backend import Backend

Batches = list[tuple[Bucket, BucketWrites]]
"""The content of one commit: the changes of each bucket that has any."""

FULL: Final = 1 << 20
"""The disk counts as full if it has fewer free bytes than this, because a commit needs several
pages at once."""


class Committer:
    """Runs the commits of a backend, one at a time.

    Without an event loop, only `commit_now` works.
    """

    def __init__(
        self,
        source: Backend,
        loop: asyncio.AbstractEventLoop | None,
        *,
        interval: float,
        limit: int,
    ) -> None:
        self.limit = limit
        self.failure: CommitError | None = None
        self._source = source
        self._loop = loop
        self._interval = interval
        self._worker: Worker[Sizes] | None = None
        if loop is not None:
            self._worker = Worker("kvorum-commit", loop, self._done)
        self._timer: asyncio.TimerHandle | None = None
        self._scheduled = False  # `_on_soon` will be called in the next iteration of the event loop
        self._busy = False  # a commit is running: `_batches` are being written
        self._held = False  # between `hold` and `release`, when no commit can start
        self._again = False  # a commit was requested while none could start, so it comes next
        self._idle: asyncio.Future[None] | None = None  # `hold` waits for the running commit
        self._batches: Batches = []
        self._started = 0.0
        self._waiting: list[asyncio.Future[None]] = []
        """The callers that wait for the running commit."""
        self._next_waiting: list[asyncio.Future[None]] = []
        """The callers that arrived after that commit had started.

        Their writes are in the next one.
        """

    def arm(self, pending: int) -> None:
        """Make sure that `pending` operations will be committed.

        If they have reached the limit, this happens in the next iteration of the event loop, and
        otherwise within the interval.
        """
        if pending >= self.limit:
            self.soon()
        elif self._timer is None and self._loop is not None:
            # All writes of an interval share one timer.
            self._timer = self._loop.call_later(self._interval, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        self._start()

    def soon(self) -> None:
        """Commit in the next iteration of the event loop, after all callbacks that are ready
        now."""
        if not self._scheduled and self._loop is not None:
            self._scheduled = True
            self._loop.call_soon(self._on_soon)

    def _on_soon(self) -> None:
        self._scheduled = False
        self._start()

    async def commit(self) -> None:
        """Wait until everything written before this call is on disk.

        Raises CommitError if this commit or an earlier one failed, and BackendError if there is no
        event loop or the backend is closed.
        """
        self._raise_failure()
        if self._loop is None or self._worker is None:
            raise BackendError(f"there are no background commits to {self._source.database.path}")
        future: asyncio.Future[None] = self._loop.create_future()
        # A commit that is already running lacks the caller's last writes, so wait for the next one.
        self._next_waiting.append(future)
        self._start()
        await future

    async def until_committed(self) -> None:
        """Like `commit`, but without starting a commit earlier than usual."""
        self._raise_failure()
        assert self._loop is not None, "there are no background commits"
        if self._busy or self._source.pending_ops:
            future: asyncio.Future[None] = self._loop.create_future()
            (self._next_waiting if self._source.pending_ops else self._waiting).append(future)
            await future

    def commit_now(self) -> None:
        """Commit, and block the thread until this is done. Raises CommitError.

        This works without an event loop, or after `stop`.
        """
        assert not self._busy, "a commit is under way in the thread"
        # If the map were full, `_done` would pass the batches of this commit to the worker.
        assert self._worker is None, "there is a thread for commits"
        self._raise_failure()
        self._take()
        # While the backend is being closed, callers may still be waiting for a commit. This one is
        # theirs.
        self._waiting += self._next_waiting
        self._next_waiting = []
        if self._batches:
            self._busy = True
            # If the map is full, `_done` only enlarges it, and the same batches are tried again.
            while self._busy:
                self._done(self._try())
        self._answer(None)
        if self.failure is not None:
            raise self.failure

    def _raise_failure(self) -> None:
        if self.failure is not None:
            raise self.failure

    def _try(self) -> Sizes | BaseException:
        """Write the batches in this thread, and return the result for `_done`."""
        try:
            return self._job()()
        except Exception as error:
            return error

    async def hold(self) -> None:
        """Block new commits until `release` is called, and wait for any commit in progress to
        finish.

        Raises CommitError if a commit failed. In this case, do not call `release`.
        """
        assert self._loop is not None
        assert not self._held, "commits are held already"
        self._held = True
        try:
            # After this commit, no other one can start, because `_held` is already set.
            if self._busy:
                self._idle = self._loop.create_future()
                await self._idle
            self._raise_failure()
        except BaseException:
            self.release()
            raise

    def release(self) -> None:
        """Allow new commits after `hold`."""
        assert self._held, "commits were not held"
        self._held = False
        if self._again and not self._busy:
            self._start()

    def _start(self) -> None:
        """Start a commit. If that is not possible now, remember to do it later."""
        # `_done` or `release` will start the commit that was requested now.
        self._again = self._busy or self._held
        if self._again or self.failure is not None or self._worker is None:
            return
        self._take()
        self._waiting, self._next_waiting = self._next_waiting, []
        if self._batches:
            self._busy = True
            self._submit(self._worker)
        else:
            self._answer(None)

    def _take(self) -> None:
        """Take the pending writes of the backend."""
        assert not self._batches, "writes of an earlier commit are not on disk"
        self._batches = self._source.take()
        # Cancel the timer after `take`, not before. The writes of the pre-commit hook start it
        # again, which would make an idle member commit forever.
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._started = time.perf_counter()

    def _submit(self, worker: Worker[Sizes]) -> None:
        worker.submit(self._job())

    def _job(self) -> Callable[[], Sizes]:
        """Return a function that writes the current batches, in any thread."""
        source = self._source
        return partial(_write, source.database, self._batches, source.commit_delay, source.on_write)

    def _done(self, result: Sizes | BaseException) -> None:
        """Handle the end of a commit.

        The result is either the new size of the file or an exception.
        """
        if isinstance(result, lmdb.MapFullError):
            # Nothing was written. Try the same batches again with a larger map.
            self._source.grow()
            if self._worker is not None:
                self._submit(self._worker)
            return
        assert self._busy, "no commit was under way"
        self._busy = False
        if isinstance(result, BaseException):
            self.fail(result)
        else:
            batches, self._batches = self._batches, []
            self._source.landed(batches, time.perf_counter() - self._started)
            self._answer(None)
        if self._idle is not None and not self._idle.done():
            self._idle.set_result(None)
        if self._again:
            self._start()

    def fail(self, cause: BaseException) -> None:
        """Refuse all further commits, and notify everybody who is waiting for one."""
        path = self._source.database.path
        kind = DamagedCommit if isinstance(cause, (*DAMAGED, CorruptError)) else CommitError
        error = kind(f"cannot commit to the database {path}: {cause}{_disk_full_note(path)}")
        error.__cause__ = cause
        self.failure = error
        # No commit will follow, so callers that wait for the next one get the error, too.
        self._waiting += self._next_waiting
        self._next_waiting = []
        self._answer(error)
        # Uncommitted writes can still be read, but will never be on disk.
        self._source.on_fatal(error)

    def _answer(self, error: CommitError | None) -> None:
        """Wake all callers that waited for the last commit, with an error if it failed."""
        waiting, self._waiting = self._waiting, []
        for future in waiting:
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
            # The worker calls `_done` for the commit that was running.
            worker.stop()
        while self._busy:  # if the map was full, retry here, because there is no worker any more
            self._done(self._try())


def _write(
    database: Database, batches: Batches, delay: float, on_write: Callable[[Batches], None]
) -> Sizes:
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
    on_write(batches)
    return sizes


def _disk_full_note(path: Path) -> str:
    """Return an addition to the error message if the disk is full, or "" otherwise.

    LMDB does not report this clearly: a short write becomes an I/O error.
    """
    try:
        disk = os.statvfs(path.parent)
    except OSError:
        return ""
    full = disk.f_bavail * disk.f_frsize < FULL
    return " (no space left on device)" if full else ""
