"""The traffic history covers the last few hours in bounded memory."""

from __future__ import annotations

import random

import pytest

from harness.random_seeds import get_session_seed, make_rng
from kvorum._operations.sidecar.insight.traffic_history import (
    FINE_RETENTION_SECONDS,
    INTERVAL_SECONDS,
    MAX_SENDERS,
    SlowRequest,
    TrafficCostTotals,
    TrafficGroupKey,
    TrafficHistory,
    UsageBySender,
    estimate_latency_quantile,
    get_latency_bucket,
)


def make_usage(calls: float, seconds: float = 0.001) -> TrafficCostTotals:
    usage = TrafficCostTotals()
    usage.calls = usage.bytes = calls
    usage.times = {get_latency_bucket(seconds): calls}
    return usage


def test_minute_totals_equal_sum_of_intervals() -> None:
    history = TrafficHistory()
    for number in range(300):
        sender = TrafficGroupKey("app", "10.0.0.1", "Put", b"/app/%d" % (number % 3))
        history.add(
            1200 + number * INTERVAL_SECONDS, INTERVAL_SECONDS, {sender: make_usage(number)}, ()
        )
    assert len(history.intervals) == FINE_RETENTION_SECONDS // INTERVAL_SECONDS
    assert [interval.start for interval in history.minutes][:2] == [1200, 1260]
    assert [interval.total.calls for interval in history.minutes][:2] == [
        sum(range(12)),
        sum(range(12, 24)),
    ]
    assert sum(usage.calls for _, usage in history.minutes[1].iter_usage_by_sender()) == sum(
        range(12, 24)
    )


def test_heavy_sender_is_tracked_among_many_light_senders() -> None:
    seed = get_session_seed()
    rng = random.Random(seed)
    history = TrafficHistory()
    heavy = TrafficGroupKey("app", "10.0.0.1", "Range", b"/app/leader")
    for number in range(24):
        usages: UsageBySender = {heavy: make_usage(1000)}
        for _ in range(3 * MAX_SENDERS):
            address = f"10.{rng.randrange(256)}.{rng.randrange(256)}.9"
            usages[TrafficGroupKey("", address, "Put", b"/x/%d" % rng.randrange(10**9))] = (
                make_usage(1)
            )
        total = sum(usage.calls for usage in usages.values())
        history.add(1200 + number * INTERVAL_SECONDS, INTERVAL_SECONDS, usages, ())
        assert history.intervals[-1].total.calls == pytest.approx(total)
    for interval in (history.intervals[3], history.minutes[0]):
        rows = dict(interval.iter_usage_by_sender())
        assert len(rows) <= MAX_SENDERS, seed
        assert len(interval.packed) < 20_000
        assert rows[heavy].calls == 1000 * interval.seconds / INTERVAL_SECONDS


def test_slowest_calls_are_kept() -> None:
    history = TrafficHistory()
    sender = TrafficGroupKey("", "", "Put", b"k")
    slow = [SlowRequest(float(n), 0.0, sender, False, (), "ok") for n in range(50)]
    for number in range(13):
        history.add(1200 + number * INTERVAL_SECONDS, INTERVAL_SECONDS, {}, slow[number::13])
    assert max(request.seconds for request in history.minutes[0].slowest) == 49.0 - (49 % 13 == 12)


@pytest.mark.parametrize("fraction", [0.5, 0.99])
def test_quantiles_are_accurate_within_15_percent(fraction: float) -> None:
    rng = make_rng()
    durations = sorted(rng.lognormvariate(-6, 1.5) for _ in range(3000))
    histogram: dict[int, float] = {}
    for duration in durations:
        histogram[get_latency_bucket(duration)] = histogram.get(get_latency_bucket(duration), 0) + 1
    assert estimate_latency_quantile(histogram, fraction) == pytest.approx(
        durations[int(fraction * 3000) - 1], rel=0.15
    )
    assert estimate_latency_quantile({}, fraction) == -1
