"""Track space usage during concurrent writes, and compare the result with an exact count of all
records."""

from __future__ import annotations

import random
from functools import partial
from itertools import count
from pathlib import Path

import pytest

from harness.compaction_runner import run_compaction_sync
from harness.random_seeds import get_session_seed
from harness.store_steps import (
    delete_range,
)
from kvorum._common.types import LeaseID, RevKey
from kvorum._member.backend import Backend, Bucket
from kvorum._member.mvcc.kv_codec import decode_key
from kvorum._member.mvcc.store import Store
from kvorum._operations.sidecar.in_process import InProcessStoreReader
from kvorum._operations.sidecar.insight.prefix_sizes import MAX_PREFIXES, estimate_size_on_disk
from kvorum._operations.sidecar.insight.space_growth import SECONDS_PER_HOUR, estimate_growth_rate
from kvorum._operations.sidecar.insight.space_tracker import (
    MAX_EXACT_REVISIONS,
    SECONDS_PER_DAY,
    DbSizeSample,
    SpaceUsageTracker,
)


class SpaceTrackerHarness:
    """A store that reports its writes to a space tracker.

    The tracker uses a fake clock, which advances by half a time slice whenever it is read.
    """

    def __init__(self, directory: Path) -> None:
        self.backend = Backend(directory / "db")
        self.store = Store(self.backend)
        self.now = 1_000_000.0
        clock_reads = count()
        self.tracker = SpaceUsageTracker(
            InProcessStoreReader(self.store),
            lambda: self.now,
            clock=lambda: 100 + next(clock_reads) * 0.0005,
        )

    def put(self, key: bytes, size: int) -> None:
        self.store.put(key, b"x" * size, LeaseID(0))
        self.notify_tracker()

    def delete(self, key: bytes, end: bytes = b"") -> None:
        txn = self.store.begin_write()
        delete_range(txn, key, end)
        txn.end()
        self.notify_tracker()

    def notify_tracker(self) -> None:
        self.store.take_changes()
        self.tracker.process_new_writes(self.store)

    def get_actual_usage(self, prefix: bytes = b"") -> tuple[int, int, int]:
        """Return the key count, live bytes and history bytes by reading every record."""
        keys = live = history = 0
        for revision, record in self.backend.scan(Bucket.KEY):
            key = decode_key(record)
            if not key.startswith(prefix):
                continue
            if self.store.index.current_revision(key) == RevKey(revision):
                keys, live = keys + 1, live + estimate_size_on_disk(len(record))
            else:
                history += estimate_size_on_disk(len(record))
        return keys, live, history

    def get_tracked_usage(self, prefix: bytes = b"") -> tuple[int, int, int]:
        """Return the key count, live bytes and history bytes according to the tracker."""
        matching = [size for name, size in self.tracker.sizes.items() if name.startswith(prefix)]
        return (
            round(sum(size.keys for size in matching)),
            round(sum(size.live for size in matching)),
            round(sum(size.history for size in matching)),
        )

    def run_scan_step(self) -> bool:
        """Run one step of a scan, and return whether the scan has finished."""
        self.tracker._next_scan_at = 0.0
        self.tracker.process_new_writes(self.store)
        self.tracker.advance_scan(0.001)
        return not self.tracker.is_scanning

    def run_full_scan(self) -> None:
        while not self.run_scan_step():
            pass


def test_writes_during_and_after_scan_are_counted_once(tmp_path: Path) -> None:
    harness, seed = SpaceTrackerHarness(tmp_path), get_session_seed()
    rng = random.Random(seed)

    def write_random_key() -> None:
        key = b"/app/%d/%d" % (rng.randrange(5), rng.randrange(60))
        if rng.random() < 0.2:
            harness.delete(key)
        else:
            harness.put(key, rng.choice((0, 10, 300, 3000, 70_000)))

    for _ in range(800):
        write_random_key()
    for _ in range(60):  # give one key so many versions that scanning them takes several steps
        harness.put(b"/app/2/counter", 5)
    while not harness.run_scan_step():
        write_random_key()
    assert harness.get_tracked_usage() == harness.get_actual_usage(), seed
    for _ in range(200):
        write_random_key()
    assert harness.get_tracked_usage() == harness.get_actual_usage(), seed
    assert harness.get_tracked_usage(b"/app/3/") == harness.get_actual_usage(b"/app/3/"), seed


def test_number_of_tracked_prefixes_is_bounded(tmp_path: Path) -> None:
    harness = SpaceTrackerHarness(tmp_path)
    for number in range(8000):
        harness.store.put(b"/s/%d/state" % number, b"", LeaseID(0))
    for _ in range(50):
        harness.store.put(b"/large/a", b"x" * 30_000, LeaseID(0))
    harness.store.take_changes()
    harness.run_full_scan()
    assert len(harness.tracker.sizes) <= MAX_PREFIXES
    assert harness.get_tracked_usage() == harness.get_actual_usage()
    assert harness.get_tracked_usage(b"/large/") == harness.get_actual_usage(b"/large/")


