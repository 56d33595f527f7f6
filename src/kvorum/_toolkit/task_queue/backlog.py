"""Measures how much space the unfinished messages take, and limits it."""

from __future__ import annotations

from collections.abc import Iterable
from math import inf
from statistics import median_low
from time import monotonic
from typing import Final

from kvorum._toolkit.space import OVERHEAD_BYTES, get_usage
from kvorum._toolkit.task_queue.tickets import STORED_TASKS
from kvorum.client import Client
from kvorum.client.format_marker import FORMAT_KEY, refuse_if_later
from kvorum.client.internal import get_view, run_plan
from kvorum.client.operations import transactions
from kvorum.client.operations.kv import SessionWithOptions
from kvorum.client.plan import Plan
from kvorum.client.txn_ops import Scan

_MAX_SHARE: Final = 0.35
"""Of the quota. Claims, results and their history need about as much again."""
_PAGE_KEYS: Final = 5000
"""How many keys are read from each end of the backlog, so that a sender is not delayed for long."""
_MIN_VALID_SECONDS: Final = 1.0
_MAX_VALID_SECONDS: Final = 10.0
_PAUSE_FACTOR: Final = 20
"""A count is valid for this many times as long as it took."""


def get_stored_size(body_key: str) -> int:
    """Return how much space a message takes."""
    return int(body_key.rpartition(".")[2]) + OVERHEAD_BYTES


def _list_sizes(keys: Iterable[str]) -> list[int]:
    return [get_stored_size(key) for key in keys]


def add_up(first: list[str], last: list[str], count: int) -> int:
    """Return the bytes of ``count`` messages, from the keys of the first and the last of them.

    Those in between count as typical of the smaller end, so that a few large messages cannot make
    senders refuse work too early. If that is too little, the limit on the store's size still holds.
    """
    sizes = _list_sizes({*first, *last})
    if len(sizes) >= count:
        return sum(sizes)
    typical = min(median_low(_list_sizes(first)), median_low(_list_sizes(last)))
    return sum(sizes) + (count - len(sizes)) * typical


def _plan_measurement(view: SessionWithOptions) -> Plan[int]:
    pages = []
    for reverse in (False, True):
        scan = Scan("bodies/", _PAGE_KEYS, reverse=reverse)
        page = yield from transactions.commit(view, (scan,), FORMAT_KEY.missing, ())
        refuse_if_later(page, STORED_TASKS)
        if page.counts[0] <= _PAGE_KEYS:
            return sum(_list_sizes(page.found))
        pages.append(list(page.found))
    return add_up(pages[0], pages[1], page.counts[0])


def measure(db: Client) -> int:
    """Return the bytes of all unfinished messages. Their keys contain their sizes."""
    return run_plan(db, _plan_measurement(get_view(db)))


class Backlog:
    """One sender's view of the backlog: its last count, and what it has added since."""

    def __init__(self) -> None:
        self._bytes = 0
        self._limit = self._recount_above = inf
        self._stale_at = -inf
        self._is_counted = False
        """Whether ``_bytes`` is the result of a count, with nothing added."""

    def admit(self, db: Client, size: int) -> bool:
        """Return whether a message fits, and if so, count it. Raises the client's errors."""
        size += OVERHEAD_BYTES
        if monotonic() > self._stale_at:
            self._refresh(db, size, must_count=False)
        elif self._bytes + size > self._recount_above and not self._is_counted:
            self._refresh(db, size, must_count=True)
        if self._bytes + size > self._limit:
            return False
        self._bytes += size
        self._is_counted = False
        return True

    def _refresh(self, db: Client, size: int, *, must_count: bool) -> None:
        started_at, usage = monotonic(), get_usage(db)
        self._limit = _MAX_SHARE * usage.quota
        # The backlog is a part of the store, so while the store is small, no count is needed.
        self._is_counted = must_count or usage.used + size > self._limit
        self._bytes = measure(db) if self._is_counted else usage.used
        # Other senders use up the rest as well.
        own_share = max((self._limit - self._bytes) / 8, usage.quota / 100)
        self._recount_above = min(self._bytes + own_share, self._limit)
        seconds = _PAUSE_FACTOR * (monotonic() - started_at) if self._is_counted else 0
        self._stale_at = monotonic() + min(max(seconds, _MIN_VALID_SECONDS), _MAX_VALID_SECONDS)
