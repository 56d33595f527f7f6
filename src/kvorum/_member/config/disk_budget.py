"""Divides a disk among a member's files, to choose its quota. Sizes are in bytes. No I/O.

A quarter of the space is for the log and other files. The rest holds three times the quota: the
database, a copy of it while it is sent or defragmented, and the index of the keys.
"""

from __future__ import annotations

from typing import Final

from kvorum._member.config.cluster_settings import QUOTA_RANGE

MAX_QUOTA_BYTES: Final = 8 << 30
"""The largest quota that etcd recommends. Each new member has to copy all of it."""
MAX_INDEX_RATIO: Final = 12
"""The index is never this many times as large as the database. Small keys with leases reach 8."""
_MIN_RESERVE_BYTES: Final = 768 << 20
"""For the write-ahead log and the rotated log files."""
_MIN_GROWTH_BYTES: Final = 64 << 20
"""A disk may be full only for a moment, and the quota must still be useful afterwards."""


def _subtract_reserve(space: int) -> int:
    return max(0, space - max(space // 4, _MIN_RESERVE_BYTES))


def choose_quota_bytes(disk: int, free: int | None = None, database: int = 0) -> int:
    """Return the default quota for a disk of this size. If other files use a part of it, pass the
    ``free`` space, and the size of the ``database`` that is already there."""
    growth = max(_subtract_reserve(disk if free is None else free) // 3, _MIN_GROWTH_BYTES)
    return max(min(database + growth, disk // 4, MAX_QUOTA_BYTES), QUOTA_RANGE.start)


def reduce_quota_for_index(quota: int, index: int, space: int) -> int:
    """Return how large the database may grow beside an index of this size. ``space`` is what the
    two files use, plus the free space.

    The quota is only reduced if the index is larger than it. So an operator can always raise it,
    and other files that fill one member's disk rarely stop the whole cluster.
    """
    budget = max(_subtract_reserve(space), 3 * quota)
    # The index never shrinks, but after deletes, new keys only reuse its free pages.
    return min(quota, max((budget - index) // 2, index // MAX_INDEX_RATIO))
