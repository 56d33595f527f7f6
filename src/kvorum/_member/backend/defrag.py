"""Defragmentation: replaces the database with a compact copy while it is in use.

1. A thread creates a compact copy of everything that is committed. Commits continue as usual, and
   are also added to a backlog. LMDB's own copy only omits free pages, and can be neither paced nor
   given readahead. So if the database is large, or many pages are partly empty, a worker process
   repacks the rows instead.
2. The copy is opened, and the backlog is written to it in several rounds, until little is left.
3. Commits are paused, while writes collect in memory. The rest of the backlog is written to the
   copy. The copy is renamed to replace the database, and the directory is synced.
4. Reads and commits continue with the copy. The old file is freed after its last view is closed.

The file at the database's path is complete at all times. First it is the old one. After the rename
it is the copy, which contains every commit that was ever acknowledged. If a crash leaves files
behind, the next start deletes them.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from threading import Event, Lock
from typing import Final

import lmdb

from kvorum._common import failpoint
from kvorum._common.fsync import fsync_directory, sync_data, sync_file
from kvorum._common.interpreter import can_spawn_python
from kvorum._common.thread_pool import ThreadPool
from kvorum._common.worker_processes import Worker
from kvorum._member.backend import lmdb_pages
from kvorum._member.backend.bucket import Bucket
from kvorum._member.backend.committer import CommitBatches
from kvorum._member.backend.database import FILE_MODE, LOCK_SUFFIX, Database
from kvorum._member.backend.errors import BackendError, DefragError
from kvorum._member.backend.packed_records import PackedRecords
from kvorum._member.backend.read_view import ReadView

COPY_SUFFIX: Final = ".defrag"
MAX_BACKLOG_BYTES: Final = 256 << 20
"""The maximum size of the backlog in bytes, because it is in memory.

If it grows larger, the defragmentation is canceled.
"""
FINAL_BACKLOG_BYTES: Final = 4 << 20
"""The size of the backlog in bytes at which commits are paused. Writing it takes about 50 ms."""
MAX_CATCH_UP_ROUNDS: Final = 20
"""The maximum number of rounds. If there is still a backlog after that, writes arrive faster than
they are copied, and the defragmentation is canceled."""
SYNC_INTERVAL_SECONDS: Final = 0.01
"""The time between two syncs of the copy while it is being written, in seconds."""
MIN_REPACK_FRACTION: Final = 0.05
MIN_REPACK_BYTES: Final = 128 << 10
"""Repacking needs a process, so it must free this much of the bytes in use."""
LARGE_DATABASE_BYTES: Final = 64 << 20
"""A database with this many bytes in use is always repacked."""
_CHANGE_OVERHEAD_BYTES: Final = 64
"""The number of bytes counted for each change in addition to its value."""


def get_defrag_copy_path(path: Path) -> Path:
    """Return the path for the copy of the database at `path`."""
    return path.with_name(path.name + COPY_SUFFIX)


def get_lock_path(path: Path) -> Path:
    """Return the path of LMDB's lock file for the database at `path`."""
    return path.with_name(path.name + LOCK_SUFFIX)


def remove_defrag_leftovers(path: Path) -> None:
    """Delete the files that an interrupted defragmentation has left.

    The caller must have the database at `path` open and locked, so no other process can be
    defragmenting it.
    """
    for leftover in (get_defrag_copy_path(path), get_lock_path(get_defrag_copy_path(path))):
        leftover.unlink(missing_ok=True)


def _can_repack() -> bool:
    return can_spawn_python() and lmdb_pages.LAYOUT_SUPPORTED and os.path.exists("/dev/fd")


def estimate_repack_gain(database: Database) -> int:
    """Estimate how many of the bytes in use a defragmentation would free. Return 0 if they are too
    few to repack the rows for. This reads from the disk, so call it in a thread."""
    if not _can_repack():
        return 0
    try:
        # A view also keeps the pages of later commits from being overwritten.
        with ReadView(database):
            gain = lmdb_pages.estimate_unused_leaf_bytes(database.path, Bucket.KEY.encode())
    except (lmdb.Error, OSError, BackendError):
        return 0  # reporting corruption is left to the scrubber
    in_use = database.sizes.in_use
    return min(gain, in_use) if gain >= max(MIN_REPACK_BYTES, MIN_REPACK_FRACTION * in_use) else 0


