"""The database file: an LMDB environment with one named database for each bucket.

Like etcd, this takes an exclusive flock on the file itself, so that no other member can use the
directory. All functions can be called from any thread, but an LMDB write transaction must end in
the thread that started it.
"""

from __future__ import annotations

import fcntl
import os
import threading
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Final, NamedTuple, Protocol, TypeVar

import lmdb

from kvorum.common.directories import fsync_directory
from kvorum.common.types import Item
from kvorum.member.backend.bucket import Bucket, stored_item, stored_key
from kvorum.member.backend.check import is_sound
from kvorum.member.backend.errors import BackendError, CorruptError, LockedError, OpenError
from kvorum.member.backend.mapping import release_mapping
from kvorum.member.backend.sums import SUMMED, Mend, no_copy, with_sums

T = TypeVar("T")
BucketWrites = Mapping[bytes, bytes | None]
"""The changes to a bucket: the new value of each key, or None to delete the key."""

FILE_MODE: Final = 0o600
MAP_SIZE: Final = 64 << 30
"""The initial size of the memory map, in bytes.

This uses address space but no memory. It is far above any usual quota, so the map rarely has to
grow.
"""
MIN_MAP_SIZE: Final = 256 << 20
"""The smallest map to try if the process has only limited address space."""
MAX_READERS: Final = 1024
"""The maximum number of open read transactions, including those of other processes."""
LOCK_SUFFIX: Final = "-lock"
"""The suffix that LMDB adds to the name of the database to name its lock file."""
ENVIRONMENTS: Final = threading.Lock()
"""Held while an LMDB environment is opened or closed.

The binding refuses to open a file twice, and identifies files by their inodes. It forgets an inode
only after it has closed the file. Without this lock, a new file that receives the same inode in
between would be refused.
"""
# In a forked child, the thread that held the lock no longer exists.
os.register_at_fork(
    after_in_child=lambda: ENVIRONMENTS.release() if ENVIRONMENTS.locked() else None
)
DAMAGED: Final = (  # LMDB errors that mean a damaged or foreign file
    lmdb.BadTxnError,  # a transaction that had an error before
    lmdb.CorruptedError,
    lmdb.InvalidError,
    lmdb.MapResizedError,  # the map has room for the whole file, so a page number is wrong
    lmdb.PageNotFoundError,
    lmdb.PanicError,
    lmdb.VersionMismatchError,
)


class LosableView(Protocol):
    """A reader in another thread. This is all that the database needs to know about it."""

    def lose(self) -> None:
        """End the view now. When this returns, nobody is reading from it."""


class Sizes(NamedTuple):
    """The size of the file in bytes.

    ``total`` counts all pages up to the last one ever used, and ``in_use`` only those that contain
    data.
    """

    total: int
    in_use: int


