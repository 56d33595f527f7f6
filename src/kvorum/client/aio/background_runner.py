"""Runs the async client's background work in the application's own event loop."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, TypeVar

if TYPE_CHECKING:
    from kvorum.client.aio.transport import Transport

T = TypeVar("T")


class BackgroundRunner:
    """The counterpart of the blocking client's background thread. Both have the same methods, so
    that the two clients can share the code that uses them."""

    can_wait = True
    """Whether the caller can wait for background work without blocking it."""

    def __init__(self, transport: Transport) -> None:
        self.transport = transport
        self._pid = os.getpid()

    @property
    def is_in_original_process(self) -> bool:
        """Whether this is still the process that created it, and not a fork."""
        return self._pid == os.getpid()

    async def run(self, func: Callable[[], Awaitable[T]]) -> T:
        return await func()

    def call_soon(self, callback: Callable[[], object]) -> None:
        callback()


class LeaseLossScope:
    """The scope of the code that runs while a resource is held. After `enter`, losing the resource
    cancels that code."""

    def __init__(self, on_lost: Callable[[], object] | None) -> None:
        self._on_lost = on_lost
        self._timeout: asyncio.Timeout | None = None

    async def enter(self) -> None:
        self._timeout = asyncio.timeout(None)
        await self._timeout.__aenter__()

    def notify_lost(self) -> None:
        if self._timeout is not None:
            self._timeout.reschedule(0)
        if self._on_lost is not None:
            self._on_lost()

    async def exit(self, *exc_info: Any) -> bool:
        """Return whether the loss was the only reason for the cancellation."""
        try:
            if self._timeout is not None:
                await self._timeout.__aexit__(*exc_info)
        except TimeoutError:
            return True
        return False
