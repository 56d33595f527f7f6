"""Records who sends how much: by user, address, method and key prefix, for the last few hours.

The server examines some of the calls, and reports them together with the number of all calls: see
`kvorum._member.server.sidecar.call_sampler`.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from heapq import heappush, heappushpop
from typing import Final

from kvorum._common.errors import Code
from kvorum._common.metrics.definitions import GRPC_CODE_NAMES
from kvorum._member.ipc.key_truncation import truncate_key, truncate_label
from kvorum._member.ipc.sidecar_messages import (
    LARGE_MESSAGE_BYTES,
    SampledRpcRecord,
    ServerActivityReport,
)
from kvorum._operations.sidecar.insight.traffic_history import (
    INTERVAL_SECONDS,
    MAX_SENDERS,
    MAX_SLOW_CALLS,
    SECONDS_PER_MINUTE,
    SlowRequest,
    TrafficCostTotals,
    TrafficGroupKey,
    TrafficHistory,
    TrafficPeriod,
    UsageBySender,
    get_latency_bucket,
    make_traffic_period,
    merge_smallest_senders,
)

MAX_ACTIVE_SENDERS: Final = 2 * MAX_SENDERS
"""Maximum number of senders to distinguish within an interval."""

_NON_ERROR_CODES: Final = (Code.OK, Code.CANCELLED)
"""Status codes that do not count as errors. Clients may cancel calls."""
_SLOW_CALL_EXEMPT_SERVICES: Final = ("/v3lockpb.", "/v3electionpb.", "/insightpb.")
"""Services that are excluded from the slowest calls. Locks and elections wait for other clients on
purpose, and on an idle member, the slowest calls would be the dashboard's own."""
_RANGE_METHOD: Final = "/etcdserverpb.KV/Range"
_WRITE_METHODS: Final = ("/etcdserverpb.KV/Put", "/etcdserverpb.KV/Txn")
_TIMED_METHODS: Final = (_RANGE_METHOD, *_WRITE_METHODS, "/etcdserverpb.KV/DeleteRange")
"""The methods whose latency is recorded. Others may wait on purpose, for a lock or for the next
change."""


