"""The database file: an LMDB environment with one named database for each bucket.

Like etcd, this takes an exclusive flock on the file itself, so that no other member can use the
directory. All functions can be called from any thread, but an LMDB write transaction must end in
the thread that started it.
"""

from __future__ import annotations

import fcntl
import os
import threading
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from itertools import islice
from pathlib import Path
from typing import Any, Final, NamedTuple, Protocol, TypeVar, cast

import lmdb

from kvorum._common.fsync import fsync_directory, preallocate
from kvorum._common.supervision import keep_running, start_thread
from kvorum._common.types import KeyValuePair
from kvorum._member.backend import bucket_checksums, lmdb_pages
from kvorum._member.backend.bucket import Bucket, encode_lmdb_item, encode_lmdb_key
from kvorum._member.backend.deleted_file import shrink_deleted_file
from kvorum._member.backend.errors import (
    BackendError,
    CorruptDatabaseError,
    DatabaseLockedError,
    DatabaseOpenError,
)
from kvorum._member.backend.lmdb_engine import open_lmdb
from kvorum._member.backend.mmap_control import release_mapped_pages
from kvorum._member.backend.packed_records import PackedRecords
from kvorum._member.backend.page_cache import CAN_PREFETCH, disable_readahead
from kvorum._member.backend.record_compression import compress_record
from kvorum._member.backend.row_checksums import append_checksums

T = TypeVar("T")
BucketWrites = Mapping[bytes, bytes | None]
"""The changes to a bucket: the new value of each key, or None to delete the key."""

FILE_MODE: Final = 0o600
INITIAL_MAP_BYTES: Final = 64 << 30
"""The initial size of the memory map, in bytes.

This uses address space but no memory. It is far above any usual quota, so the map rarely has to
grow.
"""
FIXED_MAP_BYTES: Final = 1 << 40
"""The size of a map that cannot grow, because it always has readers. It is large enough for any
file."""
MIN_MAP_BYTES: Final = 256 << 20
"""The smallest map to try if the process has only limited address space."""
MAX_READERS: Final = 1024
"""The maximum number of open read transactions, including those of other processes."""
RECORDS_PER_STEP: Final = 1000
"""How many checksums a commit computes at once. The event loop cannot run during that time."""
LOCK_SUFFIX: Final = "-lock"
"""The suffix that LMDB adds to the name of the database to name its lock file."""
ENV_OPEN_LOCK: Final = threading.Lock()
"""Held while an LMDB environment is opened or closed.

The binding refuses to open a file twice, and identifies files by their inodes. It forgets an inode
only after it has closed the file. Without this lock, a new file that receives the same inode in
between would be refused.
"""
# In a forked child, the thread that held the lock no longer exists.
os.register_at_fork(
    after_in_child=lambda: ENV_OPEN_LOCK.release() if ENV_OPEN_LOCK.locked() else None
)
LMDB_CORRUPTION_ERRORS: Final = (  # errors for a corrupt or non-LMDB file
    lmdb.BadTxnError,  # a transaction that had an error before
    lmdb.CorruptedError,
    lmdb.InvalidError,
    lmdb.MapResizedError,  # the map covers the whole file, so a page number is wrong
    lmdb.PageNotFoundError,
    lmdb.PanicError,
    lmdb.VersionMismatchError,
)


class ForceClosableReadView(Protocol):
    """A reader in another thread. This is all that the database needs to know about it."""

    def force_close(self) -> None:
        """End the view now. When this returns, nobody is reading from it."""


class DatabaseSizes(NamedTuple):
    """The size of the file in bytes.

    ``total`` counts all pages up to the last one ever used, and ``in_use`` only those that contain
    data.
    """

    total: int
    in_use: int


