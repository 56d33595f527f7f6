"""A consistent view of everything that is committed, for readers in other threads."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import chain, islice
from pathlib import Path
from threading import Lock
from typing import Final, Protocol, Self

import lmdb

from kvorum._common.types import KeyValuePair
from kvorum._member.backend.bucket import (
    CHUNK_BYTES,
    LONG_KEY_PREFIX_BYTES,
    Bucket,
    decode_lmdb_item,
    decode_lmdb_items,
    encode_lmdb_key,
)
from kvorum._member.backend.database import LMDB_CORRUPTION_ERRORS
from kvorum._member.backend.errors import (
    BackendError,
    CorruptDatabaseError,
    CorruptRecordError,
    ViewClosedError,
)
from kvorum._member.backend.readahead import Readahead, pause_background_scan, pin_newest_commit
from kvorum._member.backend.record_compression import decompress_record, estimate_record_size
from kvorum._member.backend.row_checksums import (
    CHECKSUM_BYTES,
    OnCorruptRow,
    all_checksums_match,
    checksum_matches,
    make_corrupt_row_error,
    verify_and_strip_checksums,
)

CHUNK_PAIRS: Final = 128
"""How many pairs `ReadView.items` reads at a time while it holds the lock."""


def make_corrupt_row_reporter(source: ReadViewSource, bucket: str) -> OnCorruptRow:
    """Return the function that reports a corrupt row of a bucket to ``source``."""
    if bucket == Bucket.KEY:
        return lambda rev: source.report_corruption(CorruptRecordError([rev]))
    return lambda key: source.report_corruption(make_corrupt_row_error(key))


def iter_committed_range(
    txn: lmdb.Transaction[bytes],
    source: ReadViewSource,
    bucket: Bucket,
    *,
    lo: bytes,
    hi: bytes | None,
) -> Iterator[KeyValuePair]:
    """Iterate over the pairs of a bucket with lo <= key < hi (None: no upper limit), in key order.
    Raises CorruptDatabaseError, CorruptRecordError."""
    # Revisions are short and therefore stored unchanged, which makes reading them twice as fast.
    if bucket is Bucket.KEY:
        return iter_verified_rows(txn, source, bucket, lo=lo, hi=hi, decompress=True)
    # Long keys with the same prefix are sorted by their hashes, so the first one may be anywhere.
    return _filter_key_range(
        decode_lmdb_items(
            iter_verified_rows(txn, source, bucket, lo=lo[:LONG_KEY_PREFIX_BYTES], hi=None)
        ),
        lo,
        hi,
    )


def _filter_key_range(
    items: Iterator[KeyValuePair], lo: bytes, hi: bytes | None
) -> Iterator[KeyValuePair]:
    for item in items:
        if hi is not None and item[0] >= hi:
            return
        if item[0] >= lo:
            yield item


def iter_verified_rows(
    txn: lmdb.Transaction[bytes],
    source: ReadViewSource,
    bucket: Bucket,
    *,
    lo: bytes,
    hi: bytes | None,
    row_filter: Callable[[Iterator[KeyValuePair]], Iterator[KeyValuePair]] = iter,
    decompress: bool = False,
) -> Iterator[KeyValuePair]:
    """Like `iter_committed_range`, but with the keys as LMDB stores them. Rows that ``row_filter``
    omits are not checked, because they may be corrupt records whose repair is not committed yet."""
    try:
        cursor = txn.cursor(source.dbs[bucket])
        if not cursor.set_range(lo):
            return
        last_key = b""
        # Scans spend most of their time here, so all work on a row is in a single generator.
        for key, stored in row_filter(iter(cursor)):
            if not checksum_matches(key, stored):
                raise _report_corrupt_row(txn, source, bucket, key)
            if key <= last_key:
                raise _report_misplaced_page(source, bucket)
            if hi is not None and key >= hi:
                return
            last_key = key
            if decompress:
                yield key, decompress_record(stored, CHECKSUM_BYTES)
            else:
                yield key, stored[:-CHECKSUM_BYTES]
    except lmdb.Error as error:
        raise _report_read_error(source, error) from error


def _report_corrupt_row(
    txn: lmdb.Transaction[bytes], source: ReadViewSource, bucket: Bucket, key: bytes
) -> BackendError:
    """Report a row with a wrong checksum that a scan has found. Raises lmdb.Error."""
    # A repair looks a record up by its key. If that finds no corruption, the key itself has
    # changed, and the reader would wait for a repair and then fail again, forever.
    stored = txn.get(key, None, source.dbs[bucket]) if key else None
    if stored is None or checksum_matches(key, stored):
        return source.report_corruption(
            CorruptDatabaseError(f"the table {bucket} has a damaged key")
        )
    return make_corrupt_row_reporter(source, bucket)(key)


def _report_misplaced_page(source: ReadViewSource, bucket: Bucket) -> BackendError:
    """Report a page that has valid rows, but belongs elsewhere in the file."""
    return source.report_corruption(
        CorruptDatabaseError(f"the table {bucket} has rows out of order")
    )


def _report_read_error(source: ReadViewSource, error: lmdb.Error) -> BackendError:
    error_type = CorruptDatabaseError if isinstance(error, LMDB_CORRUPTION_ERRORS) else BackendError
    return source.report_corruption(error_type(f"cannot read the database: {error}"))


def take_size_limited_chunk(items: Iterator[KeyValuePair], size: int) -> list[KeyValuePair]:
    """Return up to `size` items, or fewer if their values are long."""
    chunk: list[KeyValuePair] = []
    remaining_bytes = CHUNK_BYTES
    for item in islice(items, size):
        chunk.append(item)
        remaining_bytes -= len(item[1])
        if remaining_bytes <= 0:
            break
    return chunk


def _iter_chunks(
    txn: lmdb.Transaction[bytes],
    source: ReadViewSource,
    bucket: Bucket,
    size: int,
    *,
    lo: bytes,
    hi: bytes | None,
) -> Iterator[list[KeyValuePair]]:
    """Like `iter_committed_range`, in lists of up to ``size`` pairs."""
    if bucket is Bucket.KEY:
        yield from _iter_record_chunks(txn, source, size, lo=lo, hi=hi)
        return
    items = iter_committed_range(txn, source, bucket, lo=lo, hi=hi)
    while chunk := take_size_limited_chunk(items, size):
        yield chunk


def _iter_record_chunks(
    txn: lmdb.Transaction[bytes], source: ReadViewSource, size: int, *, lo: bytes, hi: bytes | None
) -> Iterator[list[KeyValuePair]]:
    """Verifying a chunk at a time almost halves the time of a scan through small records."""
    try:
        cursor = txn.cursor(source.dbs[Bucket.KEY])
        if not cursor.set_range(lo):
            return
        rows, last_rev = iter(cursor), b""
        while hi is None or last_rev < hi:
            revs, stored = _take_stored_records(rows, size, hi)
            if not revs:
                return
            _verify_records(txn, source, revs, stored, after=last_rev)
            last_rev = revs[-1]
            if hi is not None and last_rev >= hi:
                revs.pop()
            yield [
                (rev, decompress_record(stored[i], CHECKSUM_BYTES)) for i, rev in enumerate(revs)
            ]
    except lmdb.Error as error:
        raise _report_read_error(source, error) from error


def _take_stored_records(
    rows: Iterator[KeyValuePair], size: int, hi: bytes | None
) -> tuple[list[bytes], list[bytes]]:
    """Like `take_size_limited_chunk`, but return revisions and records separately. The first row
    from ``hi`` on is included, because only its checksum shows that the range has really ended."""
    revs: list[bytes] = []
    records: list[bytes] = []
    remaining_bytes = CHUNK_BYTES
    for rev, stored in islice(rows, size):
        revs.append(rev)
        records.append(stored)
        remaining_bytes -= estimate_record_size(stored)
        if remaining_bytes <= 0 or (hi is not None and rev >= hi):
            break
    return revs, records


def _verify_records(
    txn: lmdb.Transaction[bytes],
    source: ReadViewSource,
    revs: list[bytes],
    stored: list[bytes],
    *,
    after: bytes,
) -> None:
    """Raise an error unless the records are intact, and their revisions ascend from ``after``."""
    are_intact = all_checksums_match(revs, stored)
    for i, rev in enumerate(revs):
        if not (are_intact or checksum_matches(rev, stored[i])):
            raise _report_corrupt_row(txn, source, Bucket.KEY, rev)
        if rev <= after:
            raise _report_misplaced_page(source, Bucket.KEY)
        after = rev


class DatabaseView(Protocol):
    """The interface for reading any database: a `ReadView`, or an etcd file."""

    def get(self, bucket: str, key: bytes) -> bytes | None: ...

    def chunks(
        self, bucket: str, size: int, lo: bytes = b"", hi: bytes | None = None
    ) -> Iterator[list[KeyValuePair]]: ...


class ReadViewSource(Protocol):
    """The source of a view: a `Database`, or the database of another process."""

    path: Path
    fd: int
    env: lmdb.Environment
    dbs: dict[Bucket, lmdb._Database]
    totals_db: lmdb._Database

    def register_view(self, view: ReadView) -> None: ...

    def unregister_view(self, view: ReadView) -> None: ...

    def release_memory(self) -> None: ...

    def report_corruption(self, error: BackendError) -> BackendError:
        """Notify the owner of the file of an error, and return it. Any thread may call this."""


class ReadView:
    """The database as it was when the view was created: one LMDB read transaction.

    Only one thread can read at a time. Any thread can close the view at any time. It must be
    closed, because until then LMDB does not reuse any page that belongs to it, and the file grows.

    LMDB's cursors crash the process if their transaction ends in the middle of a read. Therefore a
    lock is held while each chunk is read. `close` does not wait for the lock. If a reader holds it,
    that reader ends the transaction after its chunk.

    If ``is_background`` is set, scans pause so that they leave most of the disk's time to clients.
    """

    def __init__(self, database: ReadViewSource) -> None:
        self.is_background = False
        self._database = database
        self._lock = Lock()
        self._closing = False  # the holder of the lock must end the transaction
        self._txn: lmdb.Transaction[bytes] | None = None  # None after it has ended
        # Register the view before its transaction starts, so that nobody can close the database in
        # between.
        database.register_view(self)
        try:
            self._txn = database.env.begin()
            self._pages = pin_newest_commit(database.fd)
        except BaseException:
            database.unregister_view(self)
            raise

    @contextmanager
    def _lock_transaction(self) -> Iterator[lmdb.Transaction[bytes]]:
        """Provide the transaction for reading one chunk.

        Raises ViewClosedError if the view is closed.
        """
        try:
            with self._lock:
                if self._txn is None:
                    path = self._database.path
                    raise ViewClosedError(
                        f"a view of {path} was closed before its reader had finished"
                    )
                yield self._txn
        finally:
            # `close` was called during this chunk, and has left the work to the reader.
            if self._closing:
                self.close()

    def get(self, bucket: str, key: bytes) -> bytes | None:
        """Return the value of a key, or None if it does not exist.

        Raises ViewClosedError if the view is closed.
        """
        # LMDB refuses to search for an empty key.
        if not key:
            return None
        lmdb_key = encode_lmdb_key(key)
        with self._lock_transaction() as txn:
            try:
                value = txn.get(lmdb_key, None, self._database.dbs[Bucket(bucket)])
            except lmdb.Error as error:
                raise _report_read_error(self._database, error) from error
        if value is None:
            return None
        on_corrupt = make_corrupt_row_reporter(self._database, bucket)
        row = next(verify_and_strip_checksums([(lmdb_key, value)], on_corrupt))
        _, stored = decode_lmdb_item(*row)
        return decompress_record(stored) if bucket == Bucket.KEY else stored

    def chunks(
        self, bucket: str, size: int, lo: bytes = b"", hi: bytes | None = None
    ) -> Iterator[list[KeyValuePair]]:
        """Iterate over the pairs with lo <= key < hi (None: no upper limit), in lists of `size`
        pairs.

        The pairs are in key order. A list is shorter if its values are long. Each list is read when
        it is requested. Raises ViewClosedError if the view was closed, and CorruptDatabaseError at
        the end of a whole bucket if pairs were missing.
        """
        assert size > 0, "the bucket would seem to be empty"
        bucket = Bucket(bucket)
        chunks: Iterator[list[KeyValuePair]] | None = None
        readahead = Readahead(self._database.fd, bucket.encode(), self._pages)
        count, position = 0, lo
        while True:
            with self._lock_transaction() as txn:
                # The scan must start while the lock is held, like the reading of each chunk.
                if chunks is None:
                    chunks = _iter_chunks(txn, self._database, bucket, size, lo=lo, hi=hi)
                readahead.advance(position, wait=self.is_background)
                chunk = next(chunks, None)
            if not chunk:
                break
            count, position = count + len(chunk), chunk[-1][0]
            if self.is_background and readahead.wait_seconds:
                pause_background_scan(readahead.wait_seconds)
            yield chunk
        # A corrupt page header hides rows without failing a checksum, and a backup would omit them.
        if not lo and hi is None and count != self.count(bucket):
            message = f"the table {bucket} has missing or outdated rows"
            raise self._database.report_corruption(CorruptDatabaseError(message))

    def items(
        self, bucket: str, lo: bytes = b"", hi: bytes | None = None
    ) -> Iterator[KeyValuePair]:
        """Like `chunks`, but one pair at a time."""
        return chain.from_iterable(self.chunks(bucket, CHUNK_PAIRS, lo, hi))

    def count(self, bucket: str) -> int:
        """Return the number of pairs in a bucket. Raises ViewClosedError if the view is closed."""
        with self._lock_transaction() as txn:
            return txn.stat(self._database.dbs[Bucket(bucket)])["entries"]

    def txn_id(self) -> int:
        """Return the ID of the last commit in the view.

        Raises ViewClosedError if the view is closed.
        """
        with self._lock_transaction() as txn:
            return txn.id()

    def release_memory(self) -> None:
        """Release the memory into which the database is mapped, after reading a lot of data."""
        with self._lock_transaction():
            self._database.release_memory()

    def close(self) -> None:
        """Close the view, or let the active reader close it. Further reads fail."""
        # Set this before trying the lock, because a reader checks it after releasing the lock. In
        # the opposite order, a reader that finishes in between would leave the view open forever.
        self._closing = True
        if self._lock.acquire(blocking=False):
            self._abort_and_unlock()

    def force_close(self) -> None:
        """Wait for the active reader, then close the view."""
        self._closing = True
        self._lock.acquire()
        self._abort_and_unlock()

    def _abort_and_unlock(self) -> None:
        """End the transaction if that has not been done yet. The caller holds the lock."""
        txn, self._txn = self._txn, None
        self._lock.release()
        if txn is not None:
            txn.abort()
            del txn  # only this frees its slot in LMDB's table of readers
            self._database.unregister_view(self)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
