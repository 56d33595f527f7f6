"""Divide the event loop's time among clients whose JSON or streams take long to process."""

from __future__ import annotations

import asyncio
from collections import OrderedDict, deque
from time import perf_counter
from typing import Final, Protocol

TURN_SECONDS: Final = 0.002
"""Maximum seconds for all of this work in one turn of the event loop, unless a single step takes
longer."""


class StepwiseWork(Protocol):
    def step(self) -> bool:
        """Do a small part of the work, and return whether more can be done now."""

    def fail(self, error: Exception) -> None:
        """Called with the exception that a step has raised. No more steps follow."""


class Shares:
    """Lets clients take turns, no matter how much each has sent. The work of one client is done in
    the order in which it was added."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._work: OrderedDict[object, deque[StepwiseWork]] = OrderedDict()

    def add(self, client: object, work: StepwiseWork) -> None:
        """Run the work in steps, starting in the next turn of the event loop."""
        if not self._work:
            self._loop.call_soon(self._turn)
        self._work.setdefault(client, deque()).append(work)

    def _turn(self) -> None:
        end = perf_counter() + TURN_SECONDS
        while self._work:
            client, waiting = next(iter(self._work.items()))
            if not self._advance(waiting[0]):
                waiting.popleft()
            if waiting:
                self._work.move_to_end(client)
            else:
                del self._work[client]
            if perf_counter() >= end:
                break
        if self._work:
            self._loop.call_soon(self._turn)

    def _advance(self, work: StepwiseWork) -> bool:
        try:
            return work.step()
        # An error of one client must not affect the others.
        except Exception as error:
            work.fail(error)
            return False
