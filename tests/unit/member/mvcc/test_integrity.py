"""The checks that find outdated pages, whose rows all have valid checksums."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import lmdb
import pytest

from kvorum.common.types import LeaseID
from kvorum.member.backend import Backend, Bucket, CorruptError
from kvorum.member.mvcc import integrity
from kvorum.member.mvcc.index import Mismatch
from kvorum.member.mvcc.integrity import check_store
from kvorum.member.mvcc.revision import rev_key
from kvorum.member.mvcc.store import Store
from tests.harness.compacting import carry_out
from tests.harness.leases import Attached
from tests.harness.seeds import for_seeds


def change(store: Store, rng: random.Random, count: int) -> None:
    for _ in range(count):
        key = b"%02d" % rng.randrange(30)
        if rng.random() < 0.8:
            store.put(key, b"value", LeaseID(rng.choice([0, 5])))
        else:
            txn = store.write()
            txn.delete_range(key, b"")
            txn.end()
    store.changes.clear()
    store.backend.commit_now()


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    """A store whose index is on disk."""
    with closing(Backend(tmp_path / "kvorum.mdb")) as backend:
        store = Store(backend, Attached(5))
        store.restore()
        change(store, random.Random(0), 200)
        store.indexer.write_now()
        yield store


@for_seeds(10)
def test_writes_and_compactions_during_a_check_are_not_damage(
    store: Store, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(integrity, "STEP_ROWS", 10)
    rng = random.Random(seed)
    for _ in check_store(store):
        change(store, rng, 3)
        if rng.random() < 0.2 and store.rev > store.compact_rev:
            carry_out(store.compact(rng.randint(max(store.compact_rev, 0) + 1, store.rev)))


@pytest.mark.parametrize("is_compacted", [False, True])
def test_a_missing_record_is_found(store: Store, is_compacted: bool) -> None:
    store.put(b"lost", b"value", LeaseID(0))
    lost = rev_key(store.rev)
    change(store, random.Random(1), 5)
    if is_compacted:
        carry_out(store.compact(store.rev))
    store.backend.delete(Bucket.KEY, lost)
    store.backend.commit_now()
    store.indexer.write_now()
    with pytest.raises(Mismatch if is_compacted else CorruptError):
        list(check_store(store))


@pytest.mark.parametrize("bucket", sorted(Bucket))
def test_a_table_without_its_last_row_is_not_opened(tmp_path: Path, bucket: Bucket) -> None:
    path = tmp_path / "kvorum.mdb"
    with closing(Backend(path)) as backend:
        for main in (2, 3):
            backend.put(bucket, rev_key(main), b"value")
    with lmdb.open(str(path), subdir=False, max_dbs=20) as env, env.begin(write=True) as txn:
        assert txn.delete(rev_key(3), db=env.open_db(bucket.encode(), txn))
    with pytest.raises(CorruptError, match="missing"):
        Backend(path)
