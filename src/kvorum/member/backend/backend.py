"""The backend: etcd's buckets, with writes collected in memory and committed in the background.

A write can be read immediately, and is on disk after the next commit. A commit is one LMDB
transaction. It also contains the consistent index, which the `pre_commit` hook adds. After a
restart, the member therefore knows exactly which entries of the raft log it must apply again::

    in memory   x from entry 7, y from entry 8
    one commit  x, y, consistent_index = 8          after a crash, the log continues with entry 9

``layers.py`` explains how reads find uncommitted writes, ``committer.py`` when commits happen, and
``defrag.py`` how the file is defragmented.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Any, Final, TypeVar

import lmdb

from kvorum.common import errors, failpoint
from kvorum.common.directories import fsync_directory
from kvorum.common.threads import ThreadPool
from kvorum.member.backend.committer import Batches, Committer
from kvorum.member.backend.database import MAP_SIZE, Database
from kvorum.member.backend.defrag import (
    MAX_ROUNDS,
    SHORT_BACKLOG,
    Defrag,
    lock_path,
    remove_leftovers,
)
from kvorum.member.backend.derived import DerivedFile
from kvorum.member.backend.errors import (
    BackendError,
    CorruptRecord,
    DefragError,
    OpenError,
    ViewLostError,
)
from kvorum.member.backend.hash import HASH_SKIP, Skip, hash_view
from kvorum.member.backend.image import Image
from kvorum.member.backend.reading import BackendReader
from kvorum.member.backend.view import ReadView

FILE_NAME: Final = "kvorum.mdb"
"""The name of the database file.

It differs from etcd's ``db``, so that neither server mistakes the other's file for its own.
"""
INDEX_NAME: Final = "index.mdb"
"""The name of the index file, which is built from the database and stored next to it."""
BATCH_INTERVAL: Final = 0.1
"""The maximum time from a write to its commit, in seconds. This is etcd's default."""
BATCH_LIMIT: Final = 10_000
"""The number of operations that triggers an immediate commit. This is etcd's default."""
RECORD_COST: Final = 256
"""The number of bytes counted for each record in addition to its value.

This is about what a record needs in memory, and what etcd's quota counts for a key.
"""
READ_THREADS: Final = 4
"""How many hashes, copies and snapshots can run at the same time. Others wait for a thread."""

T = TypeVar("T")
Observer = Callable[[str, float], None]


def _ignore(*_: Any) -> None:
    """Do nothing. This is the default for every hook."""


async def _cannot_repair(error: CorruptRecord) -> None:
    raise errors.DamagedRecord from error


