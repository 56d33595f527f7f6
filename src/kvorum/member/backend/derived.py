"""An LMDB file next to the database, with tables that are built from the database.

Such a file can lag behind, and can always be rebuilt. It is therefore written by a separate thread
that makes pauses, and deleted if it cannot be read. The event loop reads from a view, which it
replaces after more has been written.
"""

from __future__ import annotations

import asyncio
import os
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import lru_cache
from itertools import chain, islice, repeat
from operator import add, lt
from pathlib import Path
from typing import Any, Final, TypeVar
from zlib import crc32

import lmdb

from kvorum.common.directories import fsync_directory
from kvorum.common.threads import ThreadPool
from kvorum.common.types import Item
from kvorum.member.backend.bucket import KEY_LIMIT
from kvorum.member.backend.database import (
    DAMAGED,
    LOCK_SUFFIX,
    close_environment,
    open_environment,
    put_items,
)
from kvorum.member.backend.errors import WRONG_CHECKSUM, BackendError, DamagedFile, ViewLostError
from kvorum.member.backend.hash import with_pauses
from kvorum.member.backend.image import Image, image_size

MAP_SIZE: Final = 1 << 40
"""The size of the memory map in bytes. It is so large that it never has to grow while there are
readers. This uses address space, but no memory."""
PIECE: Final = 200
"""How many rows are written between two pauses. This takes up to a millisecond, during which no
other thread can use the interpreter."""
CHUNK: Final = 500
"""How many rows are read between two pauses."""
FIRST: Final = 32
"""How many rows to read first if the size of a range is unknown."""
_SUM: Final = 4
"""The size of a row's checksum in bytes."""
_SOUND: Final = 0x2144DF1C
"""The CRC-32 of any data that is followed by its own CRC-32."""
_BEYOND: Final = b"\xff" * (KEY_LIMIT + 1)
"""Higher than every key of a table."""

BLOCK: Final = 100
"""How many rows are verified with a single checksum."""

T = TypeVar("T")
Columns = tuple[list[bytes], list[bytes]]
"""The keys of some rows, in ascending order, and their values."""
Paced = Callable[[Iterator[Any]], Iterator[Any]]
"""Passes on the items that it receives, with or without pauses."""
Damaged = Callable[[str], DamagedFile]
"""Creates the error for a damaged file, from the description of the damage."""


