"""Implements the method Traffic: who sends how much, and what is slow."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from copy import copy
from heapq import nlargest
from operator import attrgetter
from typing import Any, Final

from kvorum.common.pb import insightpb as pb
from kvorum.member.ipc.names import Prefix, label_of, prefix_of
from kvorum.sidecar.insight.folding import below, common, fold, outstanding
from kvorum.sidecar.insight.insight import Insight
from kvorum.sidecar.insight.questions import Gathered
from kvorum.sidecar.insight.traffic_lines import Grid, Series, grid, summed
from kvorum.sidecar.insight.traffic_past import (
    FIGURES,
    INTERVAL,
    MINUTE,
    Period,
    Sender,
    SlowRequest,
    Usage,
    Uses,
    wider,
)
from kvorum.sidecar.insight.traffic_watches import OpenWatches

ROWS: Final = 10
MAX_ROWS: Final = 100
HOUR: Final = 3600
HALF: Final = 4.0
"""Half-life of traffic in the current rates, in seconds. With this value, a flood is visible
immediately, and clients that send a few requests per minute do not appear and disappear."""
MAX_TOLD: Final = 500
"""Maximum number of senders in a response to another member."""
ABOUT_KEYS: Final = (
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
MAINLY: Final = 0.8
"""A method is shown for a sender if it causes at least this share of the sender's traffic."""


