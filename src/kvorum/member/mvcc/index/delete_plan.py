"""The part of deleting keys that changes nothing, and can therefore be done ahead of time.

All keys of a delete get the same revision, so no other write can be applied in between. But most of
the work is finding the keys and encoding their tombstones, which does not depend on that revision.
"""

from __future__ import annotations

from bisect import bisect_right
from itertools import compress

from kvorum.member.backend import LMDB_MAX_KEY_BYTES
from kvorum.member.mvcc.index.key_index import (
    KeyIndex,
    encode_tombstone_suffix,
    entry_revision,
    has_lease,
    is_deleted_entry,
)
from kvorum.member.mvcc.kv_codec import encode_tombstone_prefix

KeyRange = tuple[bytes, bytes | None]
"""The keys from the first one up to, but excluding, the second one. None means no upper bound."""


class RangeDeleteBatch:
    """The live keys among those given, with the data needed to delete them. The batch is valid
    until one of the keys is written. All lists except ``leased_keys`` and ``long_keys`` have one
    item per key."""

    def __init__(self, keys: list[bytes], entries: list[KeyIndex]) -> None:
        are_live = [not is_deleted_entry(entry) for entry in entries]
        if not all(are_live):
            keys, entries = list(compress(keys, are_live)), list(compress(entries, are_live))
        prefixes = {size: encode_tombstone_prefix(size) for size in {len(key) for key in keys}}
        self.keys = keys
        self.entries = entries
        self.newest_entry = max(entries) if entries else b""
        self.records = [prefixes[len(key)] + key for key in keys]
        self.revisions = [entry_revision(entry) for entry in entries]
        self.suffixes = [encode_tombstone_suffix(entry) for entry in entries]
        self.leased_keys = [keys[i] for i in range(len(keys)) if has_lease(entries[i])]
        self.long_keys = [key for key in keys if len(key) >= LMDB_MAX_KEY_BYTES or not key]


class RangeDeletePlan:
    """The ``batches`` of a range, in key order. Together with ``unread_ranges``, they always cover
    the whole range exactly once."""

    def __init__(self, start: bytes, end: bytes | None) -> None:
        self.unread_ranges: list[KeyRange] = [(start, end)]
        self.batches: list[RangeDeleteBatch] = []
        self._starts: list[bytes] = []
        self._ends: list[bytes | None] = []

    def add_batch(self, batch: RangeDeleteBatch, next_key: bytes | None) -> None:
        """Add the batch for the keys of ``unread_ranges[-1]`` below ``next_key``, or for all of
        them if ``next_key`` is None."""
        start, end = self.unread_ranges.pop()
        if next_key is not None and next_key != end:
            self.unread_ranges.append((next_key, end))
            end = next_key
        i = bisect_right(self._starts, start)
        self._starts.insert(i, start)
        self._ends.insert(i, end)
        self.batches.insert(i, batch)

    def invalidate_range(self, first: bytes, last: bytes) -> None:
        """Drop the batches that cover any key from ``first`` to ``last``, inclusive."""
        for i in range(bisect_right(self._starts, last) - 1, -1, -1):
            end = self._ends[i]
            if end is not None and end <= first:
                break
            # Read last, because a key that was just written is likely to be written again.
            self.unread_ranges.insert(0, (self._starts.pop(i), self._ends.pop(i)))
            del self.batches[i]
