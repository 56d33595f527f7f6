"""The read-only part of the store, which can run in any process: see `BackendReader`.

Reads never block: values that are not in memory are read from LMDB's memory map.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from kvorum.common import errors
from kvorum.common.types import KeyValuePair, Revision, RevKey
from kvorum.member.backend import Bucket
from kvorum.member.backend.reader import BackendReader
from kvorum.member.mvcc.index.layered_index import LayeredIndex
from kvorum.member.mvcc.kv_codec import decode_key, truncate_record
from kvorum.member.mvcc.revision import (
    FINISHED_COMPACT_KEY,
    SCHEDULED_COMPACT_KEY,
    is_valid_next_revision,
    main_revision,
    rev_lower_bound,
)
from kvorum.pb import mvccpb

KeyChange = tuple[RevKey, bytes, bytes, RevKey | None]
"""A change of one key: (revision, key, record, previous live revision or None).

The record of a delete contains only the key.
"""

MAX_READ_BYTES: Final = 4 * 1024 * 1024
"""How many bytes of records can be read at once, which takes about 2 ms."""
MAX_CACHED_COUNTS: Final = 1024
MAX_CACHED_RANGE_BYTES: Final = 2048
"""Limits of `StoreReader.cached_counts`: its entries, and the size of a range's two keys."""
NO_COMPACTION: Final = Revision(-1)
"""The ``compact_rev`` of a store that was never compacted."""


class RangeResult:
    """The result of a range request.

    ``kvs`` contains the records in key order, up to the limit. ``count`` is the total number of
    keys in the range, whatever the limit.
    """

    def __init__(self, kvs: list[bytes], count: int) -> None:
        self.kvs = kvs
        self.count = count


class ReadTooLargeError(Exception):
    """Raised when a range is too large to read at once."""


class StoreSnapshot:
    """A snapshot of the store that contains all revisions below ``bound``.

    It lets a long read proceed in steps while writes continue. ``rev`` is the newest revision at
    that time. The caller must keep a token in ``Store.active_reads`` until the read is finished, so
    that later compactions wait for it.
    """

    def __init__(self, store: StoreReader, rev: Revision, bound: bytes) -> None:
        self.rev = rev
        self.bound = bound
        self._store = store

    def iter_revision_batches(self, key: bytes, end: bytes, size: int) -> Iterator[list[RevKey]]:
        """Iterate over the revisions of a range, in key order.

        Each batch is based on `size` index entries.
        """
        return self._store.index.iter_revision_batches(key, end, self.bound, size)

    def get_known_count(self, key: bytes, end: bytes) -> int | None:
        """Return the number of keys in a range, or None if they would have to be scanned."""
        store = self._store
        if self.bound == rev_lower_bound(store.rev + 1):
            return store.index.count(key, end)
        return store.cached_counts.get((key, end, self.bound))

    def cache_count_after(self, record: bytes, end: bytes, count: int) -> None:
        """Remember that ``count`` keys follow the last record of a page.

        Each page of a list reports how many keys are left, and the index can only count current
        keys. Without this, every page would scan the rest of the list.
        """
        counts, key = self._store.cached_counts, decode_key(record) + b"\0"
        if len(key) + len(end) <= MAX_CACHED_RANGE_BYTES:
            if len(counts) >= MAX_CACHED_COUNTS:
                del counts[next(iter(counts))]
            counts[key, end, self.bound] = count


