"""Tracks what fills the database, and what grows.

The whole database is scanned regularly (`space_scan`), in small steps. Changes in between are
added: all of them if there are few, otherwise a sample. Sizes are the space that records take in
the file, so that they add up to its size.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from itertools import chain, islice
from time import perf_counter
from typing import Final, NamedTuple

from kvorum._common.types import RevKey
from kvorum._member.backend import Bucket
from kvorum._member.ipc.key_truncation import truncate_key
from kvorum._member.mvcc.kv_codec import decode_key
from kvorum._member.mvcc.revision import (
    FINISHED_COMPACT_KEY,
    is_tombstone,
    main_revision,
    rev_lower_bound,
)
from kvorum._member.mvcc.store_reader import StoreReader
from kvorum._operations.sidecar.insight.key_prefix_totals import (
    ScalarSum,
    compute_subtree_sizes,
    get_parent_prefix,
    merge_smallest_totals,
)
from kvorum._operations.sidecar.insight.prefix_sizes import (
    PrefixSizeTable,
    PrefixStorageUsage,
    estimate_size_on_disk,
)
from kvorum._operations.sidecar.insight.sidecar_context import StoreProvider
from kvorum._operations.sidecar.insight.space_scan import (
    LARGE_KEY_DIVISOR,
    RevisionSample,
    SpaceUsageScan,
)

FIRST_SCAN_DELAY_SECONDS: Final = 10.0
"""Seconds between the start and the first scan, because a starting member is busy."""
IDLE_FACTOR: Final = 200.0
"""Minimum pause after a scan, as a multiple of the time that its steps took."""
MIN_SCAN_INTERVAL_SECONDS: Final = 60.0
"""Minimum pause after a scan, unless its result is out of date."""
MAX_UNLISTED_FRACTION: Final = 0.1
MIN_UNLISTED_BYTES: Final = 1 << 20
"""Only a scan gives a key its own entry. Its result is out of date once keys without one have added
this share of the database, and at least this many bytes."""

MAX_SAMPLED_PREFIXES: Final = 128
"""Maximum number of prefixes whose earlier sizes are kept."""
PREFIX_SAMPLE_INTERVAL_SECONDS: Final = 600
"""Seconds between samples of the prefix sizes."""
SECONDS_PER_DAY: Final = 86_400
SECONDS_PER_MINUTE: Final = 60
MIN_GROWTH_WINDOW_SECONDS: Final = 5
"""Shortest time in seconds over which growth is measured. A database can fill up quickly."""

_SAMPLING_STRIDES: Final = (3, 7, 17, 41, 97, 229, 541, 1279)
"""The sampling intervals: one in this many changes is sampled. These numbers are unlikely to
coincide with a pattern in the clients' writes."""
EXACT_REVISIONS_PER_SECOND: Final = 2000
"""Writes are sampled above this rate."""
MAX_EXACT_REVISIONS: Final = 10_000
"""Writes are also sampled if more revisions than this have accumulated."""
SAMPLED_REVISIONS: Final = 2000
"""The size of a sample, in revisions."""
_REVISIONS_PER_CHUNK: Final = 4096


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
    """Tracks writes to the store, and scans it regularly. `space_scheduler` decides when.

    ``sizes`` has the sizes by prefix, and ``scanned_at`` is the time of the last scan, or None if
    there was none. ``minute_samples`` has the database's size for each minute of the last day, and
    ``recent_samples`` has it in finer steps for the last two minutes. ``prefix_samples`` has the
    sizes of prefixes for the last day. ``quota`` is in bytes, or 0 if there is none.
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
        self.quota = 0
        self._clock = clock
        self._processed_at = self._retry_at = 0.0
        self._reset()

    def _reset(self) -> None:
        self.sizes = PrefixSizeTable()
        self.sample = RevisionSample()
        self.scanned_at: float | None = None
        self.last_scan: SpaceUsageScan | None = None
        self._scan: SpaceUsageScan | None = None
        self._scan_seconds, self._has_failed = 0.0, False
        self._unlisted_bytes = 0.0
        """What keys without an entry of their own have added since the last scan."""
        self._sampled_revision = 0
        """The newest revision that was added as part of a sample."""
        self._next_scan_at = self._rested_at = self._clock() + FIRST_SCAN_DELAY_SECONDS
        self._revision = 0
        """What was written up to this revision is in the sizes, or will be counted."""
        self.prefix_samples.clear()

    @property
    def is_scanning(self) -> bool:
        return self._scan is not None

    @property
    def is_estimated(self) -> bool:
        """Whether writes were sampled since the last scan started, or its result is out of date."""
        last = self.last_scan
        return last is not None and (
            self._sampled_revision > last.revision
            or self._is_out_of_date(last, self.files.store.compact_rev)
        )

    def _is_out_of_date(self, scan: SpaceUsageScan, compacted: int) -> bool:
        """Writes are added as they happen, but only a scan shows what a compaction has removed, and
        which keys have become large."""
        max_unlisted = max(MIN_UNLISTED_BYTES, MAX_UNLISTED_FRACTION * scan.used)
        return scan.compacted != compacted or self._unlisted_bytes > max_unlisted

    @property
    def counted_compaction(self) -> int:
        """The last compaction whose effect both the sizes and the database's free pages show."""
        scanned = 0 if self.last_scan is None else self.last_scan.compacted
        finished = self.files.store.reader.get(Bucket.META, FINISHED_COMPACT_KEY)
        return max(0, min(scanned, main_revision(finished))) if finished else 0

    def has_work(self, revision: int, compacted: int) -> bool:
        """Whether there is a reason to read a store that has these revisions."""
        if self._clock() < self._retry_at:
            return False
        has_new_writes = self.scanned_at is not None and revision != self._revision
        return has_new_writes or self.is_scanning or self._is_scan_due(revision, compacted)

    # Writes

    def process_new_writes(self, store: StoreReader) -> None:
        """Add what was written since the last call. If there were many changes, sample them."""
        if store.rev < self._revision:
            self._reset()  # the leader has sent another database
        new_revisions, start = store.rev - self._revision, rev_lower_bound(self._revision + 1)
        self._revision = store.rev
        if not new_revisions or (self._scan is None and self.scanned_at is None):
            return
        now = self._clock()
        stride = _choose_stride(new_revisions, now - self._processed_at)
        # A single revision can have millions of changes.
        stride = max(stride, sum(map(len, _list_revisions(store, start))) // MAX_EXACT_REVISIONS)
        self._processed_at = now
        if stride > 1:
            self._sampled_revision = store.rev
        revisions = chain.from_iterable(_list_revisions(store, start))
        for revision in islice(revisions, 0, None, stride):
            record = store.reader.get_revision(revision)
            if record:  # a restore's record is empty
                self._add_record(store, RevKey(revision), record, stride)

    def _add_record(self, store: StoreReader, revision: RevKey, record: bytes, weight: int) -> None:
        previous = store.index.previous_revision(revision)
        new_size, old_size = estimate_size_on_disk(store.reader.get_stored_size(revision) or 0), 0
        if previous is not None:
            stored_size = store.reader.get_stored_size(previous)
            old_size = new_size if stored_size is None else estimate_size_on_disk(stored_size)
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
        if parent_prefix is not None and name not in self.sizes:
            name = parent_prefix
            self._unlisted_bytes += delta.size
        self.sizes.add(name, delta)
        self.sample.add(revision, delta.size)
        if self._scan is not None:
            self._scan.on_key_changed(key, revision, delta)

    # Periodic work

    def record_db_size(self, used: int, revision: int) -> None:
        """Record the size samples that are due. This does not read the store."""
        now = self.unix_time()
        for samples, seconds in (
            (self.recent_samples, MIN_GROWTH_WINDOW_SECONDS),
            (self.minute_samples, SECONDS_PER_MINUTE),
        ):
            if not samples or now >= samples[-1].time + seconds:
                samples.append(DbSizeSample(now, used, revision))
        if revision == self._revision:
            self.sample_prefix_sizes_if_due()

    def sample_prefix_sizes_if_due(self) -> None:
        """Record the sizes of the prefixes. Call this only while they are up to date."""
        now = self.unix_time()
        if (
            self.scanned_at is not None
            and now >= self.prefix_samples[-1].time + PREFIX_SAMPLE_INTERVAL_SECONDS
        ):
            self._sample_prefix_sizes(now)

    def _sample_prefix_sizes(self, now: float) -> None:
        totals = {name: ScalarSum(total.size) for name, total in self.sizes.items()}
        largest_merged = merge_smallest_totals(totals, MAX_SAMPLED_PREFIXES, get_parent_prefix)
        sizes = {name: total.size for name, total in totals.items()}
        largest_unlisted = sum(sizes.values()) / LARGE_KEY_DIVISOR
        min_size = max(largest_merged, largest_unlisted, self.sizes.max_error)
        self.prefix_samples.append(PrefixSizeSample(now, compute_subtree_sizes(sizes), min_size))

    def advance_scan(self, seconds: float) -> None:
        """Continue a scan for this many seconds, if one is due."""
        if self._scan is None:
            store = self.files.store
            if not self._is_scan_due(store.rev, store.compact_rev):
                return
            self._scan_seconds = 0.0
            self._scan = SpaceUsageScan(
                store, self.files.get_used_bytes(), self._get_past_revisions()
            )
        deadline = self._clock() + seconds
        self._scan_seconds += seconds
        for _ in self._scan.steps:
            if self._clock() >= deadline:
                return
        self._finish_scan(self._scan)

    def _is_scan_due(self, revision: int, compacted: int) -> bool:
        last = self.last_scan
        if last is not None and self._is_out_of_date(last, compacted):
            return self._clock() >= min(self._rested_at, self._next_scan_at)
        has_changed = last is None or last.revision != revision
        return has_changed and self._clock() >= self._next_scan_at

    def abort_scan(self) -> None:
        """Abort the scan, and schedule another one for later."""
        self._scan, self._has_failed = None, True
        self._next_scan_at = self._retry_at = self._clock() + MIN_SCAN_INTERVAL_SECONDS
        self._rested_at = self._retry_at
        self._sampled_revision = self._revision  # some writes may have been skipped

    def skip_first_scan_delay(self) -> None:
        """Make the first scan due now, unless it has already failed."""
        if self.scanned_at is None and not self._has_failed:
            self._next_scan_at = 0.0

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
        self._rested_at = now + IDLE_FACTOR * self._scan_seconds
        self._next_scan_at = max(self._rested_at, now + MIN_SCAN_INTERVAL_SECONDS)
        self._scan, self.last_scan = None, scan
        self.sizes, self.sample = scan.sizes, scan.sample
        self._unlisted_bytes = 0.0
        is_first = self.scanned_at is None
        self.scanned_at = self.unix_time()
        if is_first:
            # `sample_prefix_sizes_if_due` needs the time of an earlier sample.
            self._sample_prefix_sizes(self.scanned_at)


def _choose_stride(revisions: int, seconds: float) -> int:
    """Return how many changes each sampled one represents, if the writes took ``seconds``."""
    if revisions <= min(MAX_EXACT_REVISIONS, EXACT_REVISIONS_PER_SECOND * max(1.0, seconds)):
        return 1
    sufficient = (stride for stride in _SAMPLING_STRIDES if revisions <= stride * SAMPLED_REVISIONS)
    return next(sufficient, _SAMPLING_STRIDES[-1])


def _list_revisions(store: StoreReader, start: bytes) -> Iterator[list[bytes]]:
    """Yield the revisions from ``start`` on in chunks, without reading values from the file."""
    while chunk := store.reader.list_committed_revisions(start, _REVISIONS_PER_CHUNK):
        yield chunk
        start = chunk[-1] + b"\0"
    # A sidecar in the server's process also sees uncommitted writes.
    yield [revision for revision, _ in store.reader.scan(Bucket.KEY, start)]
