"""Tests for detecting stale database pages. Row checksums cannot reveal them, because every row on
such a page is still valid."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from harness.compaction_runner import run_compaction_sync
from harness.random_seeds import parametrize_seeds
from kvorum._common.types import LeaseID
from kvorum._member.backend import Backend, Bucket, CorruptDatabaseError
from kvorum._member.backend.lmdb_engine import open_lmdb
from kvorum._member.mvcc import integrity_checks
from kvorum._member.mvcc.index.disk_index import INDEX_TABLES, KEYS_PER_TXN, plan_flush_steps
from kvorum._member.mvcc.index.layered_index import IndexMismatchError
from kvorum._member.mvcc.integrity_checks import check_store_integrity
from kvorum._member.mvcc.revision import encode_rev_key
from kvorum._member.mvcc.store import Store
from kvorum._member.server.repair.compare.scrub_subprocess import scrub_database


def apply_random_writes(store: Store, rng: random.Random, count: int) -> None:
    for _ in range(count):
        key = b"%02d" % rng.randrange(30)
        if rng.random() < 0.8:
            store.put(key, b"value", LeaseID(rng.choice([0, 5])))
        else:
            txn = store.begin_write()
            txn.delete_key(key)
            txn.end()
    store.changes.clear()
    store.backend.commit_now()


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    """Yield a store whose index has been flushed to disk."""
    with closing(Backend(tmp_path / "kvorum.mdb")) as backend:
        store = Store(backend)
        store.restore()
        apply_random_writes(store, random.Random(0), 200)
        store.index_manager.flush_blocking()
        yield store


@parametrize_seeds(10)
def test_concurrent_writes_and_compactions_are_not_reported_as_corruption(
    store: Store, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(integrity_checks, "ROWS_PER_STEP", 10)
    rng = random.Random(seed)
    for _ in check_store_integrity(store):
        apply_random_writes(store, rng, 3)
        if rng.random() < 0.2 and store.rev > store.compact_rev:
            run_compaction_sync(
                store.compact(rng.randint(max(store.compact_rev, 0) + 1, store.rev))
            )


def test_unfinished_first_write_of_index_is_not_reported_as_corruption(tmp_path: Path) -> None:
    path = tmp_path / "kvorum.mdb"
    with closing(Backend(path)) as backend:
        store = Store(backend)
        store.restore()
        for number in range(2 * KEYS_PER_TXN):
            store.put(b"%06d" % number, b"", LeaseID(0))
        backend.commit_now()
        checkpoint = store.index_manager._current_checkpoint()
        first_step, *_ = plan_flush_steps(
            store.index.begin_flush()[0].to_memtable(), checkpoint, iter
        )
        backend.index_file.create(INDEX_TABLES)
        backend.index_file.write(first_step)
    scrub_database(path, is_urgent=True)


@pytest.mark.parametrize("is_compacted", [False, True])
def test_missing_record_is_detected(store: Store, is_compacted: bool) -> None:
    store.put(b"lost", b"value", LeaseID(0))
    missing_rev = encode_rev_key(store.rev)
    apply_random_writes(store, random.Random(1), 5)
    if is_compacted:
        run_compaction_sync(store.compact(store.rev))
    store.backend.delete(Bucket.KEY, missing_rev)
    store.backend.commit_now()
    store.index_manager.flush_blocking()
    with pytest.raises(IndexMismatchError if is_compacted else CorruptDatabaseError):
        list(check_store_integrity(store))


@pytest.mark.parametrize("bucket", sorted(Bucket))
def test_open_fails_if_bucket_lost_its_last_row(tmp_path: Path, bucket: Bucket) -> None:
    path = tmp_path / "kvorum.mdb"
    with closing(Backend(path)) as backend:
        for main in (2, 3):
            backend.put(bucket, encode_rev_key(main), b"value")
    with open_lmdb(str(path), max_dbs=20) as env, env.begin(write=True) as txn:
        assert txn.delete(encode_rev_key(3), db=env.open_db(bucket.encode(), txn))
    with pytest.raises(CorruptDatabaseError, match="missing"):
        Backend(path)
