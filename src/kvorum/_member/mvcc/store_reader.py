"""The read-only part of the store, which can run in any process: see `BackendReader`.

Values that are not in memory are read from LMDB's memory map, which waits for the disk if they are
not in the page cache. So long reads take steps: see `StepTimer`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from kvorum._common import errors
from kvorum._common.types import KeyValuePair, Revision, RevKey
from kvorum._member.backend import Bucket
from kvorum._member.backend.reader import BackendReader
from kvorum._member.mvcc.index.key_index import KeyIndex
from kvorum._member.mvcc.index.layered_index import IndexRows, LayeredIndex
from kvorum._member.mvcc.kv_codec import decode_key
from kvorum._member.mvcc.revision import (
    FINISHED_COMPACT_KEY,
    SCHEDULED_COMPACT_KEY,
    is_valid_next_revision,
    main_revision,
    rev_lower_bound,
)

KeyChange = tuple[RevKey, bytes, bytes, RevKey | None]
"""A change of one key: (revision, key, record, previous live revision or None).

The record of a delete contains only the key.
"""

BYTES_PER_STEP: Final = 1 << 20
"""How many bytes of records are read or deleted without a pause. This takes a millisecond or
two."""
MAX_CACHED_COUNTS: Final = 1024
MAX_CACHED_RANGE_BYTES: Final = 2048
"""Limits of `StoreReader.cached_counts`: its entries, and the size of a range's two keys."""
NO_COMPACTION: Final = Revision(-1)
"""The ``compact_rev`` of a store that was never compacted."""


def split_by_size(pages: Iterable[IndexRows]) -> Iterator[IndexRows]:
    """Split pages whose keys are very long, so that none has much more than `BYTES_PER_STEP`."""
    for keys, entries in pages:
        start = size = 0
        for i, key in enumerate(keys):
            if size >= BYTES_PER_STEP:
                yield keys[start:i], entries[start:i]
                start, size = i, 0
            size += len(key)
        yield (keys[start:], entries[start:]) if start else (keys, entries)


class BulkDelete:
    """The part of a large delete that is not reported as a `KeyChange` for each key.

    It has deleted ``count`` keys from ``first_key`` to ``last_key``, inclusive, at revision
    ``main``. ``checksum`` is the sum of the CRC-32C of their records.
    """

    def __init__(self, main: int, first_key: bytes) -> None:
        self.main = main
        self.first_key = self.last_key = first_key
        self.count = 0
        self.checksum = 0


class StoreSnapshot:
    """A snapshot of the store that contains all revisions below ``bound``.

    It lets a long read proceed in steps while writes continue. ``rev`` is the newest revision at
    that time. The caller must keep a token in ``Store.active_reads`` until the read is finished, so
    that later compactions wait for it.
    """

    def __init__(self, store: StoreReader, rev: Revision, bound: bytes) -> None:
        self.rev = rev
        self.bound = bound
        self.store = store

    def at_revision(self, rev: int) -> StoreSnapshot:
        """Return an older snapshot, or this one if ``rev`` is 0 or less. Raises errors.FutureRev
        and errors.Compacted."""
        if rev > self.rev:
            raise errors.FutureRev
        return self.store.snapshot(rev) if rev > 0 else self

    def find_entry(self, key: bytes) -> KeyIndex | None:
        """Return the index entry of a key, or None if it does not exist."""
        return self.store.index.live_entry_before(key, self.bound)

    def iter_batches(
        self, key: bytes, end: bytes, first_size: int = 0, *, reverse: bool = False
    ) -> Iterator[IndexRows]:
        """See `LayeredIndex.iter_batches`."""
        return self.store.index.iter_batches(key, end, self.bound, first_size, reverse=reverse)

    def get_known_count(self, key: bytes, end: bytes) -> int | None:
        """Return the number of keys in a range, or None if they would have to be scanned."""
        count = self.store.index.count_before(key, end, self.bound)
        return self.store.cached_counts.get((key, end, self.bound)) if count is None else count

    def skip_deleted(self, key: bytes, end: bytes) -> bytes:
        """Return where a scan can start without missing a key. The keys that a queue has passed
        stay in the index for a while, and each read of its head would go through all of them."""
        start = self.store.scan_starts.get((key, end))
        return start if start is not None and self.get_known_count(key, start) == 0 else key

    def note_deleted(self, key: bytes, end: bytes, last_deleted: bytes) -> None:
        """Remember that a range begins with deleted keys."""
        starts = self.store.scan_starts
        if len(key) + len(end) + len(last_deleted) <= MAX_CACHED_RANGE_BYTES:
            if len(starts) >= MAX_CACHED_COUNTS and (key, end) not in starts:
                del starts[next(iter(starts))]
            starts[key, end] = last_deleted + b"\0"

    def cache_count(self, key: bytes, end: bytes, count: int) -> None:
        """Remember the count for the next page of a list. If the list's revision is older than the
        index's `CountHistory`, every page would otherwise scan the rest of the list."""
        counts = self.store.cached_counts
        if len(key) + len(end) <= MAX_CACHED_RANGE_BYTES:
            if len(counts) >= MAX_CACHED_COUNTS:
                del counts[next(iter(counts))]
            counts[key, end, self.bound] = count


