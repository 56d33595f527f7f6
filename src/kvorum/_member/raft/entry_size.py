"""Calculates the size of entries, for the limits on messages and on batches to apply.

This is the size in etcd 3.7's protobuf encoding: a tag and a varint each for the term, the index
and the length of the data; the data itself; and two bytes for the type of a configuration change.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from kvorum._member.raft.types import NO_LIMIT, Entry
from kvorum._wire.pb.varint import varint_size


def entry_size(entry: Entry) -> int:
    """Return the encoded size of one entry, in bytes."""
    length = len(entry.data)
    size = 2 + varint_size(entry.term) + varint_size(entry.index)
    if length:
        size += 1 + varint_size(length) + length
    return size + 2 if entry.type else size


def entries_size(entries: Sequence[Entry]) -> int:
    """Return the encoded size of consecutive entries, in bytes."""
    return sum(entry_size(entry) for entry in entries)


def payload_size(entries: Sequence[Entry]) -> int:
    """Return the size of the data in ``entries``, in bytes, without term, index and type."""
    return sum([len(entry.data) for entry in entries])


def slice_entries_by_size(
    entries: list[Entry], start: int, stop: int, max_size: int
) -> list[Entry]:
    """Return a copy of the longest prefix of ``entries[start:stop]`` that fits into ``max_size``
    bytes.

    The first entry is always included, whatever its size. Entries are counted in pages, so that a
    leader does not have to count its whole log for every message to a follower that is far behind.
    """
    assert 0 <= start <= stop <= len(entries), (start, stop, len(entries))
    if max_size >= NO_LIMIT or stop - start <= 1:
        return entries[start:stop]
    result: list[Entry] = []
    while start < stop:
        page = entries[start : min(stop, start + _ENTRIES_PER_PAGE)]
        size = entries_size(page)
        # The limit is reached within this page.
        if size > max_size:
            return result + _take_prefix_by_size(page, max_size, min_count=0 if result else 1)
        # Usually everything fits, and there is no need for another copy.
        if not result and start + _ENTRIES_PER_PAGE >= stop:
            return page
        result += page
        max_size -= size
        start += _ENTRIES_PER_PAGE
    return result


_ENTRIES_PER_PAGE: Final = 256
"""How many entries are counted at a time.

The server limits an append to 64 KiB, so with larger pages most entries would be counted
unnecessarily.
"""


def _take_prefix_by_size(entries: list[Entry], max_size: int, min_count: int) -> list[Entry]:
    """Return the longest prefix that fits into ``max_size`` bytes, but at least ``min_count``
    entries."""
    size = 0
    for count, entry in enumerate(entries):
        size += entry_size(entry)
        if size > max_size and count >= min_count:
            return entries[:count]
    return entries
