"""Implements the Space RPC: what fills the database, what grows, and when it will be full."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from math import inf
from typing import Any, Final

from kvorum.member.ipc.key_truncation import Prefix
from kvorum.pb import insightpb as pb
from kvorum.sidecar.insight.handlers.base import FanOutHandler
from kvorum.sidecar.insight.key_prefix_totals import (
    compute_subtree_sizes,
    select_top_prefixes,
    sum_under_prefixes,
)
from kvorum.sidecar.insight.prefix_sizes import PrefixStorageUsage
from kvorum.sidecar.insight.rules.quota import QUOTA_WARNING_FRACTION
from kvorum.sidecar.insight.space_tracker import (
    MIN_GROWTH_WINDOW_SECONDS,
    SECONDS_PER_DAY,
    SECONDS_PER_MINUTE,
    DbSizeSample,
    PrefixSizeSample,
    SpaceUsageTracker,
)

DEFAULT_ROWS: Final = 10
MAX_ROWS: Final = 100
LARGEST_ROWS: Final = 3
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
MIN_SIZE_TO_ERROR_RATIO: Final = 8
"""A size is shown only if it exceeds this multiple of its maximum error."""


class PrefixGrowthView:
    """The sizes and their growth at this moment."""

    def __init__(self, tracker: SpaceUsageTracker) -> None:
        self._now = now = tracker.unix_time()
        self._tracker = tracker
        # Sizes are estimates, so more may seem to have been deleted than there was.
        self.sizes = {name: max(0.0, usage.size) for name, usage in tracker.sizes.items()}
        self._samples = self._select_hourly_samples(tracker.prefix_samples, now)
        self._subtree_sizes = compute_subtree_sizes(self.sizes)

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
        """Return the growth in bytes per day, based on the last hour, or None if unknown."""
        if not self._samples:
            return None
        time = self._samples[0].time
        growth = self._subtree_sizes.get(prefix, 0.0) - self._get_past_size(prefix, 0)
        return growth * SECONDS_PER_DAY / max(MIN_EXTRAPOLATION_SECONDS, self._now - time)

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
        growth = {name: max(0.0, self.estimate_daily_growth(name) or 0.0) for name in self.sizes}
        selected = select_top_prefixes(growth, limit)
        return sorted(selected, key=lambda name: -(self.estimate_daily_growth(name) or 0.0))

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
        for prefix, size in sum_under_prefixes(
            self._tracker.sizes, prefixes, PrefixStorageUsage
        ).items():
            yield pb.PrefixSize(
                prefix=prefix,
                keys=max(0, round(size.keys)),
                live=max(0, round(size.live)),
                history=max(0, round(size.history)),
                growth=self.estimate_daily_growth(prefix),
                growth_history=self._compute_hourly_growth(prefix) if self._samples else (),
            )


def estimate_growth_rate(
    samples: Sequence[DbSizeSample], current: DbSizeSample, available: float
) -> float | None:
    """Return the growth of the database in bytes per second, or None if it is not known yet. Short
    bursts count only if they could fill the ``available`` bytes."""
    rate = None
    for window in GROWTH_WINDOWS_SECONDS:
        older = [sample for sample in samples if sample.time <= current.time - window] or samples[
            :1
        ]
        if not older:
            return None
        elapsed = current.time - older[-1].time
        if elapsed < MIN_GROWTH_WINDOW_SECONDS:
            continue
        growth = (current.used - older[-1].used) / elapsed
        if growth > 0 and available <= growth * elapsed * EXTRAPOLATION_FACTOR:
            return growth
        rate = growth if elapsed >= MIN_EXTRAPOLATION_SECONDS else rate
    return rate


class SpaceUsageHandler(FanOutHandler):
    """All members have the same keys, so the response comes from the one that has been running the
    longest."""

    method = "Space"
    request_type = pb.SpaceRequest

    async def handle_local(self, request: pb.SpaceRequest) -> pb.SpaceResponse:
        tracker = self.insight.sizes
        await self.insight.space_scheduler.update_for_request()
        status = await self.context.fetch_status()
        response = pb.SpaceResponse(free=status.size - status.used, quota=max(0, status.quota))
        self._add_growth_forecast(
            response, DbSizeSample(tracker.unix_time(), status.used, status.revision)
        )
        if tracker.minute_samples:
            response.since = int(tracker.minute_samples[0].time * 1000)
        if tracker.scanned_at is not None:
            response.counted = int(tracker.scanned_at * 1000)
            response.estimated = tracker.is_estimated
            view = PrefixGrowthView(tracker)
            self._add_prefix_sizes(response, request, view)
            if status.alarms or 0 < QUOTA_WARNING_FRACTION * status.quota <= status.size:
                self._add_largest(response, view)
            if response.estimated:  # compacted history is still counted until the next scan
                response.history = min(response.history, max(0, status.used - response.live))
        return response

    def _add_growth_forecast(self, response: pb.SpaceResponse, current: DbSizeSample) -> None:
        tracker = self.insight.sizes
        quota = response.quota or inf
        # New data goes to free pages first, but the quota applies to the whole file.
        is_full = quota <= current.used + response.free
        available = 0 if is_full else quota - current.used
        samples = sorted((*tracker.minute_samples, *tracker.recent_samples))
        rate = estimate_growth_rate(samples, current, available)
        if rate is not None:
            response.growth = rate * SECONDS_PER_DAY
        if is_full:
            response.full_in = 0
        elif response.quota and rate is not None and rate > 0:
            response.full_in = available / rate

    def _add_largest(self, response: pb.SpaceResponse, view: PrefixGrowthView) -> None:
        sample, authors = self.insight.sizes.sample, self.insight.authors
        response.largest.extend(
            view.iter_prefix_sizes(select_top_prefixes(view.sizes, LARGEST_ROWS))
        )
        users = Counter(filter(None, (authors.get(revision).user for revision in sample.revisions)))
        for user, count in users.most_common(LARGEST_ROWS):
            response.users.add(user=user, size=round(count * sample.step))

    def _add_prefix_sizes(
        self, response: pb.SpaceResponse, request: pb.SpaceRequest, view: PrefixGrowthView
    ) -> None:
        tracker = self.insight.sizes
        response.live = max(0, round(sum(usage.live for usage in tracker.sizes.values())))
        response.history = max(0, round(sum(usage.history for usage in tracker.sizes.values())))
        rows = min(request.limit, MAX_ROWS) if request.limit > 0 else DEFAULT_ROWS
        names = (
            view.find_fastest_growing(rows)
            if request.by_growth
            else select_top_prefixes(view.sizes, rows)
        )
        response.prefixes.extend(view.iter_prefix_sizes(names))
        last_scan = tracker.last_scan
        for seconds, revision in last_scan.revisions.items() if last_scan else ():
            # If history has been compacted up to this revision since the scan, it is already free.
            if last_scan and revision > tracker.files.store.compact_rev:
                freed = last_scan.freed[seconds]
                response.retentions.add(seconds=seconds, revision=revision, freed=freed)

    def merge_responses(
        self, request: Any, responses: Sequence[pb.SpaceResponse]
    ) -> pb.SpaceResponse:
        local_response = responses[0]
        scanned = [response for response in responses if response.HasField("counted")]
        best = min(scanned, key=lambda response: response.since or inf, default=local_response)
        # Each member has its own file, and these two values are about the one that received the
        # request.
        best.free, best.quota = local_response.free, local_response.quota
        return best