class StoreReader:
    """Reads keys and their history.

    ``rev`` is the newest revision, which is 1 in an empty store. ``compact_rev`` is the revision of
    the last compaction, and the oldest one that can be read. Invariant: ``compact_rev <= rev``.
    ``max_record_size`` is the size of the largest record that was ever written or read from the
    log, in bytes.
    """

    def __init__(self, backend: BackendReader) -> None:
        self.reader = backend
        self.index = LayeredIndex()
        self.rev = Revision(1)
        self.compact_rev = NO_COMPACTION
        self.max_record_size = 0
        self.cached_counts: dict[tuple[bytes, bytes, bytes], int] = {}
        """The number of keys, by range and `StoreSnapshot.bound`. History never changes."""

    def load_compaction_markers(self) -> tuple[int, int]:
        """Set ``rev`` and ``compact_rev`` from the backend. Return the revisions of the last
        compaction that has finished, and of the last one that was scheduled, or -1."""
        finished, scheduled = (
            self._read_compaction_marker(FINISHED_COMPACT_KEY),
            self._read_compaction_marker(SCHEDULED_COMPACT_KEY),
        )
        # The newest revision may be known only from a marker. The last record may have been a
        # tombstone at the compaction revision, which older versions of etcd delete. As in etcd, an
        # empty store is at revision 1.
        last = main_revision(self.reader.get_last_revision() or b"")
        self.rev = Revision(max(1, last, finished, scheduled))
        self.compact_rev = Revision(finished)
        assert self.compact_rev <= self.rev, (self.compact_rev, self.rev)
        return finished, scheduled

    def _read_compaction_marker(self, name: bytes) -> int:
        """Return the revision in a compaction marker, or -1 if the marker does not exist."""
        value = self.reader.get(Bucket.META, name)
        return -1 if value is None else main_revision(value)

    def read_record(self, rev: RevKey) -> bytes:
        """Return the record of a revision that is in the index."""
        return self.reader.require_revision(rev)

    def read_truncated_kvs(
        self, revs: Sequence[RevKey], max_value_bytes: int
    ) -> list[mvccpb.KeyValue]:
        """Return the key-value pairs of these puts, with at least the first `max_value_bytes` bytes
        of each value.

        Long keys, and the rest of long values, are omitted, so that they need not be decoded.
        """
        records = [
            truncate_record(record, max_value_bytes)
            for record in self.reader.get_revisions_uncached(revs)
        ]
        return list(map(mvccpb.KeyValue.FromString, records))

    def snapshot(self, rev: int = 0) -> StoreSnapshot:
        """Return the store at a revision (0 or less: now), for a read that continues while others
        write.

        Raises errors.FutureRev and errors.Compacted like `range_kvs`.
        """
        return StoreSnapshot(self, self.rev, rev_lower_bound(self._resolve_read_revision(rev) + 1))

    def get(self, key: bytes) -> bytes | None:
        """Return the current record of a key, or None if it does not exist."""
        rev = self.index.current_revision(key)
        return None if rev is None else self.read_record(rev)

    def get_record_size(self, key: bytes) -> int:
        """Return the size of a key's current record in bytes, or 0 if the key does not exist or
        its record is corrupt."""
        rev = self.index.current_revision(key)
        return 0 if rev is None else len(self.reader.get_revision_if_intact(rev) or b"")

    def range_kvs(self, key: bytes, end: bytes, *, limit: int = 0, rev: int = 0) -> RangeResult:
        """Return the records of a range at a revision (0 or less: now), at most `limit` (0 or less:
        all).

        Raises:
            errors.FutureRev: `rev` is higher than the newest revision.
            errors.Compacted: `rev` is lower than the compaction revision.
            ReadTooLargeError: the records have more than `MAX_READ_BYTES` bytes.
        """
        # Most reads request the current value of a single key.
        if not end and rev <= 0:
            rev_key = self.index.current_revision(key)
            kvs = [] if rev_key is None else [self.read_record(rev_key)]
            return RangeResult(kvs, len(kvs))
        main = self._resolve_read_revision(rev)
        if main == self.rev:
            revs = self.index.range(key, end, limit)
            hit_limit = 0 < limit == len(revs)  # otherwise, these are all keys
            count = self.index.count(key, end) if hit_limit else len(revs)
        else:
            revs = self.index.range_at(key, end, main, limit)
            hit_limit = 0 < limit == len(revs)
            count = self.index.count_at(key, end, main) if hit_limit else len(revs)
        return RangeResult(self.read_records(revs), count)

    def count(self, key: bytes, end: bytes, rev: int = 0) -> RangeResult:
        """Like `range_kvs`, but return only the count, without reading any records."""
        main = self._resolve_read_revision(rev)
        if main == self.rev:
            return RangeResult([], self.index.count(key, end))
        return RangeResult([], self.index.count_at(key, end, main))

    def range_descending(self, key: bytes, end: bytes, limit: int) -> RangeResult:
        """Return the current records of the last `limit` keys in a range, in descending key
        order."""
        kvs = self.read_records(self.index.range_descending(key, end, limit))
        return RangeResult(kvs, self.index.count(key, end))

    def iter_revision_batches(
        self, key: bytes, end: bytes, rev: int = 0, size: int = 0
    ) -> Iterator[list[RevKey]]:
        """Iterate over the revisions of a range, in key order.

        Each batch is based on `size` index entries. If `size` is 0, there is only one batch. A
        caller that allows writes between batches must keep a token in ``reads``. Raises
        errors.FutureRev and errors.Compacted like `range_kvs`.
        """
        main = self._resolve_read_revision(rev)
        if size:
            return self.index.iter_revision_batches(key, end, rev_lower_bound(main + 1), size)
        if main == self.rev:
            return iter([self.index.range(key, end)])
        return iter([self.index.range_at(key, end, main)])

    def read_records(self, revs: Sequence[bytes]) -> list[bytes]:
        """Return the records of revisions.

        Raises ReadTooLargeError if they have more than `MAX_READ_BYTES` bytes.
        """
        # If this many copies of the largest record are within the limit, there is no need to check
        # any sizes.
        if len(revs) * self.max_record_size <= MAX_READ_BYTES or len(revs) == 1:
            return self.reader.get_revisions(revs)
        # The store contains a large record, so the result may be too large. Read a few records at a
        # time, and stop once there are too many bytes.
        records: list[bytes] = []
        size, batch_size = 0, max(1, MAX_READ_BYTES // self.max_record_size)
        while len(records) < len(revs):
            batch = self.reader.get_revisions(revs[len(records) : len(records) + batch_size])
            records += batch
            size += sum(map(len, batch))
            if size > MAX_READ_BYTES:
                raise ReadTooLargeError
            # Next, read half as many records as would fit if their average size stayed the same.
            batch_size = max(1, (MAX_READ_BYTES - size) * len(records) // (2 * size))
        return records

    def _resolve_read_revision(self, rev: int) -> int:
        """Return the main revision at which to read if `rev` was requested."""
        if rev > self.rev:
            raise errors.FutureRev
        if rev <= 0:
            return self.rev
        # The compaction revision itself can be read, because a compaction keeps everything that was
        # live then.
        if rev < self.compact_rev:
            raise errors.Compacted
        return rev

    def kv_at(self, key: bytes, rev: int) -> bytes | None:
        """Return the record that a key had at revision `rev`, or None if there was none or it is
        compacted."""
        if rev < self.compact_rev:
            return None
        rev_key = self.index.revision_at(key, rev)
        return None if rev_key is None else self.read_record(rev_key)

    def kv_by_rev(self, rev_key: RevKey) -> bytes | None:
        """Return the record of a revision, or None if a compaction has deleted it."""
        return self.reader.get_revision(rev_key)

    def history(self, first: int, last: int) -> Iterator[KeyChange]:
        """Iterate over the changes from revision first to last (inclusive), in order.

        The last element of each change, the previous revision, is always None. Finish the iteration
        before anything is written, and before the event loop continues.
        """
        # This sorts after all revisions of the transaction before ``first``.
        previous = rev_lower_bound(first - 1) + b"\xff" if first > 0 else b""
        for rev, record in self.iter_records_after(previous, last, self.compact_rev):
            yield RevKey(rev), decode_key(record), record, None

    def iter_records_after(
        self, previous: bytes, last: int, compact_rev: int
    ) -> Iterator[KeyValuePair]:
        """Iterate over the records after the revision ``previous``, up to the main revision
        ``last``. Raises CorruptDatabaseError if any are missing that are newer than
        ``compact_rev``."""
        start = previous + b"\0" if previous else b""
        for item in self.reader.scan(Bucket.KEY, start, rev_lower_bound(last + 1)):
            if not is_valid_next_revision(previous, item[0], compact_rev):
                raise self.reader.report_corruption(
                    f"records are missing before revision {main_revision(item[0])}"
                )
            previous = item[0]
            yield item
        if max(main_revision(previous), compact_rev, 1) < min(last, self.rev):
            raise self.reader.report_corruption(
                f"records are missing after revision {main_revision(previous)}"
            )
