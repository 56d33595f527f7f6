"""The index against a list of all that was written, with tiny pages, fences and pieces, so that
every border is met; whatever part of it is in the file, and after starts and compactions."""

from __future__ import annotations

import random
from collections.abc import Callable
from pathlib import Path
from typing import Final

import pytest

from kvorum.common.types import LeaseID
from kvorum.member.backend import Backend, derived
from kvorum.member.mvcc import index, keyindex, stored
from kvorum.member.mvcc.reading import Change
from kvorum.member.mvcc.revision import before, is_tombstone, rev_key, tombstone_key
from kvorum.member.mvcc.store import Store
from tests.harness.compacting import carry_out, forget_now
from tests.harness.leases import Attached
from tests.harness.seeds import for_seeds

NO_LEASE: Final = LeaseID(0)
LONG: Final = b"long" * 130
KEYS: Final = [
    b"",
    b"\x00",
    b"\x00\x00",
    *(b"%d" % number for number in range(60)),
    *(b"a" * length for length in (1, 2, 509, 510, 511, 512, 513, 5000)),
    *(LONG + b"%d" % number for number in range(5)),
    b"\xff" * 511,
    b"\xff" * 600,
    b"\xff\xff",
]
ALL: Final = (b"", b"\x00")


@pytest.fixture(autouse=True)
def small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    for module, name, value in (
        (index, "PAGE", 3),
        (stored, "MOST", 6),
        (stored, "FEW", 2),
        (stored, "RANKS", 3),
        (stored, "_SORTED", 4),
        (stored, "PART", 5),
        (stored, "STEP", 5),
        (derived, "CHUNK", 3),
        (derived, "PIECE", 2),
        (derived, "FIRST", 2),
    ):
        monkeypatch.setattr(module, name, value)


class Written:
    """Every change there ever was, from which every answer follows."""

    def __init__(self) -> None:
        self.changes: list[Change] = []

    def pairs(self, key: bytes, end: bytes, at: int) -> list[bytes]:
        """The revisions of a range at revision `at`, by key."""
        newest: dict[bytes, bytes] = {}
        for rev, name, _, _ in self.changes:
            inside = name >= key and (end == b"\x00" or name < end) if end else name == key
            if inside and rev < before(at + 1):
                newest[name] = rev
        return [rev for _, rev in sorted(newest.items()) if not is_tombstone(rev)]


class Desk:
    """A store that is changed, written, started and compacted at random."""

    def __init__(self, path: Path, seed: int) -> None:
        self.path = path / "kvorum.mdb"
        self.rng = random.Random(seed)
        self.written = Written()
        self.keys = self.rng.sample(KEYS, self.rng.choice([5, 30, len(KEYS)]))
        self.leases: dict[bytes, int] = {}
        self.open()

    def open(self) -> None:
        self.attached = Attached(7)
        self.store = Store(Backend(self.path), self.attached)
        self.store.restore()

    def range(self) -> tuple[bytes, bytes]:
        key, end = self.rng.choice(KEYS[1:]), self.rng.choice([b"", b"\x00", *KEYS, *KEYS])
        return self.rng.choice([(key, end), (min(key, end or key), max(key, end)), ALL])

    def change(self) -> None:
        store, rng = self.store, self.rng
        txn = store.write()
        for key in rng.sample(self.keys, rng.randint(1, 3)):
            if rng.random() < 0.7:
                txn.put(key, b"", LeaseID(rng.choice([0, 0, 7])))
            else:
                txn.delete_range(key, b"")
        if rng.random() < 0.1:
            txn.delete_range(*self.range())
        txn.end()
        changes = store.take_changes()
        self.written.changes += changes
        for rev, key, record, _ in changes:
            self.leases.pop(key, None)
            if not is_tombstone(rev) and record.endswith(b"\x30\x07"):
                self.leases[key] = 7

    def write(self) -> None:
        self.store.backend.commit_now()
        self.store.indexer.write_now()

    def start(self) -> None:
        self.store.backend.close()
        self.open()

    def compact(self) -> None:
        store = self.store
        rev = self.rng.randint(max(store.compact_rev, 1), store.rev)
        if rev > store.compact_rev:
            job = store.compact(rev)
            store.compactions.clear()
            store.backend.commit_now()
            carry_out(job)
            store.backend.commit_now()
            if store.index.stored and self.rng.random() < 0.7:  # else the member ended before
                forget_now(store, rev)

    def check(self) -> None:
        store, rng = self.store, self.rng
        now = store.rev
        at = rng.randint(max(store.compact_rev, 1), now)
        for key, end in (self.range(), ALL):
            self.check_present(key, end, self.written.pairs(key, end, now))
            past = self.written.pairs(key, end, at)
            limit = rng.randint(0, 4)
            assert store.index.range_at(key, end, at, limit) == (past[:limit] if limit else past)
            assert store.index.count_at(key, end, at) == len(past)
            slices = store.index.slices(key, end, before(at + 1), rng.randint(1, 9))
            assert [rev for some in slices for rev in some] == past
            assert store.index.live_at(key, at) == next(
                iter(self.written.pairs(key, b"", at)), None
            )
        assert self.attached.of == self.leases

    def check_present(self, key: bytes, end: bytes, revs: list[bytes]) -> None:
        found, limit = self.store.index, self.rng.randint(1, 9)
        assert found.range(key, end) == revs
        assert found.range(key, end, limit) == revs[:limit]
        assert found.last(key, end, limit) == revs[::-1][:limit]
        assert found.count(key, end) == len(revs) <= found.width(key, end)
        assert found.live(key) == next(iter(self.written.pairs(key, b"", self.store.rev)), None)
        if (key, end) == ALL:
            assert len(found) == len(revs)


