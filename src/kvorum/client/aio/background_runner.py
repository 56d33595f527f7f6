"""Runs the async client's background work in the application's own event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from kvorum.client.aio.transport import BackgroundRunner

__all__ = ["BackgroundRunner", "LeaseLossScope"]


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