class TrafficRecorder:
    """Records the traffic in the server's reports, whose times are the only clock."""

    def __init__(self) -> None:
        self.history = TrafficHistory()
        self._interval_start = 0
        """The start of the current interval, or 0 before the first report."""
        self._now = 0.0
        self._unattributed_calls: dict[str, int] = defaultdict(int)
        """Finished calls of each method that have not been assigned to a sender yet."""
        self._start_interval()

    def _start_interval(self) -> None:
        """Start an interval."""
        self._sampled: UsageBySender = {}
        self._exact: UsageBySender = {}
        self._slowest: list[SlowRequest] = []

    def observe(self, report: ServerActivityReport) -> None:
        self._now = report.time
        self._interval_start = self._interval_start or _floor_to_interval(report.time)
        for path, calls in report.finished_calls.items():
            self._unattributed_calls[_get_method_name(path)] += calls
        for sample in report.sampled:
            self._add_sample(sample)
        for sample in report.exact:
            usage = self._get_or_create_usage(self._exact, _get_traffic_source(sample))
            usage.calls += sample.calls
            usage.bytes += sample.received + sample.sent
            usage.errors += sample.code not in _NON_ERROR_CODES
        for sample in report.slow_calls:
            self._add_logged_slow_call(sample)
        if _floor_to_interval(report.time) != self._interval_start:
            self.end_interval()

    # Calls

    def _add_sample(self, call: SampledRpcRecord) -> None:
        sender = _get_traffic_source(call)
        usage = self._get_or_create_usage(self._sampled, sender)
        usage.calls += call.calls
        usage.bytes += call.calls * _count_small_message_bytes(call)
        usage.seconds += call.calls * call.seconds
        if call.path in _TIMED_METHODS:
            bucket = get_latency_bucket(call.seconds)
            usage.times[bucket] = usage.times.get(bucket, 0.0) + call.calls
        if call.code not in _NON_ERROR_CODES:
            usage.errors += call.calls
        if self._is_among_slowest(call.seconds) and not call.path.startswith(
            _SLOW_CALL_EXEMPT_SERVICES
        ):
            self._record_slow_call(sender, call)

    def _get_or_create_usage(
        self, usages: UsageBySender, sender: TrafficGroupKey
    ) -> TrafficCostTotals:
        """Return the counters of a sender."""
        usage = usages.get(sender)
        if usage is None:
            if len(usages) >= MAX_ACTIVE_SENDERS:
                merge_smallest_senders(usages, MAX_ACTIVE_SENDERS // 2)
            usage = usages.setdefault(sender, TrafficCostTotals())
        return usage

    def _is_among_slowest(self, seconds: float) -> bool:
        return len(self._slowest) < MAX_SLOW_CALLS or seconds > self._slowest[0].seconds

    def _record_slow_call(self, sender: TrafficGroupKey, call: SampledRpcRecord) -> None:
        result = "ok" if call.code == Code.OK else GRPC_CODE_NAMES[call.code]
        slow = SlowRequest(
            call.seconds, self._now, sender, call.is_range, tuple(call.steps), result
        )
        if len(self._slowest) < MAX_SLOW_CALLS:
            heappush(self._slowest, slow)
        else:
            heappushpop(self._slowest, slow)

    def _add_logged_slow_call(self, call: SampledRpcRecord) -> None:
        """Record a call that was slow enough to be logged."""
        sender = _get_traffic_source(call)
        # The same call may have been sampled. Also, if many calls of a sender waited for the same
        # thing, one of them is enough.
        is_duplicate = any(
            slow_call.sender == sender
            for slow_call in self._slowest
            if slow_call.seconds > call.seconds / 2
        )
        if self._is_among_slowest(call.seconds) and not is_duplicate:
            self._record_slow_call(sender, call)

    # Intervals

    def end_interval(self) -> None:
        """Add the interval's counters to the `history`."""
        now = _floor_to_interval(self._now)
        usages = self._estimate_usage_by_sender(self._unattributed_calls)
        # If no call of a method was sampled, its calls are assigned to the senders of the next
        # interval.
        for sender in self._sampled:
            self._unattributed_calls[sender.method] = 0
        # The clock may have been changed in the meantime.
        seconds = (
            now - self._interval_start if 0 < now - self._interval_start < 60 else INTERVAL_SECONDS
        )
        self.history.add(self._interval_start, seconds, usages, self._slowest)
        self._interval_start = now
        self._start_interval()

    def get_recent_intervals(self) -> list[TrafficPeriod]:
        """Return the intervals of the last minutes, the oldest first, including the unfinished
        current one, so that new traffic is visible immediately."""
        seconds = int(self._now) - self._interval_start
        # Rates are divided by this time. It is 0 at first, and wrong after the clock was changed.
        if not 0 < seconds < SECONDS_PER_MINUTE:
            return list(self.history.intervals)
        usages = self._estimate_usage_by_sender(self._unattributed_calls)
        return [
            *self.history.intervals,
            make_traffic_period(self._interval_start, seconds, usages, self._slowest),
        ]

    def _estimate_usage_by_sender(self, call_counts: Mapping[str, int]) -> UsageBySender:
        """Return what each sender has sent in this interval. ``call_counts`` is the number of
        finished calls of each method."""
        sampled_calls: dict[str, float] = defaultdict(float)
        for sender, usage in self._sampled.items():
            sampled_calls[sender.method] += usage.calls
        usages: UsageBySender = defaultdict(TrafficCostTotals)
        for sender, usage in self._exact.items():
            usages[sender].add(usage)
        for sender, usage in self._sampled.items():
            usages[sender].add(usage, call_counts[sender.method] / sampled_calls[sender.method])
        return usages


def _floor_to_interval(time: float) -> int:
    return int(time) - int(time) % INTERVAL_SECONDS


def _get_method_name(path: str) -> str:
    return path.rpartition("/")[2]


def _get_traffic_source(call: SampledRpcRecord) -> TrafficGroupKey:
    client = truncate_label(call.user), truncate_label(call.address)
    return TrafficGroupKey(*client, _get_method_name(call.path), truncate_key(call.key))


def _count_small_message_bytes(call: SampledRpcRecord) -> int:
    """Return the bytes of a call, excluding large messages, which are reported separately."""
    received, sent = call.received, call.sent
    if call.path in _WRITE_METHODS and received >= LARGE_MESSAGE_BYTES:
        received = 0
    if call.path == _RANGE_METHOD and sent >= LARGE_MESSAGE_BYTES:
        sent = 0
    return received + sent
