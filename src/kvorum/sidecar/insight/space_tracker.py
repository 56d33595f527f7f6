"""Tracks what fills the database, and what grows.

The whole database is scanned regularly (`space_scan`), in small steps. Changes in between are
added: all of them if there are few, otherwise a sample. Sizes are the space that records take in
the file, so that they add up to its size.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from time import perf_counter
from typing import Final, NamedTuple

from kvorum.common.types import RevKey
from kvorum.member.backend import Bucket
from kvorum.member.ipc.key_truncation import truncate_key
from kvorum.member.mvcc.kv_codec import decode_key
from kvorum.member.mvcc.revision import is_tombstone, rev_lower_bound
from kvorum.member.mvcc.store_reader import StoreReader
from kvorum.sidecar.insight.key_prefix_totals import (
    ScalarSum,
    compute_subtree_sizes,
    get_parent_prefix,
    merge_smallest_totals,
)
from kvorum.sidecar.insight.prefix_sizes import (
    PrefixSizeTable,
    PrefixStorageUsage,
    estimate_size_on_disk,
)
from kvorum.sidecar.insight.sidecar_context import StoreProvider
from kvorum.sidecar.insight.space_scan import SpaceUsageScan

POLL_INTERVAL_SECONDS: Final = 1.0
"""Seconds between polls for new writes."""
SCAN_STEP_INTERVAL_SECONDS: Final = 0.1
"""Seconds between two steps of a scan."""
SCAN_STEP_SECONDS: Final = 0.01
"""Duration of a step in seconds, so that a scan takes a tenth of a processor's time."""
FIRST_SCAN_DELAY_SECONDS: Final = 10.0
"""Seconds between the start and the first scan, because a starting member is busy."""
IDLE_FACTOR: Final = 20.0
"""Minimum pause after a poll or a scan, as a multiple of the time that it took."""
MIN_SCAN_INTERVAL_SECONDS: Final = 60.0

MAX_SAMPLED_PREFIXES: Final = 128
"""Maximum number of prefixes whose earlier sizes are kept."""
PREFIX_SAMPLE_INTERVAL_SECONDS: Final = 600
"""Seconds between samples of the prefix sizes."""
SECONDS_PER_DAY: Final = 86_400
SECONDS_PER_MINUTE: Final = 60
MIN_GROWTH_WINDOW_SECONDS: Final = 5
"""Shortest time in seconds over which growth is measured. A database can fill up quickly."""

LARGE_RECORD_BYTES: Final = 64 * 1024
"""Records of at least this many bytes are always counted."""
_SAMPLING_STRIDES: Final = (1, 3, 7, 17, 41, 97, 229, 541, 1279)
"""The sampling intervals: one in this many changes is sampled. These numbers are unlikely to
coincide with a pattern in the clients' writes."""
MAX_CHANGES_PER_POLL: Final = 2000
"""Number of changes to sample in each poll."""


class DbSizeSample(NamedTuple):
    """The number of bytes in use in the database, and its revision, at a Unix time."""

    time: float
    used: int
    revision: int


class PrefixSizeSample(NamedTuple):
    """The size of each prefix at a Unix time. Prefixes that are missing had at most ``min_size``
    bytes."""

    time: float
    sizes: dict[bytes, float]
    min_size: float


