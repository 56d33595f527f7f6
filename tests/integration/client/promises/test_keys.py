"""Promises 1, 2 and 5: what was written, and what watches tell of it, while members are killed,
paused, cut off and compacted."""

from __future__ import annotations

import asyncio
import threading
import time
from collections import Counter
from collections.abc import Sequence
from itertools import count, groupby

import pytest

from kvorum import AsyncClient, Change, Client, Entry, OutcomeUnknown, Put, Unavailable
from kvorum.testing import Cluster
from kvorum.testing.history import Event, KeyValue
from kvorum.testing.watch_guarantees import Response, Watch, check_watch

LAST = "last"


class Writer(threading.Thread):
    """Writes pairs of new keys, each once, and notes what it was told."""

    def __init__(self, db: Client, name: str, over: threading.Event) -> None:
        super().__init__()
        self.done: dict[str, int] = {}
        self.unknown: set[str] = set()
        self.refused: set[str] = set()
        self.has_written = threading.Event()
        self._db = db
        self._name = name
        self._over = over

    def run(self) -> None:
        for number in count():
            if self._over.is_set():
                return
            key = f"{self._name}/{number}"
            try:
                self.done[key] = self._db.commit(
                    Put(f"{key}/a", "1"), Put(f"{key}/b", "2")
                ).revision
                self.has_written.set()
            except OutcomeUnknown:
                self.unknown.add(key)
            except Unavailable:
                self.refused.add(key)


def watched(db: Client, changes: list[Change]) -> None:
    with db.watch() as watch:
        for change in watch:
            changes.append(change)
            if change.key == LAST:
                return


async def watched_too(endpoints: list[str], changes: list[Change]) -> None:
    """In pieces: each watch goes on from the revision that the one before had reached."""
    async with AsyncClient(*endpoints) as db:
        after = 0
        while not changes or changes[-1].key != LAST:
            async with db.watch(after=after) as watch:
                for _ in range(100):
                    changes.append(await anext(watch))
                    if changes[-1].key == LAST:
                        return
                after = watch.revision
                # Of a revision that was handed out in part, all comes again.
                while changes and changes[-1].revision > after:
                    changes.pop()


@pytest.mark.slow
def test_no_change_is_lost_doubled_or_out_of_order(cluster: Cluster, seconds: float) -> None:
    over = threading.Event()
    told: list[Change] = []
    told_too: list[Change] = []
    with Client(*cluster.endpoints, timeout=10) as db:
        writers = [Writer(db, f"w{n}", over) for n in range(3)]
        watching = [
            threading.Thread(target=watched, args=(db, told)),
            threading.Thread(target=lambda: asyncio.run(watched_too(cluster.endpoints, told_too))),
        ]
        for thread in (*watching, *writers):
            thread.start()
        for writer in writers:  # a leader that is killed at once may take all first writes with it
            assert writer.has_written.wait(60)
        harm(cluster, seconds)
        over.set()
        for writer in writers:
            writer.join()
        final = settled(db)
        for thread in watching:
            thread.join(60)
            assert not thread.is_alive()
    judge(writers, final)
    for changes in told, told_too:
        check(changes, final)


def harm(cluster: Cluster, seconds: float) -> None:
    """Everything but a compaction that overtakes the watches: that ends them, rightly."""
    end = time.monotonic() + seconds
    while time.monotonic() < end:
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


def settled(db: Client) -> list[Entry]:
    """All that is there in the end."""
    while True:
        try:
            db.put(LAST, "")
            return list(db.range())
        except (Unavailable, OutcomeUnknown):
            continue


def judge(writers: Sequence[Writer], final: list[Entry]) -> None:
    """What was told to the writers is true, and nothing was written twice."""
    there = {entry.key: entry for entry in final}
    twice = [entry for entry in final if entry.version != 1 and entry.key != LAST]
    assert not twice
    assert any(writer.done for writer in writers)
    for writer in writers:
        for key, revision in writer.done.items():
            assert there[f"{key}/a"].mod_revision == there[f"{key}/b"].mod_revision == revision
        for key in writer.refused:
            assert f"{key}/a" not in there, f"{key} was called undone"
        for key in writer.unknown:
            assert (f"{key}/a" in there) == (f"{key}/b" in there)


def check(changes: list[Change], final: list[Entry]) -> None:
    """By the checker of watches. What is there was written once: it is all that happened."""
    writes = {
        revision: tuple(Event("put", pair_of(entry)) for entry in entries)
        for revision, entries in groupby(
            sorted(final, key=lambda entry: (entry.mod_revision, entry.key)),
            key=lambda entry: entry.mod_revision,
        )
    }
    responses = [
        Response(
            revision, tuple(Event("put", pair_of(c.entry)) for c in some if c.entry is not None)
        )
        for revision, some in groupby(changes, key=lambda change: change.revision)
    ]
    watch = Watch(b"\0", b"\0", start=changes[0].revision, responses=responses)
    assert not check_watch(watch, writes, until=changes[-1].revision)
    assert Counter(change.key for change in changes if change.key != LAST).most_common(1)[0][1] == 1


def pair_of(entry: Entry) -> KeyValue:
    return KeyValue(
        entry.key.encode(),
        entry.value,
        entry.create_revision,
        entry.mod_revision,
        entry.version,
        entry.lease,
    )


@pytest.mark.slow
def test_a_mirror_is_true_again_after_every_trouble(troubled: Cluster, seconds: float) -> None:
    with Client(*troubled.endpoints, timeout=10) as db, db.mirror(prefix="k") as copy:
        end = time.monotonic() + seconds
        for number in count():
            try:
                db.put(f"k{number % 50}", str(number))
                if number % 7 == 0:
                    db.delete(f"k{number % 31}")
            except (Unavailable, OutcomeUnknown):
                continue
            if time.monotonic() > end:
                break
        while True:
            try:
                final = {entry.key: entry for entry in db.range(prefix="k")}
                break
            except Unavailable:
                continue
        copy.wait(timeout=60)
        assert dict(copy) == final