class Database:
    """An open database file."""

    def __init__(
        self, path: Path, *, map_size: int = INITIAL_MAP_BYTES, synced: bool = True
    ) -> None:
        """Open the file, or create it if it does not exist.

        If ``synced`` is false, a power failure can lose everything written since the last `sync`,
        or even corrupt the file.

        Raises:
            DatabaseLockedError: another process has the file open.
            CorruptDatabaseError: the file is corrupt or truncated, or is not a supported LMDB file.
            DatabaseOpenError: the directory or file cannot be read or written.
        """
        self.path = path
        self.synced = synced
        self.on_corruption: Callable[[BackendError], None] = lambda error: None
        """Called with each CorruptDatabaseError and CorruptRecordError that a reader finds, in its
        thread."""
        self._views: set[ForceClosableReadView] = set()
        self._retired = False  # accepts no more readers or writes, and closes when it has no views
        self._is_deleted = False  # its name is gone, even after a power failure
        self._views_lock = threading.Lock()  # protects `_views` and `_retired`
        self.closed = threading.Event()
        self._write_lock = threading.Lock()  # protects `_last_txn_id`
        # Lock the file before LMDB opens it, so as not to disturb another member that has it open.
        self.fd = lock_file(path)
        self.file_stat = os.fstat(self.fd)
        disable_readahead(self.fd)
        try:
            self.env = open_environment(path, map_size, len(Bucket) + 1, sync=synced)
            try:
                self._page_size = self.env.stat()["psize"]
                self._check_and_extend_short_file()
                self._open_tables()
                self._last_txn_id = self.env.info()["last_txnid"]
                with self.env.begin() as txn:
                    bucket_checksums.verify_bucket_checksums(txn, self.totals_db, self.dbs)
                    self.sizes = self._compute_sizes(self._count_bytes_in_use(txn))
            except BaseException:
                close_environment(self.env)
                raise
        except (lmdb.Error, CorruptDatabaseError) as error:
            os.close(self.fd)
            raise _convert_open_error(path, error) from error
        except BaseException:
            os.close(self.fd)
            raise

    def _open_tables(self) -> None:
        """Open all tables. They are created only in a new file. In an existing file, a missing
        table means corruption, and replacing it with an empty one could turn authentication off."""
        is_new = not self.env.info()["last_txnid"]
        with self.env.begin(write=True) as txn:
            self.dbs = {
                name: self.env.open_db(name.encode(), txn, create=is_new) for name in Bucket
            }
            self.totals_db = self.env.open_db(
                bucket_checksums.TABLE_NAME.encode(), txn, create=is_new
            )
            if is_new:
                bucket_checksums.init_bucket_checksums(txn, self.totals_db, self.dbs)
        if is_new:
            fsync_directory(self.path.parent)  # so that the name survives a power failure

    def _check_and_extend_short_file(self) -> None:
        """Extend a file that is too short with zeros, unless pages that are in use are missing.

        LMDB reads the file through a memory map, and accessing a page beyond the end of the file
        would kill the process with SIGBUS. If only free pages are missing, nothing is lost. Finding
        that out reads the whole file, so every write makes sure that the file is long enough.
        """
        if os.fstat(self.fd).st_size < self._compute_sizes(0).total:
            try:
                lmdb_pages.check_page_headers(self.path, {})
            except CorruptDatabaseError as error:
                raise CorruptDatabaseError(
                    "it is truncated, and some of its data is missing"
                ) from error
            self._extend_file()

    def report_corruption(self, error: BackendError) -> BackendError:
        """Pass corruption that a reader has found to ``on_corruption``, and return the error."""
        self.on_corruption(error)
        return error

    @property
    def map_size(self) -> int:
        return self.env.info()["map_size"]

    def write(
        self, batches: Iterable[tuple[Bucket, BucketWrites | PackedRecords]]
    ) -> DatabaseSizes:
        """Write everything in one transaction, sync it, and return the new sizes.

        Raises:
            lmdb.MapFullError: the map must grow first. Nothing was written.
            lmdb.Error, CorruptDatabaseError: the disk is full or broken. Nothing was written.
        """
        with self._begin_write() as txn:
            checksum_deltas: Counter[Bucket] = Counter()
            for bucket, changes in batches:
                if isinstance(changes, PackedRecords):
                    self._put_records(txn, changes.unpack())
                elif bucket is Bucket.KEY:
                    self._write_key_bucket(txn, changes)
                else:
                    checksum_deltas[bucket] += self._write_small_bucket(txn, bucket, changes)
            bucket_checksums.update_bucket_checksums(txn, self.totals_db, self.dbs, checksum_deltas)
            # Count the pages in this transaction, which already contains the new trees. Afterwards,
            # this would need another one.
            in_use = self._count_bytes_in_use(txn)
        self.sizes = self._compute_sizes(in_use)
        self._extend_file()
        return self.sizes

    @contextmanager
    def _begin_write(self) -> Iterator[lmdb.Transaction[bytes]]:
        assert not self._retired, f"{self.path} was replaced: what is written here would be lost"
        with self._write_lock:
            with self.env.begin(write=True) as txn:
                txn_id = txn.id()
                self._expect_txn_id(txn_id - 1)
                yield txn
            self._last_txn_id = txn_id

    def check_last_txn_id(self) -> None:
        """Raise CorruptDatabaseError if the disk has lost the last commit, or another process has
        written to the file. Either would leave all checksums valid. Any thread may call this."""
        if not self._write_lock.acquire(blocking=False):
            return  # the writer has just checked
        try:
            self._expect_txn_id(self.env.info()["last_txnid"])
        finally:
            self._write_lock.release()

    def _expect_txn_id(self, txn_id: int) -> None:
        if txn_id != self._last_txn_id:
            message = f"the database {self.path} was rolled back, or changed by another program"
            raise self.report_corruption(CorruptDatabaseError(message))

    def _extend_file(self) -> None:
        """Extend the file to the length that LMDB expects, because it may not have written free
        pages at the end."""
        size = (self.env.info()["last_pgno"] + 1) * self._page_size
        if os.fstat(self.fd).st_size < size:
            os.ftruncate(self.fd, size)

    def append(self, batches: Iterable[tuple[Bucket, list[KeyValuePair]]]) -> None:
        """Write new items in one transaction and sync it. Raises the same errors as `write`.

        This is fastest if the items of bucket ``key`` are in ascending order.
        """
        with self._begin_write() as txn:
            checksum_deltas: Counter[Bucket] = Counter()
            for bucket, items in batches:
                if bucket is Bucket.KEY:
                    self._put_records(txn, {rev: compress_record(record) for rev, record in items})
                else:
                    checksum_deltas[bucket] += self._write_small_bucket(txn, bucket, dict(items))
            bucket_checksums.update_bucket_checksums(txn, self.totals_db, self.dbs, checksum_deltas)

    def _write_key_bucket(self, txn: lmdb.Transaction[bytes], changes: BucketWrites) -> None:
        """Write the changes of bucket ``key``. Revisions are short enough to be stored
        unchanged."""
        db = self.dbs[Bucket.KEY]
        puts = cast(Mapping[bytes, bytes], changes)
        # Deletions are rare, except in compactions.
        if not all(changes.values()):
            puts = {key: value for key, value in changes.items() if value is not None}
            for key in sorted(changes.keys() - puts.keys()):
                txn.delete(key, db=db)
        self._put_records(txn, puts)

    def _put_records(self, txn: lmdb.Transaction[bytes], records: Mapping[bytes, bytes]) -> None:
        rows = append_checksums(records)
        while chunk := list(islice(rows, RECORDS_PER_STEP)):
            put_items(txn, self.dbs[Bucket.KEY], chunk, ascending=True)

    def _write_small_bucket(
        self, txn: lmdb.Transaction[bytes], bucket: Bucket, changes: BucketWrites
    ) -> int:
        """Write the changes of a small bucket. Return the change of its total."""
        db = self.dbs[bucket]
        delta = -sum(
            bucket_checksums.extract_checksum(txn.get(encode_lmdb_key(key), None, db))
            for key in changes
        )
        for key in sorted(key for key, value in changes.items() if value is None):
            txn.delete(encode_lmdb_key(key), db=db)
        puts = dict(encode_lmdb_item(k, v) for k, v in changes.items() if v is not None)
        rows = list(append_checksums(puts))
        put_items(txn, db, rows, ascending=False)
        return delta + sum(bucket_checksums.extract_checksum(stored) for _, stored in rows)

    def _count_bytes_in_use(self, txn: lmdb.Transaction[bytes]) -> int:
        return count_pages_in_use(txn, (*self.dbs.values(), self.totals_db)) * self._page_size

    def _compute_sizes(self, in_use: int) -> DatabaseSizes:
        total = (self.env.info()["last_pgno"] + 1) * self._page_size
        return DatabaseSizes(total, min(total, in_use))

    def sync(self) -> None:
        """Sync everything that was written to disk. Raises lmdb.Error."""
        self.env.sync(True)

    def release_memory(self) -> None:
        """Release the memory into which the file is mapped.

        Pages return to memory when they are read again.
        """
        release_mapped_pages(os.fstat(self.fd).st_ino)

    def grow_map(self) -> None:
        """Double the size of the map. All open transactions of this environment are lost."""
        self.force_close_views()
        old_size = self.map_size
        self.env.set_mapsize(old_size * 2)
        assert self.map_size > old_size, (self.map_size, old_size)  # else commits retry forever

    def register_view(self, view: ForceClosableReadView) -> None:
        """Register a view, so that a retired database stays open until the view is closed.

        Raises BackendError if the database accepts no more readers.
        """
        with self._views_lock:
            if self._retired:
                raise BackendError(f"{self.path} is closed")
            self._views.add(view)

    def unregister_view(self, view: ForceClosableReadView) -> None:
        """Unregister a closed view. The last one closes a retired database."""
        with self._views_lock:
            self._views.discard(view)
            is_last = self._retired and not self._views
        # The lock must be released at this point, because `close` acquires it.
        if is_last:
            self._close_in_background()

    @property
    def view_count(self) -> int:
        """The number of open views."""
        return len(self._views)

    def write_with_map_growth(self, write: Callable[[T], object], batches: T) -> None:
        """Call `write` with the batches, and grow the map until they fit.

        There must be no readers.
        """
        while True:
            try:
                write(batches)
                return
            except lmdb.MapFullError:
                self.grow_map()

    def force_close_views(self) -> None:
        """End all views.

        This waits for each reader, but only until it has finished its current chunk.
        """
        # Iterate over a copy, because each view removes itself from the set when it ends.
        for view in list(self._views):
            view.force_close()

    def close_when_unused(self, *, is_deleted: bool = False) -> None:
        """Refuse new views, and close the database when the last one is closed.

        Another database has replaced this one. ``is_deleted`` means that this is on disk.
        """
        self._is_deleted = is_deleted
        # Because of the lock, each view is either counted here or refused by `register_view`.
        with self._views_lock:
            self._retired = True
            idle = not self._views
        if idle:
            self._close_in_background()

    def _close_in_background(self) -> None:
        """Close in a separate thread, because unmapping a large file takes a while."""
        start_thread("kvorum-unmap", self.close, on_failure=keep_running)

    def close(self) -> None:
        """Close immediately. Readers of open views get a `ViewClosedError`."""
        with self._views_lock:
            self._retired = True
        self.force_close_views()
        with self._views_lock:
            # Both the owner and the last view may reach this point.
            if self.closed.is_set():
                return
            close_environment(self.env)
            self.closed.set()
        if self._is_deleted:
            with suppress(OSError):  # closing the file frees its space, too
                shrink_deleted_file(self.fd)
        os.close(self.fd)


