"""The backend: etcd's buckets, with writes collected in memory and committed in the background.

A write can be read immediately, and is on disk after the next commit. A commit is one LMDB
transaction. It also contains the consistent index, which the observer adds. After a
restart, the member therefore knows exactly which entries of the raft log it must apply again::

    in memory   x from entry 7, y from entry 8
    one commit  x, y, consistent_index = 8          after a crash, the log continues with entry 9

``write_buffer.py`` explains how reads find uncommitted writes, ``committer.py`` when commits
happen, and ``defrag.py`` how the file is defragmented.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable, Coroutine, Iterable, Sequence
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Any, Final, TypeVar

import lmdb

from kvorum._common import failpoint
from kvorum._common.fsync import fsync_directory
from kvorum._common.futures import shield
from kvorum._common.thread_pool import ThreadPool
from kvorum._member.backend.committer import CommitBatches, Committer
from kvorum._member.backend.database import INITIAL_MAP_BYTES, Database
from kvorum._member.backend.defrag import (
    FINAL_BACKLOG_BYTES,
    MAX_CATCH_UP_ROUNDS,
    DefragJob,
    get_lock_path,
    remove_defrag_leftovers,
)
from kvorum._member.backend.derived_index_file import KeyIndexFile
from kvorum._member.backend.errors import (
    BackendError,
    CorruptRecordError,
    DatabaseOpenError,
    DefragError,
    ViewClosedError,
)
from kvorum._member.backend.hash import HASH_IGNORED_KEYS, IgnoredKeys, hash_view
from kvorum._member.backend.observer import BackendObserver, NullObserver
from kvorum._member.backend.packed_records import PackedRecords
from kvorum._member.backend.raw_file_copy import RawFileCopy
from kvorum._member.backend.read_view import ReadView
from kvorum._member.backend.reader import BackendReader
from kvorum._member.backend.record_compression import compress_record

INDEX_FILE_NAME: Final = "index.mdb"
"""The name of the index file, which is built from the database and stored next to it."""
BATCH_INTERVAL_SECONDS: Final = 0.1
"""The maximum time from a write to its commit, in seconds. This is etcd's default."""
BATCH_LIMIT: Final = 10_000
"""The number of operations that triggers an immediate commit. This is etcd's default."""
RECORD_OVERHEAD_BYTES: Final = 256
"""The number of bytes counted for each record in addition to its value.

This is about what a record needs in memory, and what etcd's quota counts for a key.
"""
READ_THREADS: Final = 4
"""How many hashes, copies and snapshots can run at the same time. Others wait for a thread."""

T = TypeVar("T")


