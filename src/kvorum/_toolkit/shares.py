"""Limits a feature's current data to a share of the quota.

The levels of `space` are not enough for data that no compaction frees: whoever consumes it needs
room for its history, and other features need theirs.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from time import monotonic
from typing import Final

from kvorum._toolkit.space import plan_usage
from kvorum.client.operations.kv import SessionWithOptions
from kvorum.client.plan import Plan

BACKLOG_SHARE: Final = 0.35
"""For unfinished work. Claims, results and their history need about as much again."""
_MIN_VALID_SECONDS: Final = 1.0
_MAX_VALID_SECONDS: Final = 10.0
_PAUSE_FACTOR: Final = 20
"""A count is valid for this many times as long as it took."""


class Share:
    """One writer's view of a feature's size in bytes: what ``measure`` has last returned, and what
    it has added since. Threads may share this, because a lost update only makes it less exact."""

    def __init__(self, fraction: float, measure: Callable[[SessionWithOptions], Plan[int]]) -> None:
        self._fraction, self._measure = fraction, measure
        self._bytes = 0
        self._limit = self._recount_above = inf
        self._stale_at = -inf
        self._is_counted = False
        """Whether ``_bytes`` is the result of a count, with nothing added."""

    def admit(self, view: SessionWithOptions, size: int) -> Plan[bool]:
        """Return whether ``size`` more bytes fit, and if so, count them."""
        if monotonic() > self._stale_at:
            yield from self._refresh(view, size, must_count=False)
        elif self._bytes + size > self._recount_above and not self._is_counted:
            yield from self._refresh(view, size, must_count=True)
        if self._bytes + size > self._limit:
            return False
        self._bytes += size
        self._is_counted = False
        return True

    def _refresh(self, view: SessionWithOptions, size: int, *, must_count: bool) -> Plan[None]:
        started_at, usage = monotonic(), (yield from plan_usage(view))
        self._limit = self._fraction * usage.quota
        # The feature is a part of the store, so while the store is small, no count is needed.
        is_counted = must_count or not usage.is_reported or usage.used + size > self._limit
        self._bytes = (yield from self._measure(view)) if is_counted else usage.used
        self._is_counted = is_counted
        # Other writers use up the rest as well.
        own_share = max((self._limit - self._bytes) / 8, usage.quota / 100)
        self._recount_above = min(self._bytes + own_share, self._limit)
        seconds = _PAUSE_FACTOR * (monotonic() - started_at) if is_counted else 0
        self._stale_at = monotonic() + min(max(seconds, _MIN_VALID_SECONDS), _MAX_VALID_SECONDS)
