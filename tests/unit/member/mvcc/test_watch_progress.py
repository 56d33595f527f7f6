"""Tests for periodic progress notifications on idle watches, using a simulated clock."""

from __future__ import annotations

import pytest

from kvorum._member.mvcc.watch.hub import WatchLimits
from tests.unit.member.mvcc.watch_harness import FakeWatchClient, FakeWatchStore, WatchHarness

INTERVAL_SECONDS = 600.0
MAX_INTERVAL_SECONDS = INTERVAL_SECONDS * 1.1


@pytest.fixture
def harness() -> WatchHarness:
    return WatchHarness(FakeWatchStore())


def read_progress(client: FakeWatchClient) -> list[tuple[int, int]]:
    """Read the client's responses, and return (watch ID, revision) for each progress
    notification."""
    responses = client.read()
    assert not any(r.created or r.canceled for r in responses)
    return [(r.watch_id, r.header.revision) for r in responses if not r.events]


def test_idle_watch_gets_progress_every_interval(harness: WatchHarness) -> None:
    client = harness.new_client()
    client.open_watch(b"a", progress_notify=True)
    client.open_watch(b"a")
    harness.put(b"x")
    harness.hub.send_due_progress(INTERVAL_SECONDS - 1)
    assert read_progress(client) == []
    harness.hub.send_due_progress(MAX_INTERVAL_SECONDS)
    harness.put(b"x")
    harness.hub.send_due_progress(MAX_INTERVAL_SECONDS + 1)
    assert read_progress(client) == [(0, 2)]
    harness.hub.send_due_progress(2 * MAX_INTERVAL_SECONDS)
    assert read_progress(client) == [(0, 3)]


@pytest.mark.parametrize("delivery", ["present", "history", "large"])
def test_events_suppress_next_progress_notification(delivery: str) -> None:
    limits = WatchLimits(response_bytes=10) if delivery == "large" else None
    harness = WatchHarness(FakeWatchStore(), limits)
    client = harness.new_client()
    if delivery == "history":
        harness.put(b"a")
        client.open_watch(b"a", progress_notify=True, start_revision=2)
        harness.sync_until_idle()
    else:
        client.open_watch(b"a", progress_notify=True)
        harness.write_batch([(b"a", b"1")], [(b"a", b"2")])
    harness.hub.send_due_progress(MAX_INTERVAL_SECONDS)
    assert read_progress(client) == []
    harness.hub.send_due_progress(2 * MAX_INTERVAL_SECONDS)
    assert read_progress(client) == [(0, harness.hub.rev)]


def test_future_and_unsynced_watches_get_no_progress(harness: WatchHarness) -> None:
    client = harness.new_client(capacity=5)
    client.watch(b"a", start_revision=10, progress_notify=True)
    harness.put(b"b")
    client.watch(b"b", start_revision=2, progress_notify=True)
    harness.hub.send_due_progress(MAX_INTERVAL_SECONDS)
    assert [r.created for r in client.read()] == [True, True]
    client.watch(b"c", progress_notify=True)
    client.sink.capacity = 1
    harness.put(b"c")
    harness.hub.send_due_progress(2 * MAX_INTERVAL_SECONDS)
    assert [r.created for r in client.read()] == [True]


def test_progress_is_skipped_while_sink_is_full(harness: WatchHarness) -> None:
    client = harness.new_client(capacity=1)
    client.watch(b"a", progress_notify=True)
    harness.hub.send_due_progress(MAX_INTERVAL_SECONDS)
    assert len(client.sink.sent) == 1
    client.read()
    harness.hub.send_due_progress(2 * MAX_INTERVAL_SECONDS)
    assert read_progress(client) == [(0, 1)]


def test_progress_interval_has_ten_percent_jitter(harness: WatchHarness) -> None:
    client = harness.new_client()
    for _ in range(320):
        client.watch(b"a", progress_notify=True)
    client.read()
    counts = []
    for step in range(11):
        harness.hub.send_due_progress(INTERVAL_SECONDS + step * INTERVAL_SECONDS / 100)
        counts.append(len(read_progress(client)))
    assert sum(counts) == 320
    assert max(counts) < 100, f"notifications are not spread out: {counts}"


def test_progress_notifications_per_tick_are_limited() -> None:
    harness = WatchHarness(FakeWatchStore(), WatchLimits(progress_per_tick=10))
    client = harness.new_client()
    for _ in range(100):
        client.watch(b"a", progress_notify=True)
    client.read()
    seen: list[int] = []
    for _ in range(10):
        assert harness.hub.send_due_progress(MAX_INTERVAL_SECONDS) == 0, (
            "the next tick must be due immediately"
        )
        notifications = read_progress(client)
        assert len(notifications) == 10
        seen += [id for id, _ in notifications]
    assert sorted(seen) == list(range(100)), "each watch must be notified once"
    assert harness.hub.send_due_progress(MAX_INTERVAL_SECONDS) == 1.0
