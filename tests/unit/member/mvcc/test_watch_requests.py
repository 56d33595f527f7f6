"""Tests that requests on a Watch stream get exactly the same responses as in etcd."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from kvorum._common.types import Revision
from kvorum._wire.pb import etcdserverpb as pb
from tests.unit.member.mvcc.watch_harness import (
    CLUSTER_ID,
    MEMBER_ID,
    RAFT_TERM,
    FakeWatchClient,
    FakeWatchStore,
    WatchHarness,
    format_all_events,
    format_events,
)

COMPACTED_REASON = "etcdserver: mvcc: required revision has been compacted"
EMPTY_RANGE_REASON = "mvcc: watcher range is empty"
DUPLICATE_ID_REASON = "mvcc: duplicate watch ID provided on the WatchStream"
DENIED_REASON = "rpc error: code = PermissionDenied desc = etcdserver: permission denied"


@pytest.fixture
def harness() -> WatchHarness:
    return WatchHarness(FakeWatchStore())


def make_response(revision: int = 1, **fields: Any) -> pb.WatchResponse:
    header = pb.ResponseHeader(
        cluster_id=CLUSTER_ID, member_id=MEMBER_ID, revision=revision, raft_term=RAFT_TERM
    )
    return pb.WatchResponse(header=header, **fields)


def test_auto_assigned_ids_skip_client_chosen_ids(harness: WatchHarness) -> None:
    client = harness.new_client()
    for watch_id in (0, 2, 7, 0, 0, 0):
        client.watch(b"a", watch_id=watch_id)
    client.cancel(0)
    client.watch(b"a")
    ids = [r.watch_id for r in client.read() if r.created]
    assert ids == [0, 2, 7, 1, 3, 4, 5], "freed IDs must not be reassigned"


RejectionCase = tuple[dict[str, Any], str]
REJECTION_CASES: dict[str, RejectionCase] = {
    "negative start": ({"key": b"a", "start_revision": -1}, COMPACTED_REASON),
    "negative start comes before permission": (
        {"key": b"secret", "start_revision": -9},
        COMPACTED_REASON,
    ),
    "no permission": ({"key": b"secret"}, DENIED_REASON),
    "permission comes before range": ({"key": b"secret", "end": b"a"}, DENIED_REASON),
    "end below key": ({"key": b"b", "end": b"a"}, EMPTY_RANGE_REASON),
    "end at key": ({"key": b"b", "end": b"b"}, EMPTY_RANGE_REASON),
    "range comes before id": ({"key": b"b", "end": b"b", "watch_id": 3}, EMPTY_RANGE_REASON),
    "id in use": ({"key": b"b", "watch_id": 3}, DUPLICATE_ID_REASON),
}


@pytest.mark.parametrize("case", REJECTION_CASES)
def test_invalid_create_request_is_canceled_with_reason(harness: WatchHarness, case: str) -> None:
    fields, reason = REJECTION_CASES[case]
    client = harness.new_client(check=lambda key, end: DENIED_REASON if key == b"secret" else None)
    client.open_watch(b"a", watch_id=3)
    harness.put(b"x")
    fields = dict(fields)
    client.watch(fields.pop("key"), fields.pop("end", b""), **fields)
    expected = make_response(2, watch_id=-1, created=True, canceled=True, cancel_reason=reason)
    assert client.read() == [expected]
    harness.put(b"b")
    harness.put(b"secret")
    assert client.read() == [], "the rejected watch must get no events"
    assert harness.hub.watcher_total == 1


def test_permission_check_receives_requested_range(harness: WatchHarness) -> None:
    checked: list[tuple[bytes, bytes]] = []

    def record_check(key: bytes, end: bytes) -> None:
        checked.append((key, end))

    client = harness.new_client(check=record_check)
    client.watch(b"", b"\0")
    client.watch(b"a", b"b")
    client.watch(b"a")
    assert checked == [(b"\0", b"\0"), (b"a", b"b"), (b"a", b"")]


def test_unknown_filters_are_ignored(harness: WatchHarness) -> None:
    client = harness.new_client()
    client.open_watch(b"a", filters=[17])
    harness.put(b"a")
    assert format_all_events(client.read()) == ["put a=v@2"]


# Progress requests


def test_progress_response_has_current_revision_and_no_watch_id(harness: WatchHarness) -> None:
    client = harness.new_client()
    client.open_watch(b"a")
    client.open_watch(b"b", start_revision=2)
    harness.put(b"x")
    client.request_progress()
    assert client.read() == [make_response(2, watch_id=-1)]


def add_unsynced_watch(harness: WatchHarness, client: FakeWatchClient) -> None:
    harness.put(b"a")
    client.watch(b"a", start_revision=1)


def add_blocked_watch(harness: WatchHarness, client: FakeWatchClient) -> None:
    client.sink.capacity = 2
    client.watch(b"a")
    for _ in range(3):
        harness.put(b"a")


def add_future_watch(harness: WatchHarness, client: FakeWatchClient) -> None:
    client.watch(b"a", start_revision=100)


@pytest.mark.parametrize("add_watch", [add_unsynced_watch, add_blocked_watch, add_future_watch])
def test_progress_request_is_dropped_unless_all_watches_are_synced(
    harness: WatchHarness, add_watch: Callable[[WatchHarness, FakeWatchClient], None]
) -> None:
    client = harness.new_client()
    client.watch(b"z")
    add_watch(harness, client)
    client.request_progress()
    assert -1 not in [r.watch_id for r in client.read()]
    if add_watch is add_future_watch:
        harness.write_batch(*([(b"x", b"v")] for _ in range(98)))
        assert harness.hub.rev == 99
    harness.sync_until_idle()
    client.read()
    client.request_progress()
    assert client.read() == [make_response(harness.hub.rev, watch_id=-1)]


@pytest.mark.parametrize("rev", [2, 9], ids=["older", "newer"])
def test_progress_request_is_dropped_until_synced_after_snapshot(rev: int) -> None:
    store = FakeWatchStore()
    harness = WatchHarness(store)
    for _ in range(3):
        harness.put(b"x")
    client = harness.new_client()
    client.open_watch(b"a")
    store.rev = Revision(rev)
    harness.hub.restore()
    client.request_progress()
    assert client.read() == []
    while harness.hub.rev < 4:
        harness.put(b"x")
    harness.sync_until_idle()
    client.request_progress()
    assert client.read() == [make_response(harness.hub.rev, watch_id=-1)]


def test_progress_reports_notified_revision_not_store_revision(harness: WatchHarness) -> None:
    client = harness.new_client()
    client.open_watch(b"a")
    changes = harness.store.write((b"a", b"1"))
    client.request_progress()
    harness.hub.notify(changes)
    progress, event = client.read()
    assert progress.header.revision == 1
    assert format_events(event) == ["put a=1@2"]


def test_compacted_watch_does_not_block_progress(harness: WatchHarness) -> None:
    client = harness.new_client()
    for _ in range(5):
        harness.put(b"a")
    harness.store.compact(4)
    client.watch(b"a", start_revision=2)
    harness.sync_until_idle()
    client.read()
    client.request_progress()
    assert client.read() == [], "a compacted watch does not count as synced"
    client.open_watch(b"b")
    client.request_progress()
    assert client.read() == [make_response(6, watch_id=-1)]
    client.cancel(0)
    client.open_watch(b"b", start_revision=9)
    client.request_progress()
    assert client.read() == []


def test_progress_requests_on_full_sink_are_coalesced(harness: WatchHarness) -> None:
    client = harness.new_client(capacity=2)
    client.watch(b"a")
    client.watch(b"b")
    for _ in range(10):
        client.request_progress()
    assert len(client.sink.sent) == 2, "progress responses must not pile up"
    client.read()
    assert client.read() == [make_response(1, watch_id=-1)]
    assert client.read() == []


# Closing streams and enforcing limits


def test_many_watchers_are_removed_in_steps(harness: WatchHarness) -> None:
    leaving, staying, step = (
        harness.new_client(),
        harness.new_client(),
        harness.hub.limits.closing_watchers,
    )
    for number in range(3 * step):
        leaving.watch(b"%d" % number, start_revision=number % 3 * 50)
    staying.watch(b"0")
    leaving.stream.close()
    assert harness.hub.watcher_total == 2 * step + 1
    harness.put(b"0")
    assert harness.hub.sync_step()
    assert harness.hub.watcher_total == step + 1
    assert not harness.hub.sync_step()
    assert harness.hub.watcher_total == 1
    assert staying.read()[-1].events


def test_close_removes_watchers_and_ignores_later_requests(harness: WatchHarness) -> None:
    client = harness.new_client(capacity=3)
    client.watch(b"a")  # this watcher will be blocked by the full sink
    client.watch(b"b", start_revision=50)  # this watcher starts at a future revision
    client.watch(b"c")  # this watcher is synced
    harness.put(b"a")
    client.watch(b"d", start_revision=1)  # this watcher is unsynced
    assert harness.hub.slow_watcher_total == 2
    client.stream.close()
    client.stream.close()
    assert (
        harness.hub.watcher_total,
        harness.hub.slow_watcher_total,
        len(harness.hub.streams),
    ) == (0, 0, 0)
    client.sink.sent.clear()
    client.stream.on_writable()
    client.watch(b"a")
    client.cancel(0)
    client.request_progress()
    harness.put(b"a")
    harness.sync_until_idle()
    assert client.sink.sent == []
