"""Results that several callers share."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final, Generic, TypeVar

FRESH: Final = 1.0
"""Seconds for which a shared result is reused."""

T = TypeVar("T")


class Shared(Generic[T]):
    """A result that is computed at most once every `FRESH` seconds, and shared between all
    callers."""

    def __init__(self, loop: asyncio.AbstractEventLoop, find: Callable[[], Awaitable[T]]) -> None:
        self._loop = loop
        self._find = find
        self._found: asyncio.Task[T] | None = None
        self._ended = 0.0

    async def get(self) -> T:
        if self._found is None or (self._found.done() and self._loop.time() - self._ended > FRESH):
            self._found = self._loop.create_task(self._fill())
        # If one caller is canceled, the others still need the result.
        return await asyncio.shield(self._found)

    def forget(self) -> None:
        """Make the next caller compute the result again, because it is known to be outdated."""
        self._found = None

    async def _fill(self) -> T:
        try:
            return await self._find()
        finally:
            self._ended = self._loop.time()
