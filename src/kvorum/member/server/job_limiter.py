"""Limits how many expensive jobs run at the same time, and shares the slots fairly between
clients."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from kvorum.common import errors
from kvorum.common.fair_queue import FairQueue


class FairConcurrencyLimiter:
    """Runs at most ``max_running`` jobs at a time. The others are queued, and clients are served
    round robin, no matter how many jobs each of them has.

    The queue needs no limit if the memory budget counts the waiting calls. Otherwise, set
    ``max_queued``. With ``n`` clients waiting, each may then have ``max_queued / n`` jobs in the
    queue, so no client can fill it up for the others.
    """

    def __init__(self, max_running: int, max_queued: int = sys.maxsize) -> None:
        self._free_slots = max_running
        self._max_queued = max_queued
        self._waiting: FairQueue[asyncio.Future[None]] = FairQueue()

    @property
    def has_waiters(self) -> bool:
        return bool(self._waiting)

    @asynccontextmanager
    async def acquire_slot(
        self, client: object, deadline: float | None = None
    ) -> AsyncIterator[None]:
        """Wait for a slot, and hold it for the duration of the ``with`` block.

        Raises:
            errors.RequestTooManyRequests: this client has already used its share of the queue.
            errors.Timeout: no slot became free before ``deadline`` (loop time).
        """
        if self._free_slots:
            self._free_slots -= 1
        else:
            await self._wait_for_slot(client, deadline)
        try:
            yield
        finally:
            self._release_slot()

    async def _wait_for_slot(self, client: object, deadline: float | None) -> None:
        waiting = self._waiting
        if waiting.count(client) * waiting.client_count >= self._max_queued:
            raise errors.RequestTooManyRequests
        waiter = asyncio.get_running_loop().create_future()
        waiting.put(client, waiter)
        try:
            async with asyncio.timeout_at(deadline):
                await waiter
        except BaseException as error:
            if waiter.done() and not waiter.cancelled():
                # The slot was assigned in the same event loop iteration in which this job gave up.
                self._release_slot()
            else:
                waiting.discard(client, waiter)
            if isinstance(error, TimeoutError):
                raise errors.Timeout from None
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
