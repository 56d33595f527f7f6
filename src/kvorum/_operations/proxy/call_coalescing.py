"""Lets several clients wait for the same call to the cluster."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Coroutine, Hashable
from functools import partial
from typing import Any

from kvorum._common.futures import shield

RequestSender = Callable[[], Coroutine[Any, Any, bytes]]
"""Makes a call, and returns its response."""
WaiterSet = set[asyncio.Future[bytes]]
"""The responses that one stream waits for. Call `cancel_waiters` when it ends."""


def cancel_waiters(waiters: WaiterSet) -> None:
    for waiter in waiters:
        waiter.cancel()


def _ignore_error(future: asyncio.Future[bytes]) -> None:
    if not future.cancelled():
        future.exception()


def create_shared_task(coro: Coroutine[Any, Any, bytes]) -> asyncio.Task[bytes]:
    """Start a task that any number of calls can wait for. Its error is ignored if no call is still
    waiting."""
    task = asyncio.create_task(coro)
    task.add_done_callback(_ignore_error)
    return task


class CallCoalescer:
    """Lets identical requests share one call. That call always starts after they have arrived, so
    its response is as fresh as their own would be. ``min_interval`` is the time in seconds between
    two calls."""

    def __init__(self, min_interval: float) -> None:
        self._min_interval = min_interval
        self._pending: dict[Hashable, asyncio.Task[bytes]] = {}
        self._running: dict[Hashable, asyncio.Event] = {}
        self._waiter_counts: Counter[asyncio.Task[bytes]] = Counter()

    def join_next_call(
        self, key: Hashable, send: RequestSender, waiters: WaiterSet
    ) -> asyncio.Future[bytes]:
        """Return a future for the response of the next call for ``key``. It is in ``waiters`` until
        it is done. The call is canceled once all of its futures are."""
        if key not in self._pending:
            self._pending[key] = create_shared_task(self._run_call(key, send))
        task = self._pending[key]
        self._waiter_counts[task] += 1
        waiter = shield(task)
        waiters.add(waiter)
        waiter.add_done_callback(waiters.discard)
        waiter.add_done_callback(partial(self._leave_call, key, task))
        return waiter

    def _leave_call(
        self, key: Hashable, task: asyncio.Task[bytes], waiter: asyncio.Future[bytes]
    ) -> None:
        _ignore_error(waiter)
        self._waiter_counts[task] -= 1
        if not self._waiter_counts[task]:
            del self._waiter_counts[task]
            task.cancel()
            if self._pending.get(key) is task:
                del self._pending[key]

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
