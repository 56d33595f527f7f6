"""Reads the files of another process that has them open for writing.

LMDB does not reuse pages that belong to an open transaction of any process. So a reader that is
slow makes the file grow, and if it is killed, this lasts until the other process calls
`Backend.clear_stale_readers`.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any

import lmdb

from kvorum._member.backend import bucket_checksums
from kvorum._member.backend.bucket import Bucket
from kvorum._member.backend.database import (
    FIXED_MAP_BYTES,
    DatabaseSizes,
    count_pages_in_use,
    open_environment,
)
from kvorum._member.backend.derived_index_file import IndexFileTransaction
from kvorum._member.backend.errors import BackendError, CorruptIndexFileError, DatabaseOpenError
from kvorum._member.backend.mmap_control import release_mapped_pages
from kvorum._member.backend.page_cache import disable_readahead
from kvorum._member.backend.read_view import ReadView


@contextmanager
def open_readonly_view(
    path: Path, map_size: int = FIXED_MAP_BYTES, *, lock: bool = True
) -> Iterator[ReadView]:
    """Return a view of everything that another process has committed. That process can continue to
    write.

    If `lock` is false, LMDB does not create a lock file, and nobody may write to the file in the
    meantime. Raises DatabaseOpenError.
    """
    with (
        closing(ReadOnlyDatabase(path, map_size, lock=lock)) as database,
        ReadView(database) as view,
    ):
        yield view


class ReadOnlyDatabase:
    """The database of another process, as a source of views.

    After `close`, it stays open until its last view is closed.
    """

    def __init__(self, path: Path, map_size: int = FIXED_MAP_BYTES, *, lock: bool = True) -> None:
        """Open the database. `open_readonly_view` explains the arguments. Raises
        DatabaseOpenError."""
        self.path = path
        self._view_count = 0
        self._closing = False
        self.env, self.dbs = _open_readonly_environment(
            path, map_size, (*Bucket, bucket_checksums.TABLE_NAME), lock=lock
        )
        self.totals_db = self.dbs[bucket_checksums.TABLE_NAME]
        self.fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        disable_readahead(self.fd)
        self.inode = os.fstat(self.fd).st_ino

    def is_current(self) -> bool:
        """Whether this is open, and still the file at ``path``."""
        return self.fd >= 0 and _get_inode(self.path) == self.inode

    def close(self) -> None:
        """Close the file as soon as nobody is reading it."""
        if self._view_count:
            self._closing = True
        elif self.fd >= 0:
            self.env.close()
            os.close(self.fd)
            self.fd = -1

    def sizes(self) -> DatabaseSizes:
        """Return the size of the file."""
        with self.env.begin() as txn:
            page_size = self.env.stat()["psize"]
            total = (self.env.info()["last_pgno"] + 1) * page_size
            return DatabaseSizes(
                total, min(total, count_pages_in_use(txn, self.dbs.values()) * page_size)
            )

    def register_view(self, view: ReadView) -> None:
        self._view_count += 1

    def unregister_view(self, view: ReadView) -> None:
        self._view_count -= 1
        if self._closing:
            self.close()

    def report_corruption(self, error: BackendError) -> BackendError:
        """Return ``error``. Only the process that owns the database can repair it."""
        return error

    def release_memory(self) -> None:
        release_mapped_pages(self.inode)


class ReadOnlyIndexFile:
    """A `KeyIndexFile` of another process. It may not exist yet, and may be replaced at any
    time."""

    def __init__(self, path: Path, names: Iterable[str]) -> None:
        self._path = path
        self._names = list(names)
        self._inode = 0
        self._env: lmdb.Environment | None = None
        self._dbs: dict[str, Any] = {}
        self._tables: IndexFileTransaction | None = None

    def begin_read(self) -> tuple[int, IndexFileTransaction | None]:
        """Return the transaction ID and the current tables. This ends the previous read
        transaction."""
        self.end_read()
        self._reopen_if_replaced()
        if self._env is None:
            return 0, None
        txn = self._env.begin()
        self._tables = IndexFileTransaction(txn, self._dbs, self._make_corruption_error)
        return txn.id(), self._tables

    def is_current(self, txn_id: int) -> bool:
        """Whether this transaction ID is still the newest."""
        if _get_inode(self._path) != self._inode:
            return False
        return self._env is None or self._env.info()["last_txnid"] == txn_id

    def end_read(self) -> None:
        if self._tables is not None:
            self._tables.close()
            self._tables = None

    def _reopen_if_replaced(self) -> None:
        """Open the file, unless it is open already."""
        inode = _get_inode(self._path)
        if inode == self._inode and self._env is not None:
            return
        if self._env is not None:
            self._env.close()
            self._env = None
        self._inode = inode
        # The other process may be creating the file at this moment.
        with suppress(DatabaseOpenError):
            self._env, self._dbs = _open_readonly_environment(
                self._path, FIXED_MAP_BYTES, self._names
            )

    def _make_corruption_error(self, reason: str) -> CorruptIndexFileError:
        return CorruptIndexFileError(f"{self._path} cannot be read", reason)


def _get_inode(path: Path) -> int:
    """Return the inode number of a file, or 0 if it does not exist."""
    try:
        return path.stat().st_ino
    except OSError:
        return 0


def _open_readonly_environment(
    path: Path, map_size: int, names: Iterable[str], *, lock: bool = True
) -> tuple[lmdb.Environment, dict[Any, Any]]:
    """Open a file for reading. Return it with the handles of its databases."""
    names = list(names)
    try:
        env = open_environment(path, map_size, len(names), readonly=True, lock=lock, create=False)
    except (lmdb.Error, OSError) as error:
        raise DatabaseOpenError(f"cannot read the database {path}: {error}") from error
    try:
        return env, {name: env.open_db(name.encode(), create=False) for name in names}
    except lmdb.Error as error:
        env.close()
        raise DatabaseOpenError(f"{path} is not a member's database: {error}") from error
