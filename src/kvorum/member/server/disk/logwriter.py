"""Writes batches to the log in order, each in the cheapest of three ways:

- Written and synced on the event loop, which is blocked in the meantime (`LogWriter.write_here`).
  This gives the fastest response to a single client that sends one request after another.
- Written on the event loop, and synced by the kernel while the loop continues. This is used for
  most batches.
- Written and synced by the log's thread. This is for everything that may block for a long time: the
  end of a segment, the file of a snapshot, or a large batch. It is used for all writes if the
  kernel does not support asynchronous syncs, or while all processors are busy.

Batches that arrive during a sync wait, and are then written together, with one write and one sync.
A slow disk manages only a few syncs per second. A follower that synced each append separately would
fall behind permanently.

There are never two syncs of the same file at the same time. If a page cannot be written, Linux
reports that to only one of them, so the batch of the other would be considered safe although it is
not.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from math import inf
from time import perf_counter
from typing import Any, Final, NamedTuple, Protocol

from kvorum.common import failpoint
from kvorum.common.directories import sync_data
from kvorum.member.server.disk.diskthread import Disk, DiskWork, Done
from kvorum.member.server.disk.kernelsync import log_unavailable
from kvorum.member.wal.encoder import WriteBatch
from kvorum.member.wal.errors import WALError
from kvorum.member.wal.log import WAL, DiskTimes

QUICK: Final = 0.001
"""If the last write or sync took longer than this, in seconds, the next one is not done on the
event loop."""
LOOP_BYTES: Final = 256 * 1024
"""Maximum number of bytes written on the event loop without a pause. Copying them takes 60 us."""
MERGED_BYTES: Final = 8 * 1024 * 1024
"""Maximum number of bytes written together, unless a single batch is larger. Joining batches costs
another copy, and delays the first batch until the last one is written. A leader sends a follower at
most half of this before it waits for an acknowledgement."""


class FileSync(Protocol):
    """See `kernelsync.KernelSync`."""

    def start(self, fd: int, done: Callable[[OSError | None], None]) -> None: ...
    def wait(self) -> None: ...
    def close(self) -> None: ...


class Waiting(NamedTuple):
    """A batch, or another job for the disk, that arrived while the disk was busy. One of the two is
    None."""

    batch: WriteBatch | None
    work: DiskWork | None
    done: Done


class LogWriter:
    """Writes batches to the log and runs other jobs on its files, strictly one after another. For
    other jobs, it serves as a `Disk`. All methods run on the event loop."""

    def __init__(
        self,
        wal: WAL,
        disk: Disk,
        *,
        kernel: FileSync | None,
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        """``disk`` is the log's thread, which does everything if ``kernel`` is None. Both are
        closed by `close`."""
        self._wal = wal
        self._disk = disk
        self._kernel = kernel
        self._loop = loop
        self._times = DiskTimes(0.0, inf)  # of the last write; initially considered slow
        self._crowded = False
        self._busy = False  # whether a write, a sync or another job is in progress
        self._syncing: list[Done] = []  # the callbacks of the batches that the kernel syncs
        self._began = 0.0  # when that sync started (perf_counter)
        self._waiting: deque[Waiting] = deque()
        """The batches and jobs that arrived while the disk was busy, in order. Always empty when
        nothing is in progress."""
        self._work_done = asyncio.Event()  # set each time the disk has finished a job

    @property
    def quick(self) -> bool:
        """Whether writing and syncing on the event loop would probably take less than `QUICK`
        seconds."""
        return self._times.sync < QUICK and not self._busy and not failpoint.active

    async def until_it_moves(self) -> None:
        """Return when the disk finishes its current work, or immediately if it has nothing to
        do."""
        if self._busy:
            self._work_done.clear()
            await self._work_done.wait()

    def write_here(self, batch: WriteBatch) -> DiskTimes:
        """Write and sync a batch before returning. Call this only while `quick` is true. Raises
        WALError."""
        assert not self._busy, "one sync at a time"
        # If this was slow, the next batch is written in another way.
        self._times = self._wal.write(batch)
        return self._times

    def write(self, batch: WriteBatch, done: Done) -> None:
        """Write a batch, and sync it if ``batch.sync`` is set. ``done`` is called in a later turn
        of the event loop, with the duration of the write or with the exception. If several batches
        were written together, only the last callback receives the duration, and the others receive
        None."""
        if self._busy:
            self._waiting.append(Waiting(batch, None, done))
        else:
            self._write([batch], [done])

    def crowd(self, crowded: bool) -> None:
        """Set whether this process keeps all processors busy. The kernel syncs on the processor
        where the sync was started, and may have to wait there for a tenth of a second. A thread can
        move to another processor."""
        self._crowded = crowded

    def submit(self, work: DiskWork, done: Done) -> None:
        """Run ``work`` in the log's thread. ``done`` receives the result, or the exception."""
        if self._busy:
            self._waiting.append(Waiting(None, work, done))
        else:
            self._in_thread(work, [done])

    def save(self, batches: Sequence[WriteBatch]) -> DiskTimes:
        """Write and sync batches, passing etcd's failpoints before and after. Called in the log's
        thread. Raises WALError."""
        if failpoint.active:
            failpoint.hit("raftBeforeSave")
        times = self._wal.write_all(batches)
        if failpoint.active:
            failpoint.hit("raftAfterSave")
        return times

    def close(self) -> None:
        """Finish all writes and other jobs, then stop the thread. Results are passed on only if the
        event loop is still running afterwards."""
        kernel, self._kernel = self._kernel, None  # from now on, the thread writes everything
        if kernel is not None:
            if self._syncing:
                kernel.wait()
            kernel.close()
        # The thread runs all of it in order, so there is no need to wait here for each job.
        while self._waiting:
            self._begin_next()
        self._disk.close()

    def _begin_next(self) -> None:
        """Start the oldest waiting work: either one other job, or all batches up to the next other
        job, as one write."""
        waiting = self._waiting
        batch, work, done = waiting.popleft()
        if batch is None:
            assert work is not None
            self._in_thread(work, [done])
            return
        batches, told, size = [batch], [done], batch.size
        while waiting:
            following = waiting[0].batch
            # None means another job, which must not be overtaken.
            if following is None or size + following.size > MERGED_BYTES:
                break
            batches.append(following)
            told.append(waiting.popleft().done)
            size += following.size
        self._write(batches, told)

    def _write(self, batches: list[WriteBatch], told: list[Done]) -> None:
        """Write batches together. ``told`` contains their callbacks."""
        kernel = self._kernel
        if kernel is not None and not self._crowded and self._suits_loop(batches):
            self._write_and_sync(batches, told, kernel)
        else:
            self._in_thread(lambda: self.save(batches), told)

    def _suits_loop(self, batches: list[WriteBatch]) -> bool:
        """Whether the event loop may write these batches. Usually, this only copies them into the
        system's memory. But if that is full of data for a slow disk, a write takes as long as the
        disk. The duration of the last write shows this."""
        if (
            self._times.write >= QUICK or failpoint.active
        ):  # a failpoint may block the writing thread
            return False
        size, must_sync = 0, False
        for batch in batches:
            # The batch ends a segment, so the next file has to be created and synced.
            if batch.cut is not None:
                return False
            size += batch.size
            # A batch that needs no sync is written by the thread, because no request is waiting for
            # it.
            must_sync = must_sync or batch.sync
        return must_sync and size <= LOOP_BYTES

    def _write_and_sync(
        self, batches: list[WriteBatch], told: list[Done], kernel: FileSync
    ) -> None:
        """Write batches on the event loop, and let the kernel sync them."""
        self._busy = True
        try:
            fd = self._wal.begin(batches)
        except WALError as error:
            failure = error
            # The callers expect their callbacks in a later turn of the event loop.
            self._loop.call_soon(lambda: self._ended(told, failure))
            return
        self._began = perf_counter()
        try:
            kernel.start(fd, self._synced)
        except OSError as error:
            # The kernel does not support syncing this file.
            if not isinstance(error, BlockingIOError):
                self._give_up(kernel, error)
            self._in_thread(lambda: self._sync(fd), told)
        else:
            self._syncing = told

    def _give_up(self, kernel: FileSync, error: OSError) -> None:
        """Let the thread do all syncs from now on."""
        log_unavailable(error)
        self._kernel = None
        kernel.close()

    def _synced(self, error: OSError | None) -> None:
        """Handle a sync that the kernel has finished, or that failed with a disk error."""
        told, self._syncing = self._syncing, []
        result: DiskTimes | Exception
        try:
            result = self._wal.finish(perf_counter() - self._began, error)
        except WALError as failure:
            result = failure
        self._ended(told, result)

    def _in_thread(self, work: DiskWork, told: list[Done]) -> None:
        self._busy = True
        self._disk.submit(work, lambda result: self._ended(told, result))

    def _sync(self, fd: int) -> DiskTimes:
        """Sync a file that the kernel could not sync. Called in the log's thread."""
        started = perf_counter()
        error: OSError | None = None
        try:
            sync_data(fd)
        except OSError as failure:
            error = failure
        return self._wal.finish(perf_counter() - started, error)

    def _ended(self, told: list[Done], result: Any) -> None:
        """Handle a write or another job that has finished or failed. Waiting work is started before
        the callbacks are called, so that the disk is busy again while the event loop applies the
        batches."""
        self._busy = False
        self._work_done.set()
        if isinstance(result, DiskTimes):
            self._times = result
        try:
            if self._waiting:
                self._begin_next()
        except Exception as failure:
            # Otherwise, the event loop would only log this, and the callers would wait for the
            # write forever.
            result = failure
        for done in told[:-1]:
            done(result if isinstance(result, BaseException) else None)
        told[-1](result)
