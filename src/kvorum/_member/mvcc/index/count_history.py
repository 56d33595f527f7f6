"""The most recent creations and deletions of keys.

The index can count only the keys that exist now. Undoing these changes gives the count at an
earlier revision, which every page of a list reports. Updates of existing keys do not matter.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from typing import Final

from kvorum._common.types import RevKey
from kvorum._member.mvcc.revision import is_tombstone

MAX_HISTORY_BYTES: Final = 8 << 20
"""Enough for 40,000 changes of ordinary keys. Going through all of them takes about 2 ms."""
UNDONE_CHANGES_PER_KEY: Final = 10
"""Going through this many changes takes as long as scanning one key."""
_CHANGE_OVERHEAD_BYTES: Final = 130
"""The memory for a change without the bytes of its key."""


class CountHistory:
    """All creations and deletions after the revision ``after``, which advances as memory
    requires."""

    def __init__(self, after: bytes) -> None:
        self._after = after
        self._revs: list[RevKey] = []
        self._keys: list[bytes] = []
        self._bytes = 0

    def add(self, rev: RevKey, key: bytes) -> None:
        """Record the newest change. It is a deletion if ``rev`` is a tombstone."""
        self._revs.append(rev)
        self._keys.append(key)
        self._grow(len(key) + _CHANGE_OVERHEAD_BYTES)

    def extend(self, revs: list[RevKey], keys: list[bytes]) -> None:
        """Like `add`, for several changes."""
        self._revs += revs
        self._keys += keys
        self._grow(sum(map(len, keys)) + len(keys) * _CHANGE_OVERHEAD_BYTES)

    def _grow(self, size: int) -> None:
        self._bytes += size
        while self._bytes > MAX_HISTORY_BYTES:
            self.discard_through(self._revs[len(self._revs) // 8])

    def discard_through(self, rev: bytes) -> None:
        """Forget the changes up to a revision, inclusive."""
        count = bisect_right(self._revs, rev)
        self._bytes -= sum(map(len, self._keys[:count])) + count * _CHANGE_OVERHEAD_BYTES
        del self._revs[:count], self._keys[:count]
        self._after = max(self._after, rev)

    def count_change(
        self, start: bytes, end: bytes | None, bound: bytes, max_changes: int
    ) -> int | None:
        """Return by how much the number of keys in a range has grown from the revision ``bound``
        on. Return None if that is forgotten, or takes more than ``max_changes`` to find out."""
        revs, keys = self._revs, self._keys
        first = bisect_left(revs, bound)
        if bound <= self._after or len(revs) - first > max_changes:
            return None
        change = 0
        for i in range(first, len(revs)):
            if _is_in_range(keys[i], start, end):
                change += -1 if is_tombstone(revs[i]) else 1
        return change

    def list_changes(
        self, start: bytes, end: bytes | None, bounds: tuple[bytes, bytes], max_changes: int
    ) -> list[tuple[RevKey, bytes]] | None:
        """Return the revisions and keys of a range's changes, from the first of the ``bounds`` to
        just before the second. Return None in the same cases as `count_change`."""
        revs, keys = self._revs, self._keys
        first, stop = bisect_left(revs, bounds[0]), bisect_left(revs, bounds[1])
        if bounds[0] <= self._after or stop - first > max_changes:
            return None
        return [(revs[i], keys[i]) for i in range(first, stop) if _is_in_range(keys[i], start, end)]


def _is_in_range(key: bytes, start: bytes, end: bytes | None) -> bool:
    return key >= start and (end is None or key < end)
