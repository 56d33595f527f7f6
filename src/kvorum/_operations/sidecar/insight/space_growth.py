"""Estimates how fast the database grows, from its earlier sizes."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import Final

from kvorum._operations.sidecar.insight.space_tracker import (
    MIN_GROWTH_WINDOW_SECONDS,
    SECONDS_PER_DAY,
    SECONDS_PER_MINUTE,
    DbSizeSample,
)

SECONDS_PER_HOUR: Final = 3600
GROWTH_WINDOWS_SECONDS: Final = (
    MIN_GROWTH_WINDOW_SECONDS,
    SECONDS_PER_MINUTE,
    600,
    SECONDS_PER_HOUR,
    SECONDS_PER_DAY,
)
"""The current size is compared to the sizes this many seconds ago."""
EXTRAPOLATION_FACTOR: Final = 10
"""Growth is assumed to continue for this many times as long as it has lasted. So fast growth is
reported quickly, and growth that every compaction reverses is ignored."""
MIN_EXTRAPOLATION_SECONDS: Final = 600
"""Growth over fewer seconds than this is not extrapolated to a day."""
WINDOW_PARTS: Final = 3
"""A short burst touches at most two of this many parts of a window."""
MIN_PART_SHARE: Final = 0.25
"""A part of a window counts as growing if its rate is at least this share of the window's."""


def estimate_growth_rate(
    samples: Sequence[DbSizeSample], current: DbSizeSample, available: float
) -> float | None:
    """Return the growth of the database in bytes per second, or None if it is not known yet. A
    burst counts only while it lasts, and if it could fill the ``available`` bytes."""
    rate = None
    for seconds in GROWTH_WINDOWS_SECONDS:
        window = [*_select_since(samples, current.time - seconds), current]
        elapsed = current.time - window[0].time
        if elapsed < MIN_GROWTH_WINDOW_SECONDS:
            continue
        growth = (current.used - window[0].used) / elapsed
        is_growing = [part >= MIN_PART_SHARE * growth for part in _compute_part_rates(window)]
        if growth > 0 and is_growing[-1] and available <= growth * elapsed * EXTRAPOLATION_FACTOR:
            return growth
        if elapsed >= SECONDS_PER_DAY:  # a daily job looks like a burst, but comes again
            rate = growth
        elif elapsed >= MIN_EXTRAPOLATION_SECONDS:
            # Neither a burst nor a compaction says anything about the rest of the day.
            rate = max(0.0, growth) if all(is_growing) else rate or 0.0
    return rate


def _select_since(samples: Sequence[DbSizeSample], time: float) -> Sequence[DbSizeSample]:
    """Return the last sample up to this time, and all later ones."""
    older = sum(sample.time <= time for sample in samples)
    return samples[max(0, older - 1) :]


def _compute_part_rates(window: Sequence[DbSizeSample]) -> list[float]:
    """Return how many bytes per second each part of the window has added, ignoring compactions."""
    seconds = (window[-1].time - window[0].time) / WINDOW_PARTS
    starts = (window[0].time + part * seconds for part in range(WINDOW_PARTS))
    return [_sum_added_bytes(window, start, start + seconds) / seconds for start in starts]


def _sum_added_bytes(window: Sequence[DbSizeSample], start: float, end: float) -> float:
    added = 0.0
    for older, newer in pairwise(window):
        overlap = min(end, newer.time) - max(start, older.time)
        if overlap > 0 and newer.used > older.used:
            added += (newer.used - older.used) * overlap / (newer.time - older.time)
    return added
