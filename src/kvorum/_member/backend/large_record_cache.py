"""A cache for large records that lists read repeatedly.

Reading, verifying and decompressing them is more than half of a list's work. But most lists are
read only once, and filling a cache would slow them down. So a record is admitted on its second
read. A full cache admits nothing, because a list that does not fit would evict each record just
before it is needed again.

The cache borrows up to half of the memory budget while less than a quarter is in use. Records that
are no longer read are freed within 30 seconds.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

EXPIRY_INTERVAL_SECONDS: Final = 15.0
"""How often the owner calls `LargeRecordCache.expire`."""
ENTRY_OVERHEAD_BYTES: Final = 150
"""The memory for an entry without its record."""


class LargeRecordCache:
    """Records by revision. Nothing is cached until the owner calls `resize`."""

    def __init__(self) -> None:
        self.max_bytes = 0
        self.size = 0
        # Entries that were used since the last `expire`, and in the interval before. An empty value
        # marks a record that has been read once.
        self._recent: dict[bytes, bytes] = {}
        self._older: dict[bytes, bytes] = {}

    def get(self, rev: bytes) -> bytes | None:
        record = self._recent.get(rev)
        if record is None and self._older:
            record = self._older.pop(rev, None)
            if record is not None:
                self._recent[rev] = record
        return record or None

    def offer(self, revs: Sequence[bytes], records: list[bytes]) -> None:
        """Report records that `get` did not have."""
        for i, record in enumerate(records):
            rev = revs[i]
            cached = self._recent.get(rev)
            cost = ENTRY_OVERHEAD_BYTES if cached is None else len(record)
            if not cached and self.size + cost <= self.max_bytes:
                self._recent[rev] = b"" if cached is None else record
                self.size += cost

    def expire(self) -> None:
        """Drop the entries that have not been used since the previous call."""
        self.size -= sum(len(record) + ENTRY_OVERHEAD_BYTES for record in self._older.values())
        self._older, self._recent = self._recent, {}

    def resize(self, max_bytes: int) -> None:
        self.max_bytes = max_bytes
        if self.size > max_bytes:
            self.clear()

    def clear(self) -> None:
        self._recent, self._older, self.size = {}, {}, 0
