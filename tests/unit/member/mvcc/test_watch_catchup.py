"""Tests for how unsynced watchers catch up, doing a limited amount of work in each step.

The tests cover history replay, backpressure, broken connections, compaction, and restoring from a
snapshot.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import cast

import pytest

from kvorum._common.types import Revision
from kvorum._member.mvcc.watch.hub import WatchLimits
from kvorum._wire.pb import etcdserverpb as pb
from tests.unit.member.mvcc.watch_harness import (
    FakeWatchClient,
    FakeWatchStore,
    HarnessFactory,
    RealStoreAdapter,
    WatchHarness,
    format_all_events,
)

SMALL_LIMITS = WatchLimits(slice_changes=4, slice_watchers=3, unblock_watchers=2)


@pytest.fixture(params=["fake", "real"])
def make_harness(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[HarnessFactory]:
    store = FakeWatchStore() if request.param == "fake" else RealStoreAdapter(tmp_path)
    yield lambda limits=None: WatchHarness(store, limits)
    store.close()


@pytest.fixture
def harness(make_harness: HarnessFactory) -> WatchHarness:
    return make_harness()


def put_many(harness: WatchHarness, count: int, key: bytes = b"a") -> None:
    for i in range(count):
        harness.put(key, b"%d" % i)


def read_revisions(client: FakeWatchClient) -> list[int]:
    return [e.kv.mod_revision for r in client.read() for e in r.events]


# History


def test_watch_created_between_write_and_notify_skips_that_write(harness: WatchHarness) -> None:
    """The create response reports the store's current revision, and the watch starts at the next
    revision."""
    client = harness.new_client()
    changes = harness.store.write((b"a", b"1")) + harness.store.write((b"a", b"2"))
    assert client.open_watch(b"a").header.revision == 3
    client.open_watch(b"a", start_revision=3)
    harness.hub.notify(changes)
    harness.sync_until_idle()
    harness.put(b"a", b"3")
    events = sorted((r.watch_id, e.kv.mod_revision) for r in client.read() for e in r.events)
    assert events == [(0, 4), (1, 3), (1, 4)]


def test_max_int64_start_revision_is_accepted(harness: WatchHarness) -> None:
    client = harness.new_client()
    client.open_watch(b"a", start_revision=(1 << 63) - 1)
    put_many(harness, 2)
    client.cancel(0)
    assert [r.canceled for r in client.read()] == [True]


def test_prev_kv_before_compact_revision_is_omitted(harness: WatchHarness) -> None:
    put_many(harness, 4)
    harness.store.compact(4)
    client = harness.new_client()
    client.open_watch(b"a", start_revision=4, prev_kv=True)
    harness.sync_until_idle()
    assert format_all_events(client.read()) == ["put a=2@4", "put a=3@5 (2@4)"]


# Catch-up steps


def test_sync_step_is_bounded_but_never_splits_revision(make_harness: HarnessFactory) -> None:
    harness = make_harness(SMALL_LIMITS)
    for _ in range(3):
        harness.write(*((b"k%d" % i, b"v") for i in range(3)))
    put_many(harness, 3, b"k0")
    client = harness.new_client()
    client.open_watch(b"k", b"l", start_revision=2)
    assert harness.hub.sync_step()
    (first,) = client.read()
    assert [e.kv.mod_revision for e in first.events] == [2, 2, 2, 3, 3, 3], "split revision"
    assert first.header.revision == harness.hub.rev, "etcd reports the current revision"
    assert harness.hub.sync_step()
    assert read_revisions(client) == [4, 4, 4, 5]
    assert not harness.hub.sync_step()
    (last,) = client.read()
    assert [e.kv.mod_revision for e in last.events] == [6, 7]
    assert last.header.revision == harness.hub.rev


def test_sync_step_is_bounded_in_bytes(make_harness: HarnessFactory) -> None:
    harness = make_harness(WatchLimits(slice_bytes=1000))
    for _ in range(4):
        harness.put(b"a", b"x" * 600)
    client = harness.new_client()
    client.open_watch(b"a", start_revision=2)
    assert harness.hub.sync_step()
    assert read_revisions(client) == [2, 3]
    assert not harness.hub.sync_step()
    assert read_revisions(client) == [4, 5]


def test_sync_step_without_matching_events_advances_watcher(make_harness: HarnessFactory) -> None:
    harness = make_harness(SMALL_LIMITS)
    put_many(harness, 10, b"other")
    client = harness.new_client()
    client.open_watch(b"a", start_revision=2)
    assert harness.sync_until_idle() == 3
    assert client.read() == []
    assert harness.hub.slow_watcher_total == 0


def test_one_history_scan_serves_all_watchers() -> None:
    harness = WatchHarness(FakeWatchStore(), WatchLimits(slice_changes=4))
    put_many(harness, 40)
    clients = [harness.new_client() for _ in range(20)]
    for i, client in enumerate(clients):
        # The start revisions are spread over the first half of the history.
        client.open_watch(b"a", start_revision=2 + i)
    steps = harness.sync_until_idle()
    assert steps == cast(FakeWatchStore, harness.store).reads == 10
    for i, client in enumerate(clients):
        assert read_revisions(client) == list(range(2 + i, 42))


def test_nearly_synced_watcher_does_not_wait_for_long_replay() -> None:
    harness = WatchHarness(FakeWatchStore(), WatchLimits(slice_changes=10))
    put_many(harness, 500)
    far_behind, slightly_behind = harness.new_client(), harness.new_client()
    far_behind.open_watch(b"a", start_revision=2)
    slightly_behind.open_watch(b"a", start_revision=498)
    harness.hub.sync_step()
    harness.hub.sync_step()
    assert read_revisions(slightly_behind) == [498, 499, 500, 501]
    harness.sync_until_idle()
    assert read_revisions(far_behind) == list(range(2, 502))


@pytest.mark.parametrize("limits", [WatchLimits(slice_changes=4), WatchLimits(slice_bytes=400)])
def test_watcher_catches_up_while_each_batch_is_larger_than_a_slice(limits: WatchLimits) -> None:
    harness = WatchHarness(FakeWatchStore(), limits)
    batch = [[(b"a", bytes(100))]] * 12
    harness.write_batch(*batch * 5)
    client = harness.new_client()
    client.open_watch(b"a", start_revision=2)
    for _ in range(5):
        harness.write_batch(*batch)
        harness.hub.sync_step()
    assert read_revisions(client) == list(range(2, 122))


def test_step_after_a_huge_batch_is_bounded() -> None:
    harness = WatchHarness(FakeWatchStore(), WatchLimits(slice_changes=4, step_slices=3))
    harness.put(b"a")
    client = harness.new_client()
    client.open_watch(b"a", start_revision=2)
    harness.write_batch(*[[(b"a", b"v")]] * 100)
    harness.hub.sync_step()
    assert len(read_revisions(client)) == 12
    harness.hub.sync_step()
    assert len(read_revisions(client)) == 4


@pytest.mark.parametrize(("revision_size", "ranges"), [(38, 1), (1, 10)])
def test_expensive_slice_ends_the_step(revision_size: int, ranges: int) -> None:
    store = FakeWatchStore()
    harness = WatchHarness(store, WatchLimits(slice_changes=4, slice_matches=40 // ranges))
    harness.put(b"a")
    client = harness.new_client()
    for i in range(ranges):
        client.open_watch(b"a", b"b%d" % i, start_revision=2)
    harness.write_batch(*[[(b"a%d" % i, b"v") for i in range(revision_size)]] * 50)
    harness.hub.sync_step()
    assert store.reads == 1


def test_wake_callback_fires_once_per_catch_up(harness: WatchHarness) -> None:
    client = harness.new_client()
    put_many(harness, 3)
    assert harness.wake_count == 0
    client.watch(b"a", start_revision=2)
    client.watch(b"a", start_revision=2)
    assert harness.wake_count == 1
    harness.sync_until_idle()
    client.watch(b"a", start_revision=2)
    assert harness.wake_count == 2


# Backpressure


def test_blocked_watcher_is_idle_until_sink_drains(harness: WatchHarness) -> None:
    client = harness.new_client(capacity=2)
    client.watch(b"a")
    put_many(harness, 50)
    assert not harness.hub.sync_step()
    assert harness.wake_count == 0
    assert len(client.sink.sent) == 2
    client.read()
    assert harness.wake_count == 1
    harness.sync_until_idle()
    assert read_revisions(client) == list(range(3, 52))


def test_blocked_and_resuming_watchers_can_be_canceled(harness: WatchHarness) -> None:
    client = harness.new_client(capacity=3)
    for _ in range(3):
        client.watch(b"a")
    put_many(harness, 1)
    assert harness.hub.slow_watcher_total == 3
    client.cancel(0)
    assert harness.hub.slow_watcher_total == 2
    client.read()  # the sink is writable again, so the other watchers are about to resume
    client.cancel(1)
    harness.sync_until_idle()
    assert [(r.watch_id, r.canceled) for r in client.read()] == [(1, True), (2, False)]


def test_many_streams_resume_in_bounded_steps(make_harness: HarnessFactory) -> None:
    harness = make_harness(SMALL_LIMITS)
    clients = [harness.new_client(capacity=1) for _ in range(7)]
    for client in clients:
        client.watch(b"a")
    put_many(harness, 1)
    assert harness.hub.slow_watcher_total == 7
    for client in clients:
        client.read()
    harness.hub.sync_step()
    assert harness.hub.blocked_total == 4
    assert sum(bool(client.sink.sent) for client in clients) == 3
    harness.sync_until_idle()
    assert all(read_revisions(client) == [2] for client in clients)


# Connections that break during a send


def make_breaking_clients(
    harness: WatchHarness, *, break_after: int, capacity: int | None = None
) -> list[FakeWatchClient]:
    """Create four clients, the first three of which share a connection.

    That connection breaks once the second client has been sent `break_after` messages.
    """
    clients = [harness.new_client() for _ in range(4)]
    clients[1].sink.break_after = break_after
    clients[1].sink.capacity = capacity
    clients[1].sink.connection_streams = [c.stream for c in clients[:3]]
    return clients


def assert_only_last_client_survives(
    harness: WatchHarness, clients: list[FakeWatchClient], revs: list[int]
) -> None:
    assert [c.stream.closed for c in clients] == [True, True, True, False]
    assert (
        harness.hub.watcher_total,
        len(harness.hub.streams),
        harness.hub.slow_watcher_total,
    ) == (1, 1, 0)
    harness.put(b"a")
    assert read_revisions(clients[3]) == [*revs, harness.hub.rev]


@pytest.mark.parametrize("fields", [{}, {"fragment": True}, {"prev_kv": True}])
def test_hub_survives_disconnect_during_notify(
    harness: WatchHarness, fields: dict[str, bool]
) -> None:
    clients = make_breaking_clients(harness, break_after=2)
    for client in clients:
        client.watch(b"a", **fields)
    clients[0].watch(b"a", prev_kv=True)
    harness.write_batch([(b"a", b"1")])
    assert_only_last_client_survives(harness, clients, [2])


def test_hub_survives_disconnect_during_history_replay(harness: WatchHarness) -> None:
    put_many(harness, 2)
    clients = make_breaking_clients(harness, break_after=2)
    for client in clients:
        client.watch(b"a", start_revision=2)
    harness.sync_until_idle()
    assert_only_last_client_survives(harness, clients, [2, 3])


def test_hub_survives_disconnect_while_canceling_compacted_watches(harness: WatchHarness) -> None:
    put_many(harness, 5)
    harness.store.compact(4)
    clients = make_breaking_clients(harness, break_after=2)
    for client in clients[:3]:
        client.watch(b"a", start_revision=2)
    clients[3].watch(b"a", start_revision=4)
    harness.sync_until_idle()
    assert_only_last_client_survives(harness, clients, [4, 5, 6])


def test_hub_survives_disconnect_during_resume(harness: WatchHarness) -> None:
    clients = make_breaking_clients(harness, break_after=3, capacity=2)
    for client in clients:
        client.watch(b"a")
    clients[1].request_progress()
    put_many(harness, 1)
    clients[1].request_progress()
    clients[1].sink.break_after = 1
    clients[1].read()
    harness.sync_until_idle()
    put_many(harness, 1)
    harness.sync_until_idle()
    assert_only_last_client_survives(harness, clients, [2, 3])


# Compaction


def test_watch_from_compacted_revision_is_created_then_canceled(harness: WatchHarness) -> None:
    put_many(harness, 6)
    harness.store.compact(5)
    client = harness.new_client()
    client.watch(b"a", start_revision=4)
    harness.sync_until_idle()
    created, canceled = client.read()
    assert (created.created, created.canceled, created.watch_id) == (True, False, 0)
    assert created.header.revision == 7
    expected = pb.WatchResponse.FromString(canceled.SerializeToString())
    expected.Clear()
    expected.header.CopyFrom(created.header)
    expected.header.revision = 0
    expected.canceled = True
    expected.compact_revision = 5
    assert canceled == expected, "expected no cancel reason and no header revision"
    assert harness.hub.watcher_total == 0


def test_compacted_watch_keeps_its_id_until_client_cancels(harness: WatchHarness) -> None:
    put_many(harness, 4)
    harness.store.compact(4)
    client = harness.new_client()
    client.watch(b"a", start_revision=2, watch_id=5)
    harness.sync_until_idle()
    client.read()
    assert client.open_watch(b"a", watch_id=5).canceled
    client.cancel(5)
    assert [(r.watch_id, r.canceled) for r in client.read()] == [(5, True)]
    assert client.open_watch(b"a", watch_id=5).canceled is False
    assert harness.hub.watcher_total == 1


def test_compaction_cancels_unsynced_watchers_it_overtakes(make_harness: HarnessFactory) -> None:
    harness = make_harness(SMALL_LIMITS)
    put_many(harness, 12)
    client = harness.new_client()
    for _ in range(5):
        client.watch(b"a", start_revision=2)
    client.watch(b"a", start_revision=11)
    harness.hub.sync_step()
    harness.hub.sync_step()
    client.read()
    harness.store.compact(10)
    harness.sync_until_idle()
    canceled = sorted(r.watch_id for r in client.read() if r.compact_revision == 10)
    assert canceled == [0, 1, 2, 3, 4]
    harness.put(b"a")
    assert [r.watch_id for r in client.read()] == [5]


def test_compaction_cancel_is_deferred_while_sink_is_full(harness: WatchHarness) -> None:
    client = harness.new_client(capacity=2)
    client.watch(b"a")
    put_many(harness, 6)
    harness.store.compact(6)
    client.read()
    client.watch(b"z")
    client.watch(b"z")  # the sink is full again
    harness.sync_until_idle()
    assert [r.created for r in client.read()] == [True, True]
    harness.sync_until_idle()
    (canceled,) = client.read()
    assert (canceled.watch_id, canceled.compact_revision) == (0, 6)


# Restoring from a snapshot


def simulate_snapshot_install() -> tuple[WatchHarness, FakeWatchStore, FakeWatchClient]:
    """Build a hub at revision 4 with watchers in various states, then advance the store to revision
    9 without notifying the hub."""
    harness = WatchHarness(FakeWatchStore())
    put_many(harness, 3)
    client = harness.new_client()
    client.watch(b"a")  # synced
    client.watch(b"a", start_revision=8)  # this revision exists only after the restore
    client.watch(b"a", start_revision=12)  # this revision is newer than the snapshot
    client.watch(b"a", start_revision=2)  # unsynced
    store = cast(FakeWatchStore, harness.store)
    for i in range(5):
        store.write((b"a", b"new%d" % i))
    return harness, store, client


def test_watchers_receive_events_from_snapshot() -> None:
    harness, _, client = simulate_snapshot_install()
    harness.hub.restore()
    assert harness.hub.rev == 9
    harness.sync_until_idle()
    put_many(harness, 3)
    received: dict[int, list[int]] = {}
    for response in client.read():
        revs = [e.kv.mod_revision for e in response.events]
        received.setdefault(response.watch_id, []).extend(revs)
    assert received == {
        0: list(range(5, 13)),
        1: list(range(8, 13)),
        2: [12],
        3: list(range(2, 13)),
    }


def test_compacted_snapshot_cancels_watchers_that_missed_events() -> None:
    harness, store, client = simulate_snapshot_install()
    store.compact(7)
    harness.hub.restore()
    harness.sync_until_idle()
    assert sorted(r.watch_id for r in client.read() if r.compact_revision == 7) == [0, 3]


def test_older_snapshot_does_not_repeat_revisions() -> None:
    """The store's revision can decrease only during disaster recovery. Even then, a watcher never
    receives the same revision twice."""
    harness = WatchHarness(FakeWatchStore())
    put_many(harness, 3)
    client = harness.new_client()
    client.watch(b"a")
    client.watch(b"a", start_revision=3)
    store = cast(FakeWatchStore, harness.store)
    store.log, store.rev = [], Revision(1)
    harness.hub.restore()
    harness.sync_until_idle()
    client.read()
    put_many(harness, 5)
    harness.sync_until_idle()
    received = sorted((r.watch_id, e.kv.mod_revision) for r in client.read() for e in r.events)
    assert received == [(0, 5), (0, 6), (1, 3), (1, 4), (1, 5), (1, 6)]