class Backend(BackendReader):
    """All buckets of one member. Call its methods only from the thread that created it (the event
    loop).

    Buckets are specified by `Bucket` or as plain text. Without an event loop, there are no commits
    in the background, and tools must call `commit_now`.

    ``uncommitted`` is the approximate size of the puts that are only in memory, in bytes, including
    those that are being committed. It does not include deletions by a compaction. These cannot pile
    up, because a compaction waits for a commit after each batch.

    The owner can set these hooks:
        pre_commit: called right before a commit takes the pending writes. It can add more.
        on_write: called with the content of each commit once it is on disk, in the thread that
        has written it.
        on_commit: called after each commit, when `size` may have changed.
        on_replace: called by `replace` in the same step in which reads start to see the new
        content, so that nothing cached from the old content is used with the new.
        on_fatal: called with an error after which the member must stop: a `CommitError`, after
        which nothing is committed any more, or a `DamagedFile`.
        on_corruption: called with each error that a read is about to raise because of damage. Any
        thread may call it.
        until_repaired: waits until damaged records can be read. Raises errors.DamagedRecord if they
        cannot be repaired.
        on_change: called before a row of a bucket other than ``key`` changes, with the bucket, the
        key, and the new value or None.
        observe: called with the name of an operation (``commit``, ``defrag``, ``hash``,
        ``hash_rev``) and its duration in seconds.
    """

    def __init__(
        self,
        path: Path,
        *,
        loop: asyncio.AbstractEventLoop | None = None,
        batch_interval: float = BATCH_INTERVAL,
        batch_limit: int = BATCH_LIMIT,
        map_size: int = MAP_SIZE,
        synced: bool = True,
    ) -> None:
        """Open the file at `path`, or create it if it does not exist.

        `Database` explains ``synced``, and the kinds of OpenError that this raises.
        """
        self.pre_commit: Callable[[], None] = _ignore
        self.on_write: Callable[[Batches], None] = _ignore
        self.on_commit: Callable[[], None] = _ignore
        self.on_replace: Callable[[], None] = _ignore
        self.on_fatal: Callable[[BackendError], None] = _ignore
        self.observe: Observer = _ignore
        self.on_corruption: Callable[[BackendError], None] = _ignore
        self.until_repaired: Callable[[CorruptRecord], Awaitable[None]] = _cannot_repair
        self.on_change: Callable[[str, bytes, bytes | None], None] = _ignore
        self.pending_ops = 0
        self.uncommitted = 0
        self.commit_delay = 0.0
        self._committing_bytes = 0  # the part of `uncommitted` that is being written
        self.commits = 0
        self.database = _opened(path, map_size, synced)
        self.database.on_corruption = self._report_corruption
        # This must be a lambda because the owner sets `on_fatal` later.
        self.derived = DerivedFile(
            path.with_name(INDEX_NAME), loop, lambda error: self.on_fatal(error)
        )
        super().__init__(path, self.database)
        self._committer = Committer(self, loop, interval=batch_interval, limit=batch_limit)
        self._limit = batch_limit
        self._loop = loop
        self._readers = ThreadPool(READ_THREADS, "kvorum-backend")
        # Held while the file at `path` is being replaced, or must not be replaced.
        self._file_lock = asyncio.Lock()
        self._tasks: set[asyncio.Task[Any]] = set()
        self._defrag: Defrag | None = None
        self._closed = False

    # Writing

    def put(self, bucket: str, key: bytes, value: bytes) -> None:
        """Set a key. Raises ValueError if the key is empty, because LMDB cannot store it."""
        if not key:
            raise ValueError(f"empty key in bucket {bucket}")
        layers = self._layers[bucket]
        if layers is self._key:
            layers.add_revs((key,))
        else:
            self.on_change(bucket, key, value)
        layers.overlay[key] = value
        self.uncommitted += len(value) + RECORD_COST
        self._count(1)

    def delete(self, bucket: str, key: bytes) -> None:
        """Delete a key if it exists."""
        layers = self._layers[bucket]
        if layers is not self._key:
            self.on_change(bucket, key, None)
        layers.overlay[key] = None
        self._count(1)

    def put_revision(self, rev_key: bytes, record: bytes) -> None:
        """Put a record into bucket ``key``. Every put by a client passes through here."""
        # This does the same as `put`, in fewer steps.
        layers = self._key
        layers.overlay[rev_key] = record
        layers.revs.append(rev_key)
        self.uncommitted += len(record) + RECORD_COST
        self.pending_ops = pending = self.pending_ops + 1
        # The first write starts the committer's timer. Reaching the limit starts a commit.
        if pending == 1 or pending == self._limit:
            self._committer.arm(pending)

    def put_tombstones(self, rev_keys: list[bytes], records: list[bytes]) -> None:
        """Put the tombstones of many deletions into bucket ``key``.

        They are counted without `RECORD_COST`, so that a client cannot reach the quota by deleting
        keys to free up space.
        """
        overlay = self._key.overlay
        for at, record in enumerate(records):
            overlay[rev_keys[at]] = record
            self.uncommitted += len(record)
        self._key.revs += rev_keys
        self._count(len(records))

    def delete_revisions(self, rev_keys: Iterable[bytes]) -> None:
        """Delete many revisions from bucket ``key``, as a compaction does."""
        # None means that the key is deleted.
        gone = dict.fromkeys(rev_keys)
        self._key.overlay.update(gone)
        self._count(len(gone))

    def _count(self, ops: int) -> None:
        """Count ``ops`` operations, and notify the committer of the first one and when reaching the
        limit."""
        before = self.pending_ops
        self.pending_ops = before + ops
        if before == 0 or before < self._limit <= self.pending_ops:
            self._committer.arm(self.pending_ops)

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
        begin: Callable[[], None] = lambda: None,
        what: str = "",
    ) -> T:
        """Commit, and run `read` in a thread with a view of everything that was committed.

        `begin` is called right before the view is created, with no await in between. If the view is
        lost because the file had to grow, or a record had to be repaired, this starts again. `what`
        is the same as in `in_thread`. Raises errors.DamagedRecord.
        """
        while True:
            await self.commit()
            begin()
            try:
                with self.read_view() as view:
                    return await self.in_thread(lambda view=view: read(view), what)  # type: ignore[misc]
            except ViewLostError:
                continue
            except CorruptRecord as error:
                await self.until_repaired(error)

    async def in_thread(self, work: Callable[[], T], what: str = "") -> T:
        """Run `work` in one of the `READ_THREADS`, and return its result.

        If `what` is given, the `observe` hook is called with it and the duration in seconds. Raises
        BackendError if the backend is closed.
        """
        assert self._loop is not None, "a backend without a loop has no threads"
        if self._closed:
            raise BackendError(f"{self.path} is closed")
        started = time.perf_counter()
        result = await self._loop.run_in_executor(self._readers, work)
        if what:
            self.observe(what, time.perf_counter() - started)
        return result

    @property
    def defragmenting(self) -> bool:
        """Whether a defragmentation is running."""
        return self._defrag is not None

    async def pause(self, seconds: float) -> None:
        """Let the event loop do other work for this many seconds (0: one iteration).

        This is here because ``mvcc``, which calls it during long operations, does not import an
        event loop.
        """
        await asyncio.sleep(seconds)

    async def hash(self, skip: Skip = HASH_SKIP) -> int:
        """Return the CRC-32C of all buckets, except the keys in `skip`. This is etcd's
        Maintenance.Hash."""
        return await self.read_committed(lambda view: hash_view(view, skip), what="hash")

    def size(self) -> int:
        """Return the size of the file in bytes as of the last commit, including all pages that were
        ever used."""
        return self.database.sizes.total

    def size_in_use(self) -> int:
        """Like `size`, but without the free pages."""
        return self.database.sizes.in_use

    def _report_corruption(self, error: BackendError) -> None:
        self.on_corruption(error)  # the owner sets this hook later

    # Committing

    def commit_soon(self) -> None:
        """Commit in the next iteration of the event loop, after all callbacks that are ready
        now."""
        self._committer.soon()

    def commit_later(self) -> None:
        """Commit within the interval, even if nothing is written until then."""
        self._committer.arm(self.pending_ops)

    async def commit(self) -> None:
        """Wait until everything written before is on disk.

        Raises CommitError if this commit or an earlier one failed.
        """
        await self._committer.commit()

    async def until_committed(self) -> None:
        """Wait until everything written before is on disk, which takes up to the interval. Raises
        CommitError."""
        await self._committer.until_committed()

    def commit_now(self) -> None:
        """Commit, and block the thread until this is done. Raises CommitError.

        Use this in tools without an event loop, and in `close`.
        """
        self._committer.commit_now()

    def take(self) -> Batches:
        """Call `pre_commit`, freeze the pending writes, and return them to the committer.

        For failpoints, the committer's thread must wait ``commit_delay`` seconds before it writes
        them.
        """
        delay = 0.0
        if failpoint.active:
            delay += failpoint.evaluate("commitBeforePreCommitHook").delay
        # Call the hook before taking the writes, so that the consistent index is part of the same
        # transaction.
        self.pre_commit()
        if failpoint.active:
            delay += failpoint.evaluate("commitAfterPreCommitHook").delay
            delay += failpoint.evaluate("beforeWritebackBuf").delay
        assert self.uncommitted >= 0, self.uncommitted  # else MAX_UNCOMMITTED has no effect
        changed = [layers for layers in self._layers.values() if layers.overlay]
        batches: Batches = [(layers.bucket, layers.freeze()) for layers in changed]
        self.pending_ops = 0
        self._committing_bytes = self.uncommitted
        if failpoint.active:
            delay += failpoint.evaluate("afterWritebackBuf").delay
        self.commit_delay = delay
        return batches

    def landed(self, batches: Batches, seconds: float) -> None:
        """Make reads find the committed writes in LMDB. Called by the committer."""
        # The old read transaction does not see the commit, so the frozen layers must stay until
        # now.
        self.end_read()
        self.begin_read(self.database)
        for bucket, _ in batches:
            self._layers[bucket].landed()
        left = self.uncommitted - self._committing_bytes
        assert left >= 0, (self.uncommitted, self._committing_bytes)
        self.uncommitted = left
        # These changes may be missing in a copy that is being created.
        if self._defrag is not None:
            self._defrag.add(batches)
        self.commits += 1
        self.observe("commit", seconds)
        self.on_commit()

    def grow(self) -> None:
        """Double the size of LMDB's map. Called by the committer.

        LMDB does not allow readers during this, so the views of other threads are lost.
        """
        self.end_read()
        self.database.grow()
        self.begin_read(self.database)

    # The file itself

    async def image(self) -> Image[ReadView]:
        """Return the database file with everything written so far.

        The caller must close it. Raises CommitError if the writes could not be committed, and
        BackendError if there are too many views or the backend is closed.
        """
        # The file contains only committed writes.
        await self.commit()
        async with self._file_lock:
            await self._committer.hold()  # the file's newest meta page must match the view
            try:
                return Image(self.path, self.read_view())
            finally:
                self._committer.release()

    # Other processes that read the file

    def staying(self) -> AbstractAsyncContextManager[None]:
        """Prevent the file at `path` from being replaced while this is held.

        Another process that opens the path then reads the current database. `defrag` and `replace`
        wait.
        """
        return self._file_lock

    def was_replaced(self, path: str) -> bool:
        """Whether another program has put a different file at the database's absolute ``path``. Any
        thread may call this. Raises OSError."""
        database = self.database
        if os.path.samestat(database.identity, os.stat(path)):
            return False
        # In this order: `defrag` and `replace` switch to their file before they release the lock.
        return not self._file_lock.locked() and database is self.database

    def forget_dead_readers(self) -> None:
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
        await self.to_the_end(self._defragment())

    async def to_the_end(self, work: Coroutine[Any, Any, T]) -> T:
        """Finish `work` even if the caller is canceled.

        This is for work whose threads modify files, because they must not continue without the code
        that handles their result.
        """
        assert self._loop is not None, "a backend without a loop has no threads"
        task = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._ended)
        return await asyncio.shield(task)

    def _ended(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        if self._closed and not task.cancelled():
            # The caller may be gone, in which case asyncio would log that the error was never
            # retrieved.
            task.exception()

    async def _defragment(self) -> None:
        async with self._file_lock:
            started = time.perf_counter()
            self._defrag = job = Defrag(self.database)
            try:
                await self._copy(job)
                await self._install(job)
            finally:
                self._defrag = None
                if not job.installed:
                    job.discard()
            self.observe("defrag", time.perf_counter() - started)
            # The size of the file has changed.
            self.on_commit()

    async def _copy(self, job: Defrag) -> None:
        """Create the copy, then write the commits made in the meantime to it, until few are
        left."""
        await self.in_thread(job.make_copy)
        for _ in range(MAX_ROUNDS):
            if job.backlog_bytes < SHORT_BACKLOG:
                return
            # Each round has less to write than the previous one, because it takes less time.
            backlog = job.take()
            await self.in_thread(lambda backlog=backlog: job.catch_up(backlog))  # type: ignore[misc]
        raise DefragError(
            "defragmentation was canceled: writes arrived faster than they were copied"
        )

    async def _install(self, job: Defrag) -> None:
        """Hold commits, write the rest of the backlog to the copy, and switch to the copy."""
        await self._committer.hold()
        try:
            rest = job.take()
            await self.in_thread(lambda: job.catch_up(rest))
            job.check()
            await self.in_thread(job.install)
        except OSError as error:
            # The copy was renamed, but a power failure could undo that and lose later commits.
            self._committer.fail(error)
        finally:
            if job.installed and not self._closed:
                assert job.copy is not None
                self._use(job.copy)
            self._committer.release()

    async def replace(self, path: Path) -> None:
        """Replace this database with the one at `path`, which `write_database` has created.

        This discards the content of the current database, whether committed or not. The caller must
        not have any writes in progress.

        Raises:
            OpenError: the database at `path` cannot be opened. Nothing has changed.
            OSError: its file cannot be renamed or synced. The caller must stop, because the next
            start may find either database.
            CommitError: an earlier commit failed.
        """
        await self.to_the_end(self._replace(path))

    async def _replace(self, path: Path) -> None:
        # Prevent the index from being built from the old content while it is replaced.
        async with self._file_lock, self.derived.lock:
            await self._committer.hold()
            try:
                synced = self.database.synced
                replacement = await self.in_thread(lambda: _moved(path, self.path, synced))
                # `close` only knows the old database, so the new one must be closed here.
                if self._closed:
                    replacement.close()
                    raise BackendError(f"{self.path} was closed while it was being replaced")
                # Writes to the old content must not be committed to the new one.
                for layers in self._layers.values():
                    layers.overlay.clear()
                    layers.revs.clear()
                self.pending_ops = self.uncommitted = 0
                self._use(replacement)
                # This must happen before the hook, which reads everything again and opens the index
                # that came with the new database.
                self.derived.take_spare()
                self.on_replace()
            finally:
                self._committer.release()
            self.on_commit()

    def _use(self, database: Database) -> None:
        """Switch to another database, whose file has already been renamed to `path`."""
        database.path = self.path
        database.on_corruption = self._report_corruption
        self.end_read()
        # The new database may have different records for the same revisions.
        self._recent.clear()
        old, self.database = self.database, database
        for layers in self._layers.values():
            assert not layers.frozen, "a commit is under way"
            layers.source = database
        self.begin_read(self.database)
        old.retire()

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
        self.derived.close()
        if self._defrag is not None:
            self._defrag.cancel("the backend was closed")
        # This ends readers in threads with an error, so that ``shutdown`` does not wait for long
        # reads.
        self.database.lose_views()
        self._readers.shutdown(cancel_futures=True)
        # The copy was renamed before it could be canceled, so the remaining writes must be
        # committed to it.
        if self._defrag is not None and self._defrag.installed:
            assert self._defrag.copy is not None
            self._use(self._defrag.copy)
        try:
            self.commit_now()
        finally:
            self.end_read()
            self.database.close()


def _opened(path: Path, map_size: int, synced: bool) -> Database:
    """Open the database at `path`, and delete the remains of an interrupted defragmentation."""
    database = Database(path, map_size=map_size, synced=synced)
    try:
        remove_leftovers(path)
    except OSError as error:
        database.close()
        raise OpenError(
            f"cannot delete the files of an earlier defragmentation: {error}"
        ) from error
    return database


def _moved(source: Path, target: Path, synced: bool) -> Database:
    """Open the database at `source`, then rename it to `target`.

    In this order, a file that cannot be opened never replaces one that works.
    """
    database = Database(source, synced=synced)
    try:
        source.rename(target)
        # A process that opens the database must find the lock file that is in use here (see
        # defrag.py).
        lock_path(source).rename(lock_path(target))
        fsync_directory(target.parent)
    except BaseException:
        database.close()
        raise
    return database
