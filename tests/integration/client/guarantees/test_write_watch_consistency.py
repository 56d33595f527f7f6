"""Tests that writes, watches and mirrors stay consistent when members are killed, paused or
isolated, and when the history is compacted."""

from __future__ import annotations

import asyncio
import threading
import time
from collections import Counter
from collections.abc import Sequence
from itertools import count, groupby

import pytest

from kvorum import AsyncClient, Client, Entry, OutcomeUnknown, Put, Unavailable, WatchEvent
from kvorum.testing import Cluster
from kvorum.testing.history import Event, KeyValue
from kvorum.testing.watch_guarantees import Response, Watch, check_watch

SENTINEL_KEY = "last"


class WriterThread(threading.Thread):
    """Repeatedly writes two new keys in one transaction, and records the outcome that the client
    reports. Failed writes are not retried."""

    def __init__(self, db: Client, name: str, stop_event: threading.Event) -> None:
        super().__init__()
        self.acknowledged: dict[str, int] = {}
        self.unknown: set[str] = set()
        self.not_applied: set[str] = set()
        self.has_written = threading.Event()
        self._db = db
        self._name = name
        self._stop_event = stop_event

    def run(self) -> None:
        for number in count():
            if self._stop_event.is_set():
                return
            key = f"{self._name}/{number}"
            try:
                self.acknowledged[key] = self._db.commit(
                    Put(f"{key}/a", "1"), Put(f"{key}/b", "2")
                ).revision
                self.has_written.set()
            except OutcomeUnknown:
                self.unknown.add(key)
            except Unavailable:
                self.not_applied.add(key)


def collect_events(db: Client, changes: list[WatchEvent]) -> None:
    with db.watch() as watch:
        for change in watch:
            changes.append(change)
            if change.key == SENTINEL_KEY:
                return


async def collect_events_async(endpoints: list[str], changes: list[WatchEvent]) -> None:
    """Collect events with a series of watches, each resuming where the previous one stopped."""
    async with AsyncClient(*endpoints) as db:
        after = 0
        while not changes or changes[-1].key != SENTINEL_KEY:
            async with db.watch(after=after) as watch:
                for _ in range(100):
                    changes.append(await anext(watch))
                    if changes[-1].key == SENTINEL_KEY:
                        return
                after = watch.revision
                # If a revision was only partly delivered, drop its events. The next watch delivers
                # all of them again.
                while changes and changes[-1].revision > after:
                    changes.pop()


@pytest.mark.slow
def test_watch_events_are_never_lost_duplicated_or_reordered(
    cluster: Cluster, duration_seconds: float
) -> None:
    stop_event = threading.Event()
    events: list[WatchEvent] = []
    async_events: list[WatchEvent] = []
    with Client(*cluster.endpoints, timeout=10) as db:
        writers = [WriterThread(db, f"w{n}", stop_event) for n in range(3)]
        watchers = [
            threading.Thread(target=collect_events, args=(db, events)),
            threading.Thread(
                target=lambda: asyncio.run(collect_events_async(cluster.endpoints, async_events))
            ),
        ]
        for thread in (*watchers, *writers):
            thread.start()
        # Let each writer succeed once before injecting faults. Otherwise, killing the leader could
        # cause every write to fail.
        for writer in writers:
            assert writer.has_written.wait(60)
        inject_member_faults(cluster, duration_seconds)
        stop_event.set()
        for writer in writers:
            writer.join()
        final = read_final_entries(db)
        for thread in watchers:
            thread.join(60)
            assert not thread.is_alive()
    check_write_outcomes(writers, final)
    for changes in events, async_events:
        check_watch_events(changes, final)


def inject_member_faults(cluster: Cluster, seconds: float) -> None:
    """Kill, pause and isolate members. The history is not compacted, because a compaction is
    allowed to cancel watches."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        leader = cluster.leader()
        leader.kill()
        cluster.leader()
        leader.restart()
        follower = next(member for member in cluster.members if member is not cluster.leader())
        follower.pause()
        time.sleep(0.5)
        follower.resume()
        follower.isolate()
        time.sleep(0.5)
        follower.heal()


def read_final_entries(db: Client) -> list[Entry]:
    """Write the sentinel key and return all entries, retrying until the cluster is available."""
    while True:
        try:
            db.put(SENTINEL_KEY, "")
            return list(db.range())
        except (Unavailable, OutcomeUnknown):
            continue


def check_write_outcomes(writers: Sequence[WriterThread], final: list[Entry]) -> None:
    """Check that every reported outcome is correct and that no write was applied twice."""
    stored = {entry.key: entry for entry in final}
    duplicates = [entry for entry in final if entry.version != 1 and entry.key != SENTINEL_KEY]
    assert not duplicates
    assert any(writer.acknowledged for writer in writers)
    for writer in writers:
        for key, revision in writer.acknowledged.items():
            assert stored[f"{key}/a"].mod_revision == stored[f"{key}/b"].mod_revision == revision
        for key in writer.not_applied:
            assert f"{key}/a" not in stored, f"{key} was reported as not applied"
        for key in writer.unknown:
            assert (f"{key}/a" in stored) == (f"{key}/b" in stored)


def check_watch_events(changes: list[WatchEvent], final: list[Entry]) -> None:
    """Run the watch checker. Each key was written once, so `final` is the complete history."""
    writes = {
        revision: tuple(Event("put", entry_to_key_value(entry)) for entry in entries)
        for revision, entries in groupby(
            sorted(final, key=lambda entry: (entry.mod_revision, entry.key)),
            key=lambda entry: entry.mod_revision,
        )
    }
    responses = [
        Response(
            revision,
            tuple(Event("put", entry_to_key_value(c.entry)) for c in group if c.entry is not None),
        )
        for revision, group in groupby(changes, key=lambda change: change.revision)
    ]
    watch = Watch(b"\0", b"\0", start=changes[0].revision, responses=responses)
    assert not check_watch(watch, writes, until=changes[-1].revision)
    assert (
        Counter(change.key for change in changes if change.key != SENTINEL_KEY).most_common(1)[0][1]
        == 1
    )


def entry_to_key_value(entry: Entry) -> KeyValue:
    return KeyValue(
        entry.key.encode(),
        entry.value,
        entry.create_revision,
        entry.mod_revision,
        entry.version,
        entry.lease,
    )


@pytest.mark.slow
def test_mirror_catches_up_after_every_fault(
    faulty_cluster: Cluster, duration_seconds: float
) -> None:
    with Client(*faulty_cluster.endpoints, timeout=10) as db, db.mirror(prefix="k") as mirror:
        deadline = time.monotonic() + duration_seconds
        for number in count():
            try:
                db.put(f"k{number % 50}", str(number))
                if number % 7 == 0:
                    db.delete(f"k{number % 31}")
            except (Unavailable, OutcomeUnknown):
                continue
            if time.monotonic() > deadline:
                break
        while True:
            try:
                final = {entry.key: entry for entry in db.range(prefix="k")}
                break
            except Unavailable:
                continue
        mirror.wait(timeout=60)
        assert dict(mirror) == final
