"""Runs the function of a leader job in a task. The blocking module has the same names."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from inspect import iscoroutinefunction
from typing import Any

from kvorum.client.aio.retry_tasks import log
from kvorum.client.aio.stream_primitives import wait_for_flag

wait_for_stop = wait_for_flag


def check_function(function: object) -> None:
    """Raise an error unless the function can run here. A blocking one would stop the renewals."""
    if not iscoroutinefunction(function):
        raise TypeError(
            "function must be defined with async def (to add arguments, use functools.partial),"
            f" not {function!r}"
        )
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        raise RuntimeError("call AsyncClient.run_as_leader in a running event loop") from None


def start_function(
    function: Callable[[], Coroutine[Any, Any, bool]], name: str
) -> tuple[asyncio.Future[bool], Callable[[], object]]:
    """Start the function. Return its future result, and a function that interrupts it."""

    def log_cancellation(task: asyncio.Task[bool]) -> None:
        if task.cancelled():
            log.warning("%s was cancelled", name)

    task = asyncio.create_task(function(), name=name)
    task.add_done_callback(log_cancellation)
    return task, task.cancel
