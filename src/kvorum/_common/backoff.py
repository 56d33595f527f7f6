"""Exponential backoff."""

from __future__ import annotations

import random


class Backoff:
    """Delays in seconds that grow by ``factor`` from ``initial`` up to ``maximum``. Each one varies
    at random by the fraction ``jitter``, so that clients that have failed together do not all retry
    together. ``failures`` counts the delays since the last `reset`."""

    def __init__(
        self, initial: float, maximum: float, *, factor: float = 2.0, jitter: float = 0.0
    ) -> None:
        self.maximum = maximum
        self.failures = 0
        self._initial = self._delay = initial
        self._factor = factor
        self._jitter = jitter

    def next_delay(self) -> float:
        """Record a failure, and return how long to wait."""
        delay = min(self._delay, self.maximum)
        self._delay = delay * self._factor
        self.failures += 1
        return delay * random.uniform(1 - self._jitter, 1 + self._jitter)

    def reset(self) -> None:
        """Record a success."""
        self._delay, self.failures = self._initial, 0
