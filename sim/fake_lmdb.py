"""A fake ``lmdb`` module that stores data on the simulated disk. It implements only the calls that
Kvorum uses.

LMDB's guarantees are assumed to hold: commits are atomic and durable, and each reader sees the
database as it was when its transaction began.
"""

from __future__ import annotations

import os
from bisect import bisect_left
from collections.abc import Iterable, Iterator
from typing import Any, Final

import lmdb

from sim.disk import SimFileInode
from sim.fake_lmdb_file_copy import decode_image
from sim.fake_stdlib import FakeStdlibModules

PAGE_BYTES: Final = 4096
_ENTRIES_PER_PAGE: Final = 16
ENTRY_BYTES: Final = PAGE_BYTES // _ENTRIES_PER_PAGE
TableItems = dict[bytes, bytes]


class FakeLmdbTable:
    """One version of a named database. It is only modified by the transaction that created it."""

    __slots__ = ("_sorted_keys", "items")

    def __init__(self, items: TableItems) -> None:
        self.items = items
        self._sorted_keys: list[bytes] | None = None

    def sorted_keys(self) -> list[bytes]:
        if self._sorted_keys is None:
            self._sorted_keys = sorted(self.items)
        return self._sorted_keys

    def invalidate_sorted_keys(self) -> None:
        self._sorted_keys = None


class LmdbFileContents:
    """The named databases in an LMDB file."""

    def __init__(self) -> None:
        self.tables: dict[bytes, FakeLmdbTable] = {}
        self.commits = 0

    def copy(self) -> LmdbFileContents:
        clone = LmdbFileContents()
        clone.tables = {
            name: FakeLmdbTable(dict(table.items)) for name, table in self.tables.items()
        }
        clone.commits = self.commits
        return clone


class FakeLmdbModule:
    """Replaces the ``lmdb`` module."""

    Error = lmdb.Error
    MapFullError = lmdb.MapFullError
    MemoryError = lmdb.MemoryError
    CorruptedError = lmdb.CorruptedError
    DiskError = lmdb.DiskError
    InvalidError = lmdb.InvalidError
    IncompatibleError = lmdb.IncompatibleError
    NotFoundError = lmdb.NotFoundError
    PageNotFoundError = lmdb.PageNotFoundError
    PanicError = lmdb.PanicError
    VersionMismatchError = lmdb.VersionMismatchError

    def __init__(self, system: FakeStdlibModules) -> None:
        self._system = system

    def open(self, path: bytes, **options: Any) -> FakeLmdbEnvironment:
        """Open an environment. The caller must already have created and locked the file."""
        name = os.fsdecode(path)
        file = self._system.current_process.disk.require_node(name)
        assert isinstance(file, SimFileInode)
        if file.database is None and options.get("readonly"):
            # Read from a copy so that the image is not modified.
            contents, file = _load_database_image(file), SimFileInode(0)
            file.database = contents
        elif file.database is None:
            if file.size:
                file.database = _load_database_image(file)
            else:
                file.database = LmdbFileContents()
            _update_file_size(file)
        lock_path = f"{name}-lock"
        if options.get("lock", True) and not self._system.os.path.exists(lock_path):
            self._system.Path(lock_path).touch()
        return FakeLmdbEnvironment(file, self._system)


