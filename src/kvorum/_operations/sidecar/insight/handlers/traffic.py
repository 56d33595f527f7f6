"""Implements the Traffic RPC: who sends how much, and what is slow."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from copy import copy
from heapq import nlargest
from operator import attrgetter
from typing import Any, Final

from kvorum._member.ipc.key_truncation import Prefix, truncate_key, truncate_label
from kvorum._operations.sidecar.insight.handlers.base import FanOutHandler
from kvorum._operations.sidecar.insight.key_prefix_totals import (
    find_dominant_prefix,
    select_top_prefixes,
    sum_under_prefixes,
)
from kvorum._operations.sidecar.insight.open_watch_counter import OpenWatchCounter
from kvorum._operations.sidecar.insight.state import InsightState
from kvorum._operations.sidecar.insight.traffic_history import (
    INTERVAL_SECONDS,
    SECONDS_PER_MINUTE,
    USAGE_FIELDS,
    SlowRequest,
    TrafficCostTotals,
    TrafficGroupKey,
    TrafficPeriod,
    UsageBySender,
    merge_smallest_senders,
)
from kvorum._operations.sidecar.insight.traffic_series import (
    ChartTimeAxis,
    TrafficSeries,
    get_recorded_share,
    make_time_grid,
    sum_member_series,
)
from kvorum._wire.pb import insightpb as pb

DEFAULT_ROWS: Final = 10
MAX_ROWS: Final = 100
SECONDS_PER_HOUR: Final = 3600
RATE_HALF_LIFE_SECONDS: Final = 4.0
"""Half-life of traffic in the current rates, in seconds. With this value, a flood is visible
immediately, and clients that send a few requests per minute do not appear and disappear."""
MAX_REPORTED_SENDERS: Final = 500
"""Maximum number of senders in a response to another member."""
KEYED_METHODS: Final = (
    "Range",
    "RangeStream",
    "Put",
    "DeleteRange",
    "Txn",
    "Watch",
    "Lock",
    "Unlock",
    "Campaign",
    "Leader",
    "Observe",
)
"""The methods whose requests have keys."""
DOMINANT_METHOD_FRACTION: Final = 0.8
"""A method is shown for a sender if it causes at least this share of the sender's traffic."""