class SpaceUsageTracker:
    """Tracks writes to the store, and scans it regularly. The owner calls `poll_and_scan` every
    `SCAN_STEP_INTERVAL_SECONDS`.

    ``sizes`` has the sizes by prefix, and ``scanned_at`` is the time of the last scan, or None if
    there was none. ``minute_samples`` has the database's size for each minute of the last day, and
    ``recent_samples`` has it in finer steps for the last two minutes. ``prefix_samples`` has the
    sizes of prefixes for the last day. If a scan ``has_failed``, `run_first_scan_now` does not
    start another.
    """

    def __init__(
        self,
        files: StoreProvider,
        unix_time: Callable[[], float],
        clock: Callable[[], float] = perf_counter,
    ) -> None:
        self.files = files
        self.unix_time = unix_time
        self.minute_samples: deque[DbSizeSample] = deque(
            maxlen=SECONDS_PER_DAY // SECONDS_PER_MINUTE + 1
        )
        self.recent_samples: deque[DbSizeSample] = deque(
            maxlen=2 * SECONDS_PER_MINUTE // MIN_GROWTH_WINDOW_SECONDS
        )
        self.prefix_samples: deque[PrefixSizeSample] = deque(
            maxlen=SECONDS_PER_DAY // PREFIX_SAMPLE_INTERVAL_SECONDS + 1
        )
        self._clock = clock
        self._next_poll_at = 0.0
        self._reset()

    def _reset(self) -> None:
        self.sizes = PrefixSizeTable()
        self.scanned_at: float | None = None
        self.last_scan: SpaceUsageScan | None = None
        self._scan: SpaceUsageScan | None = None
        self._scan_started_at, self.has_failed = 0.0, False
        self._next_scan_at = self._clock() + FIRST_SCAN_DELAY_SECONDS
        self._revision = 0
        """What was written up to this revision is in the sizes, or will be counted."""
        self.prefix_samples.clear()

    # Writes

    def process_new_writes(self, store: StoreReader) -> None:
        """Add what was written since the last call. If there were many changes, sample them."""
        if store.rev < self._revision:
            self._reset()  # the leader has sent another database
        new_revisions, start = store.rev - self._revision, rev_lower_bound(self._revision + 1)
        self._revision = store.rev
        if self._scan is None and self.scanned_at is None:
            return
        stride = next(
            (
                stride
                for stride in _SAMPLING_STRIDES
                if new_revisions <= stride * MAX_CHANGES_PER_POLL
            ),
            _SAMPLING_STRIDES[-1],
        )
        for position, (revision, record) in enumerate(store.reader.scan(Bucket.KEY, start)):
            if len(record) >= LARGE_RECORD_BYTES:
                self._add_record(store, RevKey(revision), record, 1)
            elif position % stride == 0:
                self._add_record(store, RevKey(revision), record, stride)

    def _add_record(self, store: StoreReader, revision: RevKey, record: bytes, weight: int) -> None:
        previous = store.index.previous_revision(revision)
        new_size, old_size = estimate_size_on_disk(len(record)), 0
        if previous is not None:
            previous_record = store.reader.get_revision(previous)
            old_size = (
                new_size if previous_record is None else estimate_size_on_disk(len(previous_record))
            )
        if is_tombstone(revision):
            delta = PrefixStorageUsage(-weight, -old_size * weight, (old_size + new_size) * weight)
        else:
            delta = PrefixStorageUsage(
                0 if old_size else weight, (new_size - old_size) * weight, old_size * weight
            )
        # Keys that stand out have had their own entry since the last scan. Others do not need one.
        key = decode_key(record)
        name = truncate_key(key)
        parent_prefix = get_parent_prefix(name)
        self.sizes.add(
            name if parent_prefix is None or name in self.sizes else parent_prefix, delta
        )
        if self._scan is not None:
            self._scan.on_key_changed(key, delta)

    # Periodic work

    async def poll_and_scan(self) -> None:
        """Poll the store if that is due, and run the next step of a scan. This uses a small share
        of the CPU, however much is written."""
        started_at = self._clock()
        if started_at >= self._next_poll_at:
            store = await self.files.get_recent_store()
            started_at = self._clock()
            self.process_new_writes(store)
            self.record_due_samples()
            self._next_poll_at = started_at + max(
                POLL_INTERVAL_SECONDS, IDLE_FACTOR * (self._clock() - started_at)
            )
        elif self._scan is not None:
            self.process_new_writes(await self.files.get_recent_store())
        self.advance_scan(SCAN_STEP_SECONDS)

    def record_due_samples(self) -> None:
        """Record the size samples that are due."""
        now = self.unix_time()
        for samples, seconds in (
            (self.recent_samples, MIN_GROWTH_WINDOW_SECONDS),
            (self.minute_samples, SECONDS_PER_MINUTE),
        ):
            if not samples or now >= samples[-1].time + seconds:
                samples.append(self.sample_db_size(now))
        if (
            self.scanned_at is not None
            and now >= self.prefix_samples[-1].time + PREFIX_SAMPLE_INTERVAL_SECONDS
        ):
            self._sample_prefix_sizes(now)

    def sample_db_size(self, now: float) -> DbSizeSample:
        return DbSizeSample(now, self.files.get_used_bytes(), self.files.store.rev)

    def _sample_prefix_sizes(self, now: float) -> None:
        totals = {name: ScalarSum(total.size) for name, total in self.sizes.items()}
        merge_smallest_totals(totals, MAX_SAMPLED_PREFIXES, get_parent_prefix)
        sizes = {name: total.size for name, total in totals.items()}
        self.prefix_samples.append(
            PrefixSizeSample(now, compute_subtree_sizes(sizes), min(sizes.values(), default=0.0))
        )

    def advance_scan(self, seconds: float) -> None:
        """Continue a scan for this many seconds, if one is due."""
        if self._scan is None:
            if self._clock() < self._next_scan_at or not self._has_changed_since_scan():
                return
            self._scan_started_at = self._clock()
            self._scan = SpaceUsageScan(
                self.files.store, self.files.get_used_bytes(), self._get_past_revisions()
            )
        deadline = self._clock() + seconds
        for _ in self._scan.steps:
            if self._clock() >= deadline:
                return
        self._finish_scan(self._scan)

    def _has_changed_since_scan(self) -> bool:
        """Whether anything has been written or compacted since the last scan."""
        last, store = self.last_scan, self.files.store
        return last is None or (last.revision, last.compacted) != (store.rev, store.compact_rev)

    def abort_scan(self) -> None:
        """Abort the scan, and schedule another one for later."""
        self._scan, self.has_failed = None, True
        self._next_scan_at = self._next_poll_at = self._clock() + MIN_SCAN_INTERVAL_SECONDS

    async def run_first_scan_now(self) -> None:
        """Run the first scan now, because a request is waiting for it."""
        self._next_scan_at = 0.0
        while self.scanned_at is None and not self.has_failed:
            self.process_new_writes(await self.files.get_recent_store())
            self.advance_scan(SCAN_STEP_SECONDS)
            await asyncio.sleep(0)

    def _get_past_revisions(self) -> dict[int, int]:
        """Return the newest revision an hour ago and a day ago, if known."""
        now = self.unix_time()
        revisions = {}
        for seconds in (SECONDS_PER_DAY, 3600):
            older = [
                sample.revision for sample in self.minute_samples if sample.time <= now - seconds
            ]
            if older:
                revisions[seconds] = older[-1]
        return revisions

    def _finish_scan(self, scan: SpaceUsageScan) -> None:
        now = self._clock()
        self._next_scan_at = now + max(
            MIN_SCAN_INTERVAL_SECONDS, IDLE_FACTOR * (now - self._scan_started_at)
        )
        self._scan, self.last_scan = None, scan
        self.sizes = scan.sizes
        is_first = self.scanned_at is None
        self.scanned_at = self.unix_time()
        if is_first:
            # `record_due_samples` needs the time of the last sample, so there must be one.
            self._sample_prefix_sizes(self.scanned_at)