@pytest.mark.interpreted_only
@for_seeds(6)
def test_the_index_says_what_was_written(tmp_path: Path, seed: int) -> None:
    desk = Desk(tmp_path, seed)
    steps: list[Callable[[], None]] = [desk.change] * 12 + [desk.write, desk.start, desk.compact]
    for _ in range(120):
        desk.rng.choice(steps)()
        desk.check()
    desk.store.backend.close()


@pytest.mark.interpreted_only
@for_seeds(6)
def test_a_prepared_delete_sees_all_later_changes(tmp_path: Path, seed: int) -> None:
    desk = Desk(tmp_path, seed)
    store, rng = desk.store, desk.rng
    for _ in range(20):
        key, end = desk.range()
        end = end or b"\0"
        for _ in range(30):
            rng.choice([desk.change] * 30 + [desk.write, desk.compact])()
            if rng.random() < 0.5:
                store.index.prepare_delete(key, end)
        expected = desk.written.pairs(key, end, store.rev)
        txn = store.write()
        txn.delete_range(key, end)
        txn.end()
        assert [previous for *_, previous in store.changes] == expected
        desk.change()
        desk.check()
    store.backend.close()


def test_one_large_delete_is_no_backlog() -> None:
    keys = index.LayeredIndex()
    for main in range(2, 102):
        keys.put(b"%d" % main, rev_key(main), main, 0)
    keys.freeze()
    keys.delete(b"1", b"9", 102, 0)
    assert keys.backlog == 0
    deleted = keys.delete(*ALL, 103, 0)
    assert keys.backlog == 2 * len(deleted) > 0


def test_any_revision_of_a_key_with_many_is_found_in_a_few_steps() -> None:
    count = 5000
    older: dict[bytes, bytes] = {}
    newest: bytes = rev_key(1)
    for main in range(2, count):
        rev = tombstone_key(main) if main % 7 == 0 else rev_key(main)
        older[rev] = newest
        if main % 7 == 0:
            newest = keyindex.after_delete(newest, rev)
        else:
            newest, _, _ = keyindex.after_put(newest, rev, main, keyindex.PUT)
    steps = 0

    def counted(rev: bytes) -> bytes | None:
        nonlocal steps
        steps += 1
        return older.get(rev)

    for at in range(1, count - 1, 13):
        steps = 0
        found = keyindex.as_of(newest, before(at + 1), counted)
        assert found == (None if at % 7 == 0 else rev_key(at))
        assert steps <= 8 * 5
    assert len(newest) < 200
