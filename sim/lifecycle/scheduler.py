"""Runs blocking code in simulated time. Each thread is a greenlet, which runs until it sleeps."""

from __future__ import annotations

import heapq
from collections.abc import Callable
from itertools import count
from typing import Any, Generic, Protocol, TypeVar

from greenlet import getcurrent, greenlet


class Owner(Protocol):
    is_alive: bool


P = TypeVar("P", bound=Owner)


class Scheduler(Generic[P]):
    def __init__(self) -> None:
        self.now = 100.0
        self.owner: P | None = None
        """The process of the current thread. If it dies, its threads never run again."""
        self._queue: list[tuple[float, int, greenlet, P | None]] = []
        self._order = count()
        self._main = getcurrent()

    def spawn(self, owner: P | None, function: Callable[..., object], *arguments: Any) -> greenlet:
        thread = greenlet(lambda: function(*arguments), self._main)
        heapq.heappush(self._queue, (self.now, next(self._order), thread, owner))
        return thread

    def sleep(self, seconds: float) -> None:
        entry = self.now + seconds, next(self._order), getcurrent(), self.owner
        heapq.heappush(self._queue, entry)
        self._main.switch()

    def run(self, function: Callable[[], object]) -> None:
        """Run all threads until this function returns. Raises the first exception of any thread."""
        first = self.spawn(None, function)
        try:
            while not first.dead:
                self.now, _, thread, self.owner = heapq.heappop(self._queue)
                if self.owner is None or self.owner.is_alive:
                    thread.switch()
                else:
                    thread.throw()
        finally:
            for _, _, thread, _ in self._queue:
                thread.throw()
