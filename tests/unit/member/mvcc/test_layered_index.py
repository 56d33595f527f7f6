"""Compare the key index with a model that simply lists all writes. The test includes flushes,
restarts, and compactions.

The index's internal size limits are set very low, so that even a few keys exercise every boundary
case.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Any, Final
from unittest.mock import patch

import pytest

from harness.compaction_runner import prune_index_sync, run_compaction_sync
from harness.lessor_helpers import list_lease_keys
from harness.random_seeds import parametrize_seeds
from harness.store_steps import (
    list_revisions,
)
from kvorum._common.key_ranges import KeyRangeSet
from kvorum._common.types import LeaseID
from kvorum._member.backend import Backend, derived_index_file
from kvorum._member.mvcc import store as store_module
from kvorum._member.mvcc.index import disk_index, key_index, layered_index
from kvorum._member.mvcc.index.disk_index import DiskIndex
from kvorum._member.mvcc.revision import (
    encode_rev_key,
    encode_tombstone_key,
    is_tombstone,
    rev_lower_bound,
)
from kvorum._member.mvcc.store import Store
from kvorum._member.mvcc.store_reader import KeyChange

NO_LEASE: Final = LeaseID(0)
LONG_PREFIX: Final = b"long" * 130
KEYS: Final = [
    b"",
    b"\x00",
    b"\x00\x00",
    *(b"%d" % number for number in range(60)),
    *(b"a" * length for length in (1, 2, 471, 472, 502, 503, 509, 510, 511, 512, 513, 5000)),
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
        (layered_index, "KEYS_PER_RUN", 4),
        (layered_index, "_FIRST_LEASE_PAGE_KEYS", 1),
        (store_module, "KEYS_PER_PAGE", 3),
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
        self.store = Store(Backend(self.path))
        self.store.restore()

    def pick_range(self) -> tuple[bytes, bytes]:
        key, end = self.rng.choice(KEYS[1:]), self.rng.choice([b"", b"\x00", *KEYS, *KEYS])
        return self.rng.choice([(key, end), (min(key, end or key), max(key, end)), FULL_RANGE])

    def apply_random_txn(self) -> None:
        store, rng = self.store, self.rng
        txn = store.begin_write()
        for key in rng.sample(self.keys, rng.choice([1, 2, 3, len(self.keys) // 2])):
            if rng.random() < 0.7:
                txn.put(key, b"", LeaseID(rng.choice([0, 0, 7])))
            else:
                txn.delete_key(key)
        for _ in range(rng.choice([1, 3]) if rng.random() < 0.15 else 0):
            key, end = self.pick_range()
            for _ in txn.delete_range(key, end or b"\0"):
                self.check_history(store.rev)  # between two steps
            assert store.index.count(key, end or b"\0") == 0
            txn.put(rng.choice(self.keys), b"", NO_LEASE)
        before = store.rev
        changes = list(store.history(before + 1, txn.end()))
        reported, bulk_deletes = store.take_changes()
        assert len(reported) + sum(bulk.count for bulk in bulk_deletes) == len(changes)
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
        store, index = self.store, self.store.index
        self.check_history(self.rng.randint(max(store.compact_rev, 1), store.rev))
        self.check_history(store.rev)
        for key, end in (self.pick_range(), FULL_RANGE):
            assert index.count(key, end) == len(self.history.get_revisions(key, end, store.rev))
            assert index.current_revision(key) == index.revision_at(key, store.rev)
        assert len(index) == index.count(*FULL_RANGE)
        self.check_lease_keys()
        assert {key: 7 for key in self.keys if index.get_lease_id(key)} == self.leases

    def check_lease_keys(self) -> None:
        assert list_lease_keys(self.store, 7) == sorted(self.leases)
        excluded = KeyRangeSet()
        for _ in range(self.rng.randint(1, 4)):
            excluded.add(self.rng.choice(KEYS), self.rng.choice([None, *KEYS]))
        expected = sorted(key for key in self.leases if key not in excluded)
        assert list_lease_keys(self.store, 7, excluded) == expected

    def revoke_lease(self) -> None:
        """Delete the keys of the lease, while a flush that began earlier finishes."""
        store, index = self.store, self.store.index
        if not self.leases:
            return
        store.backend.commit_now()
        checkpoint, layers = store.index_manager._current_checkpoint(), index.begin_flush()
        txn, before = store.begin_write(), store.rev
        steps = txn.delete_lease_keys(LeaseID(7))
        for layer in layers:
            for _ in islice(steps, self.rng.randrange(3)):
                pass
            store.index_manager._write_memtable(layer.to_memtable(), checkpoint, paced=False)
            index.finish_flush(
                layer.to_memtable(), DiskIndex(store.backend.index_file.refresh_view())
            )
        for _ in steps:
            pass
        changes = list(store.history(before + 1, txn.end()))
        assert [key for _, key, _, _ in changes] == sorted(self.leases)
        store.take_changes()
        self.history.changes += changes
        self.leases.clear()

    def check_history(self, rev: int) -> None:
        index = self.store.index
        for key, end in (self.pick_range(), FULL_RANGE):
            expected, size = self.history.get_revisions(key, end, rev), self.rng.randint(0, 4)
            assert list_revisions(index, key, end, rev, first_size=size) == expected
            assert list_revisions(index, key, end, rev, reverse=True) == expected[::-1]
            assert index.revision_at(key, rev) == next(
                iter(self.history.get_revisions(key, b"", rev)), None
            )

    def crash_during_flush(self) -> None:
        """Restart after only some layers were written, even in the middle of a revision."""
        index, layers_left = self.store.index, self.rng.randint(1, 4)
        finish_flush = index.finish_flush

        def finish_or_crash(*args: Any) -> None:
            nonlocal layers_left
            finish_flush(*args)
            self.check_queries()
            layers_left -= 1
            if not layers_left:
                raise InterruptedError

        with patch.object(index, "finish_flush", finish_or_crash), suppress(InterruptedError):
            self.flush_index()
        had_file = index.disk is not None
        self.restart()
        assert had_file == (self.store.index.disk is not None), "the index was discarded"


@pytest.mark.interpreted_only
@parametrize_seeds(6)
def test_index_matches_write_history(tmp_path: Path, seed: int) -> None:
    checker = IndexModelChecker(tmp_path, seed)
    steps: list[Callable[[], None]] = [checker.apply_random_txn] * 14 + [
        checker.flush_index,
        checker.crash_during_flush,
        checker.restart,
        checker.compact,
        checker.revoke_lease,
    ]
    for _ in range(120):
        checker.rng.choice(steps)()
        checker.check_queries()
    checker.store.backend.close()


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
        actual = key_index.entry_as_of(newest, rev_lower_bound(at_rev + 1), counting_lookup)
        assert actual is not None
        encode = encode_tombstone_key if at_rev % 7 == 0 else encode_rev_key
        assert key_index.entry_revision(actual) == encode(at_rev)
        assert steps <= 8 * 5
    assert len(newest) < 200
