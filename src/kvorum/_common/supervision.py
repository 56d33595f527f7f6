"""Runs tasks and threads whose results nobody reads, so that none of them fails silently.

Every failure is logged with its traceback. The owner then decides what it means:

- It stops the member, the process or a client's call: pass a function that does so as
  ``on_failure``.
- The work must go on: wrap it in `run_with_restarts`.
- Nothing depends on the work, or it is started again when needed: pass `keep_running`.
"""

from __future__ import annotations

import asyncio
import os
import threading
import time
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final, NoReturn, TypeVar

from kvorum._common.exit_codes import EXIT_FAILED
from kvorum._common.log import format_exception_stack, get_logger
from kvorum._common.request_error_log import format_truncated_error

RESTART_DELAY_SECONDS: Final = 1.0
"""Keeps work that always fails from using a whole core."""

FailureHandler = Callable[[BaseException], object]
T = TypeVar("T")

lg = get_logger()


def keep_running(error: BaseException) -> None:
    """Handle a failure that only needs to be logged."""


def exit_process(error: BaseException) -> NoReturn:
    """Handle a failure by exiting at once. A member's files survive this."""
    os._exit(EXIT_FAILED)


class BackgroundTasks:
    """Tasks with one owner. ``on_failure`` is called before anything else runs on the event loop,
    so it can keep others from using a change that the task has left half done."""

    def __init__(self, *, on_failure: FailureHandler) -> None:
        self._on_failure = on_failure
        self._running: dict[asyncio.Task[Any], Coroutine[Any, Any, object]] = {}
        self._is_stopped = False

    def spawn(self, coroutine: Coroutine[Any, Any, object]) -> asyncio.Task[None]:
        """Run a coroutine in a new task. After `cancel` or `stop`, it never starts."""
        return self._track(asyncio.create_task(self._supervise(coroutine)), coroutine)

    def spawn_for_result(self, coroutine: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Like `spawn`, but the caller must read the task's result, and handle its exception."""
        return self._track(asyncio.create_task(coroutine), coroutine)

    def cancel(self) -> None:
        """Cancel all current and future tasks."""
        if self._is_stopped:
            return  # a second cancellation would interrupt their cleanup
        self._is_stopped = True
        for task in self._running:
            task.cancel()

    async def stop(self) -> None:
        """Like `cancel`, but wait until the tasks have finished."""
        self.cancel()
        await asyncio.gather(*self._running, return_exceptions=True)

    async def _supervise(self, coroutine: Coroutine[Any, Any, object]) -> None:
        try:
            await coroutine
        except Exception as error:
            log_failure(error)
            self._on_failure(error)

    def _track(
        self, task: asyncio.Task[T], coroutine: Coroutine[Any, Any, object]
    ) -> asyncio.Task[T]:
        self._running[task] = coroutine
        task.add_done_callback(self._on_task_done)
        if self._is_stopped:
            task.cancel()
        return task

    def _on_task_done(self, task: asyncio.Task[Any]) -> None:
        coroutine = self._running.pop(task)
        if task.cancelled():
            coroutine.close()  # if it has not started, Python would warn that it was never awaited


def start_thread(
    name: str, function: Callable[..., object], *arguments: object, on_failure: FailureHandler
) -> threading.Thread:
    """Call a function in a new daemon thread, in which ``on_failure`` also runs."""

    def supervise() -> None:
        try:
            function(*arguments)
        except Exception as error:
            log_failure(error, thread=name)
            on_failure(error)

    thread = threading.Thread(target=supervise, name=name, daemon=True)
    thread.start()
    return thread


async def run_with_restarts(function: Callable[..., Awaitable[T]], *arguments: object) -> T:
    """Call a function again after each failure, until it returns."""
    while True:
        try:
            return await function(*arguments)
        except Exception as error:
            log_failure(error, restart_after=RESTART_DELAY_SECONDS)
        await asyncio.sleep(RESTART_DELAY_SECONDS)


def start_thread_with_restarts(
    name: str, function: Callable[..., object], *arguments: object
) -> threading.Thread:
    """Like `run_with_restarts`, for a blocking function in a new daemon thread."""

    def run() -> object:
        while True:
            try:
                return function(*arguments)
            except Exception as error:
                log_failure(error, thread=name, restart_after=RESTART_DELAY_SECONDS)
            time.sleep(RESTART_DELAY_SECONDS)

    return start_thread(name, run, on_failure=keep_running)


def log_failure(error: Exception, **fields: object) -> None:
    """Log the failure of background work, with its traceback."""
    lg.error(
        "a background task failed",
        error=format_truncated_error(error),
        stacktrace=format_exception_stack(error),
        **fields,
    )
