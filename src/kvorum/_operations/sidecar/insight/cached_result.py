"""Results that several callers share."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from math import inf
from time import thread_time
from typing import Final, Generic, TypeVar

from kvorum._common.futures import shield

CACHE_TTL_SECONDS: Final = 1.0
"""Seconds for which a shared result is reused."""
BUDGET_CPU_SHARE: Final = 0.015
"""Of one core, for each `BudgetedResult`, however many pages are open."""
BUDGET_BURST_SECONDS: Final = 5.0
"""How many seconds of that share may be used in advance."""

T = TypeVar("T")


class CachedResult(Generic[T]):
    """A result that is cached for `CACHE_TTL_SECONDS` and shared between all callers."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, compute: Callable[[], Awaitable[T]]
    ) -> None:
        self._loop = loop
        self._compute = compute
        self._task: asyncio.Task[T] | None = None
        self._finished_at = 0.0

    async def get(self) -> T:
        if self._task is None or (
            self._task.done() and self._loop.time() - self._finished_at > CACHE_TTL_SECONDS
        ):
            self._task = self._loop.create_task(self._recompute())
        # If one caller is canceled, the others still need the result.
        return await shield(self._task)

    def invalidate(self) -> None:
        """Make the next caller compute the result again, because it is known to be outdated."""
        self._task = None

    async def _recompute(self) -> T:
        try:
            return await self._compute()
        finally:
            self._finished_at = self._loop.time()


class BudgetedResult(Generic[T]):
    """A result that is computed for each caller, as long as that takes no more than
    `BUDGET_CPU_SHARE` on average. Otherwise, callers get the last one."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, compute: Callable[[], Awaitable[T]]
    ) -> None:
        self._loop = loop
        self._compute = compute
        self._lock = asyncio.Lock()
        self._result: T | None = None
        self._paid_at = -inf
        """When the work so far will have been paid for."""

    async def get(self) -> T:
        async with self._lock:
            now = self._loop.time()
            if self._result is None:  # free, because it includes work that is done only once
                self._result = await self._compute()
            elif self._paid_at < now + BUDGET_BURST_SECONDS:
                started_at = thread_time()
                self._result = await self._compute()
                cost = thread_time() - started_at
                self._paid_at = max(self._paid_at, now) + cost / BUDGET_CPU_SHARE
            return self._result

    def invalidate(self) -> None:
        """Make the next caller compute the result again, because it is incomplete."""
        self._result, self._paid_at = None, -inf
