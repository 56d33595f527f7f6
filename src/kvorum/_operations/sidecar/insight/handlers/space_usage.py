"""Implements the Space RPC: what fills the database, what grows, and when it will be full."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from math import inf
from typing import Any, Final

from kvorum._member.ipc.key_truncation import Prefix
from kvorum._operations.sidecar.insight.handlers.base import FanOutHandler
from kvorum._operations.sidecar.insight.key_prefix_totals import (
    compute_own_sizes,
    compute_subtree_sizes,
    select_top_prefixes,
    sum_under_prefixes,
)
from kvorum._operations.sidecar.insight.prefix_sizes import PrefixStorageUsage
from kvorum._operations.sidecar.insight.rules.quota import (
    MIN_HISTORY_FRACTION,
    QUOTA_WARNING_FRACTION,
)
from kvorum._operations.sidecar.insight.space_growth import SECONDS_PER_HOUR, estimate_growth_rate
from kvorum._operations.sidecar.insight.space_tracker import (
    SECONDS_PER_DAY,
    DbSizeSample,
    PrefixSizeSample,
    SpaceUsageTracker,
)
from kvorum._wire.pb import insightpb as pb

DEFAULT_ROWS: Final = 10
MAX_ROWS: Final = 100
LARGEST_ROWS: Final = 3
MIN_SIZE_TO_ERROR_RATIO: Final = 8
"""A size is shown only if it exceeds this multiple of its maximum error."""

PrefixSizes = Mapping[Prefix, PrefixStorageUsage]


class PrefixGrowthView:
    """The sizes and their growth at this moment. Both agree with those of the whole database."""

    def __init__(self, tracker: SpaceUsageTracker) -> None:
        self._now = now = tracker.unix_time()
        self._tracker = tracker
        used = tracker.files.get_used_bytes()
        self.usage: PrefixSizes = (
            _fit_sizes(tracker.sizes, used) if tracker.is_estimated else tracker.sizes
        )
        # Sizes are estimates, so more may seem to have been deleted than there was.
        self.sizes = {name: max(0.0, usage.size) for name, usage in self.usage.items()}
        self.total_growth = _estimate_total_growth(tracker, used)
        self._samples = self._select_hourly_samples(tracker.prefix_samples, now)
        self._subtree_sizes = compute_subtree_sizes(self.sizes)
        self._largest_gain = max(map(self._get_gain, self._subtree_sizes), default=0.0)

    @staticmethod
    def _select_hourly_samples(
        samples: Sequence[PrefixSizeSample], now: float
    ) -> list[PrefixSizeSample]:
        """Return the newest sample that is at least an hour old, then two hours, and so on. If all
        are younger, return the oldest one."""
        selected: list[PrefixSizeSample] = []
        for hours in range(1, SECONDS_PER_DAY // SECONDS_PER_HOUR + 1):
            older = [sample for sample in samples if sample.time <= now - hours * SECONDS_PER_HOUR]
            if not older:
                break
            selected.append(older[-1])
        return selected or list(samples)[:1]

    def estimate_daily_growth(self, prefix: bytes) -> float | None:
        """Return a prefix's share of `total_growth`, or None if it is unknown."""
        if self.total_growth is None or (self.total_growth > 0 and not self._largest_gain):
            return None
        return max(0.0, self.total_growth) * self._get_gain(prefix) / (self._largest_gain or 1)

    def _get_gain(self, prefix: bytes) -> float:
        """Return the bytes by which a prefix has grown in the last hour."""
        if not self._samples:
            return 0.0
        return max(0.0, self._subtree_sizes.get(prefix, 0.0) - self._get_past_size(prefix, 0))

    def _get_past_size(self, prefix: bytes, hours: int) -> float:
        sample = self._samples[hours]
        # A missing prefix was too small to be recorded. If it counted as empty, its whole current
        # size would look like growth.
        return sample.sizes.get(prefix, min(sample.min_size, self._subtree_sizes.get(prefix, 0.0)))

    def _compute_hourly_growth(self, prefix: bytes) -> list[float]:
        past_sizes = [self._get_past_size(prefix, hours) for hours in range(len(self._samples))]
        if self._now - self._samples[0].time < SECONDS_PER_HOUR:
            return []
        sizes = [self._subtree_sizes.get(prefix, 0.0), *past_sizes]
        return [newer - older for newer, older in zip(sizes, past_sizes, strict=False)][::-1]

    def find_fastest_growing(self, limit: int) -> list[Prefix]:
        """Return the prefixes that grow the most."""
        gains = compute_own_sizes({name: self._get_gain(name) for name in self.sizes})
        return sorted(select_top_prefixes(gains, limit), key=lambda name: -self._get_gain(name))

    def is_size_accurate(self, prefix: bytes) -> bool:
        """Whether the size of a prefix is accurate enough to be shown."""
        tracker = self._tracker
        if tracker.scanned_at is None:
            return False
        return (
            self._subtree_sizes.get(prefix, 0.0) > MIN_SIZE_TO_ERROR_RATIO * tracker.sizes.max_error
        )

    def iter_prefix_sizes(self, prefixes: Iterable[bytes]) -> Iterator[pb.PrefixSize]:
        """Yield a message for each of these prefixes."""
        for prefix, size in sum_under_prefixes(self.usage, prefixes, PrefixStorageUsage).items():
            yield pb.PrefixSize(
                prefix=prefix,
                keys=max(0, round(size.keys)),
                live=max(0, round(size.live)),
                history=max(0, round(size.history)),
                growth=self.estimate_daily_growth(prefix),
                growth_history=self._compute_hourly_growth(prefix) if self._samples else (),
            )