class StoreReader:
    """Reads keys and their history.

    ``rev`` is the newest revision, which is 1 in an empty store. ``compact_rev`` is the revision of
    the last compaction, and the oldest one that can be read. Invariant: ``compact_rev <= rev``.

    While ``in_write_txn`` is set, the index and the backend may contain a part of the next
    revision. No method of this class shows it.
    """

    def __init__(self, backend: BackendReader) -> None:
        self.reader = backend
        self.index = LayeredIndex()
        self.rev = Revision(1)
        self.compact_rev = NO_COMPACTION
        self.intact_rev = NO_COMPACTION
        """The revision from which no history has been deleted. It follows ``compact_rev`` when the
        compaction starts to delete."""
        self.in_write_txn = False
        self.cached_counts: dict[tuple[bytes, bytes, bytes], int] = {}
        """The number of keys, by range and `StoreSnapshot.bound`. History never changes."""
        self.scan_starts: dict[tuple[bytes, bytes], bytes] = {}
        """Hints for `StoreSnapshot.skip_deleted`, by range. They may be wrong."""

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
        self.intact_rev = Revision(max(finished, scheduled))
        assert self.compact_rev <= self.rev, (self.compact_rev, self.rev)
        return finished, scheduled

    def _read_compaction_marker(self, name: bytes) -> int:
        """Return the revision in a compaction marker, or -1 if the marker does not exist."""
        value = self.reader.get(Bucket.META, name)
        return -1 if value is None else main_revision(value)

    def read_record(self, rev: RevKey) -> bytes:
        """Return the record of a revision that is in the index."""
        return self.reader.require_revision(rev)

    def snapshot(self, rev: int = 0) -> StoreSnapshot:
        """Return the store at a revision (0 or less: now), for a read that continues while others
        write.

        Raises:
            errors.FutureRev: `rev` is higher than the newest revision.
            errors.Compacted: `rev` is lower than the compaction revision.
        """
        return StoreSnapshot(self, self.rev, rev_lower_bound(self._resolve_read_revision(rev) + 1))

    def get(self, key: bytes, rev: int = 0) -> bytes | None:
        """Return the record of a key at a revision (0 or less: now), or None if it did not exist.
        Raises the same errors as `snapshot`."""
        if rev <= 0 and not self.in_write_txn:
            rev_key = self.index.current_revision(key)
        else:
            rev_key = self.index.revision_at(key, self._resolve_read_revision(rev))
        return None if rev_key is None else self.reader.require_revision(rev_key, cached=True)

    def read_records(self, revs: Sequence[bytes], *, cached: bool = False) -> list[bytes]:
        """Return the records of as many of these revisions as can be read in one step, and at least
        the first. See `BackendReader.get_revisions`."""
        return self.reader.get_revisions(revs, BYTES_PER_STEP, cached=cached)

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
        """Return the record that a key had at revision `rev`, or None if there was none or it may
        have been deleted."""
        if rev < self.intact_rev:
            return None
        rev_key = self.index.revision_at(key, rev)
        return None if rev_key is None else self.read_record(rev_key)

    def kv_by_rev(self, rev_key: RevKey) -> bytes | None:
        """Return the record of a revision, or None if a compaction has deleted it."""
        return self.reader.get_revision(rev_key)

    def history(self, first: int, last: int, after: bytes = b"") -> Iterator[KeyChange]:
        """Iterate over the changes from revision first to last (inclusive), in order. ``after``
        continues an iteration after that change.

        The last element of each change, the previous revision, is always None. Finish the iteration
        before anything is written, and before the event loop continues.
        """
        # This sorts after all revisions of the transaction before ``first``.
        previous = after or (rev_lower_bound(first - 1) + b"\xff" if first > 0 else b"")
        for rev, record in self.iter_records_after(previous, last, self.intact_rev):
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
