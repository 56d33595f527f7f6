"""Writes batches to the log in order, each in the cheapest of three ways:

- Written and synced on the event loop, which is blocked in the meantime (`WALWriter.write_inline`).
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

Only a member without peers syncs on the event loop, because no other member depends on its
heartbeats. It does so for one or two entries, as long as syncs take less than a millisecond.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from math import inf
from time import perf_counter
from typing import Any, Final, NamedTuple, Protocol

from kvorum._common import failpoint
from kvorum._common.fsync import sync_data
from kvorum._member.backend.disk_thread import DiskExecutor, DiskJob, DoneCallback
from kvorum._member.server.disk.aio_fsync import log_aio_unavailable
from kvorum._member.wal.encoder import WriteBatch
from kvorum._member.wal.errors import WALError
from kvorum._member.wal.log import WAL, WriteSyncDurations

MAX_INLINE_SECONDS: Final = 0.001
"""If the last write or sync took longer than this, in seconds, the next one is not done on the
event loop."""
MAX_INLINE_BYTES: Final = 256 * 1024
"""Maximum number of bytes written on the event loop without a pause. Copying them takes 60 us."""
MAX_MERGED_BYTES: Final = 8 * 1024 * 1024
"""Maximum number of bytes written together, unless a single batch is larger. Joining batches costs
another copy, and delays the first batch until the last one is written. A leader sends a follower at
most half of this before it waits for an acknowledgement."""


class AsyncFileSyncer(Protocol):
    """See `AioFileSyncer`."""

    def start(self, fd: int, on_done: Callable[[OSError | None], None]) -> None: ...
    def wait(self) -> None: ...
    def close(self) -> None: ...


class QueuedDiskJob(NamedTuple):
    """A batch, or another job for the disk, that arrived while the disk was busy. One of the two is
    None."""

    batch: WriteBatch | None
    job: DiskJob | None
    on_done: DoneCallback


class WALWriter:
    """Writes batches to the log and runs other jobs on its files, strictly one after another. For
    other jobs, it serves as a `DiskExecutor`. All methods run on the event loop."""

    def __init__(
        self,
        wal: WAL,
        disk: DiskExecutor,
        *,
        aio: AsyncFileSyncer | None,
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        """``disk`` is the log's thread, which does everything if ``aio`` is None. Both are
        closed by `close`."""
        self._wal = wal
        self._disk = disk
        self._aio = aio
        self._loop = loop
        # Until the first write, the disk counts as slow.
        self._last_times = WriteSyncDurations(0.0, inf)
        self._cpu_saturated = False
        self._busy = False  # whether a write, a sync or another job is in progress
        # The callbacks of the batches that the kernel syncs.
        self._sync_callbacks: list[DoneCallback] = []
        self._sync_started_at = 0.0  # when that sync started (perf_counter)
        self._queue: deque[QueuedDiskJob] = deque()
        """The batches and jobs that arrived while the disk was busy, in order. Always empty when
        nothing is in progress."""
        self._job_done = asyncio.Event()  # set each time the disk has finished a job

    @property
    def can_write_inline(self) -> bool:
        """Whether writing and syncing on the event loop would probably take less than
        `MAX_INLINE_SECONDS` seconds."""
        return (
            self._last_times.sync < MAX_INLINE_SECONDS
            and not self._busy
            and not _has_sleeping_failpoint()
        )

    async def wait_for_progress(self) -> None:
        """Return when the disk finishes its current work, or immediately if it has nothing to
        do."""
        if self._busy:
            self._job_done.clear()
            await self._job_done.wait()

    def write_inline(self, batch: WriteBatch) -> WriteSyncDurations:
        """Write and sync a batch before returning. Call this only while `can_write_inline` is true.
        Raises WALError."""
        assert not self._busy, "one sync at a time"
        # If this was slow, the next batch is written in another way.
        self._last_times = self.write_and_sync_blocking((batch,))
        return self._last_times

    def write(self, batch: WriteBatch, on_done: DoneCallback) -> None:
        """Write a batch, and sync it if ``batch.sync`` is set. ``on_done`` is called in a later
        event loop iteration, with the duration of the write or with the exception. If several
        batches were written together, only the last callback receives the duration, and the others
        receive None."""
        if self._busy:
            self._queue.append(QueuedDiskJob(batch, None, on_done))
        else:
            self._write_batches([batch], [on_done])

    def set_cpu_saturated(self, saturated: bool) -> None:
        """Set whether this process keeps all processors busy. The kernel syncs on the processor
        where the sync was started, and may have to wait there for a tenth of a second. A thread can
        move to another processor."""
        self._cpu_saturated = saturated

    def submit(self, job: DiskJob, on_done: DoneCallback) -> None:
        """Run ``job`` in the log's thread. ``on_done`` receives the result, or the exception."""
        if self._busy:
            self._queue.append(QueuedDiskJob(None, job, on_done))
        else:
            self._run_in_thread(job, [on_done])

    def write_and_sync_blocking(self, batches: Sequence[WriteBatch]) -> WriteSyncDurations:
        """Write and sync batches, hitting etcd's failpoints before and after. Raises WALError."""
        if failpoint.active:
            failpoint.hit("raftBeforeSave")
        times = self._wal.write_all(batches)
        if failpoint.active:
            failpoint.hit("raftAfterSave")
        return times

    def close(self) -> None:
        """Finish all writes and other jobs, then stop the thread. Results are passed on only if the
        event loop is still running afterwards."""
        aio, self._aio = self._aio, None  # from now on, the thread writes everything
        if aio is not None:
            if self._sync_callbacks:
                aio.wait()
            aio.close()
        # The thread runs all of it in order, so there is no need to wait here for each job.
        while self._queue:
            self._start_next_job()
        self._disk.close()

    def _start_next_job(self) -> None:
        """Start the oldest waiting work: either one other job, or all batches up to the next other
        job, as one write."""
        queue = self._queue
        batch, job, on_done = queue.popleft()
        if batch is None:
            assert job is not None
            self._run_in_thread(job, [on_done])
            return
        batches, callbacks, size = [batch], [on_done], batch.size
        while queue:
            next_batch = queue[0].batch
            # None means another job, which must not be overtaken.
            if next_batch is None or size + next_batch.size > MAX_MERGED_BYTES:
                break
            batches.append(next_batch)
            callbacks.append(queue.popleft().on_done)
            size += next_batch.size
        self._write_batches(batches, callbacks)

    def _write_batches(self, batches: list[WriteBatch], callbacks: list[DoneCallback]) -> None:
        """Write batches together. ``callbacks`` contains their callbacks."""
        aio = self._aio
        if aio is not None and not self._cpu_saturated and self._can_write_on_event_loop(batches):
            self._write_and_start_aio_sync(batches, callbacks, aio)
        else:
            self._run_in_thread(lambda: self.write_and_sync_blocking(batches), callbacks)

    def _can_write_on_event_loop(self, batches: list[WriteBatch]) -> bool:
        """Whether the event loop may write these batches. Usually, this only copies them into the
        page cache. But if that is full of data for a slow disk, a write takes as long as the
        disk. The duration of the last write shows this."""
        if self._last_times.write >= MAX_INLINE_SECONDS or _has_sleeping_failpoint():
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
        return must_sync and size <= MAX_INLINE_BYTES

    def _write_and_start_aio_sync(
        self, batches: list[WriteBatch], callbacks: list[DoneCallback], aio: AsyncFileSyncer
    ) -> None:
        """Write batches on the event loop, and let the kernel sync them."""
        self._busy = True
        _hit_without_sleeping("raftBeforeSave")
        try:
            fd = self._wal.begin_external_sync(batches)
        except WALError as error:
            failure = error
            # The callers expect their callbacks in a later event loop iteration.
            self._loop.call_soon(lambda: self._on_job_done(callbacks, failure))
            return
        _hit_without_sleeping("walBeforeSync")
        self._sync_started_at = perf_counter()
        try:
            aio.start(fd, self._on_aio_sync_done)
        except OSError as error:
            # The kernel does not support syncing this file.
            if not isinstance(error, BlockingIOError):
                self._disable_aio(aio, error)
            self._run_in_thread(lambda: self._sync_blocking(fd), callbacks)
        else:
            self._sync_callbacks = callbacks

    def _disable_aio(self, aio: AsyncFileSyncer, error: OSError) -> None:
        """Let the thread do all syncs from now on."""
        log_aio_unavailable(error)
        self._aio = None
        aio.close()

    def _on_aio_sync_done(self, error: OSError | None) -> None:
        """Handle a sync that the kernel has finished, or that failed with a disk error."""
        callbacks, self._sync_callbacks = self._sync_callbacks, []
        result: WriteSyncDurations | Exception
        try:
            result = self._wal.finish_external_sync(perf_counter() - self._sync_started_at, error)
        except WALError as failure:
            result = failure
        else:
            _hit_without_sleeping("walAfterSync")
            _hit_without_sleeping("raftAfterSave")
        self._on_job_done(callbacks, result)

    def _run_in_thread(self, job: DiskJob, callbacks: list[DoneCallback]) -> None:
        self._busy = True
        self._disk.submit(job, lambda result: self._on_job_done(callbacks, result))

    def _sync_blocking(self, fd: int) -> WriteSyncDurations:
        """Sync a file that the kernel could not sync. Called in the log's thread."""
        started_at = perf_counter()
        error: OSError | None = None
        try:
            sync_data(fd)
        except OSError as failure:
            error = failure
        return self._wal.finish_external_sync(perf_counter() - started_at, error)

    def _on_job_done(self, callbacks: list[DoneCallback], result: Any) -> None:
        """Handle a write or another job that has finished or failed. Waiting work is started before
        the callbacks are called, so that the disk is busy again while the event loop applies the
        batches."""
        self._busy = False
        self._job_done.set()
        if isinstance(result, WriteSyncDurations):
            self._last_times = result
        try:
            if self._queue:
                self._start_next_job()
        except Exception as failure:
            # Otherwise, the event loop would only log this, and the callers would wait for the
            # write forever.
            result = failure
        for on_done in callbacks[:-1]:
            on_done(result if isinstance(result, BaseException) else None)
        callbacks[-1](result)


def _has_sleeping_failpoint() -> bool:
    """Whether a test stalls the log's writes, which only the thread can wait for."""
    return failpoint.active and failpoint.may_sleep(
        "raftBeforeSave", "walBeforeSync", "walAfterSync", "raftAfterSave"
    )


def _hit_without_sleeping(name: str) -> None:
    """Execute a failpoint on the event loop. A ``sleep`` that was enabled after this write started
    is left for the next one."""
    if failpoint.active and not failpoint.may_sleep(name):
        failpoint.evaluate(name)
