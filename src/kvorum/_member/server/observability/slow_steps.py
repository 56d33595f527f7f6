"""Records what has kept this member busy, in order to explain slow requests.

This does not time individual requests. It records only whole steps, such as applying a batch or
syncing the log, and only if they take long.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple

from kvorum._common.gocompat import durations

MIN_STEP_SECONDS: Final = 0.01
"""Minimum duration of a step to be recorded, in seconds."""
MAX_STEPS: Final = 512
"""Number of steps that are kept. This is enough for five seconds, even if the member executes
nothing but slow steps."""


class _SlowStep(NamedTuple):
    name: str
    started_at: float
    ended_at: float


class SlowStepTracker:
    """The most recent slow steps. ``clock`` returns monotonic time, in seconds."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._steps: deque[_SlowStep] = deque(maxlen=MAX_STEPS)

    def record_step(self, name: str, seconds: float) -> None:
        """Record a step called ``name`` that has just finished, after ``seconds``."""
        if seconds >= MIN_STEP_SECONDS:
            now = self._clock()
            self._steps.append(_SlowStep(name, now - seconds, now))

    def format_totals_since(self, since: float) -> list[str]:
        """Format the total duration of each kind of step after the time ``since``, longest first.
        Steps may overlap, so the totals can exceed the elapsed time. Time that no step explains was
        spent waiting for other members."""
        return [
            f"{name}: {_format_duration(seconds)}"
            for name, seconds in self._sum_durations_since(since)
        ]

    def get_recent_totals(self, seconds: float) -> list[tuple[str, float]]:
        """Return the total duration of each kind of step in the last ``seconds``, longest first."""
        return self._sum_durations_since(self._clock() - seconds)

    def _sum_durations_since(self, since: float) -> list[tuple[str, float]]:
        totals: dict[str, float] = {}
        for step in reversed(self._steps):
            if step.ended_at <= since:
                break
            # Count only the part of the step after ``since``.
            seconds = step.ended_at - max(since, step.started_at)
            totals[step.name] = totals.get(step.name, 0.0) + seconds
        ordered = sorted(totals.items(), key=lambda item: -item[1])
        return [(name, seconds) for name, seconds in ordered if seconds >= MIN_STEP_SECONDS]


def _format_duration(seconds: float) -> str:
    return durations.format_duration(round(seconds * 1000) * durations.MILLISECOND)