def _fit_sizes(sizes: Mapping[Prefix, PrefixStorageUsage], used: int) -> PrefixSizes:
    """Scale estimates down to the ``used`` bytes that the database has. History goes first, because
    what was compacted is still counted until the next scan."""
    live = sum(usage.live for usage in sizes.values())
    history = sum(usage.history for usage in sizes.values())
    live_scale = min(1.0, used / max(1.0, live))
    history_scale = min(1.0, max(0.0, used - live) / max(1.0, history))
    return {
        name: PrefixStorageUsage(usage.keys, live_scale * usage.live, history_scale * usage.history)
        for name, usage in sizes.items()
    }


def _estimate_total_growth(tracker: SpaceUsageTracker, used: int) -> float | None:
    """Return the growth of the database in bytes per day, or None if it is not known yet."""
    samples = sorted((*tracker.minute_samples, *tracker.recent_samples))
    current = DbSizeSample(tracker.unix_time(), used, 0)
    rate = estimate_growth_rate(samples, current, max(0, (tracker.quota or inf) - used))
    return None if rate is None else rate * SECONDS_PER_DAY


def _set_time_until_full(response: pb.SpaceResponse) -> None:
    response.ClearField("full_in")
    # New data goes to free pages first, but the quota applies to the whole file.
    if 0 < response.quota <= response.size:
        response.full_in = 0
    elif response.quota and response.growth > 0:
        available = response.quota - response.size + response.free
        response.full_in = SECONDS_PER_DAY * available / response.growth


class SpaceUsageHandler(FanOutHandler):
    """All members have the same keys, so the response comes from the one that has been running the
    longest."""

    method = "Space"
    request_type = pb.SpaceRequest

    async def handle_local(self, request: pb.SpaceRequest) -> pb.SpaceResponse:
        tracker = self.insight.sizes
        await self.insight.space_scheduler.update_for_request()
        status = await self.context.fetch_status()
        tracker.quota = max(0, status.quota)
        view = PrefixGrowthView(tracker)
        response = pb.SpaceResponse(
            size=status.size,
            free=status.size - status.used,
            quota=tracker.quota,
            growth=view.total_growth,
        )
        _set_time_until_full(response)
        if tracker.minute_samples:
            response.since = int(tracker.minute_samples[0].time * 1000)
        if tracker.scanned_at is not None:
            response.counted = int(tracker.scanned_at * 1000)
            response.estimated = tracker.is_estimated
            response.compacted = tracker.counted_compaction
            self._add_prefix_sizes(response, request, view)
            self._add_retentions(response)
            if status.alarms or 0 < QUOTA_WARNING_FRACTION * status.quota <= status.size:
                self._add_largest(response, view)
        return response

    def _add_largest(self, response: pb.SpaceResponse, view: PrefixGrowthView) -> None:
        sample, authors = self.insight.sizes.sample, self.insight.authors
        response.largest.extend(
            view.iter_prefix_sizes(select_top_prefixes(view.sizes, LARGEST_ROWS))
        )
        users = Counter(filter(None, (authors.get(revision).user for revision in sample.revisions)))
        # The sample may include versions that have been compacted since.
        total = response.live + response.history
        step = min(sample.step, total / max(1, len(sample.revisions)))
        for user, count in users.most_common(LARGEST_ROWS):
            response.users.add(user=user, size=round(count * step))

    def _add_prefix_sizes(
        self, response: pb.SpaceResponse, request: pb.SpaceRequest, view: PrefixGrowthView
    ) -> None:
        response.live = max(0, round(sum(usage.live for usage in view.usage.values())))
        response.history = max(0, round(sum(usage.history for usage in view.usage.values())))
        rows = min(request.limit, MAX_ROWS) if request.limit > 0 else DEFAULT_ROWS
        names = (
            view.find_fastest_growing(rows)
            if request.by_growth
            else select_top_prefixes(view.sizes, rows)
        )
        response.prefixes.extend(view.iter_prefix_sizes(names))

    def _add_retentions(self, response: pb.SpaceResponse) -> None:
        """Add the compactions that are worthwhile, starting with the one that keeps the most."""
        store, scan = self.insight.sizes.files.store, self.insight.sizes.last_scan
        assert scan is not None
        # What the scan has found out about older history ends with the next compaction.
        revisions = scan.revisions if scan.compacted == store.compact_rev else {}
        options = [(seconds, rev, scan.freed[seconds]) for seconds, rev in revisions.items()]
        previous = 0
        for seconds, revision, freed in (*options, (0, store.rev, response.history)):
            is_worthwhile = freed - previous >= MIN_HISTORY_FRACTION * response.size
            if is_worthwhile and revision > store.compact_rev:
                response.retentions.add(seconds=seconds, revision=revision, freed=freed)
                previous = freed

    def merge_responses(
        self, request: Any, responses: Sequence[pb.SpaceResponse]
    ) -> pb.SpaceResponse:
        local_response = responses[0]
        scanned = [response for response in responses if response.HasField("counted")]
        best = min(scanned, key=lambda response: response.since or inf, default=local_response)
        # Each member has its own file, and these values are about the one that received the
        # request.
        best.free, best.quota = local_response.free, local_response.quota
        best.size = local_response.size
        _set_time_until_full(best)
        return best
