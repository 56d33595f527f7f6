"""An LMDB file next to the database, with tables that are built from the database.

Such a file can lag behind, and can always be rebuilt. It is therefore written by a separate,
throttled thread, and deleted if it cannot be read. The event loop reads from a view, which it
refreshes after more has been written.
"""

from __future__ import annotations

import asyncio
import os
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import islice
from operator import lt
from pathlib import Path
from typing import Any, Final, Protocol, TypeVar
from zlib import crc32

import lmdb

from kvorum._common.fsync import fsync_directory
from kvorum._common.thread_pool import ThreadPool
from kvorum._common.types import KeyValuePair
from kvorum._member.backend.bucket import LMDB_MAX_KEY_BYTES
from kvorum._member.backend.database import (
    FIXED_MAP_BYTES,
    LMDB_CORRUPTION_ERRORS,
    LOCK_SUFFIX,
    close_environment,
    open_environment,
    put_items,
)
from kvorum._member.backend.errors import (
    WRONG_CHECKSUM_REASON,
    BackendError,
    CorruptIndexFileError,
    ViewClosedError,
)
from kvorum._member.backend.hash import iter_throttled
from kvorum._member.backend.joined_rows import find_separator, join_rows
from kvorum._member.backend.raw_file_copy import RawFileCopy, read_lmdb_file_size

WRITE_CHUNK_ROWS: Final = 200
"""How many rows are written between two pauses. This takes up to a millisecond, during which no
other thread can use the interpreter."""
READ_CHUNK_ROWS: Final = 500
"""How many rows are read between two pauses."""
INITIAL_READ_ROWS: Final = 32
"""How many rows to read first if the size of a range is unknown."""
_CHECKSUM_BYTES: Final = 4
"""The size of a row's checksum in bytes."""
_CRC_RESIDUE: Final = 0x2144DF1C
"""The CRC-32 of any data that is followed by its own CRC-32."""
_CRC_POLYNOMIAL: Final = 0xEDB88320
_KEY_UPPER_BOUND: Final = b"\xff" * (LMDB_MAX_KEY_BYTES + 1)
"""Higher than every key of a table."""

T = TypeVar("T")
KeyValueColumns = tuple[list[bytes], list[bytes]]
"""The keys of some rows, in ascending order, and their values."""
Throttle = Callable[[Iterator[Any]], Iterator[Any]]
"""Wraps an iterator, optionally sleeping between items."""
CorruptionErrorFactory = Callable[[str], CorruptIndexFileError]
"""Creates the error for a corrupt file from a description of the problem."""


