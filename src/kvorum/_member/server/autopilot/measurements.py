"""The age of revisions and the speed of the disk. Times are seconds on a monotonic clock, so
setting the system's clock changes nothing."""

from __future__ import annotations

from collections import deque
from typing import Final

MAX_AGE_SAMPLES: Final = 1000
"""Limits the memory for a long minimum history, which is then exceeded by up to a thousandth."""
SYNC_WINDOW_SLICES: Final = 10
"""Number of seconds with syncs over which a disk is judged."""
MAX_SLICE_AGE_SECONDS: Final = 60.0
"""Older syncs say too little about the disk's present state."""
MAX_SYNCS_PER_SLICE: Final = 100
"""This is enough for a median."""


class RevisionAgeTracker:
    """Finds the newest revision that is certainly at least ``min_age`` seconds old. Revisions have
    no timestamps, so each counts as written when this process first saw it."""

    def __init__(self, min_age: float) -> None:
        self.aged_revision = 0
        self._min_age = min_age
        self._samples: deque[tuple[float, int]] = deque()

    def record(self, now: float, revision: int) -> None:
        """Record the store's current revision, and update ``aged_revision``."""
        samples = self._samples
        if not samples or now - samples[-1][0] >= self._min_age / MAX_AGE_SAMPLES:
            samples.append((now, revision))
        while samples and now - samples[0][0] >= self._min_age:
            _, self.aged_revision = samples.popleft()


class SyncLatencyWindow:
    """The median duration of log syncs in each of the last few seconds."""

    def __init__(self) -> None:
        self._syncs: deque[float] = deque(maxlen=MAX_SYNCS_PER_SLICE)
        self._medians: deque[tuple[float, float]] = deque(maxlen=SYNC_WINDOW_SLICES)

    def record(self, seconds: float) -> None:
        self._syncs.append(seconds)

    def end_slice(self, now: float) -> None:
        """Start the next slice. Call this once per second."""
        if self._syncs:
            self._medians.append((now, sorted(self._syncs)[len(self._syncs) // 2]))
            self._syncs.clear()

    def get_range(self, now: float) -> tuple[float, float] | None:
        """Return the lowest and the highest median in seconds, or None if there are too few."""
        medians = [median for time, median in self._medians if now - time <= MAX_SLICE_AGE_SECONDS]
        return (min(medians), max(medians)) if len(medians) == SYNC_WINDOW_SLICES else None
