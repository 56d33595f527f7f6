"""The traffic of the last hours, by interval, in limited memory."""

from __future__ import annotations

import marshal
import zlib
from collections import deque
from collections.abc import Iterable, Iterator
from math import exp, log
from typing import Final, NamedTuple

from kvorum._member.ipc.key_truncation import Label, Prefix
from kvorum._operations.sidecar.insight.key_prefix_totals import (
    get_parent_prefix,
    merge_smallest_totals,
)

INTERVAL_SECONDS: Final = 5
"""Length of a recording interval."""
SECONDS_PER_MINUTE: Final = 60
FINE_RETENTION_SECONDS: Final = 900
"""Seconds for which single intervals are kept. Older data is kept by the minute."""
RETENTION_HOURS: Final = 6
MAX_SENDERS: Final = 128
"""Maximum number of senders to distinguish in an interval."""
MAX_SLOW_CALLS: Final = 8
"""Number of slowest calls to keep for each interval."""
OTHERS_LABEL: Final = Label("others")
"""Replaces addresses and users if there are too many to distinguish."""

_MIN_LATENCY_SECONDS: Final = 1e-5
_LOG_BUCKET_RATIO: Final = log(1.25)
_MAX_BUCKET: Final = 75


def get_latency_bucket(seconds: float) -> int:
    """Return the index of the histogram bucket for a duration. Each bucket is 25% wider than the
    previous one."""
    if seconds <= _MIN_LATENCY_SECONDS:
        return 0
    return min(_MAX_BUCKET, int(log(seconds / _MIN_LATENCY_SECONDS) / _LOG_BUCKET_RATIO) + 1)


def estimate_latency_quantile(histogram: dict[int, float], fraction: float) -> float:
    """Return a quantile of the latency in seconds, accurate to about 10%, or -1 if there were no
    calls."""
    remaining = fraction * sum(histogram.values())
    for bucket in sorted(histogram):
        remaining -= histogram[bucket]
        # The numbers of calls are estimates. They are fractions, so their sum is not exact.
        if remaining <= 1e-9:
            return _MIN_LATENCY_SECONDS * exp(_LOG_BUCKET_RATIO * (bucket - 0.5))
    return -1.0


class TrafficGroupKey(NamedTuple):
    """Who sends requests, and for which keys. ``prefix`` is a complete key if that key stands
    out."""

    user: Label
    address: Label
    method: str
    prefix: Prefix


def _shorten_prefix(sender: TrafficGroupKey) -> TrafficGroupKey | None:
    user, address, method, prefix = sender
    parent = get_parent_prefix(prefix)
    return None if parent is None else TrafficGroupKey(user, address, method, parent)


def generalize_traffic_source(sender: TrafficGroupKey) -> TrafficGroupKey | None:
    """Return the broader sender to which a small one is added, or None if there is none."""
    if (shortened := _shorten_prefix(sender)) is not None:
        return shortened
    user, address, method, prefix = sender
    if address != OTHERS_LABEL:
        return TrafficGroupKey(user, OTHERS_LABEL, method, prefix)
    return (
        TrafficGroupKey(OTHERS_LABEL, OTHERS_LABEL, method, prefix)
        if user != OTHERS_LABEL
        else None
    )


USAGE_FIELDS: Final = ("calls", "bytes", "errors", "seconds", "watches")
"""The fields that `TrafficCostTotals` and the message ``Load`` have in common."""


class TrafficCostTotals:
    """The total cost of some calls. ``seconds`` is their total duration, and ``times`` is their
    latency histogram (see `get_latency_bucket`). ``watches`` is the number of open watches, which
    is not stored in the history."""

    __slots__ = ("bytes", "calls", "errors", "seconds", "times", "watches")

    def __init__(self) -> None:
        self.calls = self.bytes = self.errors = self.seconds = self.watches = 0.0
        self.times: dict[int, float] = {}

    @property
    def size(self) -> float:
        """The weight by which senders are sorted. A call counts as much as a kilobyte, and watches
        only matter if everything else is equal."""
        return self.calls + self.bytes / 1024 + self.watches / 1e6

    def add(self, other: TrafficCostTotals, weight: float = 1.0) -> None:
        self.calls += other.calls * weight
        self.bytes += other.bytes * weight
        self.errors += other.errors * weight
        self.seconds += other.seconds * weight
        self.watches += other.watches * weight
        for bucket, calls in other.times.items():
            self.times[bucket] = self.times.get(bucket, 0.0) + calls * weight


