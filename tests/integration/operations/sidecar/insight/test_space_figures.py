"""The figures about space agree with each other, and the advice fits them."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from harness.compaction_runner import run_compaction_sync
from kvorum._operations.sidecar.insight.handlers.space_usage import PrefixGrowthView
from kvorum._operations.sidecar.insight.space_growth import estimate_growth_rate
from kvorum._operations.sidecar.insight.space_tracker import DbSizeSample
from kvorum._wire.pb import insightpb as pb
from tests.integration.operations.sidecar.insight.cluster_state_builders import (
    GIB,
    get_findings,
    make_report,
)
from tests.integration.operations.sidecar.insight.test_space_tracker import SpaceTrackerHarness

MIB = 1 << 20


def test_prefixes_fit_into_database_after_compaction(tmp_path: Path) -> None:
    harness = SpaceTrackerHarness(tmp_path)
    tracker, store = harness.tracker, harness.store
    for _ in range(100):
        harness.put(b"/logs/a", 50_000)
    harness.run_full_scan()
    harness.backend.commit_now()
    run_compaction_sync(store.compact(store.rev))
    harness.backend.commit_now()
    [row] = PrefixGrowthView(tracker).iter_prefix_sizes([b"/logs/"])
    assert row.live + row.history <= harness.backend.size_in_use() < MIB

    # The next scan does not wait for a minute. The clock advances whenever it is read.
    assert any(tracker.has_work(store.rev, store.compact_rev) for _ in range(20_000))


def test_only_growing_prefix_grows_like_the_database(tmp_path: Path) -> None:
    harness = SpaceTrackerHarness(tmp_path)
    harness.tracker.quota = 16 * MIB
    harness.run_full_scan()
    for number in range(8):
        harness.tracker.record_db_size(harness.backend.size_in_use(), harness.store.rev)
        harness.put(b"/logs/%d" % number, 500_000)
        harness.backend.commit_now()
        harness.now += 5
    view = PrefixGrowthView(harness.tracker)
    assert view.total_growth
    assert view.estimate_daily_growth(b"/logs/") == pytest.approx(view.total_growth)


def test_new_key_that_fills_the_database_is_counted_early(tmp_path: Path) -> None:
    harness = SpaceTrackerHarness(tmp_path)
    tracker, store = harness.tracker, harness.store
    harness.put(b"load/x", MIB)
    harness.run_full_scan()
    for _ in range(4):
        harness.put(b"big", MIB)
    assert tracker.is_estimated

    # The clock advances whenever it is read, here by ten seconds in all.
    assert any(tracker.has_work(store.rev, store.compact_rev) for _ in range(10_000))
    harness.run_full_scan()
    assert b"big" in tracker.sizes
    assert not tracker.is_estimated


def test_finding_says_that_its_sizes_are_not_final() -> None:
    full = make_report("n1", alarms=["NOSPACE"], db_size=8 * GIB, db_size_in_use=8 * GIB)
    largest = [pb.PrefixSize(prefix=b"load/x", live=GIB)]
    space = pb.SpaceResponse(counted=1, live=8 * GIB, largest=largest, estimated=True)
    [finding] = get_findings("full", full, space=space)
    assert "under load/x. This may change when the keys are counted again." in finding.figures


@pytest.mark.parametrize("other_key", [b"small", b"load/x"])
def test_growing_key_is_not_hidden_by_all_keys(tmp_path: Path, other_key: bytes) -> None:
    harness = SpaceTrackerHarness(tmp_path)
    harness.put(other_key, 1 if other_key == b"small" else MIB)
    harness.backend.commit_now()
    harness.run_full_scan()
    harness.put(b"big", MIB // 2)
    harness.backend.commit_now()
    harness.run_full_scan()
    assert PrefixGrowthView(harness.tracker).find_fastest_growing(5) == [b"big"]


def estimate_rate(size_at: Callable[[int], int], now: int, available: int = GIB) -> float | None:
    samples = [DbSizeSample(time, size_at(time), 0) for time in range(0, now, 5)]
    return estimate_growth_rate(samples, DbSizeSample(now, size_at(now), 0), available)


@pytest.mark.parametrize("start", [0, 195, 390, 560])
@pytest.mark.parametrize("now", [600, 3600])
def test_burst_is_not_extrapolated(start: int, now: int) -> None:
    assert estimate_rate(lambda time: MIB * min(16, max(0, time - start)), now) == 0


def test_flood_counts_only_while_it_lasts() -> None:
    assert estimate_rate(lambda time: MIB * min(time, 60), 60, 100 * MIB) == MIB
    assert estimate_rate(lambda time: MIB * min(time, 60), 120, 100 * MIB) is None


def test_steady_growth_counts_despite_compactions_and_bursts() -> None:
    assert estimate_rate(lambda time: 100 * time + 1000 * (time % 1800), 7200) == 100
    assert estimate_rate(lambda time: 100 * time + 16 * MIB * (time > 60), 3600) == 100
    assert estimate_rate(lambda time: 16 * MIB * (time < 60), 600) == 0


@pytest.mark.parametrize(
    ("history", "command"),
    [
        (None, ""),
        (0, "kvorumctl config set quota-backend-bytes 16GiB"),
        (GIB // 2, "kvorumctl config set quota-backend-bytes 16GiB"),
        (4 * GIB, "kvorumctl compaction 77 --physical"),
    ],
)
def test_history_is_only_given_up_if_writes_can_continue(history: int | None, command: str) -> None:
    full = make_report(
        "n1", alarms=["NOSPACE"], db_size=8 * GIB, db_size_in_use=8 * GIB, integrity=pb.Integrity()
    )
    space = pb.SpaceResponse()
    if history is not None:
        space = pb.SpaceResponse(counted=1, live=8 * GIB - history, history=history)
    [finding] = get_findings("full", full, space=space)
    assert finding.command == command
