"""Revisions as bytes, in etcd's layout.

The same bytes are used as the key in the backend and as the entry in the index. They sort in the
order of the revisions.

==========  =====  =============================================================
bytes       field  meaning
==========  =====  =============================================================
0 to 7      main   the number of the transaction, big-endian
8           ``_``  a separator
9 to 16     sub    the number of the change in the transaction, from 0, big-endian
17          ``t``  the tombstone mark, only if the key was deleted
==========  =====  =============================================================

Therefore ``a < b`` compares two revisions, and ``a < rev_lower_bound(n)`` means that the main
revision of ``a`` is below n.
"""

from __future__ import annotations

from collections.abc import Callable
from struct import Struct
from typing import Any, Final, cast

from kvorum._common.types import Revision, RevKey

REV_KEY_LEN: Final = 17
REV_SEPARATOR: Final = 0x5F
TOMBSTONE_MARK: Final = b"t"

SCHEDULED_COMPACT_KEY: Final = b"scheduledCompactRev"
FINISHED_COMPACT_KEY: Final = b"finishedCompactRev"
"""The keys of the two compaction markers in the backend, as in etcd.

They contain the revisions of the last compaction that was scheduled, and of the last one that has
finished.
"""

pack_rev: Final = cast(Callable[[int, int, int], RevKey], Struct(">QBQ").pack)
"""``pack_rev(main, REV_SEPARATOR, sub)`` creates a RevKey. For hot paths; otherwise use
`encode_rev_key`."""
_TOMBSTONE_SUFFIXES: Final = [bytes((byte,)) + TOMBSTONE_MARK for byte in range(256)]
_pack_main: Final = Struct(">Q").pack


def encode_rev_key(main: int, sub: int = 0) -> RevKey:
    """Return the revision of the put that was change number ``sub`` in transaction ``main``."""
    return pack_rev(main, REV_SEPARATOR, sub)


def encode_tombstone_key(main: int, sub: int = 0) -> RevKey:
    """Return the revision of the delete that was change number ``sub`` in transaction ``main``."""
    return RevKey(pack_rev(main, REV_SEPARATOR, sub) + TOMBSTONE_MARK)


def is_tombstone(key: bytes) -> bool:
    """Whether ``key`` is the revision of a delete."""
    return len(key) > REV_KEY_LEN


def main_revision(key: bytes) -> Revision:
    """Return the main revision in ``key``, which is the number of its transaction."""
    return cast(Revision, read_uint64(key, 0))


def read_uint64(data: bytes, start: int) -> int:
    """Return the big-endian number at ``start``. It may be cut off by the end of the data."""
    # Compiled, this is several times as fast as `int.from_bytes` or `struct`.
    number = 0
    for offset in range(start, min(len(data), start + 8)):
        number = number * 256 + data[offset]
    return number


def is_valid_next_revision(previous: bytes, rev: bytes, compact_rev: int) -> bool:
    """Whether ``rev`` can be the next record after ``previous``, which may be empty. Revisions are
    consecutive, except where a compaction at ``compact_rev`` has deleted some."""
    main, previous_main = read_uint64(rev, 0), read_uint64(previous, 0)
    if rev <= previous or main > max(previous_main, compact_rev, 1) + 1:
        return False
    sub = read_uint64(previous, 9) + 1 if main == previous_main else 0
    return main <= compact_rev or read_uint64(rev, 9) == sub


def rev_lower_bound(main: int) -> bytes:
    """Return the boundary before a transaction.

    ``rev_lower_bound(5)`` is greater than every revision of transaction 4, and less than every
    revision of transaction 5.
    """
    return _pack_main(main)


def encode_tombstone_keys(main: int, sub: int, count: int) -> list[RevKey]:
    """Return the RevKeys of ``count`` deletes in one transaction, from the sub revision ``sub``."""
    # Those that differ only in the last byte of their sub revision are created together.
    keys: list[Any] = []
    end = sub + count
    while sub < end:
        prefix = pack_rev(main, REV_SEPARATOR, sub)[:-1]
        suffixes = _TOMBSTONE_SUFFIXES[sub & 255 : (sub & 255) + end - sub]
        keys += [prefix + suffix for suffix in suffixes]
        sub += len(suffixes)
    return keys