class FakeLmdbEnvironment:
    def __init__(self, file: SimFileInode, system: FakeStdlibModules) -> None:
        self.file = file
        self._system = system
        self._map_size = 1 << 30

    @property
    def contents(self) -> LmdbFileContents:
        contents: LmdbFileContents = self.file.database
        return contents

    def begin(
        self, db: bytes | None = None, write: bool = False, buffers: bool = False
    ) -> FakeLmdbTransaction:
        """Begin a transaction. ``buffers`` is ignored, because callers that expect buffers can also
        handle bytes."""
        return FakeLmdbTransaction(self, db, write)

    def open_db(
        self, name: bytes, txn: FakeLmdbTransaction | None = None, create: bool = True
    ) -> bytes:
        if not create and name not in self.contents.tables:
            raise lmdb.NotFoundError(f"no database {name!r}")
        table = self.contents.tables.setdefault(name, FakeLmdbTable({}))
        if txn is not None:
            txn.tables().setdefault(name, table)
        return name

    def stat(self) -> dict[str, int]:
        return {"psize": PAGE_BYTES, **_make_table_stats(None)}

    def info(self) -> dict[str, int]:
        pages, commits = self.file.size // PAGE_BYTES, self.contents.commits
        return {"last_pgno": pages - 1, "last_txnid": commits, "map_size": self._map_size}

    def set_mapsize(self, size: int) -> None:
        self._map_size = size

    def reader_check(self) -> int:
        """Return 0: stale readers are not simulated."""
        return 0

    def copyfd(self, fd: int, compact: bool = False) -> None:
        """Copy the database to a file. The copy is durable immediately."""
        target = self._system.get_file_node(fd)
        try:
            self._system.current_process.disk.trigger_pending_faults()
        except OSError as error:
            raise lmdb.DiskError(str(error)) from error
        target.database = self.contents.copy()
        _update_file_size(target)

    def sync(self, force: bool = False) -> None:
        """Do nothing: commits are already durable."""

    def close(self) -> None:
        """Do nothing: there are no resources to release."""

    def __enter__(self) -> FakeLmdbEnvironment:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def commit_tables(self, tables: dict[bytes, FakeLmdbTable]) -> None:
        """Persist the tables that a write transaction has changed."""
        process = self._system.current_process
        try:
            process.disk.trigger_pending_faults()
        except OSError as error:
            raise lmdb.DiskError(str(error)) from error
        process.disk.io_seconds += process.sample_sync_duration()
        self.contents.tables.update(tables)
        self.contents.commits += 1
        _update_file_size(self.file, at_least=self.file.size)  # only a compact copy is smaller


class FakeLmdbTransaction:
    """A copy-on-write transaction. ``get`` is optimized for the default database."""

    def __init__(self, environment: FakeLmdbEnvironment, db: bytes | None, write: bool) -> None:
        self._environment = environment
        self._write = write
        self._tables = dict(environment.contents.tables)
        self._changed: dict[bytes, FakeLmdbTable] = {}
        # LMDB's main database lists the names of all the other databases.
        self._main = dict.fromkeys(self._tables, b"") if db is None else self._tables[db].items
        self._base_txn_id = environment.contents.commits

    def tables(self) -> dict[bytes, FakeLmdbTable]:
        """Return all tables that are visible to this transaction."""
        return self._tables

    def get(
        self, key: bytes, default: bytes | None = None, db: bytes | None = None
    ) -> bytes | None:
        items = self._main if db is None else self._tables[db].items
        return items.get(key, default)

    def delete(self, key: bytes, db: bytes) -> bool:
        return self._copy_on_write(db).pop(key, None) is not None

    def put(self, key: bytes, value: bytes, db: bytes) -> bool:
        self._copy_on_write(db)[key] = value
        return True

    def _copy_on_write(self, db: bytes) -> TableItems:
        table = self._changed.get(db)
        if table is None:
            table = self._changed[db] = self._tables[db] = FakeLmdbTable(
                dict(self._tables[db].items)
            )
        table.invalidate_sorted_keys()
        return table.items

    def cursor(self, db: bytes | None = None) -> FakeLmdbCursor:
        return FakeLmdbCursor(self, db)

    def get_table(self, db: bytes | None) -> FakeLmdbTable:
        if db is None:
            return FakeLmdbTable(dict.fromkeys(self._tables, b""))
        return self._tables[db]

    def put_many(self, db: bytes, items: Iterable[tuple[bytes, bytes]]) -> int:
        pairs = dict(items)
        if pairs:
            self._copy_on_write(db).update(pairs)
        return len(pairs)

    def stat(self, db: bytes | None = None) -> dict[str, int]:
        return _make_table_stats(None if db is None else self._tables[db])

    def commit(self) -> None:
        if self._changed:
            self._environment.commit_tables(self._changed)

    def id(self) -> int:
        """Return the transaction ID. A write transaction returns the ID of its upcoming commit. A
        read transaction returns the ID of the last commit that it can see."""
        return self._base_txn_id + self._write

    def abort(self) -> None:
        self._changed = {}

    def __enter__(self) -> FakeLmdbTransaction:
        return self

    def __exit__(self, exc_type: object, *_: object) -> None:
        if self._write and exc_type is None:
            self.commit()