class TrafficQuestion(Gathered):
    """Each member counts its own calls."""

    method = "Traffic"
    request = pb.TrafficRequest

    def __init__(self, insight: Insight) -> None:
        super().__init__(insight)
        self._watches = OpenWatches(self.known)

    async def answer(self, request: pb.TrafficRequest) -> Any:
        # All members must use the same time range. The caller may use its request again later.
        request = copy(request)
        request.until = request.until or int(self.known.unix_time() * 1000)
        answer: Any = await super().answer(request)
        _add_tables(answer, request)
        if not request.local:
            del answer.joint[:]
        return answer

    async def here(self, request: pb.TrafficRequest) -> pb.TrafficResponse:
        now = self.known.unix_time()
        until = int(request.until / 1000 or now)
        steps = grid(request.range or HOUR, until, now)
        rates, known = self._rates(until)
        answer = pb.TrafficResponse(start=steps.start * 1000, step=steps.step)
        for chosen in (False, True) if _is_choosy(request) else (False,):
            wanted = request if chosen else pb.TrafficRequest()
            series = self._series(steps, wanted)
            present = Usage()
            for sender, usage in rates.items():
                if matches(sender, wanted):
                    present.add(usage)
            series.end_with(present, known=known)
            answer.lines.extend(series.lines(self.known.config.name, chosen=chosen))
        if request.average:
            rates = _weighted([(1.0, one) for one in self._periods(steps)])
        for sender, usage in (await self._watches.count()).items():
            rates.setdefault(sender, Usage()).watches = usage.watches
        answer.joint.extend(_load(usage, **sender._asdict()) for sender, usage in rates.items())
        self._add_slowest(answer, request, steps)
        return answer

    def _rates(self, until: int) -> tuple[Uses, bool]:
        """Return what each sender sends per second at the end of the range, and whether that is
        known."""
        traffic = self.insight.traffic
        near = [one for one in traffic.latest() if until - MINUTE < one.end <= until + INTERVAL]
        if not near:
            minutes = traffic.past.minutes
            near = [one for one in minutes if one.start < until <= one.end + INTERVAL][-1:]
        return _weighted([(0.5 ** ((until - one.end) / HALF), one) for one in near]), bool(near)

    def _series(self, steps: Grid, wanted: pb.TrafficRequest) -> Series:
        series = Series(steps)
        choosy = _is_choosy(wanted)
        for one in self._periods(steps):
            usage = one.total
            if choosy:
                usage = Usage()
                for sender, sent in one.uses():
                    if matches(sender, wanted):
                        usage.add(sent)
            series.add(one.start, one.seconds, usage)
        return series

    def _periods(self, steps: Grid) -> list[Period]:
        """Return the minutes in the range, and any newer intervals."""
        past = self.insight.traffic.past
        minutes = past.minutes if steps.step % MINUTE == 0 else ()
        last = minutes[-1].end if minutes else 0
        found = (*minutes, *(one for one in past.fine if one.start >= last))
        return [one for one in found if 0 <= steps.place(one.start) < steps.size]

    def _add_slowest(
        self, answer: pb.TrafficResponse, request: pb.TrafficRequest, steps: Grid
    ) -> None:
        slow = [
            call
            for one in self._periods(steps)
            for call in one.slowest
            if matches(call.sender, request)
        ]
        name = self.known.config.name
        answer.slowest.extend(_slow(call, name) for call in nlargest(_rows(request), slow))

    def joined(
        self, request: pb.TrafficRequest, answers: Sequence[pb.TrafficResponse]
    ) -> pb.TrafficResponse:
        here = answers[0]
        steps = Grid(here.start // 1000, int(here.step), len(here.lines[0].values))
        whole = pb.TrafficResponse(start=here.start, step=here.step)
        whole.lines.extend(summed(steps, answers, chosen=False))
        if _is_choosy(request):
            whole.lines.extend(summed(steps, answers, chosen=True))
        whole.lines.extend(line for each in answers for line in each.lines if not line.chosen)
        for line in whole.lines:
            # These are large, and only needed to merge the lines of several members.
            del line.times[:]
        whole.joint.extend(load for each in answers for load in each.joint)
        slow = (call for each in answers for call in each.slowest)
        whole.slowest.extend(nlargest(_rows(request), slow, key=lambda call: call.seconds))
        return whole


def _weighted(periods: Sequence[tuple[float, Period]]) -> Uses:
    """Return the weighted average of what each sender sends per second."""
    whole = sum(weight * one.seconds for weight, one in periods)
    rates: Uses = {}
    for weight, one in periods:
        for sender, usage in one.uses():
            rates.setdefault(sender, Usage()).add(usage, weight / whole)
    fold(rates, MAX_TOLD, wider)
    return rates


def _rows(request: pb.TrafficRequest) -> int:
    return min(request.limit, MAX_ROWS) if request.limit > 0 else ROWS


# Filters

_PARTS: Final = ("user", "address", "method", "prefix")


def _is_choosy(request: pb.TrafficRequest) -> bool:
    return any(getattr(request, part) for part in _PARTS)


def matches(sender: Sender, wanted: pb.TrafficRequest, *, but: str = "") -> bool:
    """Whether a sender matches the request's filters, ignoring the filter ``but``."""
    return (
        (but == "user" or wanted.user in ("", sender.user))
        and (but == "address" or wanted.address in ("", sender.address))
        and (but == "method" or wanted.method in ("", sender.method))
        and (but == "prefix" or sender.prefix.startswith(wanted.prefix))
    )


# Tables


def _load(usage: Usage, **who: Any) -> pb.Load:
    return pb.Load(**who, **{figure: getattr(usage, figure) for figure in FIGURES})


def _usage(load: pb.Load) -> Usage:
    usage = Usage()
    for figure in FIGURES:
        setattr(usage, figure, getattr(load, figure))
    return usage


def _add_tables(answer: pb.TrafficResponse, request: pb.TrafficRequest) -> None:
    """Create all tables from the combined values. Each table ignores the filter on its own column,
    so that the user can select another row."""
    rows, joint = _rows(request), _joint(answer.joint)
    for part, table in (
        ("user", answer.users),
        ("address", answer.addresses),
        ("method", answer.methods),
    ):
        sums = _by(attrgetter(part), _chosen(joint, request, but=part))
        table.extend(_load(usage, **{part: name}) for name, usage in _busiest(sums, rows))
    of_keys = _of_keys(_chosen(joint, request, but="prefix"))
    prefixes = outstanding({name: usage.size for name, usage in of_keys.items()}, rows)
    for prefix, usage in below(of_keys, prefixes, Usage).items():
        answer.prefixes.append(_load(usage, prefix=prefix))
    answer.senders.extend(_senders(_chosen(joint, request), rows))
    # The total of all senders, regardless of the filters.
    whole = Usage()
    for usage in joint.values():
        whole.add(usage)
    answer.all.CopyFrom(_load(whole))


def _joint(loads: Iterable[pb.Load]) -> Uses:
    """Merge the values of all members."""
    joint: Uses = {}
    for load in loads:
        who = label_of(load.user), label_of(load.address)
        sender = Sender(*who, load.method, prefix_of(load.prefix))
        joint.setdefault(sender, Usage()).add(_usage(load))
    return joint


def _chosen(joint: Uses, request: pb.TrafficRequest, *, but: str = "") -> Uses:
    return {who: usage for who, usage in joint.items() if matches(who, request, but=but)}


def _by(key: Callable[[Sender], Any], uses: Uses) -> dict[Any, Usage]:
    sums: dict[Any, Usage] = defaultdict(Usage)
    for sender, usage in uses.items():
        sums[key(sender)].add(usage)
    return sums


def _busiest(sums: Mapping[Any, Usage], rows: int) -> list[tuple[Any, Usage]]:
    return nlargest(rows, sums.items(), key=lambda pair: pair[1].size)


def _of_keys(uses: Uses) -> dict[Prefix, Usage]:
    """Sum up by prefix, for the methods that have keys."""
    about_keys = {who: usage for who, usage in uses.items() if who.method in ABOUT_KEYS}
    return _by(attrgetter("prefix"), about_keys)


def _senders(uses: Uses, rows: int) -> Iterator[pb.Load]:
    """Yield a row for each user at each address, with the prefix of most calls."""
    by_sender = _by(attrgetter("user", "address"), uses)
    for (user, address), whole in _busiest(by_sender, rows):
        own = {who: usage for who, usage in uses.items() if who[:2] == (user, address)}
        sizes = {prefix: usage.size for prefix, usage in _of_keys(own).items()}
        (method, most), *_ = _busiest(_by(attrgetter("method"), own), 1)
        yield _load(
            whole,
            user=user,
            address=address,
            prefix=common(sizes),
            method=method if most.size >= MAINLY * whole.size else "",
        )


def _slow(call: SlowRequest, member: str) -> pb.SlowCall:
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
