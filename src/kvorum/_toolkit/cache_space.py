"""Decides whether the cache may store an entry.

There are two limits. The store's gauge includes history and all other data. The cache's current
entries also have their own share of the quota, because no compaction frees them.

Their size is estimated from a sample, so that writers need no shared counter. An entry is in the
sample with a probability that is proportional to its size, and then has a key under ``sizes/`` with
the number of bytes that it stands for. That key expires and is deleted together with the entry.
"""

from __future__ import annotations

import logging
from functools import partial
from math import inf
from time import monotonic
from typing import Final

from kvorum._toolkit.layouts.cache import SIZES, get_size_key
from kvorum._toolkit.shares import Share
from kvorum._toolkit.space import OVERHEAD_BYTES, Level, plan_usage
from kvorum.client import Delete, Get, Put, QuotaExceeded, TxnOp
from kvorum.client.operations import transactions
from kvorum.client.operations.kv import SessionWithOptions
from kvorum.client.plan import Plan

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
_WARNING_INTERVAL_SECONDS: Final = 60.0


def choose_atomic_level(size: int) -> Level:
    """Rate limits and locks keep working when other entries are already dropped."""
    return Level.CACHE_COUNTERS if size <= _MAX_COUNTER_BYTES else Level.CACHE


def get_weight(key: str, size: int, quota: float) -> int:
    """Return how many bytes an entry stands for, or 0 if it is not in the sample."""
    unit = quota / _SAMPLES_PER_QUOTA
    draw = int(key[-8:], 16) / 16**8  # the key ends with a hash
    return int(max(size, unit)) if draw < size / unit else 0


def update_sample(view: SessionWithOptions, key: str, size: int, ttl: int | None) -> Plan[TxnOp]:
    """Return the operation that must accompany each write of an entry."""
    weight = get_weight(key, size + OVERHEAD_BYTES, (yield from plan_usage(view)).quota)
    size_key = get_size_key(key)
    return Put(size_key, str(weight), ttl=ttl) if weight else Delete(size_key)


def _measure(view: SessionWithOptions, *, only_permanent: bool = False) -> Plan[int]:
    sample = (yield from transactions.commit(view, (Get(prefix=SIZES),), (), ())).found.values()
    return sum(int(one.raw) for one in sample if not (only_permanent and one.lease))


class Budget:
    """For each level, the share of the entries without a timeout, and that of all entries."""

    def __init__(self) -> None:
        self._warned_at = -inf
        permanent = partial(_measure, only_permanent=True)
        self._shares = {
            level: (Share(fraction * _PERMANENT_SHARE, permanent), Share(fraction, _measure))
            for level, fraction in _SHARES.items()
        }

    def admit(
        self, view: SessionWithOptions, size: int, level: Level, ttl: int | None
    ) -> Plan[None]:
        """Count a new entry. Raises QuotaExceeded if it does not fit."""
        permanent, total = self._shares[level]
        for share in (total,) if ttl else (permanent, total):
            if not (yield from share.admit(view, size + OVERHEAD_BYTES)):
                raise QuotaExceeded("the cache has used up its share of the store's quota")

    def forget(self) -> None:
        """Measure again before the next write, because entries were deleted."""
        for permanent, total in self._shares.values():
            permanent.forget()
            total.forget()

    def report_drop(self) -> None:
        if monotonic() - self._warned_at > _WARNING_INTERVAL_SECONDS:
            self._warned_at = monotonic()
            log.warning(
                "the cache is dropping new entries, because it takes a quarter of the store's"
                " quota, its entries without a timeout take a sixth, or the store is three quarters"
                " full. Use shorter timeouts, call cache.clear(), or run"
                " `kvorumctl config set quota-backend-bytes`"
            )
