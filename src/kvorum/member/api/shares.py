"""Divide the event loop's time among clients whose JSON or streams take long to process."""

from __future__ import annotations

import asyncio
from collections import OrderedDict, deque
from time import perf_counter
from typing import Final, Protocol

TIME_SLICE_SECONDS: Final = 0.002
"""Maximum seconds for all of this work in one turn of the event loop, unless a single step takes
longer."""


class IncrementalJob(Protocol):
    def step(self) -> bool:
        """Do a small part of the work, and return whether more can be done now."""

    def fail(self, error: Exception) -> None:
        """Called with the exception that a step has raised. No more steps follow."""


class FairScheduler:
    """Lets clients take turns, no matter how much each has sent. The work of one client is done in
    the order in which it was added."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._jobs: OrderedDict[object, deque[IncrementalJob]] = OrderedDict()

    def add(self, client: object, job: IncrementalJob) -> None:
        """Run the work in steps, starting in the next turn of the event loop."""
        if not self._jobs:
            self._loop.call_soon(self._run_time_slice)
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
            self._loop.call_soon(self._run_time_slice)

    def _run_step(self, job: IncrementalJob) -> bool:
        try:
            return job.step()
        # An error of one client must not affect the others.
        except Exception as error:
            job.fail(error)
            return False