class FakeLmdbCursor:
    """A position in a table's sorted keys. After a change of the keys, it must be set again."""

    def __init__(self, transaction: FakeLmdbTransaction, db: bytes | None) -> None:
        self._transaction = transaction
        self._db = db
        self._position = 0

    def _sorted_keys(self) -> list[bytes]:
        return self._transaction.get_table(self._db).sorted_keys()

    def _seek(self, position: int) -> bool:
        """Move to a position, and return whether it is in range."""
        self._position = position
        return 0 <= position < len(self._sorted_keys())

    def set_range(self, key: bytes) -> bool:
        return self._seek(bisect_left(self._sorted_keys(), key))

    def set_key(self, key: bytes) -> bool:
        return self.set_range(key) and self.key() == key

    def delete(self) -> bool:
        assert self._db is not None
        return self._transaction.delete(self.key(), db=self._db)

    def first(self) -> bool:
        return self._seek(0)

    def last(self) -> bool:
        return self._seek(len(self._sorted_keys()) - 1)

    def next(self) -> bool:
        """Move to the next key. As in LMDB, the cursor does not move past the last key."""
        return self._position + 1 < len(self._sorted_keys()) and self._seek(self._position + 1)

    def prev(self) -> bool:
        return self._position > 0 and self._seek(self._position - 1)

    def key(self) -> bytes:
        return self._sorted_keys()[self._position]

    def item(self) -> tuple[bytes, bytes]:
        key = self.key()
        return key, self._transaction.get_table(self._db).items[key]

    def __iter__(self) -> Iterator[tuple[bytes, bytes]]:
        items = self._transaction.get_table(self._db).items
        return ((key, items[key]) for key in self._sorted_keys()[self._position :])

    def iternext(self, keys: bool = True, values: bool = True) -> Iterator[Any]:
        assert keys, "iterating over values only is not simulated"
        return iter(self) if values else iter(self._sorted_keys()[self._position :])

    def iterprev(self) -> Iterator[tuple[bytes, bytes]]:
        items = self._transaction.get_table(self._db).items
        return ((key, items[key]) for key in reversed(self._sorted_keys()[: self._position + 1]))

    def putmulti(
        self, items: Iterable[tuple[bytes, bytes]], append: bool = False
    ) -> tuple[int, int]:
        assert self._db is not None
        count = self._transaction.put_many(self._db, items)
        return count, count

    def __enter__(self) -> FakeLmdbCursor:
        return self

    def __exit__(self, *_: object) -> None:
        """Do nothing: there are no resources to release."""


def _make_table_stats(table: FakeLmdbTable | None) -> dict[str, int]:
    entries = 0 if table is None else len(table.items)
    leaves = entries // _ENTRIES_PER_PAGE + (entries > 0)
    return {"branch_pages": 0, "leaf_pages": leaves, "overflow_pages": 0, "entries": entries}


def _update_file_size(file: SimFileInode, at_least: int = 0) -> None:
    """Resize a database file to match its number of entries, and sync the new size."""
    entries = sum(len(table.items) for table in file.database.tables.values())
    file.resize(max(at_least, (entries // _ENTRIES_PER_PAGE + 8) * PAGE_BYTES))
    file.sync()


def _load_database_image(file: SimFileInode) -> LmdbFileContents:
    contents = LmdbFileContents()
    for name, items in decode_image(file.read(0, file.size)).items():
        contents.tables[name] = FakeLmdbTable(items)
    contents.commits = 1
    return contents