class TrafficHandler(FanOutHandler):
    """Each member counts its own calls."""

    method = "Traffic"
    request_type = pb.TrafficRequest

    def __init__(self, insight: InsightState) -> None:
        super().__init__(insight)
        self._watches = OpenWatchCounter(self.context)

    async def handle(self, request: pb.TrafficRequest) -> Any:
        # All members must use the same time range. The caller may use its request again later.
        request = copy(request)
        request.until = request.until or int(self.context.unix_time() * 1000)
        response: Any = await super().handle(request)
        _add_top_traffic_tables(response, request)
        if not request.local:
            del response.joint[:]
        return response

    async def handle_local(self, request: pb.TrafficRequest) -> pb.TrafficResponse:
        now = self.context.unix_time()
        until = int(request.until / 1000 or now)
        time_grid = make_time_grid(request.range or SECONDS_PER_HOUR, until, now)
        rates, has_data = self._compute_rates(until, SECONDS_PER_MINUTE)
        # A rate fades with age, but a quantile does not: one old request would decide it.
        latest_rates, _ = self._compute_rates(until, min(time_grid.step, SECONDS_PER_MINUTE))
        response = pb.TrafficResponse(start=time_grid.start * 1000, step=time_grid.step)
        for filtered in (False, True) if _has_filters(request) else (False,):
            filters = request if filtered else pb.TrafficRequest()
            series = self._build_series(time_grid, filters)
            current = _sum_matching(rates, filters)
            current.times = _sum_matching(latest_rates, filters).times
            response.recorded[:] = series.covered_seconds
            series.set_last_point(current, has_data=has_data)
            response.lines.extend(
                series.to_chart_lines(self.context.config.name, filtered=filtered)
            )
        if request.average:
            rates = _compute_weighted_rates(
                [(1.0, period) for period in self._get_periods_in_range(time_grid)]
            )
        for sender, usage in (await self._watches.count()).items():
            rates.setdefault(sender, TrafficCostTotals()).watches = usage.watches
        response.joint.extend(
            _usage_to_proto(usage, **sender._asdict()) for sender, usage in rates.items()
        )
        self._add_slowest_calls(response, request, time_grid)
        return response

    def _compute_rates(self, until: int, seconds: int) -> tuple[UsageBySender, bool]:
        """Return what each sender sends per second in the last ``seconds`` of the range, and
        whether that is known."""
        traffic = self.insight.traffic
        periods = [
            period
            for period in traffic.get_recent_intervals()
            if until - seconds < period.end <= until + INTERVAL_SECONDS
        ]
        if not periods:
            minutes = traffic.history.minutes
            periods = [
                period
                for period in minutes
                if period.start < until <= period.end + INTERVAL_SECONDS
            ][-1:]
        return _compute_weighted_rates(
            [(0.5 ** ((until - period.end) / RATE_HALF_LIFE_SECONDS), period) for period in periods]
        ), bool(periods)

    def _build_series(self, time_grid: ChartTimeAxis, filters: pb.TrafficRequest) -> TrafficSeries:
        series = TrafficSeries(time_grid)
        has_filters = _has_filters(filters)
        for period in self._get_periods_in_range(time_grid):
            usage = period.total
            if has_filters:
                usage = TrafficCostTotals()
                for sender, sender_usage in period.iter_usage_by_sender():
                    if matches_filters(sender, filters):
                        usage.add(sender_usage)
            series.add(period.start, period.seconds, usage)
        return series

    def _get_periods_in_range(self, time_grid: ChartTimeAxis) -> list[TrafficPeriod]:
        """Return the minutes in the range, and any newer intervals."""
        history = self.insight.traffic.history
        minutes = history.minutes if time_grid.step % SECONDS_PER_MINUTE == 0 else ()
        last = minutes[-1].end if minutes else 0
        periods = (*minutes, *(period for period in history.intervals if period.start >= last))
        return [
            period
            for period in periods
            if 0 <= time_grid.get_step_index(period.start) < time_grid.size
        ]

    def _add_slowest_calls(
        self, response: pb.TrafficResponse, request: pb.TrafficRequest, time_grid: ChartTimeAxis
    ) -> None:
        slow = [
            call
            for period in self._get_periods_in_range(time_grid)
            for call in period.slowest
            if matches_filters(call.sender, request)
        ]
        name = self.context.config.name
        response.slowest.extend(
            _slow_call_to_proto(call, name) for call in nlargest(_get_row_limit(request), slow)
        )

    def merge_responses(
        self, request: pb.TrafficRequest, responses: Sequence[pb.TrafficResponse]
    ) -> pb.TrafficResponse:
        local_response = responses[0]
        time_grid = ChartTimeAxis(
            local_response.start // 1000,
            int(local_response.step),
            len(local_response.lines[0].values),
        )
        merged = pb.TrafficResponse(start=local_response.start, step=local_response.step)
        merged.lines.extend(sum_member_series(time_grid, responses, filtered=False))
        if _has_filters(request):
            merged.lines.extend(sum_member_series(time_grid, responses, filtered=True))
        merged.lines.extend(
            line for response in responses for line in response.lines if not line.chosen
        )
        for line in merged.lines:
            # These are large, and only needed to merge the lines of several members.
            del line.times[:]
        if request.average:
            _average_over_same_time(responses)
        merged.joint.extend(load for response in responses for load in response.joint)
        slow = (call for response in responses for call in response.slowest)
        merged.slowest.extend(
            nlargest(_get_row_limit(request), slow, key=lambda call: call.seconds)
        )
        return merged


def _average_over_same_time(responses: Sequence[pb.TrafficResponse]) -> None:
    """Convert each member's averages over the time that it has recorded to averages over the
    longest such time. Otherwise, they could not be added up."""
    recorded = [sum(response.recorded) for response in responses]
    for response, seconds in zip(responses, recorded, strict=True):
        weight = get_recorded_share(seconds, max(recorded))
        for load in response.joint:
            load.calls *= weight
            load.bytes *= weight
            load.errors *= weight
            load.seconds *= weight


def _compute_weighted_rates(periods: Sequence[tuple[float, TrafficPeriod]]) -> UsageBySender:
    """Return the weighted average of what each sender sends per second."""
    total = sum(weight * period.seconds for weight, period in periods)
    rates: UsageBySender = {}
    for weight, period in periods:
        for sender, usage in period.iter_usage_by_sender():
            rates.setdefault(sender, TrafficCostTotals()).add(usage, weight / total)
    merge_smallest_senders(rates, MAX_REPORTED_SENDERS)
    return rates


def _get_row_limit(request: pb.TrafficRequest) -> int:
    return min(request.limit, MAX_ROWS) if request.limit > 0 else DEFAULT_ROWS


# Filters

_FILTER_FIELDS: Final = ("user", "address", "method", "prefix")


def _has_filters(request: pb.TrafficRequest) -> bool:
    return any(getattr(request, field) for field in _FILTER_FIELDS)


def matches_filters(
    sender: TrafficGroupKey, filters: pb.TrafficRequest, *, ignore: str = ""
) -> bool:
    """Whether a sender matches the request's filters, except the one named by ``ignore``."""
    return (
        (ignore == "user" or filters.user in ("", sender.user))
        and (ignore == "address" or filters.address in ("", sender.address))
        and (ignore == "method" or filters.method in ("", sender.method))
        and (ignore == "prefix" or sender.prefix.startswith(filters.prefix))
    )


