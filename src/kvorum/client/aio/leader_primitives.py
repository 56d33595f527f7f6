"""Runs the function of a leader job in a task. The blocking module has the same names."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import AbstractAsyncContextManager, nullcontext
from importlib import import_module
from inspect import iscoroutinefunction
from typing import Any

from kvorum.client import django_support
from kvorum.client.aio.retry_tasks import log
from kvorum.client.aio.stream_primitives import wait_for_flag

wait_for_stop = wait_for_flag


def call_at_exit(stop_jobs: Callable[[], object]) -> None:
    """Do nothing: the end of the event loop cancels the jobs."""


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


def isolate_django() -> AbstractAsyncContextManager[object]:
    """Give the function its own thread for queries, as Django does for a request."""
    if django_support.get_closer() is None:
        return nullcontext()
    return import_module("asgiref.sync").ThreadSensitiveContext()  # type: ignore[no-any-return]


async def close_django_connections() -> None:
    """Django's async queries run in another thread, which has the connections."""
    if close := django_support.get_closer():
        await import_module("asgiref.sync").sync_to_async(close)()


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
