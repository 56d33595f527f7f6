"""Maintenance.Hash: a checksum of the whole store, which is the same as etcd's."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Set
from functools import reduce
from typing import TYPE_CHECKING, Final, TypeVar

import google_crc32c

from kvorum._common.types import KeyValuePair
from kvorum._member.backend.bucket import KVORUM_META_KEYS, Bucket

if TYPE_CHECKING:
    from kvorum._member.backend.read_view import ReadView

T = TypeVar("T")
IgnoredKeys = Set[tuple[str, bytes]]

HASH_IGNORED_KEYS: Final[IgnoredKeys] = frozenset(
    (Bucket.META, key)
    for key in (b"consistent_index", b"term", b"storageVersion", *KVORUM_META_KEYS)
)
"""Keys that are excluded, because their values may differ between members with the same data."""

HASH_CHUNK_PAIRS: Final = 512
"""How many pairs are hashed between two pauses.

This takes about 0.2 ms, during which no other thread can use the interpreter.
"""
_PAUSE_PER_SECOND_OF_OTHERS: Final = 10
"""Other threads get the full pause once they compute a tenth as much as the throttled one."""


def extend_crc(crc: int, items: Iterable[KeyValuePair]) -> int:
    """Continue the checksum `crc` with the keys and values of ``items``."""
    parts: list[bytes] = []
    for key, value in items:
        parts.append(key)
        parts.append(value)
    # A short chunk has large values, for which another copy costs more than a call for each.
    if len(parts) >= HASH_CHUNK_PAIRS:
        parts = [b"".join(parts)]
    return int(reduce(google_crc32c.extend, parts, crc))


def _always_false() -> bool:
    return False


def iter_throttled(
    chunks: Iterable[T], is_urgent: Callable[[], bool] = _always_false
) -> Iterator[T]:
    """Yield the chunks, and after each one pause for as long as its processing took.

    Use this in threads that compute, because Python runs only one thread at a time, and the event
    loop needs time to run. The pauses are shorter if the other threads are almost idle. While
    ``is_urgent`` returns true, there are none. The event loop still runs, but must wait each time
    until Python takes the interpreter away from this thread.
    """
    own_start, total_start = time.thread_time(), time.process_time()
    for chunk in chunks:
        yield chunk
        own_end, total_end = time.thread_time(), time.process_time()
        if not is_urgent():
            own = own_end - own_start
            others = max(0.0, total_end - total_start - own)
            time.sleep(min(own, others * _PAUSE_PER_SECOND_OF_OTHERS))
        own_start, total_start = own_end, total_end


def hash_view(view: ReadView, skip: IgnoredKeys = HASH_IGNORED_KEYS) -> int:
    """Return the CRC-32C of the name, keys and values of each bucket, sorted by name.

    `skip` contains pairs of bucket and key to exclude.
    """
    crc = 0
    for bucket in sorted(Bucket):
        # The name counts even if the bucket is empty, because all members have the same ten
        # buckets.
        crc = int(google_crc32c.extend(crc, bucket.encode()))
        ignored = {key for name, key in skip if name == bucket}
        # A view never changes, so writes can continue between two chunks.
        for chunk in iter_throttled(view.chunks(bucket, HASH_CHUNK_PAIRS)):
            if ignored:
                chunk = [item for item in chunk if item[0] not in ignored]
            crc = extend_crc(crc, chunk)
    return crc
