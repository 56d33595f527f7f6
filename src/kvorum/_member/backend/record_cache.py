"""A cache for records that clients have read.

A range request for a thousand keys spends half of its time on a thousand lookups in LMDB, and most
ranges are requested repeatedly. The record of a revision never changes, so the cache cannot be out
of date.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from kvorum._member.backend.large_record_cache import ENTRY_OVERHEAD_BYTES, LargeRecordCache

MAX_CACHE_BYTES: Final = 32 << 20
"""The maximum size of the cache, in bytes. If it grows larger, it is cleared."""
MAX_RECORD_BYTES: Final = 4096
"""Records above this average size would fill the cache before they are read again. Those of a list
go to the `LargeRecordCache`."""


class RecordCache:
    """Cached records, by revision."""

    def __init__(self) -> None:
        self._records: dict[bytes, bytes] = {}
        self._bytes = 0  # the size of `_records`, including overhead
        self.large = LargeRecordCache()

    def clear(self) -> None:
        """Clear the cache, for example when the database is replaced."""
        self.large.clear()
        self._clear_small_records()

    def _clear_small_records(self) -> None:
        self._records.clear()
        self._bytes = 0

    def expire(self) -> None:
        """Drop all small records, which are quick to read again, and the unused large ones."""
        self.large.expire()
        self._clear_small_records()

    def get(self, rev: bytes) -> bytes | None:
        return self._records.get(rev)

    def put(self, rev: bytes, record: bytes) -> None:
        """Cache a single record, unless it is large."""
        if len(record) <= MAX_RECORD_BYTES:
            self._bytes += len(record) + ENTRY_OVERHEAD_BYTES
            if self._bytes > MAX_CACHE_BYTES:
                self._clear_small_records()
            self._records[rev] = record

    def get_listed(self, rev: bytes) -> bytes | None:
        """Like `get`, but also find the large records of lists."""
        record = self._records.get(rev)
        return self.large.get(rev) if record is None and self.large.size else record

    def put_many(self, revs: Sequence[bytes], records: list[bytes]) -> None:
        """Cache ``records``, or clear the cache if it becomes too large."""
        size = sum(map(len, records))
        if size > MAX_RECORD_BYTES * len(records):
            self.large.offer(revs, records)
            return
        self._bytes += size + ENTRY_OVERHEAD_BYTES * len(records)
        if self._bytes > MAX_CACHE_BYTES:
            self._clear_small_records()
            return
        self._records.update(zip(revs, records, strict=True))