class ChecksummedIndexTable:
    """One table in a transaction. Its keys have 1 to `LMDB_MAX_KEY_BYTES` - 1 bytes.

    Each row ends with a checksum, which is verified when the row is read. If a key or the position
    of a row is corrupt, a search may fail to find the row. But in this case, the corruption is
    right next to where the row should be. Therefore, if a key is not found, and at both ends of a
    range, the two rows before and after that position are also checked: they must be intact and in
    order.

    All methods that read raise `CorruptIndexFileError`.
    """

    def __init__(self, tables: IndexFileTransaction, name: str, db: Any) -> None:
        self._txn = tables.txn
        self._db = db
        self._seed = crc32(name.encode())  # this also detects rows that belong to another table
        self._separator = find_separator(_CRC_POLYNOMIAL, _CRC_RESIDUE, self._seed)
        self._report_corruption = tables.report_corruption
        self._throttle = tables.throttle
        self._cursor = tables.txn.cursor(db)
        self._gap_start = self._gap_end = b""
        """There are no keys between these two.

        This speeds up lookups of new keys, which often follow each other.
        """
        self._last_key = self._last_value = b""
        """The last row that `get` has found. Transactions look up a key to compare it, and again to
        write it."""

    def row_count(self) -> int:
        """Return the number of rows."""
        try:
            return self._txn.stat(self._db)["entries"]
        except lmdb.Error as error:
            raise self._report_corruption(str(error)) from error

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a key, or None if it does not exist."""
        if key and key == self._last_key:
            return self._last_value
        if self._gap_start < key < self._gap_end:
            return None
        try:
            stored: bytes | None = self._txn.get(key, None, self._db)
        except lmdb.Error as error:
            raise self._report_corruption(str(error)) from error
        if stored is None:
            low, high = self._verify_neighbors(key)
            if high == key:
                raise self._report_corruption("a row is in the wrong place")
            self._gap_start, self._gap_end = low, high
            return None
        if crc32(key + stored, self._seed) != _CRC_RESIDUE:
            raise self._report_corruption(WRONG_CHECKSUM_REASON)
        self._last_key, self._last_value = key, stored[:-_CHECKSUM_BYTES]
        return self._last_value

    def _verify_row(self, row: KeyValuePair) -> KeyValuePair:
        """Return a row without its checksum, after verifying it."""
        key, value = row
        if crc32(key + value, self._seed) != _CRC_RESIDUE:
            raise self._report_corruption(WRONG_CHECKSUM_REASON)
        return key, value[:-_CHECKSUM_BYTES]

    def _verify_neighbors(self, key: bytes) -> tuple[bytes, bytes]:
        """Return the last key below ``key``, and the first one from ``key`` on, after checking
        these rows."""
        low, high, in_order, cursor = b"", _KEY_UPPER_BOUND, True, self._cursor
        try:
            if self._seek(cursor, key):
                high = self._verify_row(cursor.item())[0]
                in_order = key <= high
                if cursor.next():
                    in_order = in_order and high < cursor.key()
                    cursor.prev()
                found = cursor.prev()
            else:
                found = cursor.last()
            if found:
                low = self._verify_row(cursor.item())[0]
                in_order = in_order and (not cursor.prev() or cursor.key() < low)
        except lmdb.Error as error:
            raise self._report_corruption(str(error)) from error
        # An empty key means the start of the table. In this case, ``low`` is also empty, because
        # nothing comes before it.
        if not in_order or low >= key > b"":
            raise self._report_corruption("rows are out of order")
        return low, high

    def _seek(self, cursor: Any, key: bytes) -> bool:
        """Move to the first row at or after a key. Return false if there is none."""
        # LMDB does not support longer keys, and the table contains none.
        found: bool = cursor.set_range(key[:LMDB_MAX_KEY_BYTES])
        if found and len(key) > LMDB_MAX_KEY_BYTES and cursor.key() < key:
            found = cursor.next()
        return found

    def find_floor_row(self, key: bytes) -> tuple[KeyValuePair, bytes | None]:
        """Return the last row up to a key, and the key of the row after it (None if there is none).

        There must be such a row.
        """
        cursor, next_key = self._cursor, None
        try:
            # There are no possible keys between ``key`` and this one.
            if cursor.set_range(key + b"\0"):
                next_key = self._verify_row(cursor.item())[0]
                found = cursor.prev()
            else:
                found = cursor.last()
            if found:
                return self._verify_row(cursor.item()), next_key
        except lmdb.Error as error:
            raise self._report_corruption(str(error)) from error
        raise self._report_corruption("the first row is missing")

    def read_rows(self, start: bytes, end: bytes | None, limit: int) -> KeyValueColumns:
        """Return the first rows with start <= key < end (None: no upper limit), at most `limit`."""
        self._verify_neighbors(start)
        cursor = self._txn.cursor(self._db)
        items = cursor.iternext() if self._seek(cursor, start) else iter(())
        rows: list[KeyValuePair] = []
        chunk_size = min(INITIAL_READ_ROWS, limit + 1)
        while len(rows) <= limit:
            chunk = _read_cursor_rows(
                items, min(chunk_size, limit + 1 - len(rows)), self._report_corruption
            )
            rows += chunk
            # Read one more row than needed, to verify that the last ones are in the right place.
            if len(chunk) < chunk_size or (end is not None and rows[-2:][0][0] >= end):
                break
            chunk_size *= 4
        keys, values = self._verify_and_split_rows(rows)
        count = min(limit, len(keys) if end is None else bisect_left(keys, end))
        return (keys, values) if count == len(keys) else (keys[:count], values[:count])

    def read_last_rows(self, start: bytes, end: bytes | None, limit: int) -> KeyValueColumns:
        """Like `read_rows`, but return the last rows of the range, also in ascending order."""
        cursor = self._txn.cursor(self._db)
        upper_bound = _KEY_UPPER_BOUND if end is None else end
        self._verify_neighbors(upper_bound)
        has_rows = cursor.prev() if self._seek(cursor, upper_bound) else cursor.last()
        rows = (
            _read_cursor_rows(cursor.iterprev(), limit + 1, self._report_corruption)
            if has_rows
            else []
        )
        rows.reverse()
        keys, values = self._verify_and_split_rows(rows)
        first = max(bisect_left(keys, start), len(keys) - limit)
        return keys[first:], values[first:]

    def _verify_and_split_rows(self, rows: list[KeyValuePair]) -> KeyValueColumns:
        """Return the keys of some rows, and their values without checksums."""
        keys, values = [row[0] for row in rows], [row[1] for row in rows]
        if rows and crc32(join_rows(keys, values, self._separator), self._seed) != _CRC_RESIDUE:
            raise self._report_corruption(WRONG_CHECKSUM_REASON)
        self._check_order(keys)
        return keys, [value[:-_CHECKSUM_BYTES] for value in values]

    def _check_order(self, keys: Sequence[bytes]) -> None:
        if not all(map(lt, keys, islice(keys, 1, None))):
            raise self._report_corruption("rows are out of order")

    def count(self, start: bytes, end: bytes | None, limit: int) -> int:
        """Return how many rows `read_rows` would return.

        This is faster, because it verifies only the ends.
        """
        self._verify_neighbors(start)
        if end is not None:
            self._verify_neighbors(end)
        return len(self.read_keys(start, end, limit))

    def read_keys(self, start: bytes, end: bytes | None, limit: int) -> list[bytes]:
        """Return the keys of `read_rows`, without verifying their checksums."""
        # Verifying the checksums of all rows made the first count of a range take six times as
        # long.
        cursor = self._txn.cursor(self._db)
        keys = cursor.iternext(values=False) if self._seek(cursor, start) else iter(())
        result: list[bytes] = []
        chunk_size = min(INITIAL_READ_ROWS, limit)
        while len(result) < limit:
            try:
                chunk = list(islice(keys, min(chunk_size, limit - len(result))))
            except lmdb.Error as error:
                raise self._report_corruption(str(error)) from error
            result += chunk
            if len(chunk) < chunk_size or (end is not None and chunk[-1] >= end):
                break
            chunk_size *= 4
        self._check_order(result)
        return result if end is None else result[: bisect_left(result, end)]

    def iter_chunks(
        self, start: bytes = b"", end: bytes | None = None
    ) -> Iterator[list[KeyValuePair]]:
        """Iterate over the rows of a range in chunks.

        Rows that were already returned can be deleted.
        """
        return self._throttle(self._iter_chunks(start, end))

    def _iter_chunks(self, start: bytes, end: bytes | None) -> Iterator[list[KeyValuePair]]:
        while rows := list(zip(*self.read_rows(start, end, READ_CHUNK_ROWS), strict=True)):
            yield rows
            start = rows[-1][0] + b"\0"

    def put(self, rows: Iterable[KeyValuePair], *, ascending: bool = False) -> None:
        """Write rows. If they are in ascending order and above all existing ones, set
        ``ascending``, which is faster and uses less space."""
        seed = self._seed
        # What `get` has cached may become outdated.
        self._gap_start = self._gap_end = self._last_key = b""
        for chunk in self._throttle(split_into_chunks(iter(rows), WRITE_CHUNK_ROWS)):
            stored = [
                (key, value + crc32(key + value, seed).to_bytes(_CHECKSUM_BYTES, "little"))
                for key, value in chunk
            ]
            put_items(self._txn, self._db, stored, ascending=ascending)

    def delete(self, keys: Iterable[bytes]) -> None:
        """Delete the rows with these keys, if they exist."""
        self._last_key = b""
        # Unlike the transaction, a cursor does not search from the root for a key on the same page.
        cursor = self._txn.cursor(self._db)
        find, delete = cursor.set_key, cursor.delete
        for chunk in self._throttle(split_into_chunks(iter(keys), WRITE_CHUNK_ROWS)):
            for key in chunk:
                if find(key):
                    delete()


def _read_cursor_rows(
    items: Iterator[KeyValuePair], limit: int, report_corruption: CorruptionErrorFactory
) -> list[KeyValuePair]:
    """Return the next rows of a cursor, at most `limit`."""
    try:
        return list(islice(items, limit))
    except lmdb.Error as error:
        raise report_corruption(str(error)) from error


def generate_random_id() -> bytes:
    """Return eight random bytes, as a unique ID."""
    return os.urandom(8)


class IndexFileTransaction:
    """All tables in one transaction."""

    def __init__(
        self,
        txn: lmdb.Transaction[bytes],
        dbs: dict[str, Any],
        report_corruption: CorruptionErrorFactory,
        throttle: Throttle = iter,
    ) -> None:
        self.txn = txn
        self.report_corruption = report_corruption
        self.throttle = throttle
        self._tables = {name: ChecksummedIndexTable(self, name, db) for name, db in dbs.items()}

    def __getitem__(self, name: str) -> ChecksummedIndexTable:
        return self._tables[name]

    def close(self) -> None:
        """End the transaction of a view."""
        self.txn.abort()


def split_into_chunks(items: Iterator[T], size: int) -> Iterator[list[T]]:
    """Split ``items`` into lists of `size` items."""
    while chunk := list(islice(items, size)):
        yield chunk


class PinnedReadTransaction:
    """Preserves the current content of the file, for `RawFileCopy`."""

    def __init__(self, env: lmdb.Environment) -> None:
        self._txn = env.begin()

    def txn_id(self) -> int:
        try:
            return self._txn.id()
        except lmdb.Error as error:
            raise ViewClosedError("the file was closed before its reader had finished") from error

    def close(self) -> None:
        with suppress(lmdb.Error):  # closing the file also ends it
            self._txn.abort()


class IndexSubprocess(Protocol):
    """Another process that writes to a `KeyIndexFile`."""

    def kill(self) -> None: ...
    def close(self) -> None: ...


class KeyIndexFile:
    """The file at `path`. It belongs to a backend, which closes it.

    Another member can send its own file, which is stored at ``received_path`` until it is used. It
    fits any database with the same records.

    If there is an event loop, hold ``lock`` while using the file's thread. ``on_corruption`` is
    called on the event loop after a `CorruptIndexFileError`, unless the file has been rebuilt
    since.
    """

    def __init__(
        self,
        path: Path,
        loop: asyncio.AbstractEventLoop | None,
        on_corruption: Callable[[CorruptIndexFileError], None],
    ) -> None:
        self.path = path
        self.received_path = path.with_name("received-" + path.name)
        self.lock = asyncio.Lock()
        self._loop = loop
        self._on_corruption = on_corruption
        self._env: lmdb.Environment | None = None
        self._dbs: dict[str, Any] = {}
        self._view: IndexFileTransaction | None = None
        self._executor = ThreadPool(1, "kvorum-index")
        self._closing = False
        self.is_backlogged: Callable[[], bool] = lambda: False
        """Whether there is so much to write that the work should continue without pauses."""
        self.subprocess: IndexSubprocess | None = None

    def open(self, tables: Sequence[str]) -> bool:
        """Open the file with these tables, or the received one if there is no other.

        Return whether this worked. Files that are corrupt, or lack a table, are deleted. Raises
        BackendError if the file cannot be accessed.
        """
        if self._env is not None:
            return True
        while self.path.exists() or self.install_received_file():
            try:
                # Accessing a page beyond the end of the file would make LMDB kill the process.
                if self.path.stat().st_size >= read_lmdb_file_size(self.path):
                    self._open(tables, create=False)
                    return True
            except (BackendError, lmdb.Error):
                pass  # not an LMDB file, or some of these tables are missing
            self.remove()
        return False

    def open_shared(self, tables: Sequence[str]) -> None:
        """Open a file that another process already has open. Raises lmdb.Error."""
        self._open(tables, create=False)

    def create(self, tables: Sequence[str]) -> None:
        """Create a new file with these tables, replacing the existing one. Raises BackendError."""
        self.remove()
        try:
            self.path.touch(mode=0o600)
            self._open(tables, create=True)
            fsync_directory(self.path.parent)
        except (lmdb.Error, OSError) as error:
            raise BackendError(f"cannot create {self.path}: {error}") from error

    def _open(self, tables: Sequence[str], *, create: bool) -> None:
        self._env = env = open_environment(self.path, FIXED_MAP_BYTES, len(tables))
        # The handles become valid only when a write transaction has ended.
        with env.begin(write=True) as txn:
            self._dbs = {name: env.open_db(name.encode(), txn, create=create) for name in tables}

    def refresh_view(self) -> IndexFileTransaction:
        """Return the current tables, for the event loop. This closes the previous view.

        Raises BackendError if the file is closed, and CorruptIndexFileError if LMDB cannot read it.
        """
        if self._env is None:
            raise BackendError(f"{self.path} is closed")
        # While a view is open, LMDB does not reuse any page that belongs to it, and the file grows.
        if self._view is not None:
            self._view.close()
        try:
            self._view = IndexFileTransaction(self._env.begin(), self._dbs, self.report_corruption)
        except LMDB_CORRUPTION_ERRORS as error:
            raise self.report_corruption(str(error)) from error
        return self._view

    def write(self, func: Callable[[IndexFileTransaction], T], *, throttled: bool = False) -> T:
        """Run `func` in one transaction, and sync it. ``throttled`` adds pauses for other threads.

        Raises BackendError if the file could not be written or was closed. In this case, nothing
        has changed.
        """
        result = self._run_transaction(func, throttled, write=True)
        self._extend_file()
        return result

    def read(self, func: Callable[[IndexFileTransaction], T], *, throttled: bool = False) -> T:
        """Run `func`, which only reads, on the current tables. Otherwise the same as `write`."""
        return self._run_transaction(func, throttled, write=False)

    def _run_transaction(
        self, func: Callable[[IndexFileTransaction], T], throttled: bool, *, write: bool
    ) -> T:
        assert self._env is not None, f"{self.path} is not open"
        try:
            txn = self._env.begin(write=write)
            try:
                result = func(
                    IndexFileTransaction(
                        txn, self._dbs, self.report_corruption, self.get_throttle(throttled)
                    )
                )
                txn.commit()
            except BaseException:
                txn.abort()
                raise
        except LMDB_CORRUPTION_ERRORS as error:
            raise self.report_corruption(str(error)) from error
        except lmdb.Error as error:
            raise BackendError(f"cannot use {self.path}: {error}") from error
        return result

    def count_commits(self) -> int:
        """Return how many transactions have changed the file since it was created."""
        return 0 if self._env is None else int(self._env.info()["last_txnid"])

    def get_throttle(self, throttled: bool) -> Throttle:
        """Return the function that adds pauses to work in the file's thread, if `throttled` is
        set."""
        return self._throttle if throttled else iter

    def _throttle(self, chunks: Iterator[T]) -> Iterator[T]:
        for chunk in iter_throttled(chunks, lambda: self.is_backlogged()):
            self.check_open()
            yield chunk

    def _extend_file(self) -> None:
        """Extend the file to the length that LMDB expects, because it may not have written free
        pages at the end.

        A file that is shorter has therefore been truncated.
        """
        assert self._env is not None
        size = (self._env.info()["last_pgno"] + 1) * self._env.stat()["psize"]
        if self.path.stat().st_size < size:
            os.truncate(self.path, size)

    async def open_raw_copy(self) -> RawFileCopy[PinnedReadTransaction] | None:
        """Return the current file, to send it to another member, or None if there is none.

        The caller must close it. Raises BackendError.
        """
        async with self.lock:  # prevents writes to the file
            env = self._env
            if env is None:
                return None
            return await self.run_in_thread(
                lambda: RawFileCopy(self.path, PinnedReadTransaction(env))
            )

    def install_received_file(self) -> bool:
        """Replace the file with the received one. Return whether there was one.

        Data that was read from the old file must no longer be used.
        """
        if not self.received_path.exists():
            return False
        self.remove()
        self.received_path.rename(self.path)
        return True

    async def run_in_thread(self, func: Callable[[], T]) -> T:
        """Run `func`, which can write, in the file's own thread.

        The caller must hold the lock, and must not be canceled.
        """
        assert self._loop is not None, "without a loop there is no thread"
        self.check_open()
        return await self._loop.run_in_executor(self._executor, func)

    def clear_stale_readers(self) -> None:
        """Free the pages that belong to the view of a killed process."""
        if self._env is not None:
            self._env.reader_check()

    def check_open(self) -> None:
        """Raise BackendError if the file is being closed. This cancels long operations."""
        if self._closing:
            raise BackendError(f"{self.path} is closed")

    def report_corruption(self, reason: str) -> CorruptIndexFileError:
        """Discard the file, and return the error to raise. This can be called from any thread."""
        self.path.unlink(missing_ok=True)
        error = CorruptIndexFileError(
            f"{self.path} was damaged, and the next start rebuilds it", reason
        )
        if self._loop is not None and not self._closing:
            self._loop.call_soon_threadsafe(self._notify_corruption, self._env, error)
        return error

    def _notify_corruption(
        self, env: lmdb.Environment | None, error: CorruptIndexFileError
    ) -> None:
        if env is self._env:
            self._on_corruption(error)

    def remove(self) -> None:
        """Close and delete the file. Data that was read from it must no longer be used."""
        self._close()
        self.path.unlink(missing_ok=True)
        self.path.with_name(self.path.name + LOCK_SUFFIX).unlink(missing_ok=True)

    def close(self) -> None:
        """Close the file, and cancel all writes to it."""
        self._closing = True
        if self.subprocess is not None:
            self.subprocess.kill()  # the thread may be waiting for it
        # Stop the thread first, because LMDB can crash the process if a file is closed during a
        # read.
        self._executor.shutdown()
        self._close()

    def _close(self) -> None:
        # Otherwise, a process that writes to this file would continue to write to a deleted one.
        if self.subprocess is not None:
            self.subprocess.close()
        env, self._env = self._env, None
        if self._view is not None:
            self._view.close()
            self._view = None
        if env is not None:
            close_environment(env)
