"""Divides the event loop's time among clients whose work takes long."""

from __future__ import annotations

import asyncio
from collections import OrderedDict, deque
from collections.abc import Callable
from time import perf_counter
from typing import Final, Protocol

from kvorum._common.request_error_log import log_request_error

TIME_SLICE_SECONDS: Final = 0.001
"""Time budget for all jobs in one event loop iteration. A single step may exceed it."""


class TimeSlicedJob(Protocol):
    def step(self) -> bool:
        """Do a small part of the work, and return whether more can be done now."""

    def fail(self, error: Exception) -> None:
        """Called with the exception that a step has raised. No more steps follow."""


class Job:
    """A `TimeSlicedJob` that consists of two functions. ``step`` may return None if it is done."""

    def __init__(self, step: Callable[[], bool | None], fail: Callable[[Exception], None]) -> None:
        self._step = step
        self._fail = fail

    def step(self) -> bool:
        return bool(self._step())

    def fail(self, error: Exception) -> None:
        self._fail(error)


class FairScheduler:
    """Serves clients in round-robin order, no matter how much each has sent. The jobs of one client
    run in the order in which they were added."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self._jobs: OrderedDict[object, deque[TimeSlicedJob]] = OrderedDict()

    def add(self, client: object, job: TimeSlicedJob) -> None:
        """Run the job in steps, starting in the next event loop iteration."""
        if not self._jobs:
            self.loop.call_soon(self._run_time_slice)
        self._jobs.setdefault(client, deque()).append(job)

    def _run_time_slice(self) -> None:
        deadline = perf_counter() + TIME_SLICE_SECONDS
        while self._jobs:
            client, queue = next(iter(self._jobs.items()))
            if not self._run_step(queue[0]):
                queue.popleft()
            if queue:
                self._jobs.move_to_end(client)
            else:
                del self._jobs[client]
            if perf_counter() >= deadline:
                break
        if self._jobs:
            self.loop.call_soon(self._run_time_slice)

    def _run_step(self, job: TimeSlicedJob) -> bool:
        try:
            return job.step()
        # An error of one client must not affect the others.
        except Exception as error:
            try:
                job.fail(error)
            except Exception as failure:
                log_request_error("reporting the failure of a job", failure)
            return False
