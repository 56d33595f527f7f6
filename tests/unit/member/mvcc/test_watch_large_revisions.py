"""Tests watches on a revision whose events cannot be read or encoded in one step."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.compaction_runner import run_compaction_sync
from harness.store_steps import delete_range
from kvorum._common.types import LeaseID
from kvorum._member.mvcc.store import Store
from kvorum._member.mvcc.watch.hub import WatchLimits
from tests.unit.member.mvcc.watch_harness import (
    RealStoreAdapter,
    WatchHarness,
    format_all_events,
    format_events,
)

KEYS = [f"k{number:04}" for number in range(3000)]
DELETE_REV = len(KEYS) + 2
LIMITS = WatchLimits(slice_changes=50, fragment_bytes=10_000)
EVENTS = [f"del {key}@{DELETE_REV}" for key in KEYS]


@pytest.fixture
def adapter(tmp_path: Path) -> Iterator[RealStoreAdapter]:
    adapter = RealStoreAdapter(tmp_path)
    for key in KEYS:
        adapter.store.put(key.encode(), b"v" * 50, LeaseID(0))
    adapter.store.take_changes()
    yield adapter
    adapter.close()


def delete_all(harness: WatchHarness, store: Store) -> None:
    """Delete all keys, and put another one in the same batch."""
    write = store.begin_write()
    delete_range(write, b"k", b"l")
    write.end()
    store.put(b"z", b"v", LeaseID(0))
    harness.hub.notify(*store.take_changes())


def test_each_watch_gets_its_events_in_one_response(adapter: RealStoreAdapter) -> None:
    harness = WatchHarness(adapter, LIMITS)
    everything, first, last, previous, fragmented, other = (harness.new_client() for _ in range(6))
    everything.open_watch(b"\0", b"\0")
    first.open_watch(b"k0000")
    last.open_watch(b"k2999")
    previous.open_watch(b"k2998", b"l", prev_kv=True)
    fragmented.open_watch(b"k", b"l", fragment=True)
    other.open_watch(b"z")
    delete_all(harness, adapter.store)
    later = f"put z=v@{DELETE_REV + 1}"
    assert format_all_events(other.read()) == [later]  # it does not wait for the others
    assert harness.sync_until_idle() > len(KEYS) // (LIMITS.slice_changes * LIMITS.step_slices)
    assert list(map(format_events, everything.read())) == [EVENTS, [later]]
    assert format_all_events(first.read() + last.read()) == [EVENTS[0], EVENTS[-1]]
    assert [event.prev_kv.mod_revision for event in previous.read()[0].events] == [3000, 3001]
    fragments = fragmented.read()
    assert format_all_events(fragments) == EVENTS
    assert max(fragment.ByteSize() for fragment in fragments) < LIMITS.fragment_bytes
    assert harness.hub.event_total == 2 * len(KEYS) + 6
    assert harness.hub.slow_watcher_total == 0


def test_watch_that_is_created_again_halfway_misses_nothing(adapter: RealStoreAdapter) -> None:
    harness = WatchHarness(adapter, LIMITS)
    client, keeps_pass_going = harness.new_client(), harness.new_client()
    watch_id = client.open_watch(b"k", b"l").watch_id
    keeps_pass_going.open_watch(b"k2999")
    delete_all(harness, adapter.store)
    for _ in range(10):
        harness.hub.sync_step()
    client.cancel(watch_id)
    client.open_watch(b"k", b"l", start_revision=DELETE_REV)
    harness.sync_until_idle()
    assert format_all_events(client.read()) == EVENTS


def test_only_response_that_is_too_large_by_itself_ends_its_watch(
    adapter: RealStoreAdapter,
) -> None:
    """Each of the first three responses fits, but no two of them do."""
    harness = WatchHarness(adapter, LIMITS._replace(revision_bytes=70_000))
    clients = [harness.new_client() for _ in range(4)]
    for client, end in zip(clients, (b"l", b"m", b"n"), strict=False):
        client.open_watch(b"k", end)
    clients[3].open_watch(b"k", b"l", prev_kv=True)
    delete_all(harness, adapter.store)
    harness.sync_until_idle()
    assert [format_all_events(client.read()) for client in clients[:3]] == [EVENTS] * 3
    (response,) = clients[3].read()
    assert response.compact_revision == DELETE_REV + 1
    assert "--memory-budget-bytes" in response.cancel_reason


def test_revision_is_read_once_for_watches_that_share_a_slow_stream(
    adapter: RealStoreAdapter,
) -> None:
    harness = WatchHarness(adapter, LIMITS)
    client = harness.new_client(capacity=1)
    for number in range(5):
        client.open_watch(b"k", b"l%d" % number)
    delete_all(harness, adapter.store)
    steps = []
    for _ in range(5):
        steps.append(harness.sync_until_idle())
        assert format_all_events(client.read()) == EVENTS
    assert steps[0] > 5 * max(steps[1:])


def test_only_watch_that_was_up_to_date_may_read_compacted_history(
    adapter: RealStoreAdapter,
) -> None:
    harness = WatchHarness(adapter, LIMITS)
    up_to_date, late = harness.new_client(), harness.new_client()
    up_to_date.open_watch(b"k", b"l", prev_kv=True)
    delete_all(harness, adapter.store)
    adapter.store.compact(DELETE_REV + 1)
    late.open_watch(b"k", b"l", prev_kv=True, start_revision=DELETE_REV)
    harness.sync_until_idle()
    (response,) = up_to_date.read()
    assert [event.prev_kv.key.decode() for event in response.events] == KEYS
    assert [response.compact_revision for response in late.read()] == [DELETE_REV + 1]
    assert not harness.hub.postponed.watchers


@pytest.mark.parametrize("steps", [0, 20])
def test_watch_is_canceled_if_its_history_is_deleted_halfway(
    adapter: RealStoreAdapter, steps: int
) -> None:
    harness = WatchHarness(adapter, LIMITS)
    client = harness.new_client()
    client.open_watch(b"k", b"l")
    delete_all(harness, adapter.store)
    job = adapter.store.compact(DELETE_REV + 1)
    for _ in range(steps):
        harness.hub.sync_step()
    run_compaction_sync(job)
    harness.sync_until_idle()
    assert [response.compact_revision for response in client.read()] == [DELETE_REV + 1]
    assert not harness.hub.postponed.watchers


def test_watches_that_do_not_fit_into_one_step_survive_a_compaction(
    adapter: RealStoreAdapter,
) -> None:
    harness = WatchHarness(adapter, LIMITS._replace(step_bytes=100))
    clients = [harness.new_client() for _ in range(10)]
    for client in clients:
        client.open_watch(b"a")
    harness.put(b"a")
    harness.put(b"b")
    assert harness.hub.slow_watcher_total
    adapter.store.compact(adapter.store.rev)
    harness.sync_until_idle()
    assert [len(format_all_events(client.read())) for client in clients] == [1] * 10


@pytest.mark.parametrize("key", [b"k", b"other"])
def test_events_that_wait_behind_a_large_delete_survive_a_compaction(
    adapter: RealStoreAdapter, key: bytes
) -> None:
    harness = WatchHarness(adapter, LIMITS)
    client = harness.new_client(capacity=1)
    client.open_watch(b"k", b"l")
    client.open_watch(b"other")
    delete_all(harness, adapter.store)
    harness.sync_until_idle()
    harness.put(key)
    harness.put(b"z")
    adapter.store.compact(adapter.store.rev)
    assert format_all_events(client.read()) == EVENTS
    harness.sync_until_idle()
    assert [event.kv.key for response in client.read() for event in response.events] == [key]
