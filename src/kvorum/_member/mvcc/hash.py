"""HashKV: a checksum of all revisions up to a given one, to compare the data of members.

It is the same on all members, however many compacted revisions each of them has already deleted.

The checksum covers the records up to the requested revision, in revision order. Of the records up
to the compaction revision, it includes only those that a compaction at the requested revision would
keep. For example, suppose that a key was put at revisions 2, 3 and 5, and that there was a
compaction at 3. HashKV at 4 covers revision 3. HashKV at 5 covers only 5, although 3 is still
stored.

A tombstone at the compaction revision does not count, because older versions of etcd delete it and
newer ones keep it. If no keys would be kept at all, everything counts that the last compaction has
left. This is a quirk of etcd, and all members must agree.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import NamedTuple

import google_crc32c

from kvorum._common.types import KeyValuePair
from kvorum._member.backend import (
    Bucket,
    RevisionSorter,
    SortedRevisionReader,
)
from kvorum._member.backend.hash import HASH_CHUNK_PAIRS, extend_crc, iter_throttled
from kvorum._member.backend.read_view import DatabaseView
from kvorum._member.mvcc.revision import is_tombstone, main_revision, rev_lower_bound


class KeyValueHash(NamedTuple):
    """The CRC-32C of the revisions up to ``rev``.

    ``compact_rev`` is the revision of the last compaction when the hash was computed, or -1 if
    there was none.
    """

    hash: int
    compact_rev: int
    rev: int


class HashRevisionScope(NamedTuple):
    """What a hash at revision ``rev`` must cover.

    Of the revisions up to ``compact_rev``, those in ``superseded`` do not count, because a
    compaction at ``rev`` would delete them. This includes such tombstones. If ``superseded`` is
    None, all revisions count.
    """

    rev: int
    compact_rev: int
    superseded: RevisionSorter | None = None


ChunkThrottle = Callable[[Iterable[list[KeyValuePair]]], Iterable[list[KeyValuePair]]]


def hash_records(
    view: DatabaseView, spec: HashRevisionScope, throttle: ChunkThrottle = iter_throttled
) -> KeyValueHash:
    """Compute the hash that ``spec`` describes. Call this in a thread.

    The view must contain everything up to ``spec.rev``. ``throttle`` lets other threads run between
    chunks.
    """
    assert spec.compact_rev <= spec.rev, (spec.compact_rev, spec.rev)
    # As in etcd, the hash starts with the name of the bucket.
    crc = int(google_crc32c.value(Bucket.KEY.encode()))
    # Compactions delete records only below this revision, and may not have deleted all of them yet.
    compact_bound = rev_lower_bound(spec.compact_rev + 1)
    superseded = None if spec.superseded is None else SortedRevisionReader(spec.superseded)
    for chunk in throttle(view.chunks(Bucket.KEY, HASH_CHUNK_PAIRS, b"", compact_bound)):
        crc = extend_crc(crc, _select_records_to_hash(chunk, superseded, spec.compact_rev))
    for chunk in throttle(
        view.chunks(Bucket.KEY, HASH_CHUNK_PAIRS, compact_bound, rev_lower_bound(spec.rev + 1))
    ):
        crc = extend_crc(crc, chunk)
    return KeyValueHash(crc, spec.compact_rev, spec.rev)


def _select_records_to_hash(
    chunk: list[KeyValuePair], superseded: SortedRevisionReader | None, compact_rev: int
) -> list[KeyValuePair]:
    """Return the records up to the compaction revision that count for a hash.

    All of these records must be passed to this function, in order.
    """
    if superseded is not None:
        deleted = set(superseded.take_below(chunk[-1][0] + b"\0"))
        chunk = [item for item in chunk if item[0] not in deleted] if deleted else chunk
    if not chunk or main_revision(chunk[-1][0]) < compact_rev:
        return chunk
    # Whether etcd deletes tombstones at the compaction revision depends on its version.
    return [
        item
        for item in chunk
        if not (is_tombstone(item[0]) and main_revision(item[0]) == compact_rev)
    ]