class Table:
    """One table in a transaction. Its keys have 1 to `KEY_LIMIT` - 1 bytes.

    Each row ends with a checksum, which is verified when the row is read. If a key or the position
    of a row is damaged, a search may fail to find the row. But in this case, the damage is right
    next to the place where the row should be. Therefore, if a key is not found, and at both ends of
    a range, the two rows before and after that place are also checked: they must be intact and in
    order.

    All methods that read raise `DamagedFile`.
    """

    def __init__(self, tables: Tables, name: str, db: Any) -> None:
        self._txn = tables.txn
        self._db = db
        self._seed = crc32(name.encode())  # this also detects rows that belong to another table
        self._damaged = tables.damaged
        self._paced = tables.paced
        self._cursor = tables.txn.cursor(db)
        self._low = self._high = b""
        """There are no keys between these two.

        This speeds up lookups of new keys, which often follow each other.
        """

    def size(self) -> int:
        """Return the number of rows."""
        try:
            return self._txn.stat(self._db)["entries"]
        except lmdb.Error as error:
            raise self._damaged(str(error)) from error

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a key, or None if it does not exist."""
        if self._low < key < self._high:
            return None
        try:
            found: bytes | None = self._txn.get(key, None, self._db)
        except lmdb.Error as error:
            raise self._damaged(str(error)) from error
        if found is None:
            low, high = self._neighbours(key)
            if high == key:
                raise self._damaged("a row is in the wrong place")
            self._low, self._high = low, high
            return None
        if crc32(key + found, self._seed) != _SOUND:
            raise self._damaged(WRONG_CHECKSUM)
        return found[:-_SUM]

    def _sound(self, row: Item) -> Item:
        """Return a row without its checksum, after verifying it."""
        key, value = row
        if crc32(key + value, self._seed) != _SOUND:
            raise self._damaged(WRONG_CHECKSUM)
        return key, value[:-_SUM]

    def _neighbours(self, key: bytes) -> tuple[bytes, bytes]:
        """Return the last key below ``key``, and the first one from ``key`` on, after checking
        these rows."""
        low, high, in_order, cursor = b"", _BEYOND, True, self._cursor
        try:
            if self._go(cursor, key):
                high = self._sound(cursor.item())[0]
                in_order = key <= high
                if cursor.next():
                    in_order = in_order and high < cursor.key()
                    cursor.prev()
                found = cursor.prev()
            else:
                found = cursor.last()
            if found:
                low = self._sound(cursor.item())[0]
                in_order = in_order and (not cursor.prev() or cursor.key() < low)
        except lmdb.Error as error:
            raise self._damaged(str(error)) from error
        # An empty key means the start of the table. In this case, ``low`` is also empty, because
        # nothing comes before it.
        if not in_order or low >= key > b"":
            raise self._damaged("rows are out of order")
        return low, high

    def _go(self, cursor: Any, key: bytes) -> bool:
        """Move to the first row at or after a key. Return false if there is none."""
        # LMDB does not support longer keys, and the table contains none.
        found: bool = cursor.set_range(key[:KEY_LIMIT])
        if found and len(key) > KEY_LIMIT and cursor.key() < key:
            found = cursor.next()
        return found

    def last_up_to(self, key: bytes) -> tuple[Item, bytes | None]:
        """Return the last row up to a key, and the key of the row after it (None if there is none).

        There must be such a row.
        """
        cursor, after = self._cursor, None
        try:
            # There are no possible keys between ``key`` and this one.
            if cursor.set_range(key + b"\0"):
                after = self._sound(cursor.item())[0]
                found = cursor.prev()
            else:
                found = cursor.last()
            if found:
                return self._sound(cursor.item()), after
        except lmdb.Error as error:
            raise self._damaged(str(error)) from error
        raise self._damaged("the first row is missing")

    def rows(self, start: bytes, end: bytes | None, most: int) -> Columns:
        """Return the first rows with start <= key < end (None: no upper limit), at most `most`."""
        self._neighbours(start)
        cursor = self._txn.cursor(self._db)
        items = cursor.iternext() if self._go(cursor, start) else iter(())
        found: list[Item] = []
        wanted = min(FIRST, most + 1)
        while len(found) <= most:
            some = _taken(items, min(wanted, most + 1 - len(found)), self._damaged)
            found += some
            # Read one more row than needed, to verify that the last ones are in the right place.
            if len(some) < wanted or (end is not None and found[-2:][0][0] >= end):
                break
            wanted *= 4
        keys, values = self._columns(found)
        last = min(most, len(keys) if end is None else bisect_left(keys, end))
        return (keys, values) if last == len(keys) else (keys[:last], values[:last])

    def last_rows(self, start: bytes, end: bytes | None, most: int) -> Columns:
        """Like `rows`, but return the last rows of the range, also in ascending order."""
        cursor = self._txn.cursor(self._db)
        border = _BEYOND if end is None else end
        self._neighbours(border)
        some = cursor.prev() if self._go(cursor, border) else cursor.last()
        found = _taken(cursor.iterprev(), most + 1, self._damaged) if some else []
        found.reverse()
        keys, values = self._columns(found)
        first = max(bisect_left(keys, start), len(keys) - most)
        return keys[first:], values[first:]

    def _columns(self, rows: list[Item]) -> Columns:
        """Return the keys of some rows, and their values without checksums."""
        cells = list(chain.from_iterable(rows))
        keys, values = cells[::2], cells[1::2]
        summed = 0
        # Ranges have thousands of rows, so this avoids a Python loop over them.
        if len(rows) >= BLOCK and len(set(map(len, keys))) == len(set(map(len, values))) == 1:
            expected = sum_of_block(self._seed, len(keys[0]) + len(values[0]))
            while summed + BLOCK <= len(rows):
                block = b"".join(cells[2 * summed : 2 * (summed + BLOCK)])
                if crc32(block, self._seed) != expected:
                    raise self._damaged(WRONG_CHECKSUM)
                summed += BLOCK
        rest = map(add, keys[summed:], values[summed:])
        if not {_SOUND}.issuperset(map(crc32, rest, repeat(self._seed))):
            raise self._damaged(WRONG_CHECKSUM)
        self._check_order(keys)
        return keys, [value[:-_SUM] for value in values]

    def _check_order(self, keys: Sequence[bytes]) -> None:
        if not all(map(lt, keys, islice(keys, 1, None))):
            raise self._damaged("rows are out of order")

    def count(self, start: bytes, end: bytes | None, most: int) -> int:
        """Return how many rows `rows` would return.

        This is faster, because it verifies only the ends.
        """
        self._neighbours(start)
        if end is not None:
            self._neighbours(end)
        return len(self.keys(start, end, most))

    def keys(self, start: bytes, end: bytes | None, most: int) -> list[bytes]:
        """Return the keys of `rows`, without verifying their checksums."""
        # Verifying the checksums of all rows made the first count of a range take six times as
        # long.
        cursor = self._txn.cursor(self._db)
        keys = cursor.iternext(values=False) if self._go(cursor, start) else iter(())
        found: list[bytes] = []
        wanted = min(FIRST, most)
        while len(found) < most:
            try:
                some = list(islice(keys, min(wanted, most - len(found))))
            except lmdb.Error as error:
                raise self._damaged(str(error)) from error
            found += some
            if len(some) < wanted or (end is not None and some[-1] >= end):
                break
            wanted *= 4
        self._check_order(found)
        return found if end is None else found[: bisect_left(found, end)]

    def chunks(self, start: bytes = b"", end: bytes | None = None) -> Iterator[list[Item]]:
        """Iterate over the rows of a range in chunks.

        Rows that were already returned can be deleted.
        """
        return self._paced(self._chunks(start, end))

    def _chunks(self, start: bytes, end: bytes | None) -> Iterator[list[Item]]:
        while rows := list(zip(*self.rows(start, end, CHUNK), strict=True)):
            yield rows
            start = rows[-1][0] + b"\0"

    def put(self, rows: Iterable[Item], *, ascending: bool = False) -> None:
        """Write rows. If they are in ascending order and above all existing ones, set
        ``ascending``, which is faster and uses less space."""
        seed = self._seed
        # The new rows may be between the two keys that `get` has saved.
        self._low = self._high = b""
        for some in self._paced(cut(iter(rows), PIECE)):
            summed = [
                (key, value + crc32(key + value, seed).to_bytes(_SUM, "little"))
                for key, value in some
            ]
            put_items(self._txn, self._db, summed, ascending=ascending)

    def delete(self, keys: Iterable[bytes]) -> None:
        """Delete the rows with these keys, if they exist."""
        db, delete = self._db, self._txn.delete
        for some in self._paced(cut(iter(keys), PIECE)):
            for key in some:
                delete(key, db=db)


def _taken(items: Iterator[Item], most: int, damaged: Damaged) -> list[Item]:
    """Return the next rows of a cursor, at most `most`."""
    try:
        return list(islice(items, most))
    except lmdb.Error as error:
        raise damaged(str(error)) from error


@lru_cache(256)
def sum_of_block(seed: int, size: int) -> int:
    """Return the CRC-32 of `BLOCK` valid rows of `size` bytes each.

    This does not depend on their content, because the checksum after each row depends only on the
    length. If one row is damaged, the difference remains until the end of the block.
    """
    content = bytes(size - _SUM)
    row = content + crc32(content, seed).to_bytes(_SUM, "little")
    return crc32(row * BLOCK, seed)


def new_id() -> bytes:
    """Return eight random bytes, as a unique ID."""
    return os.urandom(8)


class Tables:
    """All tables in one transaction."""

    def __init__(
        self,
        txn: lmdb.Transaction[bytes],
        dbs: dict[str, Any],
        damaged: Damaged,
        paced: Paced = iter,
    ) -> None:
        self.txn = txn
        self.damaged = damaged
        self.paced = paced
        self._tables = {name: Table(self, name, db) for name, db in dbs.items()}

    def __getitem__(self, name: str) -> Table:
        return self._tables[name]

    def close(self) -> None:
        """End the transaction of a view."""
        self.txn.abort()


def cut(items: Iterator[T], size: int) -> Iterator[list[T]]:
    """Split ``items`` into lists of `size` items."""
    while some := list(islice(items, size)):
        yield some


class Pinned:
    """Preserves the current content of the file, for `Image`."""

    def __init__(self, env: lmdb.Environment) -> None:
        self._txn = env.begin()

    def number(self) -> int:
        try:
            return self._txn.id()
        except lmdb.Error as error:
            raise ViewLostError("the file was closed before its reader had finished") from error

    def close(self) -> None:
        with suppress(lmdb.Error):  # closing the file also ends it
            self._txn.abort()


class DerivedFile:
    """The file at `path`. It belongs to a backend, which closes it.

    Another member can send its own file, which is stored at ``spare`` until it is used. It fits any
    database with the same records.

    If there is an event loop, hold ``lock`` while using the file's thread. ``on_damage`` is called
    on the event loop after a `DamagedFile`, unless the file has been rebuilt since.
    """

    def __init__(
        self,
        path: Path,
        loop: asyncio.AbstractEventLoop | None,
        on_damage: Callable[[DamagedFile], None],
    ) -> None:
        self.path = path
        self.spare = path.with_name("received-" + path.name)
        self.lock = asyncio.Lock()
        self._loop = loop
        self._on_damage = on_damage
        self._env: lmdb.Environment | None = None
        self._dbs: dict[str, Any] = {}
        self._view: Tables | None = None
        self._executor = ThreadPool(1, "kvorum-index")
        self._closing = False
        self.is_late: Callable[[], bool] = lambda: False
        """Whether there is so much to write that the work should continue without pauses."""
        self.on_close: Callable[[], None] = lambda: None
        """Called before the file is closed or replaced."""
        self.interrupt: Callable[[], None] = lambda: None
        """Called when the file is about to be closed permanently, while its thread may still be
        waiting for another process."""

    def open(self, tables: Sequence[str]) -> bool:
        """Open the file with these tables, or the received one if there is no other.

        Return whether this worked. Files that are damaged, or lack a table, are deleted. Raises
        BackendError if the file cannot be accessed.
        """
        if self._env is not None:
            return True
        while self.path.exists() or self.take_spare():
            try:
                # Accessing a page beyond the end of the file would make LMDB kill the process.
                if self.path.stat().st_size >= image_size(self.path):
                    self._open(tables, new=False)
                    return True
            except (BackendError, lmdb.Error):
                pass  # not an LMDB file, or some of these tables are missing
            self.remove()
        return False

    def join(self, tables: Sequence[str]) -> None:
        """Open a file that another process already has open. Raises lmdb.Error."""
        self._open(tables, new=False)

    def create(self, tables: Sequence[str]) -> None:
        """Create a new file with these tables, replacing the existing one. Raises BackendError."""
        self.remove()
        try:
            self.path.touch(mode=0o600)
            self._open(tables, new=True)
            fsync_directory(self.path.parent)
        except (lmdb.Error, OSError) as error:
            raise BackendError(f"cannot create {self.path}: {error}") from error

    def _open(self, tables: Sequence[str], *, new: bool) -> None:
        self._env = env = open_environment(self.path, MAP_SIZE, len(tables))
        # The handles become valid only when a write transaction has ended.
        with env.begin(write=True) as txn:
            self._dbs = {name: env.open_db(name.encode(), txn, create=new) for name in tables}

    def view(self) -> Tables:
        """Return the current tables, for the event loop. This closes the previous view.

        Raises BackendError if the file is closed, and DamagedFile if LMDB cannot read it.
        """
        if self._env is None:
            raise BackendError(f"{self.path} is closed")
        # While a view is open, LMDB does not reuse any page that belongs to it, and the file grows.
        if self._view is not None:
            self._view.close()
        try:
            self._view = Tables(self._env.begin(), self._dbs, self.damaged)
        except DAMAGED as error:
            raise self.damaged(str(error)) from error
        return self._view

    def write(self, work: Callable[[Tables], T], *, paced: bool = False) -> T:
        """Run `work` in one transaction, and sync it. ``paced`` adds pauses for other threads.

        Raises BackendError if the file could not be written or was closed. In this case, nothing
        has changed.
        """
        result = self._do(work, paced, write=True)
        self._fill_up()
        return result

    def read(self, work: Callable[[Tables], T], *, paced: bool = False) -> T:
        """Run `work`, which only reads, on the current tables. Otherwise the same as `write`."""
        return self._do(work, paced, write=False)

    def _do(self, work: Callable[[Tables], T], paced: bool, *, write: bool) -> T:
        assert self._env is not None, f"{self.path} is not open"
        try:
            txn = self._env.begin(write=write)
            try:
                result = work(Tables(txn, self._dbs, self.damaged, self.pace(paced)))
                txn.commit()
            except BaseException:
                txn.abort()
                raise
        except DAMAGED as error:
            raise self.damaged(str(error)) from error
        except lmdb.Error as error:
            raise BackendError(f"cannot use {self.path}: {error}") from error
        return result

    def writes(self) -> int:
        """Return how many transactions have changed the file since it was created."""
        return 0 if self._env is None else int(self._env.info()["last_txnid"])

    def pace(self, paced: bool) -> Paced:
        """Return the function that adds pauses to work in the file's thread, if `paced` is set."""
        return self._with_pauses if paced else iter

    def _with_pauses(self, pieces: Iterator[T]) -> Iterator[T]:
        for piece in with_pauses(pieces, lambda: self.is_late()):
            self.check_open()
            yield piece

    def _fill_up(self) -> None:
        """Extend the file to the length that LMDB expects, because it may not have written free
        pages at the end.

        A file that is shorter has therefore been truncated.
        """
        assert self._env is not None
        size = (self._env.info()["last_pgno"] + 1) * self._env.stat()["psize"]
        if self.path.stat().st_size < size:
            os.truncate(self.path, size)

    async def image(self) -> Image[Pinned] | None:
        """Return the current file, to send it to another member, or None if there is none.

        The caller must close it. Raises BackendError.
        """
        async with self.lock:  # prevents writes to the file
            env = self._env
            if env is None:
                return None
            return await self.in_thread(lambda: Image(self.path, Pinned(env)))

    def take_spare(self) -> bool:
        """Replace the file with the received one. Return whether there was one.

        Data that was read from the old file must no longer be used.
        """
        if not self.spare.exists():
            return False
        self.remove()
        self.spare.rename(self.path)
        return True

    async def in_thread(self, work: Callable[[], T]) -> T:
        """Run `work`, which can write, in the file's own thread.

        The caller must hold the lock, and must not be canceled.
        """
        assert self._loop is not None, "without a loop there is no thread"
        self.check_open()
        return await self._loop.run_in_executor(self._executor, work)

    def forget_dead_readers(self) -> None:
        """Free the pages that belong to the view of a killed process."""
        if self._env is not None:
            self._env.reader_check()

    def check_open(self) -> None:
        """Raise BackendError if the file is being closed. This cancels long operations."""
        if self._closing:
            raise BackendError(f"{self.path} is closed")

    def damaged(self, why: str) -> DamagedFile:
        """Discard the file, and return the error to raise. This can be called from any thread."""
        self.path.unlink(missing_ok=True)
        error = DamagedFile(f"{self.path} was damaged, and the next start rebuilds it", why)
        if self._loop is not None and not self._closing:
            self._loop.call_soon_threadsafe(self._report, self._env, error)
        return error

    def _report(self, env: lmdb.Environment | None, error: DamagedFile) -> None:
        if env is self._env:
            self._on_damage(error)

    def remove(self) -> None:
        """Close and delete the file. Data that was read from it must no longer be used."""
        self._close()
        self.path.unlink(missing_ok=True)
        self.path.with_name(self.path.name + LOCK_SUFFIX).unlink(missing_ok=True)

    def close(self) -> None:
        """Close the file, and cancel all writes to it."""
        self._closing = True
        self.interrupt()
        # Stop the thread first, because LMDB can crash the process if a file is closed during a
        # read.
        self._executor.shutdown()
        self._close()

    def _close(self) -> None:
        # Otherwise, a process that writes to this file would continue to write to a deleted one.
        self.on_close()
        env, self._env = self._env, None
        if self._view is not None:
            self._view.close()
            self._view = None
        if env is not None:
            close_environment(env)