class DefragJob:
    """One defragmentation of `database`.

    Call ``add_to_backlog`` and ``take_backlog`` on the event loop, and all other methods in a
    thread. ``installed`` means that the copy has replaced the database, which cannot be undone.
    """

    def __init__(self, database: Database) -> None:
        self.copy: Database | None = None
        self.installed = False
        self.is_rename_synced = False
        self.backlog_bytes = 0
        self._database = database
        self._path = get_defrag_copy_path(database.path)
        self._backlog: list[CommitBatches] = []  # commits that the copy may lack, oldest first
        self._cancel_reason = ""
        self._install_lock = Lock()

    def add_to_backlog(self, batches: CommitBatches) -> None:
        """Record a commit that the copy may lack.

        The copy may also contain it already, if it was started between the commit and this call.
        Writing it again is harmless, because all later commits are written again after it.
        """
        self._backlog.append(batches)
        for _, changes in batches:
            if isinstance(changes, PackedRecords):
                self.backlog_bytes += len(changes.data)
                continue
            self.backlog_bytes += _CHANGE_OVERHEAD_BYTES * len(changes)
            self.backlog_bytes += sum(len(value) for value in changes.values() if value)
        # The backlog is in memory, and a slow disk may never catch up.
        if self.backlog_bytes > MAX_BACKLOG_BYTES:
            self.cancel("too much was written in the meantime")
            self._backlog.clear()

    def take_backlog(self) -> list[CommitBatches]:
        """Return the commits recorded since the last call.

        Raises DefragError if there were too many, or if the defragmentation was canceled.
        """
        self.raise_if_canceled()
        backlog, self._backlog, self.backlog_bytes = self._backlog, [], 0
        return backlog

    def cancel(self, reason: str) -> bool:
        """Cancel the defragmentation.

        Return false if the copy has already replaced the database.
        """
        with self._install_lock:
            if not self.installed:
                self._cancel_reason = self._cancel_reason or reason
            return not self.installed

    def raise_if_canceled(self) -> None:
        """Raise DefragError if the defragmentation was canceled."""
        if self._cancel_reason:
            raise DefragError(f"defragmentation was canceled: {self._cancel_reason}")

    def make_copy(self) -> None:
        """Write the compact copy and open it. Raises DefragError."""
        try:
            fd = self._create_copy_file()
            try:
                if failpoint.active:
                    failpoint.hit("defragBeforeCopy")
                    _raise_if_failpoint_set("defragdbFail")
                is_large = self._database.sizes.in_use >= LARGE_DATABASE_BYTES
                if (is_large and _can_repack()) or estimate_repack_gain(self._database):
                    self._repack(fd)
                    sync_file(fd)
                else:
                    with fsync_in_background(fd):
                        self._database.env.copyfd(fd, compact=True)
            finally:
                os.close(fd)
            old = self._database
            self.copy = Database(self._path, map_size=old.map_size, synced=old.synced)
        except DefragError:
            raise
        except (lmdb.Error, OSError, BackendError) as error:
            raise DefragError(f"cannot copy the database to {self._path}: {error}") from error

    def _repack(self, fd: int) -> None:
        """Let a worker process write the copy. Raises DefragError, OSError."""
        from kvorum._member.backend.repack_subprocess import repack  # rarely needed

        source = self._database
        worker = Worker(should_stop=lambda: bool(self._cancel_reason), pass_fds=(fd,))
        inode, map_size = source.file_stat.st_ino, source.map_size
        try:
            for _ in worker.iterate(
                repack, source.path, inode=inode, map_size=map_size, copy_fd=fd
            ):
                pass
        finally:
            worker.close()
            source.env.reader_check()  # a killed worker's snapshot would make the file grow
            self.raise_if_canceled()

    def _create_copy_file(self) -> int:
        """Create an empty file for the copy, and return its descriptor."""
        if failpoint.active:
            _raise_if_failpoint_set("defragOpenFileError")
        remove_defrag_leftovers(self._database.path)
        return os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, FILE_MODE)

    def apply_backlog(self, backlog: list[CommitBatches]) -> None:
        """Write a part of the backlog to the copy. Raises DefragError."""
        assert self.copy is not None
        for batches in backlog:
            # Check this for each commit, so that canceling does not have to wait for hundreds of
            # megabytes.
            self.raise_if_canceled()
            try:
                self.copy.write_with_map_growth(self.copy.write, batches)
            except lmdb.Error as error:
                raise DefragError(f"cannot write to {self._path}: {error}") from error

    def install_copy(self) -> None:
        """Replace the database with the copy.

        Commits must be paused, and the copy must contain all previous ones. Raises DefragError if
        nothing has changed, and OSError if the copy is in place but could be lost in a power
        failure.
        """
        if failpoint.active:
            failpoint.hit("defragBeforeRename")
        path = self._database.path
        # The lock tells `cancel` whether it was in time.
        with self._install_lock:
            self.raise_if_canceled()
            assert not self._backlog, f"the copy lacks {len(self._backlog)} commits"
            try:
                self._path.rename(path)
            except OSError as error:
                raise DefragError(f"cannot rename {self._path} to {path}: {error}") from error
            self.installed = True
        # LMDB has the copy's lock file open. Another process that opens the database must find the
        # same lock file, or the two processes would not see each other's readers. So this file must
        # also be renamed.
        get_lock_path(self._path).rename(get_lock_path(path))
        fsync_directory(path.parent)
        self.is_rename_synced = True

    def discard_copy(self) -> None:
        """Close the copy and delete its files."""
        assert not self.installed, "the copy is the database"
        if self.copy is not None:
            self.copy.close()
            self.copy = None
        remove_defrag_leftovers(self._database.path)


@contextmanager
def fsync_in_background(fd: int) -> Iterator[None]:
    """Sync a file repeatedly while it is being written, and once more when it is complete.

    A single sync of the whole file would delay the log's syncs for the same time, such as 0.4 s for
    350 MB.
    """
    stopped = Event()

    def sync_until_stopped() -> None:
        while not stopped.wait(SYNC_INTERVAL_SECONDS):
            sync_data(fd)

    with ThreadPool(1, "kvorum-defrag") as pool:
        future = pool.submit(sync_until_stopped)
        try:
            yield
        finally:
            stopped.set()
        # The system reports a failed write only once, to the first sync after it.
        future.result()
    sync_file(fd)


def _raise_if_failpoint_set(name: str) -> None:
    """Raise an error with the text that the failpoint ``name`` returns, if it is set."""
    text = failpoint.hit(name)
    if text is not None:
        raise DefragError(text)
