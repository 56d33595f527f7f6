"""The lengths of syncs: what is said of them, and for how long."""

from __future__ import annotations

import pytest

from kvorum.sidecar.insight.syncs import MINUTES, SLICES, SyncTimes


def of(times: SyncTimes, share: float) -> float:
    found = times.recent(share)
    assert found is not None
    return found


def test_nothing_is_known_without_syncs() -> None:
    times = SyncTimes()
    assert times.recent(0.99) is None
    assert times.history() == [-1.0] * MINUTES


def test_half_and_nearly_all() -> None:
    times = SyncTimes()
    for number in range(1000):
        times.observe(0.3 if number % 20 == 0 else 0.002)
    assert of(times, 0.5) == pytest.approx(0.002, rel=0.1)
    assert of(times, 0.99) == pytest.approx(0.3, rel=0.1)


def test_a_busy_disk_that_becomes_slow_is_seen_after_a_few_syncs() -> None:
    times = SyncTimes()
    for _ in range(5000):
        times.observe(0.001)
    times.end_slice()
    times.observe(0.3)
    assert of(times, 0.99) == pytest.approx(0.001, rel=0.1)  # one alone means nothing
    times.observe(0.3)
    assert of(times, 0.99) == pytest.approx(0.3, rel=0.1)
    for _ in range(8):
        times.observe(0.3)
    assert of(times, 0.5) == pytest.approx(0.3, rel=0.1)


def test_old_syncs_count_for_a_minute_while_there_are_no_others() -> None:
    times = SyncTimes()
    times.observe(0.02)
    for _ in range(SLICES):
        times.end_slice()
        assert of(times, 0.99) == pytest.approx(0.02, rel=0.1)
    times.end_slice()
    assert times.recent(0.99) is None


def test_each_minute_leaves_its_figure_for_an_hour() -> None:
    times = SyncTimes()
    for minute in range(MINUTES + 5):
        times.observe(0.001 * (minute + 1))
        for _ in range(SLICES):
            times.end_slice()
    history = times.history()
    assert len(history) == MINUTES
    assert history[0] == pytest.approx(0.001 * 7, rel=0.1)
    assert history[-2] == pytest.approx(0.001 * (MINUTES + 5), rel=0.1)


def test_a_sync_of_any_length_is_counted() -> None:
    times = SyncTimes()
    times.observe(0.0)
    assert of(times, 0.5) <= 0.0001
    times.observe(1e6)
    assert of(times, 0.99) <= 0.0001  # one slow sync alone means nothing
    times.observe(1e6)
    assert of(times, 0.99) > 60