def count_pages_in_use(txn: lmdb.Transaction[bytes], dbs: Iterable[lmdb._Database]) -> int:
    """Return the number of pages in all trees, and of the two meta pages.

    The few pages that contain LMDB's list of free pages are counted as free, because the binding
    does not provide their number.
    """
    stats = [txn.stat(), *map(txn.stat, dbs)]
    return 2 + sum(s["branch_pages"] + s["leaf_pages"] + s["overflow_pages"] for s in stats)


def put_items(
    txn: lmdb.Transaction[bytes], db: lmdb._Database, items: list[KeyValuePair], *, ascending: bool
) -> None:
    """Write items to one named database.

    New revisions are usually higher than all existing ones. LMDB can append these, which is faster
    and fills the pages completely. If an item is not above the last key, LMDB skips it, and all
    items are then written in the normal way.
    """
    with txn.cursor(db) as cursor:
        if not (ascending and cursor.putmulti(items, append=True)[1] == len(items)):
            written = cursor.putmulti(items)[1]
            assert written == len(items), (written, len(items))


def lock_file(path: Path) -> int:
    """Open or create the file, and lock it. Closing the descriptor releases the lock. Raises
    DatabaseLockedError, DatabaseOpenError."""
    while True:
        try:
            fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, FILE_MODE)
        except OSError as error:
            raise DatabaseOpenError(f"cannot open the database {path}: {error.strerror}") from error
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(fd)
            raise DatabaseLockedError(f"the database {path} is in use by another process") from None
        # Between `open` and `flock`, the previous owner may have replaced the file at `path` with a
        # defragmented copy. The lock then belongs to a file that nobody will open again, so retry.
        if os.path.exists(path) and os.path.samestat(os.fstat(fd), os.stat(path)):
            return fd
        os.close(fd)


