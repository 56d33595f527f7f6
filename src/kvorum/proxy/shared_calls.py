"""Lets several clients wait for the same call to the cluster."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Hashable
from functools import partial
from typing import Any

Ask = Callable[[], Coroutine[Any, Any, bytes]]
"""Makes a call, and returns its response."""


def shared(work: Coroutine[Any, Any, bytes]) -> asyncio.Task[bytes]:
    """Start a task that any number of calls can wait for. It may fail after all have left."""
    task = asyncio.create_task(work)
    task.add_done_callback(lambda _: task.cancelled() or task.exception())
    return task


class SharedCalls:
    """Lets identical requests share one call. That call always starts after they have arrived, so
    its response is as fresh as their own would be. ``pause`` is the seconds between two calls."""

    def __init__(self, pause: float) -> None:
        self._pause = pause
        self._waiting: dict[Hashable, asyncio.Task[bytes]] = {}
        self._running: dict[Hashable, asyncio.Event] = {}

    def join(self, key: Hashable, ask: Ask) -> Callable[[], Awaitable[bytes]]:
        """Return a function that waits for the response of the next call for ``key``."""
        if key not in self._waiting:
            self._waiting[key] = shared(self._run(key, ask))
        return partial(asyncio.shield, self._waiting[key])

    async def _run(self, key: Hashable, ask: Ask) -> bytes:
        if key in self._running:
            await self._running[key].wait()
        del self._waiting[key]
        self._running[key] = asyncio.Event()
        try:
            return await ask()
        finally:
            asyncio.get_running_loop().call_later(self._pause, lambda: self._running.pop(key).set())