class Database:
    """An open database file."""

    def __init__(self, path: Path, *, map_size: int = MAP_SIZE, synced: bool = True) -> None:
        """Open the file, or create it if it does not exist.

        If ``synced`` is false, a power failure can lose everything written since the last `sync`,
        or even damage the file.

        Raises:
            LockedError: another process has the file open.
            CorruptError: the file is damaged or truncated, or is not a supported LMDB file.
            OpenError: the directory or file cannot be read or written.
        """
        self.path = path
        self.synced = synced
        self.mend: Mend = no_copy
        self._views: set[LosableView] = set()
        self._retired = False  # accepts no more readers or writes, and closes when it has no views
        self._guard = threading.Lock()  # protects `_views` and `_retired`
        self.closed = threading.Event()
        # Lock the file before LMDB opens it, so as not to disturb another member that has it open.
        self._lock_fd = _lock(path)
        is_new = os.fstat(self._lock_fd).st_size == 0
        try:
            self.env = open_environment(path, map_size, len(Bucket) + 1, synced=synced)
            try:
                self._page = self.env.stat()["psize"]
                self._cover_all_pages()
                self.dbs = {bucket: self.env.open_db(bucket.encode()) for bucket in Bucket}
                # Sync the new name, so that it survives a power failure.
                if is_new:
                    self.env.open_db(SUMMED.encode())
                    fsync_directory(path.parent)
                with self.env.begin() as txn:
                    self.has_sums = txn.get(SUMMED.encode()) is not None
                    self.sizes = self._sizes(self._bytes_in_use(txn))
            except BaseException:
                close_environment(self.env)
                raise
        except lmdb.Error as error:
            os.close(self._lock_fd)
            raise _open_error(path, error) from error
        except BaseException:
            os.close(self._lock_fd)
            raise

    def _cover_all_pages(self) -> None:
        """Extend a file that is too short with zeros, unless pages that are in use are missing.

        LMDB reads the file through a memory map, and accessing a page beyond the end of the file
        would kill the process with SIGBUS. If only free pages are missing, nothing is lost.
        Otherwise, LMDB would kill the process sooner or later, so this must be detected now. The
        check takes minutes for a large file. Therefore every write makes sure that the file is long
        enough.
        """
        if self._fill_up() and not is_sound(self.path):
            raise CorruptError(
                f"the database {self.path} is truncated: some of its data is missing"
            )

    @property
    def map_size(self) -> int:
        return self.env.info()["map_size"]

    def write(self, batches: Iterable[tuple[Bucket, BucketWrites]]) -> Sizes:
        """Write everything in one transaction, sync it, and return the new sizes.

        Raises:
            lmdb.MapFullError: the map must grow first. Nothing was written.
            lmdb.Error: the disk is full or broken. Nothing was written.
        """
        assert not self._retired, f"{self.path} was replaced: what is written here would be lost"
        txn = self.env.begin(write=True)
        try:
            for bucket, changes in batches:
                self._change(txn, bucket, changes)
            # Count the pages in this transaction, which already contains the new trees. Afterwards,
            # this would need another one.
            in_use = self._bytes_in_use(txn)
            txn.commit()
        except BaseException:
            txn.abort()
            raise
        self.sizes = self._sizes(in_use)
        self._fill_up()
        return self.sizes

    def _fill_up(self) -> bool:
        """Extend the file to the length that LMDB expects, because it may not have written free
        pages at the end.

        Returns whether the file was too short.
        """
        size = (self.env.info()["last_pgno"] + 1) * self._page
        if os.fstat(self._lock_fd).st_size >= size:
            return False
        os.ftruncate(self._lock_fd, size)
        return True

    def append(self, batches: Iterable[tuple[Bucket, list[Item]]]) -> None:
        """Write new items in one transaction and sync it. Raises the same errors as `write`.

        This is fastest if the items of bucket ``key`` are in ascending order.
        """
        assert not self._retired, f"{self.path} was replaced: what is written here would be lost"
        with self.env.begin(write=True) as txn:
            for bucket, items in batches:
                if bucket is not Bucket.KEY:
                    items = [stored_item(key, value) for key, value in items]
                put_items(txn, self.dbs[bucket], with_sums(items), ascending=bucket is Bucket.KEY)

    def _change(self, txn: lmdb.Transaction[bytes], bucket: Bucket, changes: BucketWrites) -> None:
        """Write the changes of one bucket."""
        # The keys of bucket ``key`` are revisions, which are short enough to be stored unchanged.
        db = self.dbs[bucket]
        if bucket is Bucket.KEY:
            puts = [(key, value) for key, value in changes.items() if value is not None]
        else:
            puts = [stored_item(k, v) for k, v in changes.items() if v is not None]
        # Deletions are rare, except in compactions.
        if len(puts) < len(changes):
            for key in sorted(key for key, value in changes.items() if value is None):
                txn.delete(stored_key(key), db=db)
        put_items(txn, db, with_sums(puts), ascending=bucket is Bucket.KEY)

    def _bytes_in_use(self, txn: lmdb.Transaction[bytes]) -> int:
        return pages_in_use(txn, self.dbs.values()) * self._page

    def _sizes(self, in_use: int) -> Sizes:
        total = (self.env.info()["last_pgno"] + 1) * self._page
        return Sizes(total, min(total, in_use))

    def sync(self) -> None:
        """Sync everything that was written to disk. Raises lmdb.Error."""
        self.env.sync(True)

    def release_memory(self) -> None:
        """Release the memory into which the file is mapped.

        Pages return to memory when they are read again.
        """
        release_mapping(os.fstat(self._lock_fd).st_ino)

    def grow(self) -> None:
        """Double the size of the map. All open transactions of this environment are lost."""
        self.lose_views()
        before = self.map_size
        self.env.set_mapsize(before * 2)
        assert self.map_size > before, (self.map_size, before)  # else commits retry forever

    def enter(self, view: LosableView) -> None:
        """Register a view, so that a retired database stays open until the view is closed.

        Raises BackendError if the database accepts no more readers.
        """
        with self._guard:
            if self._retired:
                raise BackendError(f"{self.path} is closed")
            self._views.add(view)

    def leave(self, view: LosableView) -> None:
        """Unregister a closed view. The last one closes a retired database."""
        with self._guard:
            self._views.discard(view)
            last = self._retired and not self._views
        # The guard must be released at this point, because `close` acquires it.
        if last:
            self._close_aside()

    @property
    def views(self) -> int:
        """The number of open views."""
        return len(self._views)

    def write_growing(self, write: Callable[[T], object], batches: T) -> None:
        """Call `write` with the batches, and grow the map until they fit.

        There must be no readers.
        """
        while True:
            try:
                write(batches)
                return
            except lmdb.MapFullError:
                self.grow()

    def lose_views(self) -> None:
        """End all views.

        This waits for each reader, but only until it has finished its current chunk.
        """
        # Iterate over a copy, because each view removes itself from the set when it ends.
        for view in list(self._views):
            view.lose()

    def retire(self) -> None:
        """Refuse new views, and close the database when the last one is closed.

        Another database has replaced this one.
        """
        # Because of the guard, each view is either counted here or refused by `enter`.
        with self._guard:
            self._retired = True
            idle = not self._views
        if idle:
            self._close_aside()

    def _close_aside(self) -> None:
        """Close in a separate thread, because unmapping a large file takes a while."""
        threading.Thread(target=self.close, name="kvorum-unmap", daemon=True).start()

    def close(self) -> None:
        """Close immediately. Readers of open views get a `ViewLostError`."""
        with self._guard:
            self._retired = True
        self.lose_views()
        with self._guard:
            # Both the owner and the last view may reach this point.
            if not self.closed.is_set():
                close_environment(self.env)
                os.close(self._lock_fd)
                self.closed.set()


