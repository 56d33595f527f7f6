"""Decides whether the cache may store an entry.

There are two limits. The store's gauge includes history and all other data. The cache's current
entries also have their own share of the quota, because no compaction frees them.

Their size is estimated from a sample, so that writers need no shared counter. An entry is in the
sample with a probability that is proportional to its size, and then has a key under ``sizes/`` with
the number of bytes that it stands for. That key expires and is deleted together with the entry.
"""

from __future__ import annotations

import logging
from math import inf
from time import monotonic
from typing import Final

from kvorum._toolkit import space
from kvorum._toolkit.space import Level
from kvorum.client import Client, Delete, Get, Put, TxnOp
from kvorum.integrations.django.cache_entries import SIZES, get_size_key

log: Final = logging.getLogger("kvorum.django")

_SHARES: Final = {Level.CACHE: 0.25, Level.CACHE_COUNTERS: 0.3}
"""The share of the quota that current entries may take."""
_PERMANENT_SHARE: Final = 2 / 3
"""The part of that for entries without a timeout. Nothing evicts them, so if they could take it
all, the cache would never recover."""
_MAX_COUNTER_BYTES: Final = 1024
"""Up to this size, a value of ``add``, ``incr`` or ``touch`` may be a counter or a lock."""
_SAMPLES_PER_QUOTA: Final = 1024
"""A full cache has about 256 entries in the sample, so the estimate is off by about 6%."""
_ASSUMED_WRITERS: Final = 16
"""How many processes may have written as much as this one since it has read the sample."""
_MAX_AGE_SECONDS: Final = 10.0
_MAX_AGE_WHEN_FULL_SECONDS: Final = 0.25
"""How long an estimate is used to accept entries, and to refuse them."""
_WARNING_INTERVAL_SECONDS: Final = 60.0


def choose_atomic_level(size: int) -> Level:
    """Rate limits and locks keep working when other entries are already dropped."""
    return Level.CACHE_COUNTERS if size <= _MAX_COUNTER_BYTES else Level.CACHE


def get_weight(key: str, size: int, quota: float) -> int:
    """Return how many bytes an entry stands for, or 0 if it is not in the sample."""
    unit = quota / _SAMPLES_PER_QUOTA
    draw = int(key[-8:], 16) / 16**8  # the key ends with a hash
    return int(max(size, unit)) if draw < size / unit else 0


class Budget:
    """This process's estimate of the size of the current entries. Its threads share this without a
    lock, because a lost update only makes the estimate slightly worse."""

    def __init__(self) -> None:
        self._measured = self._permanent = self._written = 0
        self._measured_at = self._warned_at = -inf

    def admits(self, db: Client, size: int, level: Level, *, expires: bool) -> bool:
        """Return whether an entry fits into the cache's share, and if so, count it."""
        size += space.OVERHEAD_BYTES
        limit = _SHARES[level] * space.get_usage(db).quota
        if self._is_outdated(size, limit):
            self._measure(db)
        if self._measured + self._written + size > limit:
            return False
        if not expires and self._permanent + self._written + size > limit * _PERMANENT_SHARE:
            return False
        self._written += size
        return True

    def _is_outdated(self, size: int, limit: float) -> bool:
        age = monotonic() - self._measured_at
        if self._measured + self._written * _ASSUMED_WRITERS + size <= limit:
            return age > _MAX_AGE_SECONDS
        return self._written > 0 or age > _MAX_AGE_WHEN_FULL_SECONDS

    def _measure(self, db: Client) -> None:
        self._written = 0
        sample = db.commit(Get(prefix=SIZES)).found.values()
        self._permanent = sum(int(one.raw) for one in sample if not one.lease)
        self._measured, self._measured_at = sum(int(one.raw) for one in sample), monotonic()

    def forget(self) -> None:
        """Measure again before the next write, because entries were deleted."""
        self._measured_at = -inf

    def report_drop(self) -> None:
        if monotonic() - self._warned_at > _WARNING_INTERVAL_SECONDS:
            self._warned_at = monotonic()
            log.warning(
                "the cache is dropping new entries, because it takes a quarter of the store's"
                " quota, its entries without a timeout take a sixth, or the store is three quarters"
                " full. Use shorter timeouts, call cache.clear(), or run"
                " `kvorumctl config set quota-backend-bytes`"
            )


def update_sample(db: Client, key: str, size: int, ttl: int | None) -> TxnOp:
    """Return the operation that must accompany each write of an entry."""
    weight = get_weight(key, size + space.OVERHEAD_BYTES, space.get_usage(db).quota)
    size_key = get_size_key(key)
    return Put(size_key, str(weight), ttl=ttl) if weight else Delete(size_key)