def open_environment(path: Path, map_size: int, max_dbs: int, **options: Any) -> lmdb.Environment:
    """Open an LMDB file with this many named databases. ``options`` are passed to `lmdb.open`.

    If the map does not fit into the address space, it gets a quarter of the largest size that fits,
    which leaves space for the process's other files. Some ARM kernels give a process only 512 GB.
    """
    size = map_size
    with ENV_OPEN_LOCK:
        if not options.get("readonly"):
            _allocate_lock_file(path.with_name(path.name + LOCK_SUFFIX))
        while True:
            try:
                env = open_lmdb(
                    os.fsencode(path),
                    map_size=size,
                    mode=FILE_MODE,
                    max_dbs=max_dbs,
                    max_readers=MAX_READERS,
                    readahead=not CAN_PREFETCH,
                    **options,
                )
                break
            except lmdb.MemoryError:
                size //= 2
                # The map must be large enough for the whole file.
                if size < max(MIN_MAP_BYTES, path.stat().st_size):
                    raise
        if size < map_size:
            env.set_mapsize(min(size, max(size // 4, MIN_MAP_BYTES, 2 * path.stat().st_size)))
    return env


def _allocate_lock_file(path: Path) -> None:
    """Allocate LMDB's lock file. LMDB leaves it sparse, and writes to it through a map, which kills
    the process with SIGBUS if the disk is full. Raises lmdb.Error."""
    size = 64 * MAX_READERS  # each reader has a cache line
    # Closing a file that is in use would release this process's locks on it.
    if path.exists() and path.stat().st_size >= size:
        return
    try:
        # Another process may start to use the file at any moment, so nothing may be written.
        fd = os.open(path, os.O_RDWR | os.O_CREAT, FILE_MODE)
        try:
            preallocate(fd, size)
        finally:
            os.close(fd)
    except OSError as error:
        raise lmdb.Error(f"{path}: {error.strerror}") from error


def close_environment(env: lmdb.Environment) -> None:
    """Close an environment from `open_environment`."""
    with ENV_OPEN_LOCK:
        env.close()


def _convert_open_error(path: Path, error: lmdb.Error | CorruptDatabaseError) -> DatabaseOpenError:
    if isinstance(error, CorruptDatabaseError):
        return CorruptDatabaseError(f"the database {path} is damaged: {error}")
    if isinstance(error, lmdb.NotFoundError | lmdb.IncompatibleError):
        return CorruptDatabaseError(f"the database {path} is damaged: one of its tables is missing")
    if isinstance(error, LMDB_CORRUPTION_ERRORS):
        return CorruptDatabaseError(
            f"the database {path} is damaged, or is not a Kvorum database: {error}"
        )
    return DatabaseOpenError(f"cannot open the database {path}: {error}")
