"""Keeps track of a server's timers and coroutines, so that none outlives the server."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

from kvorum.common.errors import Code, EtcdError
from kvorum.common.log import get_logger
from kvorum.common.request_error_log import format_truncated_error
from kvorum.member.server.consensus.proposer import Caller, send_error

TaskCoroutine = Coroutine[Any, Any, None]
T = TypeVar("T")

lg = get_logger()


class TaskManager:
    """Timers and coroutines on one event loop. A stopping server calls `cancel_timers` first and
    `stop` later. In between, coroutines may finish their work, but no new periodic work starts."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._timers: dict[Callable[[], None], asyncio.TimerHandle] = {}
        """The pending timers, by the function that each of them calls."""
        self._running: set[asyncio.Task[Any]] = set()
        self._timers_canceled = False
        self._stopped = False

    def call_every(self, seconds: float, callback: Callable[[], None]) -> None:
        """Call ``callback`` every ``seconds``. Like Go's ticker, this keeps its phase: a late call
        does not delay the next one, and missed calls are skipped."""
        due = self._loop.time() + seconds

        def on_timer() -> None:
            nonlocal due
            # Example with an interval of 100 ms: a call that is due at 100 but runs at 130 is
            # followed by one at 200. If it runs at 350, the next one is at 400; the calls at 200
            # and 300 are skipped.
            lag = max(0.0, self._loop.time() - due)
            due += seconds * (lag // seconds + 1)
            self._timers[on_timer] = self._loop.call_at(due, on_timer)
            callback()

        self._timers[on_timer] = self._loop.call_at(due, on_timer)

    def call_later(self, seconds: float, callback: Callable[[], None]) -> None:
        """Call ``callback`` once, after ``seconds``, unless the timers have been canceled."""
        if self._timers_canceled:
            return

        def on_timer() -> None:
            del self._timers[on_timer]
            callback()

        self._timers[on_timer] = self._loop.call_later(seconds, on_timer)

    def spawn(self, coroutine: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run a coroutine until it finishes or the server stops. On a stopped server, the coroutine
        never starts. This can happen because the last commit may still trigger work."""
        task = self._loop.create_task(coroutine)
        if self._stopped:
            task.cancel()
        self._running.add(task)
        task.add_done_callback(self._running.discard)
        return task

    def spawn_request_handler(self, caller: Caller, coroutine: TaskCoroutine) -> asyncio.Task[None]:
        """Run a coroutine that replies to ``caller``. If it raises an exception, the caller
        receives the error."""

        async def run_and_report_errors() -> None:
            try:
                await coroutine
            except asyncio.CancelledError:
                # A canceled task keeps the traceback, and through it the request, in a reference
                # cycle. The garbage collector counts objects, not bytes, so it would come too late.
                pass
            except EtcdError as error:
                send_error(caller, error)
            except Exception as error:
                lg.warn("failed to process a request", error=format_truncated_error(error))
                # gRPC servers in Go use this code for errors without a status.
                caller.fail(Code.UNKNOWN, str(error))

        task = self.spawn(run_and_report_errors())
        # If the task is canceled before its first step, `run_and_report_errors` never awaits
        # `coroutine`, and Python would warn about a coroutine that was never awaited.
        task.add_done_callback(lambda _: coroutine.close())
        return task

    def cancel_timers(self) -> None:
        """Cancel all timers. A callback that is already running in this event loop iteration still
        finishes."""
        self._timers_canceled = True
        for timer in self._timers.values():
            timer.cancel()

    async def stop(self) -> None:
        """Cancel all coroutines, and return once all of them have finished."""
        self._stopped = True
        for task in list(self._running):
            task.cancel()
        await asyncio.gather(*self._running, return_exceptions=True)
