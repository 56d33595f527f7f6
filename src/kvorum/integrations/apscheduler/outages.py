"""Keeps a failover of the store from counting toward ``misfire_grace_time``.

APScheduler skips a run that is a second late by default, and a failover takes longer than that.
"""

from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from math import inf
from time import time
from typing import NamedTuple

from kvorum import LeaseLost, StaleMirror
from kvorum._toolkit.startup import OUTAGE_ERRORS, RETRY_SECONDS

MAX_FAILOVER_SECONDS = 30  # after a longer outage, a run may be too late to be useful
_MIN_WAIT_SECONDS = 0.1  # quicker requests are normal
_MAX_WAITS = 1000


class Wait(NamedTuple):
    """A period of waiting for the store, in Unix time."""

    start: float
    end: float


class OutageLog:
    """The recent periods in which any thread of a scheduler was waiting for the store."""

    def __init__(self) -> None:
        self._finished: deque[Wait] = deque(maxlen=_MAX_WAITS)
        self._running: list[Wait] = []

    @contextmanager
    def measure(self) -> Iterator[None]:
        """Record the block's duration if it is slow, or fails because of an outage."""
        wait, pause = Wait(time(), inf), 0
        self._running.append(wait)
        try:
            yield
        except (*OUTAGE_ERRORS, StaleMirror, LeaseLost):
            pause = 2 * RETRY_SECONDS  # until the next attempt, which may start late
            raise
        finally:
            end = time() + pause
            if end - wait.start >= _MIN_WAIT_SECONDS:
                self._finished.append(Wait(wait.start, end))
            self._running.remove(wait)

    def list_waits(self) -> list[Wait]:
        return [*self._running.copy(), *self._finished.copy()]


def extend_grace_time(
    grace_time: float, run_times: Iterable[float], waits: Sequence[Wait], now: float
) -> float:
    """Return a grace time that admits exactly those runs that would be in time without the waits.
    The run times are in ascending order."""
    for run_time in run_times:
        if now - run_time > grace_time + MAX_FAILOVER_SECONDS:
            continue
        extended = grace_time + min(_count_seconds(waits, run_time, now), MAX_FAILOVER_SECONDS)
        if now - run_time <= extended:
            return extended
    return grace_time


def _count_seconds(waits: Sequence[Wait], since: float, until: float) -> float:
    """Return how much of a period was spent in waits, which may overlap."""
    seconds, counted_until = 0.0, since
    for wait in sorted(waits):
        start, end = max(wait.start, counted_until), min(wait.end, until)
        if start < end:
            seconds, counted_until = seconds + end - start, end
    return seconds