def test_predicted_compaction_savings_are_exact(tmp_path: Path) -> None:
    harness, seed = SpaceTrackerHarness(tmp_path), get_session_seed()
    rng = random.Random(seed)
    for number in range(600):
        if number == 400:
            harness.tracker.minute_samples.append(
                DbSizeSample(harness.now - SECONDS_PER_HOUR, 0, harness.store.rev)
            )
        key = b"k%d" % rng.randrange(40)
        if rng.random() < 0.3:
            harness.delete(key)
        else:
            harness.put(key, rng.randrange(100))
    harness.run_full_scan()
    last_scan = harness.tracker.last_scan
    assert last_scan is not None
    ((seconds, revision),) = last_scan.revisions.items()
    before = sum(harness.get_actual_usage()[1:])
    harness.backend.commit_now()
    run_compaction_sync(harness.store.compact(revision))
    assert last_scan.freed[seconds] == before - sum(harness.get_actual_usage()[1:]), seed


def test_burst_is_estimated_from_sample_until_next_scan(tmp_path: Path) -> None:
    harness = SpaceTrackerHarness(tmp_path)
    harness.run_full_scan()
    for number in range(MAX_EXACT_REVISIONS + 1):
        harness.store.put(b"/b/%d" % (number % 9), b"x" * 100, LeaseID(0))
        if number == 9000:
            harness.backend.commit_now()
    harness.notify_tracker()
    tracked, actual = harness.get_tracked_usage(), harness.get_actual_usage()
    assert tracked != actual
    assert sum(tracked[1:]) == pytest.approx(sum(actual[1:]), rel=0.01)
    assert harness.tracker.is_estimated
    harness.run_full_scan()
    assert (harness.get_tracked_usage(), harness.tracker.is_estimated) == (actual, False)


def test_sizes_are_estimates_after_compaction(tmp_path: Path) -> None:
    harness = SpaceTrackerHarness(tmp_path)
    harness.run_full_scan()
    harness.put(b"a", 1)
    harness.put(b"a", 2)
    assert not harness.tracker.is_estimated
    harness.backend.commit_now()
    run_compaction_sync(harness.store.compact(harness.store.rev))
    assert harness.tracker.is_estimated


def test_compaction_counts_once_it_has_finished_and_been_scanned(tmp_path: Path) -> None:
    harness = SpaceTrackerHarness(tmp_path)
    for is_scanned_first in (False, True):
        harness.put(b"a", 1)
        harness.run_full_scan()
        harness.backend.commit_now()
        before = harness.tracker.counted_compaction
        compaction = harness.store.compact(harness.store.rev)
        steps = [partial(run_compaction_sync, compaction), harness.run_full_scan]
        for step in reversed(steps) if is_scanned_first else steps:
            assert harness.tracker.counted_compaction == before
            step()
        assert harness.tracker.counted_compaction == harness.store.rev


def make_size_samples(*sizes: tuple[float, int]) -> list[DbSizeSample]:
    return [DbSizeSample(-age, used, 1) for age, used in sizes]


def test_growth_rate_uses_trend_that_fills_database_first() -> None:
    quiet = make_size_samples(
        (SECONDS_PER_DAY, 0), (SECONDS_PER_HOUR, 23_000), (600, 23_900), (60, 23_990)
    )
    assert estimate_growth_rate(quiet, DbSizeSample(0, 24_000, 1), 10**9) == pytest.approx(
        24_000 / SECONDS_PER_DAY
    )
    # Each compaction frees everything written since the previous one, so there is no net growth.
    sawtooth = make_size_samples(
        (SECONDS_PER_DAY, 50_000), (SECONDS_PER_HOUR, 50_000), (600, 90_000), (60, 99_000)
    )
    assert estimate_growth_rate(sawtooth, DbSizeSample(0, 50_000, 1), 10**9) == 0
    flood = make_size_samples((SECONDS_PER_DAY, 0), (SECONDS_PER_HOUR, 0), (600, 0), (60, 0))
    assert estimate_growth_rate(flood, DbSizeSample(0, 6_000_000, 1), 50_000_000) == pytest.approx(
        100_000
    )
    # A burst that has just started is not averaged over a whole minute.
    flood += make_size_samples((6, 0))
    assert estimate_growth_rate(flood, DbSizeSample(0, 6_000_000, 1), 50_000_000) == pytest.approx(
        1_000_000
    )


def test_growth_rate_is_unknown_without_enough_history() -> None:
    assert estimate_growth_rate([], DbSizeSample(0, 5, 1), 100) is None
    assert estimate_growth_rate(make_size_samples((30, 0)), DbSizeSample(0, 5, 1), 100) is None
    assert estimate_growth_rate(make_size_samples((300, 0)), DbSizeSample(0, 5, 1), 10**9) is None