def _sum_matching(usages: UsageBySender, filters: pb.TrafficRequest) -> TrafficCostTotals:
    total = TrafficCostTotals()
    for usage in _filter_usage(usages, filters).values():
        total.add(usage)
    return total


# Tables


def _usage_to_proto(usage: TrafficCostTotals, **labels: Any) -> pb.Load:
    return pb.Load(**labels, **{field: getattr(usage, field) for field in USAGE_FIELDS})


def _usage_from_proto(load: pb.Load) -> TrafficCostTotals:
    usage = TrafficCostTotals()
    for field in USAGE_FIELDS:
        setattr(usage, field, getattr(load, field))
    return usage


def _add_top_traffic_tables(response: pb.TrafficResponse, request: pb.TrafficRequest) -> None:
    """Create all tables from the combined values. Each table ignores the filter on its own column,
    so that the user can select another row."""
    rows, usages = _get_row_limit(request), _merge_usage_by_sender(response.joint)
    for field, table in (
        ("user", response.users),
        ("address", response.addresses),
        ("method", response.methods),
    ):
        totals = _group_usage_by(attrgetter(field), _filter_usage(usages, request, ignore=field))
        table.extend(
            _usage_to_proto(usage, **{field: name}) for name, usage in _select_busiest(totals, rows)
        )
    by_prefix = _group_usage_by_prefix(_filter_usage(usages, request, ignore="prefix"))
    prefixes = select_top_prefixes({name: usage.size for name, usage in by_prefix.items()}, rows)
    for prefix, usage in sum_under_prefixes(by_prefix, prefixes, TrafficCostTotals).items():
        response.prefixes.append(_usage_to_proto(usage, prefix=prefix))
    response.senders.extend(_iter_top_clients(_filter_usage(usages, request), rows))
    # The total of all senders, regardless of the filters.
    total = TrafficCostTotals()
    for usage in usages.values():
        total.add(usage)
    response.all.CopyFrom(_usage_to_proto(total))


def _merge_usage_by_sender(loads: Iterable[pb.Load]) -> UsageBySender:
    """Merge the values of all members."""
    usages: UsageBySender = {}
    for load in loads:
        client = truncate_label(load.user), truncate_label(load.address)
        sender = TrafficGroupKey(*client, load.method, truncate_key(load.prefix))
        usages.setdefault(sender, TrafficCostTotals()).add(_usage_from_proto(load))
    return usages


def _filter_usage(
    usages: UsageBySender, request: pb.TrafficRequest, *, ignore: str = ""
) -> UsageBySender:
    return {
        sender: usage
        for sender, usage in usages.items()
        if matches_filters(sender, request, ignore=ignore)
    }


def _group_usage_by(
    key: Callable[[TrafficGroupKey], Any], usages: UsageBySender
) -> dict[Any, TrafficCostTotals]:
    totals: dict[Any, TrafficCostTotals] = defaultdict(TrafficCostTotals)
    for sender, usage in usages.items():
        totals[key(sender)].add(usage)
    return totals


def _select_busiest(
    totals: Mapping[Any, TrafficCostTotals], rows: int
) -> list[tuple[Any, TrafficCostTotals]]:
    return nlargest(rows, totals.items(), key=lambda pair: pair[1].size)


def _group_usage_by_prefix(usages: UsageBySender) -> dict[Prefix, TrafficCostTotals]:
    """Sum up by prefix, for the methods that have keys."""
    keyed = {sender: usage for sender, usage in usages.items() if sender.method in KEYED_METHODS}
    return _group_usage_by(attrgetter("prefix"), keyed)


def _iter_top_clients(usages: UsageBySender, rows: int) -> Iterator[pb.Load]:
    """Yield a row for each user at each address, with the prefix of most calls."""
    by_sender = _group_usage_by(attrgetter("user", "address"), usages)
    for (user, address), total in _select_busiest(by_sender, rows):
        client_usages = {
            sender: usage for sender, usage in usages.items() if sender[:2] == (user, address)
        }
        sizes = {
            prefix: usage.size for prefix, usage in _group_usage_by_prefix(client_usages).items()
        }
        (method, method_usage), *_ = _select_busiest(
            _group_usage_by(attrgetter("method"), client_usages), 1
        )
        yield _usage_to_proto(
            total,
            user=user,
            address=address,
            prefix=find_dominant_prefix(sizes),
            method=method if method_usage.size >= DOMINANT_METHOD_FRACTION * total.size else "",
        )


def _slow_call_to_proto(call: SlowRequest, member: str) -> pb.SlowCall:
    return pb.SlowCall(
        time=int(call.time * 1000),
        user=call.sender.user,
        address=call.sender.address,
        method=call.sender.method,
        key=call.sender.prefix,
        is_range=call.is_range,
        member=member,
        seconds=call.seconds,
        steps=[pb.Step(name=name, seconds=seconds) for name, seconds in call.steps],
        result=call.result,
    )
