"""The part of deleting keys that changes nothing, and can therefore be done ahead of time.

All keys of a delete get the same revision, so no other write can be applied in between. But most of
the work is finding the keys and encoding their tombstones, which does not depend on that revision.
"""

from __future__ import annotations

from bisect import bisect_right
from itertools import compress

from kvorum.member.backend import KEY_LIMIT
from kvorum.member.mvcc.keyindex import KeyIndex, deleted_suffix, is_dead, is_leased, revision
from kvorum.member.mvcc.kv import tombstone_head

Bounds = tuple[bytes, bytes | None]
"""The keys from the first one up to, but excluding, the second one. None means no upper bound."""


class DeleteBatch:
    """The live ones of some keys, with what is needed to delete them. It is valid until one of the
    keys is written. All lists except ``leased`` and ``long`` have one item per key."""

    def __init__(self, keys: list[bytes], entries: list[KeyIndex]) -> None:
        are_live = [not is_dead(entry) for entry in entries]
        if not all(are_live):
            keys, entries = list(compress(keys, are_live)), list(compress(entries, are_live))
        heads = {size: tombstone_head(size) for size in {len(key) for key in keys}}
        self.keys = keys
        self.entries = entries
        self.newest = max(entries) if entries else b""
        self.records = [heads[len(key)] + key for key in keys]
        self.revisions = [revision(entry) for entry in entries]
        self.suffixes = [deleted_suffix(entry) for entry in entries]
        self.leased = [keys[at] for at in range(len(keys)) if is_leased(entries[at])]
        self.long = [key for key in keys if len(key) >= KEY_LIMIT or not key]


class DeletePlan:
    """The ``batches`` of a range, in key order. Together with ``unread``, they always cover the
    whole range exactly once."""

    def __init__(self, start: bytes, end: bytes | None) -> None:
        self.unread: list[Bounds] = [(start, end)]
        self.batches: list[DeleteBatch] = []
        self._starts: list[bytes] = []
        self._ends: list[bytes | None] = []

    def add(self, batch: DeleteBatch, rest: bytes | None) -> None:
        """Add the keys of ``unread[-1]`` that are below ``rest``, or with None, all of them."""
        start, end = self.unread.pop()
        if rest is not None and rest != end:
            self.unread.append((rest, end))
            end = rest
        at = bisect_right(self._starts, start)
        self._starts.insert(at, start)
        self._ends.insert(at, end)
        self.batches.insert(at, batch)

    def invalidate(self, first: bytes, last: bytes) -> None:
        """Drop the batches that cover any key from ``first`` to ``last``, inclusive."""
        for at in range(bisect_right(self._starts, last) - 1, -1, -1):
            end = self._ends[at]
            if end is not None and end <= first:
                break
            # Read last, because a key that was just written is likely to be written again.
            self.unread.insert(0, (self._starts.pop(at), self._ends.pop(at)))
            del self.batches[at]
