"""The reading half of the backend, which can run in any process.

The process that owns the database adds what only it can have: uncommitted writes in memory
(``backend.py``). Another process sees what is committed, through its own memory map of the same
file (``cross_process_reader.py``).
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Final

import lmdb

from kvorum._common.step_timer import StepTimer
from kvorum._common.types import KeyValuePair
from kvorum._member.backend import bucket_checksums
from kvorum._member.backend.bucket import Bucket
from kvorum._member.backend.errors import BackendError, CorruptDatabaseError, CorruptRecordError
from kvorum._member.backend.page_cache import CAN_PREFETCH
from kvorum._member.backend.read_view import ReadViewSource
from kvorum._member.backend.readahead import OverflowPrefetcher, Readahead
from kvorum._member.backend.record_cache import RecordCache
from kvorum._member.backend.record_compression import decompress_record, decompress_rows
from kvorum._member.backend.row_checksums import CHECKSUM_BYTES, checksum_matches
from kvorum._member.backend.write_buffer import MISSING, BucketWriteBuffer

MIN_RECORDS_TO_CACHE: Final = 8
"""Reads of fewer records than this are not cached, because caching would cost more than it
saves."""


class BackendReader:
    """Reads the buckets of a database. Call its methods only from the thread that created it.

    Buckets are specified by `Bucket` or as strings. All reads can raise CorruptRecordError and
    CorruptDatabaseError, after reporting them to the owner of the file.
    """

    def __init__(self, path: Path, database: ReadViewSource) -> None:
        self.path = path
        self._buffers: dict[str, BucketWriteBuffer] = {
            b: BucketWriteBuffer(b, database) for b in Bucket
        }
        self._key_buffer = self._buffers[Bucket.KEY]
        self.record_cache = RecordCache()
        self._prefetcher: OverflowPrefetcher | None = None
        self.begin_read(database)

    def begin_read(self, database: ReadViewSource) -> None:
        """Open the LMDB transaction for all reads until the next call."""
        self._txn = database.env.begin(db=database.dbs[Bucket.KEY])
        # Look up the method only once for all reads with this transaction.
        self._txn_get = self._txn.get
        self._may_need_prefetcher = CAN_PREFETCH

    def end_read(self) -> None:
        """Close the transaction. Nothing can be read until `begin_read`."""
        self._txn.abort()
        if self._prefetcher is not None:
            self._prefetcher.close()
            self._prefetcher = None

    def _get_prefetcher(self) -> OverflowPrefetcher | None:
        """Return None if all records fit into their leaves. Raises lmdb.Error."""
        if self._may_need_prefetcher:
            self._may_need_prefetcher = False
            source = self._key_buffer.source
            table = source.dbs[Bucket.KEY]
            if self._txn.stat(table)["overflow_pages"]:
                # Readers that have used up LMDB's slots must not make the file look corrupt.
                with suppress(lmdb.ReadersFullError):
                    self._prefetcher = OverflowPrefetcher(source.env, table, source.fd)
        return self._prefetcher

    def _prefetch(self, rev: bytes) -> None:
        """Prepare to read the first committed record from ``rev`` on."""
        try:
            prefetcher = self._get_prefetcher()
            if prefetcher is not None:
                prefetcher.prefetch(rev)
        except lmdb.Error:
            return  # the read itself reports it

    def _get(self, rev: bytes) -> bytes | None:
        """Return a committed record as it is stored. Raises lmdb.Error."""
        self._prefetch(rev)
        return self._txn_get(rev)

    def start_readahead(self) -> Readahead:
        """Return the readahead for a caller that is about to read many consecutive records."""
        return Readahead(self._key_buffer.source.fd, Bucket.KEY.encode())

    def get(self, bucket: str, key: bytes) -> bytes | None:
        """Return the value of a key, or None if it does not exist."""
        value = self._buffers[bucket].get(self._txn, key)
        return decompress_record(value) if value and bucket == Bucket.KEY else value

    def get_revision(self, rev_key: bytes) -> bytes | None:
        """Return the record of a revision, or None if it does not exist. Used to read single
        keys."""
        # This does the same as `get`, in fewer steps.
        buffer = self._key_buffer
        value = buffer.overlay.get(rev_key, MISSING)
        if value is MISSING:
            value = buffer.frozen.get(rev_key, MISSING)
            if value is MISSING:
                return self._read_committed_record(rev_key)
        return None if value is None else decompress_record(value)

    def get_stored_size(self, rev: bytes) -> int | None:
        """Return the size of a record after compression, or None if it does not exist. This is for
        statistics: it does not verify the checksum, and may see a later commit."""
        for layer in (self._key_buffer.overlay, self._key_buffer.frozen):
            if rev in layer:
                value = layer[rev]
                return None if value is None else len(value)
        try:
            prefetcher = self._get_prefetcher()
            size = prefetcher.get_size(rev) if prefetcher else len(self._txn_get(rev) or b"")
        except lmdb.Error as error:
            raise self.report_corruption(error) from error
        return size - CHECKSUM_BYTES if size else None

    def _read_committed_record(self, rev: bytes) -> bytes | None:
        """Return the record of a revision that is in neither layer."""
        try:
            stored = self._get(rev)
        except lmdb.Error as error:
            raise self.report_corruption(error) from error
        if stored is None:
            return self._key_buffer.find_packed(rev)
        if not checksum_matches(rev, stored):
            raise self._key_buffer.source.report_corruption(CorruptRecordError([rev]))
        return decompress_record(stored, CHECKSUM_BYTES)

    def require_revision(self, rev_key: bytes, *, cached: bool = False) -> bytes:
        """Like `get_revision`, for a revision in the index. Raises CorruptDatabaseError if its
        record does not exist. Pass ``cached`` if it is likely to be read again."""
        record = self.record_cache.get(rev_key)
        if record is None:
            record = self.get_revision(rev_key)
            if record is None:
                raise self._report_missing_record(rev_key)
            if cached:
                self.record_cache.put(rev_key, record)
        return record

    def get_revisions(
        self, revs: Sequence[bytes], max_bytes: int, *, cached: bool = False
    ) -> list[bytes]:
        """Return the records of the first revisions, in the given order. It stops after the record
        with which they reach ``max_bytes``, or once the disk has used up the time for a step. At
        least one is read.

        Pass ``cached`` if they are likely to be read again. A read that goes through a large store
        would only evict the records that are needed. Raises CorruptDatabaseError if a revision does
        not exist.
        """
        cache = self.record_cache
        cached = cached and len(revs) >= MIN_RECORDS_TO_CACHE
        records: list[bytes] = []
        loaded_revs: list[bytes] = []
        loaded: list[bytes] = []
        corrupt_revs: list[bytes] = []
        timer = StepTimer()
        for rev in revs:
            record = cache.get_listed(rev) if cached else None
            if record is None:
                record = self._load_record(rev, corrupt_revs)
                loaded_revs.append(rev)
                loaded.append(record)
                if timer.is_over():
                    max_bytes = 0
            records.append(record)
            max_bytes -= len(record)
            if max_bytes <= 0:
                break
        if corrupt_revs:
            # Report all of them, so that they are repaired together.
            raise self._key_buffer.source.report_corruption(CorruptRecordError(corrupt_revs))
        if cached and loaded:
            cache.put_many(loaded_revs, loaded)
        return records

    def check_revisions_exist(self, revs: Sequence[bytes]) -> int:
        """Like `get_revisions`, but do not read the records, and return only their number."""
        timer = StepTimer()
        try:
            seek = self._open_key_cursor().set_key
            for i, rev in enumerate(revs):
                if not seek(rev):
                    self.require_revision(rev)  # it may not be committed yet
                if timer.is_over():
                    return i + 1
        except lmdb.Error as error:
            raise self.report_corruption(error) from error
        return len(revs)

    def _load_record(self, rev: bytes, corrupt_revs: list[bytes]) -> bytes:
        """Return the record of a revision. If it is corrupt, add it to ``corrupt_revs``, and return
        it as it is stored."""
        buffer = self._key_buffer
        uncommitted = buffer.overlay.get(rev) or buffer.frozen.get(rev)
        if uncommitted:
            return decompress_record(uncommitted)
        try:
            stored: bytes | None = self._get(rev)
        except lmdb.Error as error:
            raise self.report_corruption(error) from error
        if stored is None:
            packed = buffer.find_packed(rev)
            if packed is None:
                raise self._report_missing_record(rev)
            return packed
        if checksum_matches(rev, stored):
            return decompress_record(stored, CHECKSUM_BYTES)
        corrupt_revs.append(rev)
        return stored

    def get_revision_if_intact(self, rev_key: bytes) -> bytes | None:
        """Like `get_revision`, but also return None if the record is corrupt."""
        try:
            return self.get_revision(rev_key)
        except CorruptRecordError:
            return None

    def is_record_corrupt(self, rev_key: bytes) -> bool:
        """Whether a revision has a record with a wrong checksum. This does not report it."""
        if rev_key in self._key_buffer.overlay or rev_key in self._key_buffer.frozen:
            return False
        try:
            stored = self._get(rev_key)
        except lmdb.Error as error:
            raise self.report_corruption(error) from error
        return stored is not None and not checksum_matches(rev_key, stored)

    def count_revisions(self) -> int:
        """Return the number of committed records according to LMDB, without reading them."""
        return self._txn.stat(self._key_buffer.source.dbs[Bucket.KEY])["entries"]

    def _report_missing_record(self, rev: bytes) -> BackendError:
        return self.report_corruption(f"revision {rev.hex()} is in the index, but has no record")

    def report_corruption(self, reason: object) -> BackendError:
        """Report corruption that goes beyond individual records, and return the error to raise."""
        return self._key_buffer.source.report_corruption(
            CorruptDatabaseError(f"the database {self.path} is damaged: {reason}")
        )

    def verify_bucket_checksums(self) -> None:
        """Read the committed rows of all small buckets, and verify the bucket checksums."""
        source = self._key_buffer.source
        try:
            bucket_checksums.verify_bucket_checksums(self._txn, source.totals_db, source.dbs)
        except (CorruptDatabaseError, lmdb.Error) as error:
            raise self.report_corruption(error) from error

    def iter_committed_revisions(self, start: bytes) -> Iterator[bytes]:
        """Iterate over the committed revisions from ``start`` on, in the order in which they are
        stored. This does not read the records. Finish the iteration as in `scan`."""
        try:
            cursor = self._open_key_cursor()
            if cursor.set_range(start):
                yield from cursor.iternext(keys=True, values=False)
        except lmdb.Error as error:
            raise self.report_corruption(error) from error

    def list_committed_revisions(self, start: bytes, count: int) -> list[bytes]:
        """Return the first ``count`` results of `iter_committed_revisions`."""
        return list(islice(self.iter_committed_revisions(start), count))

    def _open_key_cursor(self) -> lmdb.Cursor[bytes]:
        return self._txn.cursor(self._key_buffer.source.dbs[Bucket.KEY])

    def range(self, bucket: str, lo: bytes, hi: bytes | None, limit: int = 0) -> list[KeyValuePair]:
        """Return the pairs with lo <= key < hi (None: no upper limit), at most `limit` (0: all)."""
        return list(islice(self.scan(bucket, lo, hi), limit or None))

    def get_last_revision(self) -> bytes | None:
        """Return the highest revision that has a record, or None if there is none."""
        buffer = self._key_buffer
        # A layer can consist of repaired records, which are older than the committed ones.
        newest = [*buffer.revs[-1:], *buffer.frozen_revs[-1:]]
        if buffer.packed:
            newest.append(buffer.packed[-1].last)
        try:
            cursor = self._open_key_cursor()
            if cursor.last():
                newest.append(cursor.key())
        except lmdb.Error as error:
            raise self.report_corruption(error) from error
        return max(newest) if newest else None

    def scan(self, bucket: str, lo: bytes = b"", hi: bytes | None = None) -> Iterator[KeyValuePair]:
        """Like `range`, but iterate over the pairs.

        Finish the iteration before anything is written, and before the event loop continues: a
        commit ends the LMDB transaction that this reads from.
        """
        rows = self._buffers[bucket].scan(self._txn, lo, hi)
        return decompress_rows(self._prefetch_rows(rows, lo)) if bucket == Bucket.KEY else rows

    def _prefetch_rows(self, rows: Iterator[KeyValuePair], lo: bytes) -> Iterator[KeyValuePair]:
        self._prefetch(lo)
        for row in rows:
            yield row
            self._prefetch(row[0] + b"\0")
