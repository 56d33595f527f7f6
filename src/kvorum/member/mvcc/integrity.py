"""Checks that a store's records are complete, and that its index describes exactly these records.

An outdated page has valid checksums, but leaves a gap in the revisions, or makes the index and the
records contradict each other. The checks are generators that yield after each step. In between, the
store may be written to, compacted or refreshed.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final
from zlib import crc32

from kvorum.common.types import RevKey
from kvorum.member.backend.reading import BackendReader
from kvorum.member.mvcc.index import TO_THE_END, Mismatch
from kvorum.member.mvcc.kv import key_of, lease_of
from kvorum.member.mvcc.reading import StoreReader
from kvorum.member.mvcc.revision import follows, main_of

STEP_ROWS: Final = 1000


def damaged_records(reader: BackendReader) -> Iterator[list[bytes]]:
    """Yield the revisions whose records have wrong checksums. This needs no index. Raises
    CorruptError."""
    for revs in _committed_revisions(reader):
        yield [rev for rev in revs if reader.is_damaged(rev)]


def damaged_revisions(reader: BackendReader) -> list[bytes]:
    """Return all results of `damaged_records` at once."""
    return [rev for revisions in damaged_records(reader) for rev in revisions]


def content_checksum(store: StoreReader) -> int:
    """Return a checksum of all records that a client can read, at any revision. It does not depend
    on how far a compaction has come. This blocks. Raises CorruptError, CorruptRecord."""
    oldest, checksum = max(store.compact_rev, 1), 0
    for revs in store.slices(b"\0", TO_THE_END, oldest, STEP_ROWS):
        for rev in revs:
            checksum = crc32(store.reader.load_revisions([rev])[0], checksum)
    for _, _, record, _ in store.history(oldest + 1, store.rev):
        checksum = crc32(record, checksum)
    return checksum


def _committed_revisions(reader: BackendReader) -> Iterator[list[bytes]]:
    """Yield the revisions in steps, up to the newest one at the start."""
    start, last = b"", reader.last_revision() or b""
    while start <= last and (revs := reader.committed_revisions(start, STEP_ROWS)):
        if revs[-1] < start:
            raise reader.broken("its records are out of order")
        yield revs
        start = revs[-1] + b"\0"


def check_store(store: StoreReader) -> Iterator[None]:
    """Check everything except the checksums of records. Damaged records are reported and skipped.

    Raises:
        CorruptError: the database is damaged.
        Mismatch, DamagedFile: the index is wrong, or the database has lost a compacted record.
    """
    store.reader.check_totals()
    yield
    try:
        yield from _check_records(store)
        yield from _check_keys(store)
        yield from _check_leases(store)
    except AssertionError as error:
        raise Mismatch("the history of a key is out of order in the index") from error


def _check_records(store: StoreReader) -> Iterator[None]:
    """Check that no record is missing, and that the index has each of them."""
    previous = b""
    for revs in _committed_revisions(store.reader):
        for rev in revs:
            if not follows(previous, rev, store.compact_rev):
                raise store.reader.broken(f"records are missing before revision {main_of(rev)}")
            previous = rev
            if store.index.stored is not None:
                _check_record(store, RevKey(rev))
        yield


def _check_record(store: StoreReader, rev: RevKey) -> None:
    record = store.reader.intact_revision(rev)
    if record is None:  # it is damaged, or a compaction has just deleted it
        return
    key, index = key_of(record), store.index
    if not index.knows(key, rev, store.compact_rev):
        raise Mismatch(f"the index lacks revision {main_of(rev)}")
    if main_of(rev) > store.compact_rev and (previous := index.previous(rev)) is not None:
        _record_of(store, key, previous)


def _check_keys(store: StoreReader) -> Iterator[None]:
    """Check that each live key has its record and its lease, and is counted."""
    start = b""
    while store.index.stored is not None and (pairs := store.index.next_keys(start, STEP_ROWS)):
        for key, rev in pairs:
            record = _record_of(store, key, rev)
            if record is not None and lease_of(record) != store.index.lease_of(key):
                raise Mismatch(f"the index has the wrong lease for revision {main_of(rev)}")
        end = pairs[-1][0] + b"\0"
        # An end of one zero byte would mean no end at all.
        if len(end) > 1 and store.index.count(start, end) != len(pairs):
            raise Mismatch("the index has the wrong number of keys in a range")
        start = end
        yield


def _check_leases(store: StoreReader) -> Iterator[None]:
    """Check that no lease would delete a key that is not attached to it."""
    start: bytes | None = b""
    while start is not None and (stored := store.index.stored) is not None:
        pairs, start = stored.attachments(start, STEP_ROWS)
        for lease, key in pairs:
            is_current = store.index.lease_of(key) == lease
            if stored.lease_of(key) != lease or (is_current and store.index.live(key) is None):
                raise Mismatch("the index attaches a key to the wrong lease")
        yield


def _record_of(store: StoreReader, key: bytes, rev: RevKey) -> bytes | None:
    """Return the record that the index lists for a key, or None if it is damaged."""
    record = store.reader.intact_revision(rev)
    if not (store.reader.is_damaged(rev) if record is None else key_of(record) == key):
        raise Mismatch(f"revision {main_of(rev)} is in the index, but its record is not")
    return record
