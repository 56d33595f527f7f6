"""Tests for the blocking client's watches, mirrors and election observers. No faults are
injected."""

from __future__ import annotations

import threading
import time

import pytest

from harness.hide_nonportable_apis import posix_only
from harness.polling import HANG_SECONDS, LONG_TTL
from kvorum import Client, Compacted, StaleMirror, WatchEvent

pytestmark = pytest.mark.realtime


def test_watch_sees_every_change_after_entering_with_block(db: Client) -> None:
    with db.watch(prefix="config/", previous=True) as changes:
        written = db.put("config/theme", "dark")
        db.put("other", "")
        deleted = db.delete("config/theme") and db.revision()
        first, second = next(changes), next(changes)
    assert (first.key, first.revision, first.previous) == ("config/theme", written, None)
    assert first.entry is not None
    assert first.entry.text == "dark"
    assert (second.revision, second.entry, second.previous) == (deleted, None, first.entry)
    assert list(changes) == []


def test_watch_outside_with_block_starts_on_first_iteration(db: Client) -> None:
    changes = db.watch("a")
    db.put("a", "before")
    seen = threading.Event()

    def write_until_seen() -> None:
        # Keep writing, because there is no way to know when the watch has started.
        while not seen.wait(0.1):
            db.put("a", "after")

    writer = threading.Thread(target=write_until_seen)
    writer.start()
    try:
        for change in changes:
            assert change.entry is not None
            assert change.entry.text == "after"
            changes.close()
    finally:
        seen.set()
        writer.join()


def test_watch_resumes_from_saved_revision(db: Client) -> None:
    db.put("a", "1")
    with db.watch() as changes:
        db.commit(*make_puts("b", "c"))
        db.put("d", "")
        assert next(changes).key == "b"
        partial_rev = changes.revision
        assert next(changes).key == "c"
        complete_rev = changes.revision
        # The watch's revision advances only after all events of a transaction have been read.
        assert partial_rev == complete_rev - 1
    with db.watch(after=partial_rev) as resumed:
        assert [next(resumed).key for _ in range(3)] == ["b", "c", "d"]
    with db.watch(after=complete_rev) as resumed:
        assert next(resumed).key == "d"


def make_puts(*names: str):
    from kvorum import Put

    return [Put(name, "") for name in names]


def test_wait_timeout_loses_no_events(db: Client) -> None:
    with db.watch() as changes:
        with pytest.raises(TimeoutError):
            changes.wait(0.01)
        db.put("a", "")
        assert changes.wait(HANG_SECONDS).key == "a"
        changes.close()
        with pytest.raises(RuntimeError, match="closed"):
            changes.wait(5)


def test_closing_watch_ends_iteration_in_another_thread(db: Client) -> None:
    changes = db.watch()
    seen: list[WatchEvent] = []
    reader = threading.Thread(target=lambda: seen.extend(changes))
    with changes:
        reader.start()
    reader.join(HANG_SECONDS)
    assert not reader.is_alive()
    assert seen == []


def test_watch_from_compacted_revision_raises(db: Client) -> None:
    first = db.put("a", "1")
    last = db.put("a", "2")
    db.cluster.compact(last)
    with pytest.raises(Compacted) as exc_info, db.watch(after=first - 1) as changes:
        next(changes)
    assert exc_info.value.revision == last


def test_slow_reader_receives_all_events(db: Client) -> None:
    with db.watch() as changes:
        for batch in range(20):
            db.put_many((f"{batch}/{n}", b"x" * 1000) for n in range(500))
        assert sum(1 for _, _ in zip(range(10_000), changes, strict=False)) == 10_000


def test_mirror_tracks_changes(db: Client) -> None:
    db.put_many((f"flag/{n}", str(n)) for n in range(5))
    events: list[WatchEvent] = []
    with db.namespace("flag/").mirror(on_change=events.append) as flags:
        assert [(key, entry.text) for key, entry in flags.items()] == [(c, c) for c in "01234"]
        written = db.put("flag/5", "on")
        flags.wait(written, timeout=HANG_SECONDS)
        assert flags["5"].text == "on"
        assert flags.revision >= written
        iterator = iter(flags.items())
        next(iterator)
        db.delete(prefix="flag/")
        flags.wait(timeout=HANG_SECONDS)
        # An iterator that was created before the deletion still sees the old keys.
        assert [key for key, _ in iterator] == list("12345")
        assert not flags
        db.put("elsewhere", "")
        # That write produces no event for the mirror, so `wait` has to query the server.
        flags.wait(timeout=HANG_SECONDS)
        assert flags.age < 5
    assert [change.key for change in events] == ["5", *"012345"]


@posix_only("clock_gettime")
def test_mirror_goes_stale_during_suspend(db: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    with db.mirror(max_age=60) as mirror:
        clock = time.clock_gettime
        monkeypatch.setattr(time, "clock_gettime", lambda clock_id: clock(clock_id) + 60)
        with pytest.raises(StaleMirror):
            len(mirror)


def test_leader_changes_are_reported_in_order(db: Client) -> None:
    with db.leaders("scheduler") as leaders:
        assert leaders.wait(HANG_SECONDS) is None
        with db.lead("scheduler", value="one", ttl=LONG_TTL):
            first = leaders.wait(HANG_SECONDS)
            assert first is not None
            assert first.text == "one"
        assert leaders.wait(HANG_SECONDS) is None