UsageBySender = dict[TrafficGroupKey, TrafficCostTotals]


def merge_smallest_senders(usages: UsageBySender, limit: int) -> None:
    """Merge senders until at most ``limit`` are left. Clients only lose their names if there are so
    many that they would leave too little room for prefixes."""
    if len(usages) > limit:
        has_many_clients = len({sender[:3] for sender in usages}) > limit // 2
        get_parent = generalize_traffic_source if has_many_clients else _shorten_prefix
        merge_smallest_totals(usages, limit, get_parent)


class SlowRequest(NamedTuple):
    """A call that took ``seconds`` and finished at ``time``. ``steps`` lists what took long."""

    # This is the first field because calls are sorted by it.
    seconds: float
    time: float
    sender: TrafficGroupKey
    is_range: bool
    steps: tuple[tuple[str, float], ...]
    result: str


class TrafficPeriod(NamedTuple):
    """The traffic in the ``seconds`` after ``start``, a Unix time. ``packed`` has it by sender."""

    start: int
    seconds: int
    total: TrafficCostTotals
    slowest: tuple[SlowRequest, ...]
    packed: bytes

    @property
    def end(self) -> int:
        return self.start + self.seconds

    def iter_usage_by_sender(self) -> Iterator[tuple[TrafficGroupKey, TrafficCostTotals]]:
        """Yield the usage of each sender."""
        for sender, *counters, histogram in marshal.loads(zlib.decompress(self.packed)):
            usage = TrafficCostTotals()
            usage.calls, usage.bytes, usage.errors, usage.seconds = counters
            usage.times = histogram
            yield TrafficGroupKey(*sender), usage


def make_traffic_period(
    start: int, seconds: int, usages: UsageBySender, slowest: Iterable[SlowRequest]
) -> TrafficPeriod:
    """Create a period. This may merge the smallest senders in ``usages``."""
    merge_smallest_senders(usages, MAX_SENDERS)
    total = TrafficCostTotals()
    for usage in usages.values():
        total.add(usage)
    rows = [
        (tuple(sender), usage.calls, usage.bytes, usage.errors, usage.seconds, usage.times)
        for sender, usage in usages.items()
    ]
    # As objects, the data of six hours would need ten times the memory.
    packed = zlib.compress(marshal.dumps(rows), 1)
    return TrafficPeriod(start, seconds, total, tuple(sorted(slowest)[-MAX_SLOW_CALLS:]), packed)


class TrafficHistory:
    """The recorded traffic, the oldest first. ``intervals`` has the latest intervals, and
    ``minutes`` the last hours."""

    def __init__(self) -> None:
        self.intervals: deque[TrafficPeriod] = deque(
            maxlen=FINE_RETENTION_SECONDS // INTERVAL_SECONDS
        )
        self.minutes: deque[TrafficPeriod] = deque(
            maxlen=RETENTION_HOURS * 3600 // SECONDS_PER_MINUTE
        )
        self._minute_usages: UsageBySender = {}
        self._slowest: list[SlowRequest] = []
        self._minute_start = 0

    def add(
        self, start: int, seconds: int, usages: UsageBySender, slowest: Iterable[SlowRequest]
    ) -> None:
        """Add an interval. This object then owns ``usages``."""
        if start - start % SECONDS_PER_MINUTE != self._minute_start:
            self._flush_minute(start - start % SECONDS_PER_MINUTE)
        # Do this before adding the sums to those of the minute, because `make_traffic_period`
        # copies the current values.
        interval = make_traffic_period(start, seconds, usages, slowest)
        self.intervals.append(interval)
        self._slowest += interval.slowest
        for sender, usage in usages.items():
            existing = self._minute_usages.setdefault(sender, usage)
            if existing is not usage:
                existing.add(usage)
        merge_smallest_senders(self._minute_usages, 2 * MAX_SENDERS)

    def _flush_minute(self, start: int) -> None:
        # Keep minutes without calls, too. Otherwise, charts would show a gap instead of zero.
        if self._minute_usages or self._minute_start:
            self.minutes.append(
                make_traffic_period(
                    self._minute_start, SECONDS_PER_MINUTE, self._minute_usages, self._slowest
                )
            )
        self._minute_usages, self._slowest, self._minute_start = {}, [], start
