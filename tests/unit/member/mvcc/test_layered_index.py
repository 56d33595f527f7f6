"""Compare the key index with a model that simply lists all writes. The test includes flushes,
restarts, and compactions.

The index's internal size limits are set very low, so that even a few keys exercise every boundary
case.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from pathlib import Path
from typing import Final

import pytest

from kvorum.common.types import LeaseID
from kvorum.member.backend import Backend, derived_index_file
from kvorum.member.mvcc.index import disk_index, key_index, layered_index
from kvorum.member.mvcc.revision import (
    encode_rev_key,
    encode_tombstone_key,
    is_tombstone,
    rev_lower_bound,
)
from kvorum.member.mvcc.store import Store
from kvorum.member.mvcc.store_reader import KeyChange
from tests.harness.compaction_runner import prune_index_sync, run_compaction_sync
from tests.harness.lessor_helpers import FakeLessor
from tests.harness.random_seeds import parametrize_seeds

NO_LEASE: Final = LeaseID(0)
LONG_PREFIX: Final = b"long" * 130
KEYS: Final = [
    b"",
    b"\x00",
    b"\x00\x00",
    *(b"%d" % number for number in range(60)),
    *(b"a" * length for length in (1, 2, 509, 510, 511, 512, 513, 5000)),
    *(LONG_PREFIX + b"%d" % number for number in range(5)),
    b"\xff" * 511,
    b"\xff" * 600,
    b"\xff\xff",
]
FULL_RANGE: Final = (b"", b"\x00")


@pytest.fixture(autouse=True)
def small_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    for module, name, value in (
        (layered_index, "KEYS_PER_PAGE", 3),
        (disk_index, "MAX_ROWS_PER_FENCE", 6),
        (disk_index, "MAX_DIRECT_COUNT", 2),
        (disk_index, "RANK_CACHE_SIZE", 3),
        (disk_index, "_KEYS_PER_SORT", 4),
        (disk_index, "KEYS_PER_TXN", 5),
        (disk_index, "COMPACTION_STEP_ROWS", 5),
        (derived_index_file, "READ_CHUNK_ROWS", 3),
        (derived_index_file, "WRITE_CHUNK_ROWS", 2),
        (derived_index_file, "INITIAL_READ_ROWS", 2),
    ):
        monkeypatch.setattr(module, name, value)


class KeyIndexReferenceModel:
    """Stores every change, so that the expected result of any query can be computed."""

    def __init__(self) -> None:
        self.changes: list[KeyChange] = []

    def get_revisions(self, key: bytes, end: bytes, at_rev: int) -> list[bytes]:
        """Return the revisions of the keys in a range as of `at_rev`, sorted by key."""
        newest: dict[bytes, bytes] = {}
        for rev, changed_key, _, _ in self.changes:
            inside = (
                changed_key >= key and (end == b"\x00" or changed_key < end)
                if end
                else changed_key == key
            )
            if inside and rev < rev_lower_bound(at_rev + 1):
                newest[changed_key] = rev
        return [rev for _, rev in sorted(newest.items()) if not is_tombstone(rev)]


class IndexModelChecker:
    """Applies random writes, index flushes, restarts, and compactions to a store."""

    def __init__(self, path: Path, seed: int) -> None:
        self.path = path / "kvorum.mdb"
        self.rng = random.Random(seed)
        self.history = KeyIndexReferenceModel()
        self.keys = self.rng.sample(KEYS, self.rng.choice([5, 30, len(KEYS)]))
        self.leases: dict[bytes, int] = {}
        self.open_store()

    def open_store(self) -> None:
        self.attached = FakeLessor(7)
        self.store = Store(Backend(self.path), self.attached)
        self.store.restore()

    def pick_range(self) -> tuple[bytes, bytes]:
        key, end = self.rng.choice(KEYS[1:]), self.rng.choice([b"", b"\x00", *KEYS, *KEYS])
        return self.rng.choice([(key, end), (min(key, end or key), max(key, end)), FULL_RANGE])

    def apply_random_txn(self) -> None:
        store, rng = self.store, self.rng
        txn = store.begin_write()
        for key in rng.sample(self.keys, rng.randint(1, 3)):
            if rng.random() < 0.7:
                txn.put(key, b"", LeaseID(rng.choice([0, 0, 7])))
            else:
                txn.delete_range(key, b"")
        if rng.random() < 0.1:
            txn.delete_range(*self.pick_range())
        txn.end()
        changes = store.take_changes()
        self.history.changes += changes
        for rev, key, record, _ in changes:
            self.leases.pop(key, None)
            if not is_tombstone(rev) and record.endswith(b"\x30\x07"):
                self.leases[key] = 7

    def flush_index(self) -> None:
        self.store.backend.commit_now()
        self.store.index_manager.flush_blocking()

    def restart(self) -> None:
        self.store.backend.close()
        self.open_store()

    def compact(self) -> None:
        store = self.store
        rev = self.rng.randint(max(store.compact_rev, 1), store.rev)
        if rev > store.compact_rev:
            job = store.compact(rev)
            store.compactions.clear()
            store.backend.commit_now()
            run_compaction_sync(job)
            store.backend.commit_now()
            # Sometimes skip pruning the index, as if the member had crashed first.
            if store.index.disk and self.rng.random() < 0.7:
                prune_index_sync(store, rev)

    def check_queries(self) -> None:
        store, rng = self.store, self.rng
        current_rev = store.rev
        at_rev = rng.randint(max(store.compact_rev, 1), current_rev)
        for key, end in (self.pick_range(), FULL_RANGE):
            self.check_current_revision(key, end, self.history.get_revisions(key, end, current_rev))
            expected = self.history.get_revisions(key, end, at_rev)
            limit = rng.randint(0, 4)
            assert store.index.range_at(key, end, at_rev, limit) == (
                expected[:limit] if limit else expected
            )
            assert store.index.count_at(key, end, at_rev) == len(expected)
            batches = store.index.iter_revision_batches(
                key, end, rev_lower_bound(at_rev + 1), rng.randint(1, 9)
            )
            assert [rev for batch in batches for rev in batch] == expected
            assert store.index.revision_at(key, at_rev) == next(
                iter(self.history.get_revisions(key, b"", at_rev)), None
            )
        assert self.attached.lease_by_key == self.leases

    def check_current_revision(self, key: bytes, end: bytes, revs: list[bytes]) -> None:
        key_index, limit = self.store.index, self.rng.randint(1, 9)
        assert key_index.range(key, end) == revs
        assert key_index.range(key, end, limit) == revs[:limit]
        assert key_index.range_descending(key, end, limit) == revs[::-1][:limit]
        assert key_index.count(key, end) == len(revs) <= key_index.estimate_keys_to_scan(key, end)
        assert key_index.current_revision(key) == next(
            iter(self.history.get_revisions(key, b"", self.store.rev)), None
        )
        if (key, end) == FULL_RANGE:
            assert len(key_index) == len(revs)


@pytest.mark.interpreted_only
@parametrize_seeds(6)
def test_index_matches_write_history(tmp_path: Path, seed: int) -> None:
    checker = IndexModelChecker(tmp_path, seed)
    steps: list[Callable[[], None]] = [checker.apply_random_txn] * 12 + [
        checker.flush_index,
        checker.restart,
        checker.compact,
    ]
    for _ in range(120):
        checker.rng.choice(steps)()
        checker.check_queries()
    checker.store.backend.close()


@pytest.mark.interpreted_only
@parametrize_seeds(6)
def test_prepared_delete_sees_later_changes(tmp_path: Path, seed: int) -> None:
    checker = IndexModelChecker(tmp_path, seed)
    store, rng = checker.store, checker.rng
    for _ in range(20):
        key, end = checker.pick_range()
        end = end or b"\0"
        for _ in range(30):
            rng.choice([checker.apply_random_txn] * 30 + [checker.flush_index, checker.compact])()
            if rng.random() < 0.5:
                store.index.prepare_delete(key, end)
        expected = checker.history.get_revisions(key, end, store.rev)
        txn = store.begin_write()
        txn.delete_range(key, end)
        txn.end()
        assert [previous for *_, previous in store.changes] == expected
        checker.apply_random_txn()
        checker.check_queries()
    store.backend.close()


def test_single_large_delete_does_not_count_as_backlog() -> None:
    key_index = layered_index.LayeredIndex()
    for main in range(2, 102):
        key_index.put(b"%d" % main, encode_rev_key(main), main, 0)
    key_index.freeze_memtable()
    key_index.delete(b"1", b"9", 102, 0)
    assert key_index.flush_backlog == 0
    deleted = key_index.delete(*FULL_RANGE, 103, 0)
    assert key_index.flush_backlog == 2 * len(deleted) > 0


def test_old_revision_of_hot_key_is_found_in_few_steps() -> None:
    count = 5000
    older: dict[bytes, bytes] = {}
    newest: bytes = encode_rev_key(1)
    for main in range(2, count):
        rev = encode_tombstone_key(main) if main % 7 == 0 else encode_rev_key(main)
        older[rev] = newest
        if main % 7 == 0:
            newest = key_index.entry_after_delete(newest, rev)
        else:
            newest, _, _ = key_index.entry_after_put(newest, rev, main, key_index.KIND_PUT)
    steps = 0

    def counting_lookup(rev: bytes) -> bytes | None:
        nonlocal steps
        steps += 1
        return older.get(rev)

    for at_rev in range(1, count - 1, 13):
        steps = 0
        actual = key_index.revision_as_of(newest, rev_lower_bound(at_rev + 1), counting_lookup)
        assert actual == (None if at_rev % 7 == 0 else encode_rev_key(at_rev))
        assert steps <= 8 * 5
    assert len(newest) < 200