class Backend(BackendReader):
    """All buckets of one member. Call its methods only from the thread that created it (the event
    loop).

    Buckets are specified by `Bucket` or as strings. Without an event loop, there are no commits
    in the background, and tools must call `commit_now`.

    ``uncommitted_bytes`` is the approximate size of the puts that are only in memory, in bytes,
    including those that are being committed. It does not include deletions by a compaction. These
    cannot pile up, because a compaction waits for a commit after each batch.

    No commit starts while ``holds_commits`` is set, because the writes in memory are incomplete.
    After clearing it, the owner calls `start_postponed_commit`.

    The file is opened before there is a server, which sets itself as the ``observer`` before it
    applies any entry. Until then, as in tools, errors are only raised to the caller.
    ``on_change`` is called before a row of a bucket other than ``key`` changes, with the bucket,
    the key, and the new value or None.
    """

    def __init__(
        self,
        path: Path,
        *,
        loop: asyncio.AbstractEventLoop | None = None,
        batch_interval: float = BATCH_INTERVAL_SECONDS,
        batch_limit: int = BATCH_LIMIT,
        map_size: int = INITIAL_MAP_BYTES,
        synced: bool = True,
    ) -> None:
        """Open the file at `path`, or create it if it does not exist.

        `Database` explains ``synced``, and the kinds of DatabaseOpenError that this raises.
        """
        self.observer: BackendObserver = NullObserver()
        self.on_change: Callable[[str, bytes, bytes | None], None] = lambda *_: None
        self.pending_ops = 0
        self.uncommitted_bytes = 0
        self.holds_commits = False
        self.commit_delay = 0.0
        self._committing_bytes = 0  # the part of `uncommitted_bytes` that is being written
        self.commit_count = 0
        self.database = _open_database(path, map_size, synced)
        self.database.on_corruption = self._report_to_observer
        self.index_file = KeyIndexFile(
            path.with_name(INDEX_FILE_NAME), loop, lambda error: self.observer.on_fatal_error(error)
        )
        super().__init__(path, self.database)
        self._committer = Committer(self, loop, interval=batch_interval, limit=batch_limit)
        self._batch_limit = batch_limit
        self._loop = loop
        self._read_pool = ThreadPool(READ_THREADS, "kvorum-backend")
        # Held while the file at `path` is being replaced, or must not be replaced.
        self._file_lock = asyncio.Lock()
        self._tasks: set[asyncio.Task[Any]] = set()
        self._defrag: DefragJob | None = None
        self._closed = False

    # Writing

    def put(self, bucket: str, key: bytes, value: bytes) -> None:
        """Set a key. Raises ValueError if the key is empty, because LMDB cannot store it."""
        if not key:
            raise ValueError(f"empty key in bucket {bucket}")
        buffer = self._buffers[bucket]
        if buffer is self._key_buffer:
            buffer.add_revs((key,))
            value = compress_record(value)
        else:
            self.on_change(bucket, key, value)
        buffer.overlay[key] = value
        self.uncommitted_bytes += len(value) + RECORD_OVERHEAD_BYTES
        self._add_pending_ops(1)

    def delete(self, bucket: str, key: bytes) -> None:
        """Delete a key if it exists."""
        buffer = self._buffers[bucket]
        if buffer is not self._key_buffer:
            self.on_change(bucket, key, None)
        buffer.overlay[key] = None
        self._add_pending_ops(1)

    def put_revision(self, rev_key: bytes, record: bytes) -> None:
        """Put a record into bucket ``key``. Every put by a client passes through here."""
        # This does the same as `put`, in fewer steps.
        buffer = self._key_buffer
        # Not in the commit thread, which would wait for the interpreter lock after each record.
        stored = compress_record(record)
        buffer.overlay[rev_key] = stored
        buffer.revs.append(rev_key)
        self.uncommitted_bytes += len(stored) + RECORD_OVERHEAD_BYTES
        self.pending_ops = pending = self.pending_ops + 1
        # The first write starts the committer's timer. Reaching the limit starts a commit.
        if pending == 1 or pending == self._batch_limit:
            self._committer.schedule_commit(pending)

    def put_tombstones(
        self, rev_keys: Sequence[bytes], records: list[bytes], *, packed: bool
    ) -> None:
        """Put the tombstones of many deletions into bucket ``key``. They may be ``packed`` only
        after other writes to that bucket in the same commit.

        They are counted without `RECORD_OVERHEAD_BYTES`, so that a client cannot reach the quota by
        deleting keys to free up space.
        """
        buffer = self._key_buffer
        if packed:
            assert buffer.overlay, "a buffer without an overlay counts as unchanged"
            buffer.packed.append(PackedRecords(rev_keys, records))
        else:
            for i, record in enumerate(records):
                buffer.overlay[rev_keys[i]] = record
            buffer.revs += rev_keys
        for record in records:
            self.uncommitted_bytes += len(record)
        self._add_pending_ops(len(records))

    def delete_revisions(self, rev_keys: Iterable[bytes]) -> None:
        """Delete many revisions from bucket ``key``, as a compaction does."""
        # None means that the key is deleted.
        deletes = dict.fromkeys(rev_keys)
        self._key_buffer.overlay.update(deletes)
        self._add_pending_ops(len(deletes))

    def _add_pending_ops(self, ops: int) -> None:
        """Count ``ops`` operations, and notify the committer of the first one and when reaching the
        limit."""
        before = self.pending_ops
        self.pending_ops = before + ops
        if before == 0 or before < self._batch_limit <= self.pending_ops:
            self._committer.schedule_commit(self.pending_ops)

    # Reading. `BackendReader` has the methods for reads on the event loop.

    def read_view(self) -> ReadView:
        """Return a view of everything that is committed now, for use in another thread.

        To include all writes, await `commit` first. Raises BackendError if there are too many
        views, or if the backend is closed.
        """
        try:
            return ReadView(self.database)
        except lmdb.Error as error:
            raise BackendError(f"cannot start reading {self.path}: {error}") from error

    async def read_committed(
        self,
        read: Callable[[ReadView], T],
        before_view: Callable[[], None] = lambda: None,
        operation: str = "",
    ) -> T:
        """Commit, and run `read` in a thread with a view of everything that was committed.

        `before_view` is called right before the view is created, with no await in between. If the
        view is lost because the file had to grow, or a record had to be repaired, this starts
        again. `operation` is the same as in `run_in_thread`. Raises errors.CorruptRecord.
        """
        while True:
            await self.commit()
            before_view()
            try:
                with self.read_view() as view:
                    return await self.run_in_thread(lambda view=view: read(view), operation)  # type: ignore[misc]
            except ViewClosedError:
                continue
            except CorruptRecordError as error:
                await self.observer.wait_for_repair(error)

    async def run_in_thread(self, func: Callable[[], T], operation: str = "") -> T:
        """Run `func` in one of the `READ_THREADS`, and return its result.

        If `operation` is given, its duration is reported to the observer.
        Raises BackendError if the backend is closed.
        """
        assert self._loop is not None, "a backend without a loop has no threads"
        if self._closed:
            raise BackendError(f"{self.path} is closed")
        started_at = time.perf_counter()
        result = await self._loop.run_in_executor(self._read_pool, func)
        if operation:
            self.observer.record_backend_latency(operation, time.perf_counter() - started_at)
        return result

    @property
    def is_defragmenting(self) -> bool:
        """Whether a defragmentation is running."""
        return self._defrag is not None

    async def sleep(self, seconds: float) -> None:
        """Let the event loop do other work for this many seconds (0: one iteration).

        This is here because ``mvcc``, which calls it during long operations, does not import an
        event loop.
        """
        await asyncio.sleep(seconds)

    async def hash(self, skip: IgnoredKeys = HASH_IGNORED_KEYS) -> int:
        """Return the CRC-32C of all buckets, except the keys in `skip`. This is etcd's
        Maintenance.Hash."""
        return await self.read_committed(lambda view: hash_view(view, skip), operation="hash")

    def size(self) -> int:
        """Return the size of the file in bytes as of the last commit, including all pages that were
        ever used."""
        return self.database.sizes.total

    def size_in_use(self) -> int:
        """Like `size`, but without the free pages."""
        return self.database.sizes.in_use

    def _report_to_observer(self, error: BackendError) -> None:
        self.observer.on_corruption(error)

    # Committing

    def commit_soon(self) -> None:
        """Commit in the next iteration of the event loop, after all callbacks that are ready
        now."""
        self._committer.commit_soon()

    def start_postponed_commit(self) -> None:
        """Start a commit if one became due while ``holds_commits`` was set."""
        self._committer.start_postponed_commit()

    def commit_later(self) -> None:
        """Commit within the interval, even if nothing is written until then."""
        self._committer.schedule_commit(self.pending_ops)

    def delay_small_commits(self, extra_intervals: int) -> None:
        """Let a small commit wait this many more intervals, so that the disk is written less. That
        does not apply while a caller waits for it."""
        self._committer.max_extra_intervals = extra_intervals

    async def commit(self) -> None:
        """Wait until everything written before is on disk.

        Raises CommitError if this commit or an earlier one failed.
        """
        await self._committer.commit()

    async def wait_until_committed(self) -> None:
        """Wait until everything written before is on disk, which takes up to the interval. Raises
        CommitError."""
        await self._committer.wait_until_committed()

    def commit_now(self) -> None:
        """Commit, and block the thread until this is done. Raises CommitError.

        Use this in tools without an event loop, and in `close`.
        """
        self._committer.commit_now()

    def take_pending_writes(self) -> CommitBatches:
        """Notify the observer, freeze the pending writes, and return them to the committer.

        For failpoints, the committer's thread must wait ``commit_delay`` seconds before it writes
        them.
        """
        delay = 0.0
        if failpoint.active:
            delay += failpoint.evaluate("commitBeforePreCommitHook").delay
        # This comes before taking the writes, so that the consistent index is part of the same
        # transaction.
        self.observer.before_commit()
        if failpoint.active:
            delay += failpoint.evaluate("commitAfterPreCommitHook").delay
            delay += failpoint.evaluate("beforeWritebackBuf").delay
        # Otherwise, MAX_UNCOMMITTED_BYTES would have no effect.
        assert self.uncommitted_bytes >= 0, self.uncommitted_bytes
        changed = [buffer for buffer in self._buffers.values() if buffer.overlay]
        batches: CommitBatches = [
            (buffer.bucket, part) for buffer in changed for part in buffer.freeze()
        ]
        self.pending_ops = 0
        self._committing_bytes = self.uncommitted_bytes
        if failpoint.active:
            delay += failpoint.evaluate("afterWritebackBuf").delay
        self.commit_delay = delay
        return batches

    def finish_commit(self, batches: CommitBatches, seconds: float) -> None:
        """Make reads find the committed writes in LMDB. Called by the committer."""
        # The old read transaction does not see the commit, so the frozen layers must stay until
        # now.
        self.end_read()
        self.begin_read(self.database)
        for bucket, _ in batches:
            self._buffers[bucket].drop_frozen_layer()
        remaining = self.uncommitted_bytes - self._committing_bytes
        assert remaining >= 0, (self.uncommitted_bytes, self._committing_bytes)
        self.uncommitted_bytes = remaining
        # These changes may be missing in a copy that is being created.
        if self._defrag is not None:
            self._defrag.add_to_backlog(batches)
        self.commit_count += 1
        self.observer.record_backend_latency("commit", seconds)
        self.observer.after_commit()

    def grow_map(self) -> None:
        """Double the size of LMDB's map. Called by the committer.

        LMDB does not allow readers during this, so the views of other threads are lost.
        """
        self.end_read()
        self.database.grow_map()
        self.begin_read(self.database)

    # The file itself

    async def open_raw_copy(self) -> RawFileCopy[ReadView]:
        """Return the database file with everything written so far.

        The caller must close it. Raises CommitError if the writes could not be committed, and
        BackendError if there are too many views or the backend is closed.
        """
        # The file contains only committed writes.
        await self.commit()
        async with self._file_lock:
            await self._committer.pause()  # the file's newest meta page must match the view
            try:
                return RawFileCopy(self.path, self.read_view())
            finally:
                self._committer.resume()

    # Other processes that read the file

    def prevent_file_replacement(self) -> AbstractAsyncContextManager[None]:
        """Prevent the file at `path` from being replaced while this is held.

        Another process that opens the path then reads the current database. `defrag` and `replace`
        wait.
        """
        return self._file_lock

    def was_file_replaced(self, path: str) -> bool:
        """Whether another process has put a different file at the database's absolute ``path``. Any
        thread may call this. Raises OSError."""
        database = self.database
        if os.path.samestat(database.file_stat, os.stat(path)):
            return False
        # In this order: `defrag` and `replace` switch to their file before they release the lock.
        return not self._file_lock.locked() and database is self.database

    def clear_stale_readers(self) -> None:
        """Free the views of processes that exited without closing them.

        LMDB does not reuse pages that belong to such a view, so the file would keep growing.
        """
        if not self._closed:
            self.database.env.reader_check()

    # Replacing the file

    async def defrag(self) -> None:
        """Defragment the file, to make it as small as possible. Reads and writes continue
        meanwhile.

        If the caller is canceled, the defragmentation continues. Raises DefragError if it was
        canceled, which leaves the database unchanged, and CommitError if a commit failed in the
        meantime.
        """
        await self.run_shielded(self._defragment())

    async def run_shielded(self, coro: Coroutine[Any, Any, T]) -> T:
        """Finish `coro` even if the caller is canceled.

        This is for work whose threads modify files, because they must not continue without the code
        that handles their result.
        """
        assert self._loop is not None, "a backend without a loop has no threads"
        task = self._loop.create_task(coro)
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)
        return await shield(task)

    def _on_task_done(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        if self._closed and not task.cancelled():
            # The caller may be gone, in which case asyncio would log that the error was never
            # retrieved.
            task.exception()

    async def _defragment(self) -> None:
        async with self._file_lock:
            started_at = time.perf_counter()
            self._defrag = job = DefragJob(self.database)
            try:
                await self._build_defrag_copy(job)
                await self._install_defrag_copy(job)
            finally:
                self._defrag = None
                if not job.installed:
                    job.discard_copy()
            self.observer.record_backend_latency("defrag", time.perf_counter() - started_at)
            # The size of the file has changed.
            self.observer.after_commit()

    async def _build_defrag_copy(self, job: DefragJob) -> None:
        """Create the copy, then write the commits made in the meantime to it, until few are
        left."""
        await self.run_in_thread(job.make_copy)
        for _ in range(MAX_CATCH_UP_ROUNDS):
            if job.backlog_bytes < FINAL_BACKLOG_BYTES:
                return
            # Each round has less to write than the previous one, because it takes less time.
            backlog = job.take_backlog()
            await self.run_in_thread(lambda backlog=backlog: job.apply_backlog(backlog))  # type: ignore[misc]
        raise DefragError(
            "defragmentation was canceled: writes arrived faster than they were copied"
        )

    async def _install_defrag_copy(self, job: DefragJob) -> None:
        """Pause commits, write the rest of the backlog to the copy, and switch to the copy."""
        await self._committer.pause()
        try:
            backlog = job.take_backlog()
            await self.run_in_thread(lambda: job.apply_backlog(backlog))
            job.raise_if_canceled()
            await self.run_in_thread(job.install_copy)
        except OSError as error:
            # The copy was renamed, but a power failure could undo that and lose later commits.
            self._committer.fail(error)
        finally:
            if job.installed and not self._closed:
                assert job.copy is not None
                self._switch_database(job.copy, is_synced=job.is_rename_synced)
            self._committer.resume()

    async def replace(self, path: Path, on_replaced: Callable[[], None] | None) -> None:
        """Replace this database with the one at `path`, which `write_database` has created.

        This discards the content of the current database, whether committed or not. The caller must
        not have any writes in progress. ``on_replaced`` is called in the same step in which reads
        start to see the new content, so that nothing cached from the old one is used with it.

        Raises:
            DatabaseOpenError: the database at `path` cannot be opened. Nothing has changed.
            OSError: its file cannot be renamed or synced. The caller must stop, because the next
            start may find either database.
            CommitError: an earlier commit failed.
        """
        await self.run_shielded(self._replace(path, on_replaced))

    async def _replace(self, path: Path, on_replaced: Callable[[], None] | None) -> None:
        # Prevent the index from being built from the old content while it is replaced.
        async with self._file_lock, self.index_file.lock:
            await self._committer.pause()
            try:
                synced = self.database.synced
                replacement = await self.run_in_thread(
                    lambda: _open_and_rename_database(path, self.path, synced)
                )
                # `close` only knows the old database, so the new one must be closed here.
                if self._closed:
                    replacement.close()
                    raise BackendError(f"{self.path} was closed while it was being replaced")
                # Writes to the old content must not be committed to the new one.
                for buffer in self._buffers.values():
                    buffer.overlay.clear()
                    buffer.revs.clear()
                    buffer.packed.clear()
                self.pending_ops = self.uncommitted_bytes = 0
                self._switch_database(replacement, is_synced=True)
                # This must happen before `on_replaced`, which reads everything again and opens the
                # index that came with the new database.
                self.index_file.install_received_file()
                if on_replaced is not None:
                    on_replaced()
            finally:
                self._committer.resume()
            self.observer.after_commit()

    def _switch_database(self, database: Database, *, is_synced: bool) -> None:
        """Switch to another database, whose file has already been renamed to `path`. Unless that
        ``is_synced``, a power failure may bring the old file back."""
        database.path = self.path
        database.on_corruption = self._report_to_observer
        self.end_read()
        # The new database may have different records for the same revisions.
        self.record_cache.clear()
        old, self.database = self.database, database
        for buffer in self._buffers.values():
            assert not buffer.frozen, "a commit is under way"
            buffer.source = database
        self.begin_read(self.database)
        old.close_when_unused(is_deleted=is_synced)

    def refuse_commits(self, cause: BaseException) -> None:
        """Refuse all further commits.

        The writes in memory may be incomplete, for example after an error while applying an entry.
        All current and future callers that wait for a commit receive a `CommitError` that contains
        `cause`.
        """
        if self._committer.failure is None:
            self._committer.fail(cause)

    def close(self) -> None:
        """Commit the remaining writes and close the file.

        A running defragmentation is canceled, and views of other threads are lost. Raises
        CommitError if this commit or an earlier one failed.
        """
        if self._closed:
            return
        self._closed = True
        # Do this first, so that no commit starts while everything else is being closed.
        self._committer.stop()
        self.index_file.close()
        if self._defrag is not None:
            self._defrag.cancel("the backend was closed")
        # This ends readers in threads with an error, so that ``shutdown`` does not wait for long
        # reads.
        self.database.force_close_views()
        self._read_pool.shutdown(cancel_futures=True)
        # The copy was renamed before it could be canceled, so the remaining writes must be
        # committed to it.
        if self._defrag is not None and self._defrag.installed:
            assert self._defrag.copy is not None
            self._switch_database(self._defrag.copy, is_synced=False)
        try:
            self.commit_now()
        finally:
            self.end_read()
            self.database.close()


def _open_database(path: Path, map_size: int, synced: bool) -> Database:
    """Open the database at `path`, and delete the remains of an interrupted defragmentation."""
    database = Database(path, map_size=map_size, synced=synced)
    try:
        remove_defrag_leftovers(path)
    except OSError as error:
        database.close()
        raise DatabaseOpenError(
            f"cannot delete the files of an earlier defragmentation: {error}"
        ) from error
    return database


def _open_and_rename_database(source: Path, target: Path, synced: bool) -> Database:
    """Open the database at `source`, then rename it to `target`.

    In this order, a file that cannot be opened never replaces one that works.
    """
    database = Database(source, synced=synced)
    try:
        source.rename(target)
        # A process that opens the database must find the lock file that is in use here (see
        # defrag.py).
        get_lock_path(source).rename(get_lock_path(target))
        fsync_directory(target.parent)
    except BaseException:
        database.close()
        raise
    return database
