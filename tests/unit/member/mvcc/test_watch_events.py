"""Tests for the events that synced watchers receive, with both the fake and the real store."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from kvorum._common import failpoint
from kvorum._member.mvcc.watch.hub import WatchLimits
from kvorum._wire.pb import etcdserverpb as pb
from tests.unit.member.mvcc.watch_harness import (
    FakeWatchStore,
    HarnessFactory,
    RealStoreAdapter,
    WatchHarness,
    format_all_events,
    format_events,
)

NOPUT = pb.WatchCreateRequest.NOPUT


@pytest.fixture(params=["fake", "real"])
def make_harness(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[HarnessFactory]:
    store = FakeWatchStore() if request.param == "fake" else RealStoreAdapter(tmp_path)
    yield lambda limits=None: WatchHarness(store, limits)
    store.close()


@pytest.fixture
def harness(make_harness: HarnessFactory) -> WatchHarness:
    return make_harness()


def test_batch_is_sent_as_one_response_with_last_revision(harness: WatchHarness) -> None:
    client = harness.new_client()
    client.open_watch(b"a", b"c")
    harness.write_batch(
        [(b"a", b"1"), (b"b", b"1")], [(b"x", b"1")], [(b"a", b"2")], [(b"a", None)], [(b"y", b"")]
    )
    (response,) = client.read()
    assert format_events(response) == ["put a=1@2", "put b=1@2", "put a=2@4", "del a@5"]
    assert response.header.revision == 6
    assert (response.watch_id, response.created, response.canceled) == (0, False, False)


def test_duplicate_notify_is_rejected(harness: WatchHarness) -> None:
    changes = harness.store.write((b"a", b"1"))
    harness.hub.notify(changes)
    with pytest.raises(AssertionError, match="come after 2"):
        harness.hub.notify(changes)


@pytest.mark.parametrize("unsynced", [False, True])
def test_prev_kv_is_value_before_transaction(harness: WatchHarness, unsynced: bool) -> None:
    """If one transaction deletes a key and then recreates it, the put event has no `prev_kv`."""
    client = harness.new_client()
    if not unsynced:
        client.open_watch(b"a", prev_kv=True)
    harness.put(b"a", b"1")
    harness.write((b"a", None), (b"a", b"2"))
    harness.write((b"a", b"3"), (b"a", b"4"))
    if unsynced:
        client.open_watch(b"a", start_revision=2, prev_kv=True)
        harness.sync_until_idle()
    created = ["put a=1@2", "del a@3 (1@2)", "put a=2@3"]
    assert format_all_events(client.read()) == [*created, "put a=3@4 (2@3)", "put a=4@4 (2@3)"]


def test_compacted_prev_kv_is_omitted(harness: WatchHarness) -> None:
    client = harness.new_client()
    client.open_watch(b"a", prev_kv=True)
    harness.put(b"a", b"1")
    changes = harness.store.write((b"a", b"2")) + harness.store.write((b"a", b"3"))
    harness.store.compact(4)
    harness.hub.notify(changes)
    assert format_all_events(client.read()) == ["put a=1@2", "put a=2@3", "put a=3@4"]


def test_watchers_with_same_range_and_id_share_encoded_response() -> None:
    harness = WatchHarness(FakeWatchStore())
    clients = [harness.new_client() for _ in range(3)]
    for client in clients:
        client.watch(b"a")
    clients[0].watch(b"a")
    harness.put(b"a")
    first, second, third = (client.sink.sent[-1] for client in clients[::-1])
    assert first is second
    assert third != first, "the watch IDs differ"
    assert clients[0].sink.sent[-2] is first


# Response size limits


def put_sized_values(harness: WatchHarness, sizes: list[int]) -> None:
    """Put one value of each size, each in its own revision, and notify the hub once."""
    harness.write_batch(*([(b"k%d" % i, b"x" * size)] for i, size in enumerate(sizes)))


def test_large_batch_is_split_between_revisions(make_harness: HarnessFactory) -> None:
    harness = make_harness(WatchLimits(response_bytes=1000))
    client = harness.new_client()
    client.open_watch(b"k", b"l")
    put_sized_values(harness, [300, 300, 300, 300, 2500, 10, 10])
    responses = client.read()
    assert [[e.kv.mod_revision for e in r.events] for r in responses] == [
        [2, 3, 4],
        [5],
        [6],
        [7, 8],
    ]
    assert [r.header.revision for r in responses] == [4, 5, 6, 8], "must be safe resume points"
    assert not any(r.fragment for r in responses)


def test_oversized_revision_is_not_split(make_harness: HarnessFactory) -> None:
    harness = make_harness(WatchLimits(response_bytes=1000))
    client = harness.new_client()
    client.open_watch(b"", b"\0")
    large = [(b"k%d" % i, b"x" * 400) for i in range(10)]
    harness.write_batch([(b"a", b"1")], large, [(b"b", b"1")])
    assert [len(r.events) for r in client.read()] == [1, 10, 1]


def test_revision_is_fragmented_only_on_request(make_harness: HarnessFactory) -> None:
    harness = make_harness(WatchLimits(response_bytes=1000, fragment_bytes=1000))
    fragmented, unfragmented = harness.new_client(), harness.new_client()
    fragmented.open_watch(b"k", b"l", fragment=True)
    unfragmented.open_watch(b"k", b"l")
    harness.write(*((b"k%d" % i, b"x" * 400) for i in range(5)))
    assert [len(r.events) for r in unfragmented.read()] == [5]
    responses = fragmented.read()
    assert [(len(r.events), r.fragment) for r in responses] == [(2, True), (2, True), (1, False)]
    harness.put(b"k0")
    (small,) = fragmented.read()
    assert not small.fragment


def test_filtered_events_do_not_count_toward_size_limit(make_harness: HarnessFactory) -> None:
    harness = make_harness(WatchLimits(response_bytes=1000))
    client = harness.new_client()
    client.open_watch(b"k", b"l", filters=[NOPUT])
    put_sized_values(harness, [600, 600])
    harness.write_batch([(b"k0", None)], [(b"k9", b"x" * 2000)], [(b"k1", None)])
    assert [format_events(r) for r in client.read()] == [["del k0@4", "del k1@6"]]


# Backpressure


def test_fragmented_responses_survive_backpressure(make_harness: HarnessFactory) -> None:
    harness = make_harness(WatchLimits(response_bytes=1000, fragment_bytes=1000))
    client = harness.new_client(capacity=2)
    client.watch(b"k", b"l", fragment=True)
    ops = [(b"k%d" % i, b"x" * 400) for i in range(4)]
    harness.write_batch(ops, ops)
    responses = client.read()
    harness.sync_until_idle()
    responses += client.read()
    fragments = [(r.events[0].kv.mod_revision, r.fragment) for r in responses[1:]]
    assert fragments == [(2, True), (2, False), (3, True), (3, False)]


def test_failpoint_fires_before_every_event_response(harness: WatchHarness) -> None:
    client = harness.new_client()
    client.open_watch(b"a")
    client.open_watch(b"b", start_revision=2)
    failpoint.enable("beforeSendWatchResponse", "print")
    try:
        harness.write_batch([(b"a", b"1")], [(b"b", b"1")])
        harness.put(b"c")
        late_client = harness.new_client()
        late_client.open_watch(b"a", start_revision=2)
        harness.sync_until_idle()
        hits = int(failpoint.get_failpoint_status("beforeSendWatchResponse")[1])
    finally:
        failpoint.disable_all()
    assert hits == 3
    assert format_all_events(client.read()) == ["put a=1@2", "put b=1@3"]
