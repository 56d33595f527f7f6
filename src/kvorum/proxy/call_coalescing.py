"""Lets several clients wait for the same call to the cluster."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Hashable
from functools import partial
from typing import Any

RequestSender = Callable[[], Coroutine[Any, Any, bytes]]
"""Makes a call, and returns its response."""


def create_shared_task(coro: Coroutine[Any, Any, bytes]) -> asyncio.Task[bytes]:
    """Start a task that any number of calls can wait for. Its error is ignored if no call is still
    waiting."""
    task = asyncio.create_task(coro)
    task.add_done_callback(lambda _: task.cancelled() or task.exception())
    return task


class CallCoalescer:
    """Lets identical requests share one call. That call always starts after they have arrived, so
    its response is as fresh as their own would be. ``min_interval`` is the time in seconds between
    two calls."""

    def __init__(self, min_interval: float) -> None:
        self._min_interval = min_interval
        self._pending: dict[Hashable, asyncio.Task[bytes]] = {}
        self._running: dict[Hashable, asyncio.Event] = {}

    def join_next_call(self, key: Hashable, send: RequestSender) -> Callable[[], Awaitable[bytes]]:
        """Return a function that waits for the response of the next call for ``key``."""
        if key not in self._pending:
            self._pending[key] = create_shared_task(self._run_call(key, send))
        return partial(asyncio.shield, self._pending[key])

    async def _run_call(self, key: Hashable, send: RequestSender) -> bytes:
        if key in self._running:
            await self._running[key].wait()
        del self._pending[key]
        self._running[key] = asyncio.Event()
        try:
            return await send()
        finally:
            asyncio.get_running_loop().call_later(
                self._min_interval, lambda: self._running.pop(key).set()
            )
