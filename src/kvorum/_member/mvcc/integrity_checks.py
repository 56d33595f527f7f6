"""Checks that a store's records are complete, and that its index describes exactly these records.

An outdated page has valid checksums, but leaves a gap in the revisions, or makes the index and the
records contradict each other. The checks are generators that yield after each step. In between, the
store may be written to, compacted or refreshed.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from itertools import chain
from typing import Final

from kvorum._common.step_timer import StepTimer
from kvorum._common.types import RevKey
from kvorum._member.backend.reader import BackendReader
from kvorum._member.mvcc.index.layered_index import IndexMismatchError
from kvorum._member.mvcc.kv_codec import decode_key, decode_lease_id
from kvorum._member.mvcc.revision import is_valid_next_revision, main_revision
from kvorum._member.mvcc.store_reader import BYTES_PER_STEP, StoreReader

ROWS_PER_STEP: Final = 1000
MAX_SEEN_RECORDS: Final = 6_000_000
"""Limits `_SeenRecords` to about 60 MB."""


def iter_corrupt_revisions(reader: BackendReader) -> Iterator[list[bytes]]:
    """Yield the revisions whose records have wrong checksums. This needs no index. Raises
    CorruptDatabaseError."""
    for revs in _iter_committed_revisions(reader):
        yield [rev for rev in revs if reader.is_record_corrupt(rev)]


def list_corrupt_revisions(reader: BackendReader) -> list[bytes]:
    """Return all results of `iter_corrupt_revisions` at once."""
    return [rev for revisions in iter_corrupt_revisions(reader) for rev in revisions]


def _iter_committed_revisions(reader: BackendReader) -> Iterator[list[bytes]]:
    """Yield the revisions in steps, up to the newest one at the start, for a caller that reads
    their records."""
    start, last = b"", reader.get_last_revision() or b""
    readahead = reader.start_readahead()
    while start <= last and (revs := _list_step(reader, start)):
        if revs[-1] < start:
            raise reader.report_corruption("its records are out of order")
        readahead.advance(revs[0])
        yield revs
        start = revs[-1] + b"\0"


def _list_step(reader: BackendReader, start: bytes) -> list[bytes]:
    revs: list[bytes] = []
    size = 0
    for rev in reader.iter_committed_revisions(start):
        revs.append(rev)
        size += reader.get_stored_size(rev) or 0
        if len(revs) == ROWS_PER_STEP or size >= BYTES_PER_STEP:
            break
    return revs


class _SeenRecords:
    """Remembers the key of each record that a check has read, in eight bytes.

    The index refers to records in no particular order. Reading them again would take a disk
    operation for each, which is only done for the few that are not found here.
    """

    def __init__(self) -> None:
        self._buckets: defaultdict[bytes, bytearray] = defaultdict(bytearray)
        self._count = 0

    def add(self, rev: bytes, key: bytes) -> None:
        if self._count < MAX_SEEN_RECORDS:
            digest = _hash_record(rev, key)
            self._buckets[digest[:2]] += digest
            self._count += 1

    def has(self, rev: bytes, key: bytes) -> bool:
        digest = _hash_record(rev, key)
        return digest in self._buckets.get(digest[:2], b"")


def _hash_record(rev: bytes, key: bytes) -> bytes:
    return hash(rev + key).to_bytes(8, "little", signed=True)


def check_store_integrity(store: StoreReader) -> Iterator[list[bytes]]:
    """Check a store in one pass through its records, and one through its index. Each step yields
    the revisions that it has passed, if any. Corrupt records are reported and skipped.

    Raises:
        CorruptDatabaseError: the database is corrupt.
        Mismatch, CorruptIndexFileError: the index is wrong, or the database has lost a compacted
        record.
    """
    store.reader.verify_bucket_checksums()
    yield []
    seen = _SeenRecords()
    try:
        yield from _check_records_complete(store, seen)
        for _ in chain(_check_live_keys(store, seen), _check_lease_attachments(store)):
            yield []
    except AssertionError as error:
        raise IndexMismatchError("the history of a key is out of order in the index") from error


def _check_records_complete(store: StoreReader, seen: _SeenRecords) -> Iterator[list[bytes]]:
    """Check that no record is missing, and that the index has each of them."""
    previous = b""
    for revs in _iter_committed_revisions(store.reader):
        timer, first = StepTimer(), 0
        for position, rev in enumerate(revs):
            if position > first and timer.is_over():
                yield revs[first:position]
                timer, first = StepTimer(), position
            if not is_valid_next_revision(previous, rev, store.compact_rev):
                raise store.reader.report_corruption(
                    f"records are missing before revision {main_revision(rev)}"
                )
            previous = rev
            if store.index.disk is not None:
                _check_record_indexed(store, RevKey(rev), seen)
        yield revs[first:]


def _check_record_indexed(store: StoreReader, rev: RevKey, seen: _SeenRecords) -> None:
    record = store.reader.get_revision_if_intact(rev)
    if record is None:  # it is corrupt, or a compaction has just deleted it
        return
    key, index = decode_key(record), store.index
    if not index.accounts_for_revision(key, rev, store.compact_rev):
        raise IndexMismatchError(f"the index lacks revision {main_revision(rev)}")
    if index.current_revision(key) == rev:
        _check_lease(store, key, rev, record)
    if main_revision(rev) > store.compact_rev:
        previous = index.previous_revision(rev)
        if previous is not None and not seen.has(previous, key):
            _read_indexed_record(store, key, previous)
    seen.add(rev, key)


def _check_lease(store: StoreReader, key: bytes, rev: RevKey, record: bytes | None) -> None:
    if record is not None and decode_lease_id(record) != store.index.get_lease_id(key):
        raise IndexMismatchError(f"the index has the wrong lease for revision {main_revision(rev)}")


def _check_live_keys(store: StoreReader, seen: _SeenRecords) -> Iterator[None]:
    """Check that each live key has its record and its lease, and is counted."""
    start = b""
    while store.index.disk is not None and (
        pairs := store.index.next_live_keys(start, ROWS_PER_STEP)
    ):
        timer = StepTimer()
        for count, (key, rev) in enumerate(pairs, 1):
            if not seen.has(rev, key):
                _check_lease(store, key, rev, _read_indexed_record(store, key, rev))
                if timer.is_over():
                    pairs = pairs[:count]
                    break
        end = pairs[-1][0] + b"\0"
        # An end of one zero byte would mean no end at all.
        if len(end) > 1 and store.index.count(start, end) != len(pairs):
            raise IndexMismatchError("the index has the wrong number of keys in a range")
        start = end
        yield


def _check_lease_attachments(store: StoreReader) -> Iterator[None]:
    """Check that no lease would delete a key that is not attached to it."""
    start: bytes | None = b""
    while start is not None and (disk := store.index.disk) is not None:
        pairs, start = disk.read_lease_attachments(start, ROWS_PER_STEP)
        for lease, key in pairs:
            is_current = store.index.get_lease_id(key) == lease
            if disk.get_lease_id(key) != lease or (
                is_current and store.index.current_revision(key) is None
            ):
                raise IndexMismatchError("the index attaches a key to the wrong lease")
        yield


def _read_indexed_record(store: StoreReader, key: bytes, rev: RevKey) -> bytes | None:
    """Return the record that the index lists for a key, or None if it is corrupt."""
    record = store.reader.get_revision_if_intact(rev)
    if not (store.reader.is_record_corrupt(rev) if record is None else decode_key(record) == key):
        raise IndexMismatchError(
            f"revision {main_revision(rev)} is in the index, but its record is not"
        )
    return record
