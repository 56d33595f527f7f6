"""Time series of calls, bytes and latency."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import zip_longest
from typing import Final, NamedTuple

from kvorum._operations.sidecar.insight.traffic_history import (
    FINE_RETENTION_SECONDS,
    INTERVAL_SECONDS,
    RETENTION_HOURS,
    SECONDS_PER_MINUTE,
    TrafficCostTotals,
    estimate_latency_quantile,
)
from kvorum._wire.pb import insightpb as pb

MAX_POINTS: Final = 60
"""Maximum number of values in a line."""
UNKNOWN_VALUE: Final = -1.0
QUANTITIES: Final = (pb.Line.CALLS, pb.Line.BYTES, pb.Line.SECONDS)


class ChartTimeAxis(NamedTuple):
    """The time steps of all lines: ``size`` steps of ``step`` seconds each, starting at
    ``start``."""

    start: int
    step: int
    size: int

    def get_step_index(self, time: float) -> int:
        """Return the index of the step that contains a time. It can be outside of the grid."""
        return int((time - self.start) // self.step)


def make_time_grid(seconds: int, until: int, now: float) -> ChartTimeAxis:
    """Return the steps for the last ``seconds`` before ``until``. The last step is incomplete."""
    seconds = min(max(seconds, INTERVAL_SECONDS), RETENTION_HOURS * 3600)
    # Data older than `FINE_RETENTION_SECONDS` is only available by the minute.
    unit = (
        INTERVAL_SECONDS
        if now - until + seconds <= FINE_RETENTION_SECONDS + INTERVAL_SECONDS
        else SECONDS_PER_MINUTE
    )
    step = unit * -(-seconds // (MAX_POINTS * unit))
    count = -(-seconds // step)
    # Steps start at whole units, as the recorded periods do. Otherwise, a minute could overlap two
    # steps, but would count for only one of them.
    return ChartTimeAxis(until - until % unit + unit - count * step, step, count)


class TrafficSeries:
    """What was sent in each step, and for how many seconds of the step that is known."""

    def __init__(self, grid: ChartTimeAxis) -> None:
        self.grid = grid
        self._totals = [TrafficCostTotals() for _ in range(grid.size)]
        self.covered_seconds = [0.0] * grid.size

    def add(self, time: float, seconds: float, usage: TrafficCostTotals) -> None:
        index = self.grid.get_step_index(time)
        if 0 <= index < self.grid.size:
            self._totals[index].add(usage)
            self.covered_seconds[index] += seconds

    def merge_peer_rates(self, time: float, rates: TrafficCostTotals, share: float) -> None:
        """Add the rates that another member reports for a ``share`` of a step."""
        index = self.grid.get_step_index(time)
        if 0 <= index < self.grid.size:
            self._totals[index].add(rates, share)
            self.covered_seconds[index] = 1.0

    def set_last_point(self, rates: TrafficCostTotals, *, has_data: bool) -> None:
        """Replace the last value with the current rates, as in the tables."""
        self._totals[-1] = rates
        self.covered_seconds[-1] = 1.0 if has_data else 0.0

    def to_chart_lines(self, member: str, *, filtered: bool) -> list[pb.Line]:
        """Return one line for each quantity."""
        calls, size, seconds = (
            pb.Line(quantity=quantity, member=member, chosen=filtered) for quantity in QUANTITIES
        )
        for usage, covered in zip(self._totals, self.covered_seconds, strict=True):
            calls.values.append(usage.calls / covered if covered else UNKNOWN_VALUE)
            size.values.append(usage.bytes / covered if covered else UNKNOWN_VALUE)
            seconds.values.append(estimate_latency_quantile(usage.times, 0.99))
            buckets = sorted(usage.times)
            rates = [usage.times[bucket] / (covered or 1.0) for bucket in buckets]
            seconds.times.add(buckets=buckets, calls=rates)
        return [calls, size, seconds]


def get_recorded_share(seconds: float, longest: float) -> float:
    """Return the weight of a member's rate in a total, if it has recorded only ``seconds`` of the
    time. Members of earlier releases do not report them."""
    return seconds / longest if seconds else 1.0


def sum_member_series(
    grid: ChartTimeAxis, responses: Sequence[pb.TrafficResponse], *, filtered: bool
) -> list[pb.Line]:
    """Return the total of the members' lines."""
    total = TrafficSeries(grid)
    # A member with a different release may use different steps.
    responses = [response for response in responses if response.step == grid.step]
    recorded = (response.recorded for response in responses)
    longest = [max(seconds) for seconds in zip_longest(*recorded, fillvalue=0.0)]
    for response in responses:
        # The last value is the current rate, however much of its step has passed.
        shares = dict(enumerate(map(get_recorded_share, response.recorded[:-1], longest)))
        calls, size, seconds = (
            next(
                line
                for line in response.lines
                if line.quantity == quantity and line.chosen == filtered
            )
            for quantity in QUANTITIES
        )
        for index, value in enumerate(calls.values):
            if value != UNKNOWN_VALUE:
                usage = TrafficCostTotals()
                usage.calls, usage.bytes = value, size.values[index]
                times = seconds.times[index]
                usage.times = dict(zip(times.buckets, times.calls, strict=True))
                time = response.start / 1000 + (index + 0.5) * grid.step
                total.merge_peer_rates(time, usage, shares.get(index, 1.0))
    return total.to_chart_lines("", filtered=filtered)
