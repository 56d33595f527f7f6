"""A consistent view of everything that is committed, for readers in other threads."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import chain, islice
from pathlib import Path
from threading import Lock
from typing import Final, Protocol, Self

import lmdb

from kvorum.common.types import Item
from kvorum.member.backend.bucket import PREFIX, Bucket, loaded_item, loaded_items, stored_key
from kvorum.member.backend.database import DAMAGED
from kvorum.member.backend.errors import BackendError, CorruptError, CorruptRecord, ViewLostError
from kvorum.member.backend.sums import OnCorruptRow, corrupt_row, is_sound, loaded

CHUNK: Final = 128
"""How many pairs `ReadView.items` reads at a time while it holds the lock."""
CHUNK_BYTES: Final = 1 << 20
"""A chunk ends when its values reach this size, in bytes."""


def on_corrupt_row(source: ViewSource, bucket: str) -> OnCorruptRow:
    """Return the function that reports a damaged row of a bucket to ``source``."""
    if bucket == Bucket.KEY:
        return lambda rev: source.report(CorruptRecord([rev]))
    return lambda key: source.report(corrupt_row(key))


def stored_range(
    txn: lmdb.Transaction[bytes], source: ViewSource, bucket: Bucket, *, lo: bytes, hi: bytes | None
) -> Iterator[Item]:
    """Iterate over the pairs of a bucket with lo <= key < hi (None: no upper limit), in key order.
    Raises CorruptError, CorruptRecord."""
    # Revisions are short and therefore stored unchanged, which makes reading them twice as fast.
    if bucket is Bucket.KEY:
        return stored_rows(txn, source, bucket, lo=lo, hi=hi)
    # Long keys with the same prefix are sorted by their hashes, so the first one may be anywhere.
    return _between(loaded_items(stored_rows(txn, source, bucket, lo=lo[:PREFIX], hi=None)), lo, hi)


def _between(items: Iterator[Item], lo: bytes, hi: bytes | None) -> Iterator[Item]:
    for item in items:
        if hi is not None and item[0] >= hi:
            return
        if item[0] >= lo:
            yield item


def stored_rows(
    txn: lmdb.Transaction[bytes],
    source: ViewSource,
    bucket: Bucket,
    *,
    lo: bytes,
    hi: bytes | None,
    visible: Callable[[Iterator[Item]], Iterator[Item]] = iter,
) -> Iterator[Item]:
    """Like `stored_range`, but with the keys as LMDB stores them. Rows that ``visible`` omits are
    not checked, because they may be damaged records whose repair is not committed yet."""

    def corrupt(key: bytes) -> BackendError:
        # A repair looks a record up by its key. If that finds no damage, the key itself has
        # changed, and the reader would wait for a repair and then fail again, forever.
        stored = txn.get(key, None, source.dbs[bucket]) if key else None
        if stored is None or is_sound(key, stored):
            return source.report(CorruptError(f"the table {bucket} has a damaged key"))
        return on_corrupt_row(source, bucket)(key)

    try:
        cursor = txn.cursor(source.dbs[bucket])
        if not cursor.set_range(lo):
            return
        last = b""
        for item in loaded(visible(iter(cursor)), corrupt):
            key = item[0]
            # The page has valid rows, but belongs elsewhere in the file.
            if key <= last:
                raise source.report(CorruptError(f"the table {bucket} has rows out of order"))
            if hi is not None and key >= hi:
                return
            last = key
            yield item
    except lmdb.Error as error:
        kind = CorruptError if isinstance(error, DAMAGED) else BackendError
        raise source.report(kind(f"cannot read the database: {error}")) from error


def _take(items: Iterator[Item], size: int) -> list[Item]:
    return list(islice(items, size))


def take_bounded(items: Iterator[Item], size: int) -> list[Item]:
    """Return up to `size` items, or fewer if their values are long."""
    chunk: list[Item] = []
    room = CHUNK_BYTES
    for item in islice(items, size):
        chunk.append(item)
        room -= len(item[1])
        if room <= 0:
            break
    return chunk


class DatabaseView(Protocol):
    """The interface for reading any database: a `ReadView`, or an etcd file."""

    def get(self, bucket: str, key: bytes) -> bytes | None: ...

    def chunks(
        self, bucket: str, size: int, lo: bytes = b"", hi: bytes | None = None
    ) -> Iterator[list[Item]]: ...


class ViewSource(Protocol):
    """The source of a view: a `Database`, or the database of another process."""

    path: Path
    env: lmdb.Environment
    dbs: dict[Bucket, lmdb._Database]
    totals_db: lmdb._Database

    def enter(self, view: ReadView) -> None: ...

    def leave(self, view: ReadView) -> None: ...

    def release_memory(self) -> None: ...

    def report(self, error: BackendError) -> BackendError:
        """Tell the owner of the file about an error, and return it. Any thread may call this."""


class ReadView:
    """The database as it was when the view was created: one LMDB read transaction.

    Only one thread can read at a time. Any thread can close the view at any time. It must be
    closed, because until then LMDB does not reuse any page that belongs to it, and the file grows.

    LMDB's cursors crash the process if their transaction ends in the middle of a read. Therefore a
    lock is held while each chunk is read. `close` does not wait for the lock. If a reader holds it,
    that reader ends the transaction after its chunk.
    """

    def __init__(self, database: ViewSource) -> None:
        self._database = database
        self._lock = Lock()
        self._closing = False  # the holder of the lock must end the transaction
        self._txn: lmdb.Transaction[bytes] | None = None  # None after it has ended
        # Register the view before its transaction starts, so that nobody can close the database in
        # between.
        database.enter(self)
        try:
            self._txn = database.env.begin()
        except BaseException:
            database.leave(self)
            raise

    @contextmanager
    def _reading(self) -> Iterator[lmdb.Transaction[bytes]]:
        """Provide the transaction for reading one chunk.

        Raises ViewLostError if the view is closed.
        """
        try:
            with self._lock:
                if self._txn is None:
                    path = self._database.path
                    raise ViewLostError(
                        f"a view of {path} was closed before its reader had finished"
                    )
                yield self._txn
        finally:
            # `close` was called during this chunk, and has left the work to the reader.
            if self._closing:
                self.close()

    def get(self, bucket: str, key: bytes) -> bytes | None:
        """Return the value of a key, or None if it does not exist.

        Raises ViewLostError if the view is closed.
        """
        # LMDB refuses to search for an empty key.
        if not key:
            return None
        place = stored_key(key)
        with self._reading() as txn:
            value = txn.get(place, None, self._database.dbs[Bucket(bucket)])
        if value is None:
            return None
        corrupt = on_corrupt_row(self._database, bucket)
        return loaded_item(*next(loaded([(place, value)], corrupt)))[1]

    def chunks(
        self, bucket: str, size: int, lo: bytes = b"", hi: bytes | None = None
    ) -> Iterator[list[Item]]:
        """Iterate over the pairs with lo <= key < hi (None: no upper limit), in lists of `size`
        pairs.

        The pairs are in key order. A list is shorter if its values are long. Each list is read when
        it is requested. Raises ViewLostError if the view was closed, and CorruptError at the end of
        a whole bucket if pairs were missing.
        """
        assert size > 0, "the bucket would seem to be empty"
        bucket = Bucket(bucket)
        items: Iterator[Item] | None = None
        count = 0
        while True:
            with self._reading() as txn:
                # The scan must start while the lock is held, like the reading of each chunk.
                if items is None:
                    db = self._database.dbs[bucket]
                    items = stored_range(txn, self._database, bucket, lo=lo, hi=hi)
                    # LMDB stores values larger than about half a page on separate pages. If there
                    # are no such pages, all values are short, and there is no need to measure them.
                    take = take_bounded if txn.stat(db)["overflow_pages"] else _take
                chunk = take(items, size)
            if not chunk:
                break
            count += len(chunk)
            yield chunk
        # A damaged page header hides rows without failing a checksum, and a backup would omit them.
        if not lo and hi is None and count != self.count(bucket):
            why = f"the table {bucket} has missing or outdated rows"
            raise self._database.report(CorruptError(why))

    def items(self, bucket: str, lo: bytes = b"", hi: bytes | None = None) -> Iterator[Item]:
        """Like `chunks`, but one pair at a time."""
        return chain.from_iterable(self.chunks(bucket, CHUNK, lo, hi))

    def count(self, bucket: str) -> int:
        """Return the number of pairs in a bucket. Raises ViewLostError if the view is closed."""
        with self._reading() as txn:
            return txn.stat(self._database.dbs[Bucket(bucket)])["entries"]

    def number(self) -> int:
        """Return the number of the last commit in the view.

        Raises ViewLostError if the view is closed.
        """
        with self._reading() as txn:
            return txn.id()

    def release_memory(self) -> None:
        """Release the memory into which the database is mapped, after reading a lot of data."""
        with self._reading():
            self._database.release_memory()

    def close(self) -> None:
        """Close the view, or let the active reader close it. Further reads fail."""
        # Set this before trying the lock, because a reader checks it after releasing the lock. In
        # the opposite order, a reader that finishes in between would leave the view open forever.
        self._closing = True
        if self._lock.acquire(blocking=False):
            self._end_and_unlock()

    def lose(self) -> None:
        """Wait for the active reader, then close the view."""
        self._closing = True
        self._lock.acquire()
        self._end_and_unlock()

    def _end_and_unlock(self) -> None:
        """End the transaction if that has not been done yet. The caller holds the lock."""
        txn, self._txn = self._txn, None
        self._lock.release()
        if txn is not None:
            txn.abort()
            del txn  # only this frees its slot in LMDB's table of readers
            self._database.leave(self)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
