"""Keeps track of a server's timers and coroutines, so that none outlives the server."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any, TypeVar

from kvorum._common.errors import Code, EtcdError
from kvorum._common.log import get_logger
from kvorum._common.request_error_log import format_truncated_error
from kvorum._common.supervision import BackgroundTasks, FailureHandler, keep_running
from kvorum._member.server.consensus.proposer import Caller, send_error

TaskCoroutine = Coroutine[Any, Any, None]
T = TypeVar("T")

lg = get_logger()


@dataclass(slots=True)
class _PeriodicJob:
    """Times are whole microseconds, so that the multiples of different intervals coincide."""

    callback: Callable[[], None]
    interval: int
    due: int = 0

    def schedule_after(self, now: int) -> None:
        self.due = (now // self.interval + 1) * self.interval


class TaskManager:
    """Timers and coroutines on one event loop. A stopping server calls `cancel_timers` first and
    `stop` later. In between, coroutines may finish their work, but no new periodic work starts."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._timers: dict[object, asyncio.TimerHandle] = {}
        self._jobs: list[_PeriodicJob] = []
        self._jobs_due = 0
        # Not 0, because members on one machine would then tick, and campaign, at the same moments.
        self._epoch = loop.time()
        self._tasks = BackgroundTasks(on_failure=keep_running)
        self._groups = [self._tasks]
        self._timers_canceled = False

    def call_every(self, seconds: float, callback: Callable[[], None]) -> None:
        """Call ``callback`` every ``seconds``, for the first time within that interval.

        All jobs share one timer and one phase, so most of them need no wake-up of their own. As
        with Go's ticker, a late call does not delay the next one, and missed calls are skipped.
        """
        job = _PeriodicJob(callback, max(1, round(seconds * 1e6)))
        job.schedule_after(self._read_clock())
        self._jobs.append(job)
        self._schedule_jobs()

    def _read_clock(self) -> int:
        return round((self._loop.time() - self._epoch) * 1e6)

    def _schedule_jobs(self) -> None:
        if timer := self._timers.pop(self._run_due_jobs, None):
            timer.cancel()
        if not self._timers_canceled:
            self._jobs_due = min([job.due for job in self._jobs])
            when = self._epoch + self._jobs_due / 1e6
            self._timers[self._run_due_jobs] = self._loop.call_at(when, self._run_due_jobs)

    def _run_due_jobs(self) -> None:
        now = max(self._read_clock(), self._jobs_due)  # a timer may fire slightly early
        try:
            for job in self._jobs:
                if job.due <= now and not self._timers_canceled:
                    job.schedule_after(now)
                    job.callback()
        finally:  # after an exception, the remaining jobs are still due
            self._schedule_jobs()

    def call_later(self, seconds: float, callback: Callable[[], None]) -> None:
        """Call ``callback`` once, after ``seconds``, unless the timers have been canceled."""
        if self._timers_canceled:
            return
        # A function that is its own key forms a cycle, and garbage is rarely collected.
        key = object()

        def on_timer() -> None:
            del self._timers[key]
            callback()

        self._timers[key] = self._loop.call_later(seconds, on_timer)

    def create_group(self, *, on_failure: FailureHandler) -> BackgroundTasks:
        """Return a group for tasks whose failure needs handling. It stops with the server."""
        group = BackgroundTasks(on_failure=on_failure)
        self._groups.append(group)
        return group

    def spawn(self, coroutine: Coroutine[Any, Any, object]) -> asyncio.Task[None]:
        """Run a coroutine until it finishes or the server stops. A failure is only logged. On a
        stopped server, whose last commit may still trigger work, the coroutine never starts."""
        return self._tasks.spawn(coroutine)

    def spawn_for_result(self, coroutine: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Like `spawn`, but the caller must read the task's result, and handle its exception."""
        return self._tasks.spawn_for_result(coroutine)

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
        for group in self._groups:
            group.cancel()
        for group in self._groups:
            await group.stop()