def pages_in_use(txn: lmdb.Transaction[bytes], dbs: Iterable[lmdb._Database]) -> int:
    """Return the number of pages in all trees, and of the two meta pages.

    The few pages that contain LMDB's list of free pages are counted as free, because the binding
    does not provide their number.
    """
    stats = [txn.stat(), *map(txn.stat, dbs)]
    return 2 + sum(s["branch_pages"] + s["leaf_pages"] + s["overflow_pages"] for s in stats)


def put_items(
    txn: lmdb.Transaction[bytes], db: lmdb._Database, items: list[Item], *, ascending: bool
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


def _lock(path: Path) -> int:
    """Open or create the file, and lock it. Closing the descriptor releases the lock."""
    while True:
        try:
            fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, FILE_MODE)
        except OSError as error:
            raise OpenError(f"cannot open the database {path}: {error.strerror}") from error
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(fd)
            raise LockedError(f"the database {path} is in use by another process") from None
        # Between `open` and `flock`, the previous owner may have replaced the file at `path` with a
        # defragmented copy. The lock then belongs to a file that nobody will open again, so retry.
        if os.path.exists(path) and os.path.samestat(os.fstat(fd), os.stat(path)):
            return fd
        os.close(fd)


def open_environment(
    path: Path, map_size: int, databases: int, *, synced: bool = True
) -> lmdb.Environment:
    """Open an LMDB file with this many named databases.

    If the address space is limited, the map is smaller than requested.
    """
    while True:
        try:
            with ENVIRONMENTS:
                return lmdb.open(
                    os.fsencode(path),
                    map_size=map_size,
                    subdir=False,
                    mode=FILE_MODE,
                    max_dbs=databases,
                    max_readers=MAX_READERS,
                    sync=synced,
                )
        except lmdb.MemoryError:
            # The map must be large enough for the whole file.
            if map_size // 2 < max(MIN_MAP_SIZE, path.stat().st_size):
                raise
            map_size //= 2


def close_environment(env: lmdb.Environment) -> None:
    """Close an environment from `open_environment`."""
    with ENVIRONMENTS:
        env.close()


def _open_error(path: Path, error: lmdb.Error) -> OpenError:
    # The library has no special exception for unknown file formats.
    if isinstance(error, DAMAGED) or "data format" in str(error):
        return CorruptError(f"the database {path} is damaged, or is not a Kvorum database: {error}")
    return OpenError(f"cannot open the database {path}: {error}")
