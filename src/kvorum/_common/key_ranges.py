"""Sets of keys that are specified as ranges."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from typing import Final

KeyRange = tuple[bytes, bytes]
"""A key and a range end, as in a request."""
# In etcd's requests, this range starts at the first key and has no end.
ALL_KEYS: Final = (b"\0", b"\0")


class KeyRangeSet:
    """A set of keys, stored as sorted, disjoint ranges.

    If the end of a range is None, it has no upper limit. Lookups take logarithmic time, however the
    ranges were added, so that no request can make its own check expensive.
    """

    def __init__(self) -> None:
        self._starts: list[bytes] = []
        self._ends: list[bytes] = []
        self._unbounded_start: bytes | None = None
        """The first key of the range without an upper limit, or None if there is no such range."""

    def add(self, start: bytes, end: bytes | None) -> None:
        """Add all keys from ``start`` up to, but not including, ``end``.

        If the end is not after the start, there are none.
        """
        if end is None:
            if self._unbounded_start is None or start < self._unbounded_start:
                self._unbounded_start = start
            return
        if start >= end:
            return
        # The ranges from ``low`` up to, but not including, ``high`` overlap or touch the new one,
        # and are merged with it.
        low = bisect_left(self._ends, start)
        high = bisect_right(self._starts, end)
        if low < high:
            start = min(start, self._starts[low])
            end = max(end, self._ends[high - 1])
        self._starts[low:high] = [start]
        self._ends[low:high] = [end]

    def update(self, other: KeyRangeSet) -> None:
        """Add all keys of another set."""
        # Inserting the ranges one by one would move all later ones each time.
        starts: list[bytes] = []
        ends: list[bytes] = []
        copied = 0
        for i, start in enumerate(other._starts):
            end = other._ends[i]
            low = max(copied, bisect_left(self._ends, start))
            high = max(copied, bisect_right(self._starts, end))
            starts += self._starts[copied:low]
            ends += self._ends[copied:low]
            if low < high:
                start, end = min(start, self._starts[low]), max(end, self._ends[high - 1])
            if ends and start <= ends[-1]:
                ends[-1] = max(ends[-1], end)
            else:
                starts.append(start)
                ends.append(end)
            copied = high
        if starts:
            self._starts, self._ends = starts + self._starts[copied:], ends + self._ends[copied:]
        if other._unbounded_start is not None:
            self.add(other._unbounded_start, None)

    def discard(self, key: bytes) -> None:
        """Remove one key from a range that has an upper limit."""
        i = bisect_right(self._starts, key) - 1
        if i >= 0 and key < self._ends[i]:
            start, end = self._starts.pop(i), self._ends.pop(i)
            self.add(start, key)
            self.add(key + b"\0", end)

    def skip(self, key: bytes) -> bytes:
        """Return the end of the range with an upper limit that contains ``key``, or else
        ``key``."""
        i = bisect_right(self._starts, key) - 1
        return self._ends[i] if i >= 0 and key < self._ends[i] else key

    def list_ranges(self) -> list[tuple[bytes, bytes | None]]:
        """Return ranges for `add` that give the same set."""
        ranges: list[tuple[bytes, bytes | None]] = list(zip(self._starts, self._ends, strict=True))
        if self._unbounded_start is not None:
            ranges.append((self._unbounded_start, None))
        return ranges

    def __contains__(self, key: bytes) -> bool:
        # Only the last range that starts at or before the key can contain it.
        index = bisect_right(self._starts, key)
        if index > 0 and key < self._ends[index - 1]:
            return True
        return self._unbounded_start is not None and key >= self._unbounded_start

    def covers(self, start: bytes, end: bytes | None) -> bool:
        """Whether the set contains all keys from ``start`` up to, but not including, ``end``.

        If this range is empty, the set must contain ``start``.
        """
        # Ranges never touch each other, so a single one must extend from start to end.
        index = bisect_right(self._starts, start)
        covered_end = self._ends[index - 1] if index > 0 else b""
        if start >= covered_end:
            return self._unbounded_start is not None and start >= self._unbounded_start
        if end is not None and end <= covered_end:
            return True
        return self._unbounded_start is not None and self._unbounded_start <= covered_end


def get_prefix_range_end(prefix: bytes) -> bytes:
    """Return the end of the range of all keys with ``prefix``, in the form used by requests.

    If there are no keys after them, this is one zero byte.
    """
    stripped = prefix.rstrip(b"\xff")
    return stripped[:-1] + bytes((stripped[-1] + 1,)) if stripped else b"\0"


def prefix_range(prefix: bytes) -> KeyRange:
    """Return the range of all keys that start with ``prefix``."""
    return prefix or b"\0", get_prefix_range_end(prefix)
