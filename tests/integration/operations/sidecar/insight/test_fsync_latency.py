"""Tests for fsync latency quantiles, and for how long the samples are retained."""

from __future__ import annotations

import pytest

from kvorum._operations.sidecar.insight.fsync_latency import (
    HISTORY_MINUTES,
    MAX_SLICES,
    FsyncLatencyTracker,
)


def get_quantile(latency: FsyncLatencyTracker, fraction: float) -> float:
    value = latency.get_recent_quantile(fraction)
    assert value is not None
    return value


def test_latency_is_unknown_without_syncs() -> None:
    latency = FsyncLatencyTracker()
    assert latency.get_recent_quantile(0.99) is None
    assert latency.get_p99_history() == [-1.0] * HISTORY_MINUTES


def test_median_and_p99_are_accurate() -> None:
    latency = FsyncLatencyTracker()
    for number in range(1000):
        latency.observe(0.3 if number % 20 == 0 else 0.002)
    assert get_quantile(latency, 0.5) == pytest.approx(0.002, rel=0.1)
    assert get_quantile(latency, 0.99) == pytest.approx(0.3, rel=0.1)


def test_slowdown_of_busy_disk_shows_after_few_syncs() -> None:
    latency = FsyncLatencyTracker()
    for _ in range(5000):
        latency.observe(0.001)
    latency.rotate_histogram()
    latency.observe(0.3)
    assert get_quantile(latency, 0.99) == pytest.approx(0.001, rel=0.1)  # one outlier is ignored
    latency.observe(0.3)
    assert get_quantile(latency, 0.99) == pytest.approx(0.3, rel=0.1)
    for _ in range(8):
        latency.observe(0.3)
    assert get_quantile(latency, 0.5) == pytest.approx(0.3, rel=0.1)


def test_old_syncs_count_for_one_minute_on_idle_disk() -> None:
    latency = FsyncLatencyTracker()
    latency.observe(0.02)
    for _ in range(MAX_SLICES):
        latency.rotate_histogram()
        assert get_quantile(latency, 0.99) == pytest.approx(0.02, rel=0.1)
    latency.rotate_histogram()
    assert latency.get_recent_quantile(0.99) is None


def test_history_keeps_one_value_per_minute_for_one_hour() -> None:
    latency = FsyncLatencyTracker()
    for minute in range(HISTORY_MINUTES + 5):
        latency.observe(0.001 * (minute + 1))
        for _ in range(MAX_SLICES):
            latency.rotate_histogram()
    history = latency.get_p99_history()
    assert len(history) == HISTORY_MINUTES
    assert history[0] == pytest.approx(0.001 * 7, rel=0.1)
    assert history[-2] == pytest.approx(0.001 * (HISTORY_MINUTES + 5), rel=0.1)


def test_extreme_durations_are_counted() -> None:
    latency = FsyncLatencyTracker()
    latency.observe(0.0)
    assert get_quantile(latency, 0.5) <= 0.0001
    latency.observe(1e6)
    assert get_quantile(latency, 0.99) <= 0.0001  # one outlier is ignored
    latency.observe(1e6)
    assert get_quantile(latency, 0.99) > 60
