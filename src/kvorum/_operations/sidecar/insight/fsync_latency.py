"""Records how long log syncs take, to detect slow disks."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence
from itertools import accumulate, pairwise
from operator import add
from typing import Final

from kvorum._common.metrics.types import Histogram, exponential_buckets

SLICE_SECONDS: Final = 1.0
MAX_SLICES: Final = 60
"""Number of slices to keep, which cover a minute."""
HISTORY_MINUTES: Final = 60
MIN_SAMPLES: Final = 10
"""Minimum number of syncs for the current values. If there are fewer, a few syncs from the previous
seconds are added. Adding all of them would hide a busy disk that becomes slow, because it then has
few syncs per second, and had thousands before."""
BUCKET_BOUNDS_SECONDS: Final = exponential_buckets(0.0001, 2**0.125, 164)
"""Up to two minutes, in steps of 9%."""


class FsyncLatencyTracker:
    """Counts syncs by duration, in slices of `SLICE_SECONDS`. The owner ends each slice."""

    def __init__(self) -> None:
        self._current = Histogram(BUCKET_BOUNDS_SECONDS)
        self._slices: deque[list[int]] = deque(maxlen=MAX_SLICES)
        self._p99_by_minute: deque[float] = deque(maxlen=HISTORY_MINUTES - 1)
        self._slice_count = 0

    def observe(self, seconds: float) -> None:
        """Record the duration of a sync."""
        self._current.observe(seconds)

    def rotate_histogram(self) -> None:
        self._slices.append(self._current.counts)
        self._current = Histogram(BUCKET_BOUNDS_SECONDS)
        self._slice_count += 1
        if self._slice_count % MAX_SLICES == 0:
            self._p99_by_minute.append(
                _none_to_minus_one(estimate_quantile(_sum_histograms(self._slices), 0.99))
            )

    def get_recent_quantile(self, fraction: float) -> float | None:
        """Return a quantile of the latest syncs in seconds, or None if there were none in the last
        minute."""
        counts = self._current.counts
        for older in reversed(self._slices):
            missing = MIN_SAMPLES - sum(counts)
            if missing <= 0:
                break
            counts = _sum_histograms((counts, _downsample_histogram(older, missing)))
        return estimate_quantile(counts, fraction)

    def get_p99_history(self) -> list[float]:
        """Return the p99 of each minute in seconds, the newest last, or -1 if there were no
        syncs."""
        minutes = [*self._p99_by_minute, _none_to_minus_one(self.get_recent_quantile(0.99))]
        return [-1.0] * (HISTORY_MINUTES - len(minutes)) + minutes


def _sum_histograms(slices: Iterable[list[int]]) -> list[int]:
    total = [0] * (len(BUCKET_BOUNDS_SECONDS) + 1)
    for counts in slices:
        total = list(map(add, total, counts))
    return total


def _downsample_histogram(counts: list[int], limit: int) -> list[int]:
    """Scale the counts down to at most ``limit`` syncs in total. Rare values are left out."""
    total = sum(counts)
    if total <= limit:
        return counts
    scaled = [-(-cumulative * limit // total) for cumulative in accumulate(counts)]
    return [upper - lower for lower, upper in pairwise((0, *scaled))]


def _none_to_minus_one(value: float | None) -> float:
    return -1.0 if value is None else value


def estimate_quantile(counts: Sequence[int], fraction: float) -> float | None:
    """Return a quantile, interpolated within its bucket, or None if there are no observations."""
    total = sum(counts)
    if not total:
        return None
    # Ignore a single slow sync if there are fewer than a hundred.
    rank = min(fraction * total, max(1, total - 1))
    cumulative = bucket = 0
    while cumulative + counts[bucket] < rank:
        cumulative += counts[bucket]
        bucket += 1
    upper = BUCKET_BOUNDS_SECONDS[min(bucket, len(BUCKET_BOUNDS_SECONDS) - 1)]
    lower = BUCKET_BOUNDS_SECONDS[bucket - 1] if bucket else 0.0
    return lower + (upper - lower) * (rank - cumulative) / counts[bucket]
