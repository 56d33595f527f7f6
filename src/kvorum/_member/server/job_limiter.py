"""Limits how many expensive jobs run at the same time, and shares the slots fairly between
clients."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

from kvorum._common import errors
from kvorum._common.fair_queue import FairQueue

_BUDGET_BYTES_PER_JOB: Final = 128 << 10
"""A waiting call needs about 16 KiB, so a queue gets an eighth of the memory budget."""


class JobLimiter:
    """Runs at most ``max_running`` jobs at a time. The others are queued, and clients are served
    round robin, no matter how many jobs each of them has.

    With ``n`` clients waiting, each may have ``max_queued / n`` jobs in the queue, so no client can
    fill it up for the others. In the worst case, ``max_queued * (1 + ln n)`` jobs wait: the first
    client had the whole queue to itself, the second one half of it, and so on. Further jobs fail
    with ``error``.
    """

    def __init__(
        self,
        max_running: int,
        max_queued: int = sys.maxsize,
        error: type[errors.EtcdError] = errors.RequestTooManyRequests,
    ) -> None:
        self._error = error
        self._free_slots = max_running
        self._max_queued = max_queued
        self._waiting: FairQueue[asyncio.Future[None]] = FairQueue()

    @property
    def has_waiters(self) -> bool:
        return bool(self._waiting)

    @asynccontextmanager
    async def acquire_slot(self, client: object) -> AsyncIterator[None]:
        """Wait for a slot, and hold it for the duration of the ``with`` block. Raises an
        `EtcdError` if this client has already used its share of the queue."""
        if self._free_slots:
            self._free_slots -= 1
        else:
            await self._wait_for_slot(client)
        try:
            yield
        finally:
            self._release_slot()

    async def _wait_for_slot(self, client: object) -> None:
        waiting = self._waiting
        if waiting.count(client) * waiting.client_count >= self._max_queued:
            raise self._error
        waiter = asyncio.get_running_loop().create_future()
        waiting.put(client, waiter)
        try:
            await waiter
        except BaseException:
            if waiter.done() and not waiter.cancelled():
                # The slot was assigned in the same event loop iteration in which this job gave up.
                self._release_slot()
            else:
                waiting.discard(client, waiter)
            raise

    def _release_slot(self) -> None:
        """Pass the slot to the next waiting job. If there is none, the slot becomes free."""
        while self._waiting:
            waiter = self._waiting.pop()
            # A job that was just canceled has not left the queue yet.
            if not waiter.done():
                # The slot passes directly from one job to the next, so no new job can overtake the
                # queue.
                waiter.set_result(None)
                return
        self._free_slots += 1


def make_budgeted_limiter(max_running: int, budget_bytes: int) -> JobLimiter:
    """Return a limiter for small requests that cause much work. Its queue grows with the memory
    budget, but leaves most of it to others, because it could take hours to empty."""
    max_queued = budget_bytes // _BUDGET_BYTES_PER_JOB
    return JobLimiter(max_running, max_queued, errors.MemoryBudgetExhausted)
