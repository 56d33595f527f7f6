"""Statistics for the benchmark reports."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median


@dataclass(frozen=True, slots=True)
class MetricSummary:
    """The minimum, median and maximum of a metric over all rounds."""

    low: float
    median: float
    high: float


def summarize(values: Sequence[float]) -> MetricSummary:
    """Return the minimum, median and maximum of a non-empty sequence."""
    if not values:
        raise ValueError("nothing to summarize")
    return MetricSummary(min(values), median(values), max(values))


def percentile(ordered: Sequence[float], percent: float) -> float:
    """Return the nearest-rank percentile of values sorted in ascending order."""
    if not ordered:
        raise ValueError("cannot compute a percentile without values")
    if not 0 <= percent <= 100:
        raise ValueError(f"percentile out of range: {percent} %")
    return ordered[max(0, math.ceil(len(ordered) * percent / 100) - 1)]


def ratio(value: float, base: float) -> float:
    """Return ``value / base``, or NaN if the base is zero."""
    return value / base if base else math.nan


def theil_sen_slope(points: Sequence[tuple[float, float]]) -> float:
    """Compute the slope between every pair of (x, y) points, and return the median. Return 0 if no
    slope can be computed.

    Unlike a least-squares fit, this method is robust to outliers, such as one caused by a garbage
    collection.
    """
    slopes = [
        (later[1] - earlier[1]) / (later[0] - earlier[0])
        for index, earlier in enumerate(points)
        for later in points[index + 1 :]
        if later[0] != earlier[0]
    ]
    return median(slopes) if slopes else 0.0


class Histogram:
    """Counts positive values in buckets that are 2% wide, which keeps memory usage bounded."""

    __slots__ = ("_buckets", "count", "largest")

    _LOG_BUCKET_WIDTH = math.log(1.02)

    def __init__(self) -> None:
        self._buckets: dict[int, int] = {}
        self.count = 0
        self.largest = 0.0

    def add(self, value: float) -> None:
        """Record a value. Values below one nanosecond are rounded up."""
        bucket = math.ceil(math.log(max(value, 1e-9)) / self._LOG_BUCKET_WIDTH)
        self._buckets[bucket] = self._buckets.get(bucket, 0) + 1
        self.count += 1
        self.largest = max(self.largest, value)

    def percentile(self, percent: float) -> float:
        """Return a percentile, or zero if the histogram is empty. The result can be up to 2% too
        high."""
        remaining = max(1, math.ceil(self.count * percent / 100))
        for bucket in sorted(self._buckets):
            remaining -= self._buckets[bucket]
            if remaining <= 0:
                return min(math.exp(bucket * self._LOG_BUCKET_WIDTH), self.largest)
        return 0.0
