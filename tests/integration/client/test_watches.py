"""Watches, mirrors and leaders in the blocking form, while all goes well."""

from __future__ import annotations

import threading
import time

import pytest

from kvorum import Change, Client, Compacted, Stale
from tests.harness.portable import posix_only


def test_nothing_after_the_with_is_missed(db: Client) -> None:
    with db.watch(prefix="config/", previous=True) as changes:
        written = db.put("config/theme", "dark")
        db.put("other", "")
        gone = db.delete("config/theme") and db.revision()
        first, second = next(changes), next(changes)
    assert (first.key, first.revision, first.previous) == ("config/theme", written, None)
    assert first.entry is not None
    assert first.entry.text == "dark"
    assert (second.revision, second.entry, second.previous) == (gone, None, first.entry)
    assert list(changes) == []


def test_a_bare_for_begins_with_its_first_step(db: Client) -> None:
    changes = db.watch("a")
    db.put("a", "before")
    seen = threading.Event()

    def write() -> None:
        while not seen.wait(0.1):  # nothing tells when the watch has started
            db.put("a", "after")

    writer = threading.Thread(target=write)
    writer.start()
    try:
        for change in changes:
            assert change.entry is not None
            assert change.entry.text == "after"
            changes.close()
    finally:
        seen.set()
        writer.join()


def test_a_watch_goes_on_from_a_stored_revision(db: Client) -> None:
    db.put("a", "1")
    with db.watch() as changes:
        db.commit(*puts("b", "c"))
        db.put("d", "")
        assert next(changes).key == "b"
        half = changes.revision
        assert next(changes).key == "c"
        whole = changes.revision
        assert half == whole - 1  # half a transaction does not count
    with db.watch(after=half) as again:
        assert [next(again).key for _ in range(3)] == ["b", "c", "d"]
    with db.watch(after=whole) as again:
        assert next(again).key == "d"


def puts(*names: str):
    from kvorum import Put

    return [Put(name, "") for name in names]


def test_waiting_for_a_change_loses_nothing(db: Client) -> None:
    with db.watch() as changes:
        with pytest.raises(TimeoutError):
            changes.wait(0.01)
        db.put("a", "")
        assert changes.wait(5).key == "a"
        changes.close()
        with pytest.raises(RuntimeError, match="closed"):
            changes.wait(5)


def test_closing_ends_a_for_in_another_thread(db: Client) -> None:
    changes = db.watch()
    seen: list[Change] = []
    reading = threading.Thread(target=lambda: seen.extend(changes))
    with changes:
        reading.start()
    reading.join(5)
    assert not reading.is_alive()
    assert seen == []


def test_history_that_is_gone_is_told(db: Client) -> None:
    first = db.put("a", "1")
    last = db.put("a", "2")
    db.cluster.compact(last)
    with pytest.raises(Compacted) as told, db.watch(after=first - 1) as changes:
        next(changes)
    assert told.value.revision == last


def test_a_slow_reader_gets_everything(db: Client) -> None:
    with db.watch() as changes:
        for turn in range(20):
            db.put_many((f"{turn}/{n}", b"x" * 1000) for n in range(500))
        assert sum(1 for _, _ in zip(range(10_000), changes, strict=False)) == 10_000


def test_a_mirror_follows(db: Client) -> None:
    db.put_many((f"flag/{n}", str(n)) for n in range(5))
    told: list[Change] = []
    with db.namespace("flag/").mirror(on_change=told.append) as flags:
        assert [(key, entry.text) for key, entry in flags.items()] == [(c, c) for c in "01234"]
        written = db.put("flag/5", "on")
        flags.wait(written, timeout=5)
        assert flags["5"].text == "on"
        assert flags.revision >= written
        walk = iter(flags.items())
        next(walk)
        db.delete(prefix="flag/")
        flags.wait(timeout=5)
        assert [key for key, _ in walk] == list("12345")  # still the revision it began with
        assert not flags
        db.put("elsewhere", "")
        flags.wait(timeout=5)  # nothing comes of that, so the server is asked
        assert flags.age < 5
    assert [change.key for change in told] == ["5", *"012345"]


@posix_only("clock_gettime")
def test_a_mirror_grows_old_while_this_machine_sleeps(
    db: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    with db.mirror(max_age=60) as mirror:
        clock = time.clock_gettime
        monkeypatch.setattr(time, "clock_gettime", lambda which: clock(which) + 60)
        with pytest.raises(Stale):
            len(mirror)


def test_leaders_are_told_one_after_the_other(db: Client) -> None:
    with db.leaders("scheduler") as leaders:
        assert leaders.wait(5) is None
        with db.lead("scheduler", value="one"):
            first = leaders.wait(5)
            assert first is not None
            assert first.text == "one"
        assert leaders.wait(5) is None
