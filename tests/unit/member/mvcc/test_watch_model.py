"""Check watches against a model of the full history, with random backpressure and compactions.

Each watch must receive every matching event since its start revision, in order and exactly once,
and must receive nothing else. The events of one revision must arrive in a single response, which
may be fragmented. After a disconnect, a watch must resume where it left off without missing any
events.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from harness.cold_files import end_steps_at_random
from harness.random_seeds import parametrize_seeds
from kvorum._member.mvcc.revision import main_revision
from kvorum._member.mvcc.watch.hub import KeyChange, WatchLimits
from kvorum._member.mvcc.watch.watcher import WatcherSyncState
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb import mvccpb
from tests.unit.member.mvcc.watch_harness import (
    FakeWatchClient,
    FakeWatchStore,
    RealStoreAdapter,
    WatchHarness,
    WriteOp,
)

KEYS = [b"a", b"b", b"ba", b"c", b"d/1", b"d/2", b"e"]
WATCH_RANGES = [(b"a", b""), (b"b", b""), (b"b", b"c"), (b"d/", b"d0"), (b"c", b"\0"), (b"", b"\0")]
SMALL_LIMITS = WatchLimits(
    response_bytes=400,
    fragment_bytes=300,
    step_slices=2,
    slice_changes=2,
    slice_bytes=2000,
    slice_watchers=4,
    unblock_watchers=2,
)

ModelEvent = tuple[int, bytes, bytes | None]
"""A (revision, key, value) tuple. The value is None for a delete."""


@dataclass(slots=True)
class ModelWatch:
    """The options of one watch and the events it has received so far."""

    span: tuple[bytes, bytes]
    start: int
    filters: list[int]
    prev_kv: bool
    fragment: bool
    received: list[ModelEvent] = field(default_factory=list)
    last_rev: int = 0
    progress_rev: int = 0
    open_fragment: bool = False
    # Whether the server has confirmed the watch and has not since canceled it because of a
    # compaction.
    active: bool = False

    def matches_event(self, event: ModelEvent) -> bool:
        rev, key, value = event
        low, end = self.span[0] or b"\0", self.span[1]
        inside = key == low if not end else low <= key and (end == b"\0" or key < end)
        return rev >= self.start and inside and (0 if value is not None else 1) not in self.filters


class WatchModelChecker:
    """Drives several watch clients and checks their responses against the write history."""

    def __init__(self, harness: WatchHarness, rng: random.Random) -> None:
        self.harness = harness
        self.rng = rng
        self.history: list[ModelEvent] = []
        self.prev_kvs: dict[tuple[int, bytes], tuple[int, bytes]] = {}
        self.current_kvs: dict[bytes, tuple[int, bytes]] = {}
        self.unnotified: list[KeyChange] = []
        self.clients = [self._make_client() for _ in range(4)]
        self.resumed = 0

    def _make_client(self) -> tuple[FakeWatchClient, dict[int, ModelWatch]]:
        return self.harness.new_client(capacity=self.rng.choice([None, 2, 3, 8])), {}

    # Operations

    def write_random_txn(self) -> None:
        ops: dict[bytes, bytes | None] = {}
        for key in self.rng.sample(KEYS, self.rng.choice([1, 1, 1, 2, 5])):
            value = self.rng.randbytes(self.rng.choice([0, 3, 30, 150])).hex().encode()
            ops[key] = None if self.rng.random() < 0.3 else value
        self._apply_and_record(list(ops.items()))
        if self.rng.random() < 0.6:
            self.notify_hub()

    def _apply_and_record(self, ops: list[WriteOp]) -> None:
        changes = self.harness.store.write(*ops)
        values = dict(ops)
        for change in changes:
            rev, key = main_revision(change[0]), change[1]
            value = values[key]
            self.history.append((rev, key, value))
            if key in self.current_kvs:
                self.prev_kvs[rev, key] = self.current_kvs.pop(key)
            if value is not None:
                self.current_kvs[key] = rev, value
        self.unnotified += changes

    def notify_hub(self) -> None:
        self.harness.hub.notify(self.unnotified)
        self.unnotified = []

    def open_random_watch(self) -> None:
        rev = self.harness.store.source.rev
        self._open_watch(
            ModelWatch(
                span=self.rng.choice(WATCH_RANGES),
                start=self.rng.choice([0, 0, rev, rev + 1, rev + 3, self.rng.randint(1, rev)]),
                filters=self.rng.choice([[], [], [0], [1]]),
                prev_kv=self.rng.random() < 0.3,
                fragment=self.rng.random() < 0.3,
            )
        )

    def _open_watch(self, watch: ModelWatch) -> None:
        client, watches = self.rng.choice(self.clients)
        sent = len(client.sink.sent)
        client.watch(
            *watch.span,
            start_revision=watch.start,
            filters=watch.filters,
            prev_kv=watch.prev_kv,
            fragment=watch.fragment,
            progress_notify=self.rng.random() < 0.5,
        )
        created = pb.WatchResponse.FromString(client.sink.sent[sent])
        assert created.created
        assert not created.canceled
        watch.start = watch.start or created.header.revision + 1
        watches[created.watch_id] = watch

    def cancel_random_watch(self) -> None:
        client, watches = self.rng.choice(self.clients)
        if watches:
            client.cancel(self.rng.choice(sorted(watches)))

    def disconnect_and_resume(self) -> None:
        """Close a stream, and resume each of its watches after the last revision received."""
        i = self.rng.randrange(len(self.clients))
        client, watches = self.clients[i]
        client.stream.close()
        self.clients[i] = self._make_client()
        for old in watches.values():
            if not old.active:
                continue
            if old.open_fragment:  # request the incomplete revision again
                old.received = [e for e in old.received if e[0] != old.last_rev]
                old.last_rev -= 1
            start = max(old.start, old.last_rev + 1, old.progress_rev + 1)
            self.assert_complete_up_to(old, start - 1)
            self._open_watch(ModelWatch(old.span, start, old.filters, old.prev_kv, old.fragment))
            self.resumed += 1

    def compact(self) -> None:
        source = self.harness.store.source
        low = max(source.compact_rev + 1, 1)
        if low <= self.harness.hub.rev and self.rng.random() < 0.3:
            self.harness.store.compact(self.rng.randint(low, self.harness.hub.rev))

    def read_responses(self) -> None:
        client, watches = self.rng.choice(self.clients)
        for response in client.read():
            self._handle_response(watches, response)

    def request_progress(self) -> None:
        client, _ = self.rng.choice(self.clients)
        states = {watcher.state for watcher in client.stream.watchers.values()}
        expects_response = (
            states - {WatcherSyncState.COMPACTED} == {WatcherSyncState.SYNCED}
            and client.sink.writable()
        )
        sent = len(client.sink.sent)
        client.request_progress()
        assert len(client.sink.sent) - sent == expects_response

    def advance_time(self) -> None:
        self.harness.hub.send_due_progress(self.harness.hub._now + self.rng.choice([10.0, 700.0]))

    def run_sync_step(self) -> None:
        self.harness.hub.sync_step()

    # Checks

    def _handle_response(self, watches: dict[int, ModelWatch], response: pb.WatchResponse) -> None:
        id, rev = response.watch_id, response.header.revision
        if response.created:
            watches[id].active = True
        elif response.compact_revision:
            watches[id].active = False
            assert watches[id].start < response.compact_revision
            assert watches[id].last_rev < response.compact_revision
        elif response.canceled:
            del watches[id]
        elif response.events:
            self._check_events(watches[id], response)
        else:
            for watch in watches.values() if id == -1 else [watches[id]]:
                if watch.active:
                    watch.progress_rev = max(watch.progress_rev, rev)
                    self.assert_complete_up_to(watch, rev)

    def _check_events(self, watch: ModelWatch, response: pb.WatchResponse) -> None:
        first, last = (response.events[i].kv.mod_revision for i in (0, -1))
        if watch.open_fragment:
            assert first >= watch.last_rev
        else:
            assert first > watch.last_rev, "a revision was split across responses"
        assert first > watch.progress_rev, "event is older than a progress notification"
        assert last <= response.header.revision
        for event in response.events:
            self._record_event(watch, event)
        watch.last_rev = last
        watch.open_fragment = response.fragment
        if not response.fragment:
            # During catch-up the header revision is ahead of the events, so check only up to the
            # last event.
            self.assert_complete_up_to(watch, last)

    def _record_event(self, watch: ModelWatch, event: mvccpb.Event) -> None:
        kv, deleted = event.kv, event.type == mvccpb.Event.DELETE
        watch.received.append((kv.mod_revision, kv.key, None if deleted else kv.value))
        if event.HasField("prev_kv"):
            assert watch.prev_kv
            prev = event.prev_kv.mod_revision, event.prev_kv.value
            assert prev == self.prev_kvs[kv.mod_revision, kv.key]
        elif watch.prev_kv and (kv.mod_revision, kv.key) in self.prev_kvs:
            assert kv.mod_revision - 1 <= self.harness.store.source.compact_rev

    def assert_complete_up_to(self, watch: ModelWatch, rev: int) -> None:
        """Assert that the watch has received exactly the matching events up to `rev`."""
        assert watch.received == [e for e in self.history if e[0] <= rev and watch.matches_event(e)]

    def drain_and_check(self) -> None:
        """Drain all clients, and check that every active watch has received all its events."""
        if self.unnotified:
            self.notify_hub()
        for _ in range(500):
            self.harness.sync_until_idle()
            for client, watches in self.clients:
                for response in client.read():
                    self._handle_response(watches, response)
            if not self.harness.hub.slow_watcher_total:
                break
        else:
            raise AssertionError("a watcher never caught up")
        for _client, watches in self.clients:
            for watch in watches.values():
                if watch.active:
                    self.assert_complete_up_to(watch, self.harness.hub.rev)


OPERATION_WEIGHTS = {
    WatchModelChecker.write_random_txn: 40,
    WatchModelChecker.open_random_watch: 8,
    WatchModelChecker.cancel_random_watch: 3,
    WatchModelChecker.disconnect_and_resume: 1,
    WatchModelChecker.compact: 2,
    WatchModelChecker.read_responses: 20,
    WatchModelChecker.request_progress: 4,
    WatchModelChecker.advance_time: 3,
    WatchModelChecker.run_sync_step: 25,
}


@pytest.fixture(params=["fake", "real"])
def store(
    request: pytest.FixtureRequest, tmp_path: Path
) -> Iterator[FakeWatchStore | RealStoreAdapter]:
    store = FakeWatchStore() if request.param == "fake" else RealStoreAdapter(tmp_path)
    yield store
    store.close()


@parametrize_seeds(6)
@pytest.mark.parametrize("cold_share", [0, pytest.param(0.5, marks=pytest.mark.interpreted_only)])
def test_watch_guarantees_hold_under_random_operations(
    store: FakeWatchStore | RealStoreAdapter,
    seed: int,
    cold_share: float,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    rng = random.Random(seed)
    # With its own generator, because compiled code counts faults only when a step has been slow.
    end_steps_at_random(monkeypatch, random.Random(seed), cold_share)
    model = WatchModelChecker(WatchHarness(store, SMALL_LIMITS), rng)
    steps = list(OPERATION_WEIGHTS)
    for step in rng.choices(steps, weights=[OPERATION_WEIGHTS[s] for s in steps], k=600):
        step(model)
    model.drain_and_check()
    assert len(model.history) > 100
    assert model.resumed > 0
