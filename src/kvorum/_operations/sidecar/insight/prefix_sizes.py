"""Sizes of stored data, by key or prefix."""

from __future__ import annotations

from typing import Final

from kvorum._member.backend.lmdb_header import PAGE_HEADER
from kvorum._member.backend.lmdb_pages import PAGE_BYTES
from kvorum._member.ipc.key_truncation import Prefix
from kvorum._operations.sidecar.insight.key_prefix_totals import (
    get_parent_prefix,
    merge_smallest_totals,
)

MAX_PREFIXES: Final = 512
"""Maximum number of prefixes to distinguish."""

# LMDB stores records in shared pages if two of them fit after the page's header. In addition to the
# value, each takes 17 bytes for the revision, 8 for a header, and 2 in the page's index. The value
# of a larger record takes whole pages, the first of which starts with a header.
_RECORD_OVERHEAD_BYTES: Final = 27
_MAX_INLINE_RECORD_BYTES: Final = (PAGE_BYTES - PAGE_HEADER.size) // 2 - _RECORD_OVERHEAD_BYTES


def estimate_size_on_disk(size: int) -> int:
    """Return the number of bytes that a record of this size takes in the file. Short records share
    a page, and long ones have separate pages."""
    if size <= _MAX_INLINE_RECORD_BYTES:
        return size + _RECORD_OVERHEAD_BYTES
    return _RECORD_OVERHEAD_BYTES + -(-(size + PAGE_HEADER.size) // PAGE_BYTES) * PAGE_BYTES


class PrefixStorageUsage:
    """A number of keys, the bytes of their current versions (``live``), and the bytes of earlier
    versions and deletions (``history``)."""

    __slots__ = ("history", "keys", "live")

    def __init__(self, keys: float = 0.0, live: float = 0.0, history: float = 0.0) -> None:
        self.keys, self.live, self.history = keys, live, history

    @property
    def size(self) -> float:
        return self.live + self.history

    def add(self, other: PrefixStorageUsage) -> None:
        self.keys += other.keys
        self.live += other.live
        self.history += other.history


class PrefixSizeTable(dict[Prefix, PrefixStorageUsage]):
    """Sizes by key or prefix. Small sizes are added to a shorter prefix, so up to ``max_error``
    bytes may be missing from each size."""

    def __init__(self) -> None:
        super().__init__()
        self.max_error = 0.0  # when compiled, subclasses of dict have no class attributes

    def add(self, name: Prefix, size: PrefixStorageUsage) -> None:
        existing = self.get(name)
        if existing is not None:
            existing.add(size)
            return
        if len(self) >= MAX_PREFIXES:
            self.max_error = max(
                self.max_error, merge_smallest_totals(self, MAX_PREFIXES // 2, get_parent_prefix)
            )
        # A copy, because the caller may add the same size to another table.
        self[name] = PrefixStorageUsage(size.keys, size.live, size.history)
