"""Compact, hash, and write to the store concurrently, with batch sizes of only a few keys."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterator
from pathlib import Path

import google_crc32c
import pytest

from harness.async_runner import async_test
from harness.compaction_runner import run_compaction, run_compaction_sync
from harness.store_steps import (
    delete_range,
    list_records,
    list_revisions,
)
from kvorum._common import errors
from kvorum._common.types import LeaseID
from kvorum._member.backend import Backend, derived_index_file
from kvorum._member.mvcc.index import layered_index
from kvorum._member.mvcc.revision import is_tombstone, main_revision, rev_lower_bound
from kvorum._member.mvcc.store import Store

NO_LEASE = LeaseID(0)


@pytest.fixture(params=[1, 3])
def small_batches(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(layered_index, "KEYS_PER_PAGE", request.param)
    monkeypatch.setattr(derived_index_file, "READ_CHUNK_ROWS", request.param)
    monkeypatch.setattr(derived_index_file, "WRITE_CHUNK_ROWS", request.param)


class ExpectedHashModel:
    """Stores every record ever written, so that the expected hash of any revision can be
    computed."""

    def __init__(self) -> None:
        self.records: list[tuple[bytes, bytes, bytes]] = []

    def collect_changes(self, store: Store) -> None:
        self.records += [(rev, key, record) for rev, key, record, _ in store.changes]
        store.changes.clear()

    def get_latest_revisions(self, at_rev: int) -> dict[bytes, bytes]:
        """Return each key's latest revision at or before `at_rev`."""
        return {key: rev for rev, key, _ in self.records if rev < rev_lower_bound(at_rev + 1)}

    def compute_hash(self, compact_rev: int, rev: int) -> int:
        retained = {r for r in self.get_latest_revisions(rev).values() if not is_tombstone(r)}
        assert retained, "the model does not handle an empty keep set"
        crc = google_crc32c.value(b"key")
        for r, _, record in self.records:
            is_compacted = main_revision(r) <= compact_rev
            if r < rev_lower_bound(rev + 1) and (r in retained or not is_compacted):
                crc = google_crc32c.extend(crc, r + record)
        return int(crc)


class ConcurrentWorkload:
    """Runs concurrent tasks that write to a store, compact it, and request its hash."""

    def __init__(self, path: Path, rng: random.Random) -> None:
        self.rng = rng
        self.history = ExpectedHashModel()
        backend = Backend(path / "kvorum.mdb", loop=asyncio.get_running_loop(), batch_interval=0)
        self.store = Store(backend)
        self.store.put(b"stays", b"", NO_LEASE)
        self.keys = [b"%02d" % i for i in range(30)]
        self.writing = True
        self.checked = 0
        self.progress = asyncio.Event()

    def write_random_batch(self) -> None:
        store, rng = self.store, self.rng
        for _ in range(rng.randint(1, 8)):
            key = rng.choice(self.keys)
            if rng.random() < 0.7:
                store.put(key, b"%d" % rng.randint(0, 99), NO_LEASE)
            else:
                txn = store.begin_write()
                delete_range(txn, key, rng.choice([b"", key + b"\x00", b"3"]))
                txn.end()
        self.history.collect_changes(store)

    async def run_writer(self) -> None:
        """Keep writing until the other tasks have completed at least 40 operations."""
        for _ in range(40):
            for _ in range(5):
                self.write_random_batch()
                await asyncio.sleep(0)
            self.progress.clear()
            await self.progress.wait()
        self.writing = False

    async def run_compactor(self) -> None:
        """Schedule up to three compactions at a time, and run them in order."""
        store, rng = self.store, self.rng
        while self.writing:
            jobs = []
            for _ in range(rng.randint(1, 3)):
                low = max(store.compact_rev + 1, 2)
                if low <= store.rev:
                    jobs.append((store.compact_rev, store.compact(rng.randint(low, store.rev))))
            for previous, job in jobs:
                await run_compaction(job, batch_limit=rng.choice([1, 10, 1000]), sleep=0)
                store.compactions.popleft()
                self.check_compaction_hash(previous, job.rev)
                self.progress.set()
            await asyncio.sleep(0)

    def check_compaction_hash(self, previous: int, rev: int) -> None:
        assert self.store.hashes[-1] == (self.history.compute_hash(previous, rev), previous, rev)
        self.checked += 1

    async def run_hash_checker(self) -> None:
        store, rng = self.store, self.rng
        while self.writing:
            rev = rng.choice([0, store.rev, rng.randint(max(store.compact_rev, 2), store.rev)])
            try:
                value, current = await store.hash_kv(rev)
            except errors.Compacted:
                assert 0 < rev < store.compact_rev
                continue
            assert value.hash == self.history.compute_hash(value.compact_rev, value.rev)
            assert current >= value.rev >= value.compact_rev
            self.checked += 1
            self.progress.set()


@pytest.mark.slow
@pytest.mark.usefixtures("small_batches")
@pytest.mark.parametrize("seed", range(2))
@async_test
async def test_hashes_are_correct_during_writes_and_compactions(tmp_path: Path, seed: int) -> None:
    workload = ConcurrentWorkload(tmp_path, random.Random(seed))
    tasks = [
        workload.run_writer(),
        workload.run_compactor(),
        *(workload.run_hash_checker() for _ in range(3)),
    ]
    await asyncio.gather(*tasks)
    assert workload.checked > 10
    check_retained_records(workload)
    workload.store.backend.close()


def check_retained_records(workload: ConcurrentWorkload) -> None:
    """Check that the database and the index hold exactly the records that compaction must
    retain."""
    store, history = workload.store, workload.history
    compact_rev = store.compact_rev
    newest = set(history.get_latest_revisions(compact_rev).values())
    expected = [
        (rev, record)
        for rev, _, record in history.records
        if rev >= rev_lower_bound(compact_rev + 1)
        or (rev in newest and (not is_tombstone(rev) or main_revision(rev) == compact_rev))
    ]
    assert list(store.backend.scan("key")) == expected
    live = {
        key: rev
        for key, rev in history.get_latest_revisions(store.rev).items()
        if not is_tombstone(rev)
    }
    assert list_revisions(store.index, b"\x00", b"\x00") == [rev for _, rev in sorted(live.items())]


@pytest.fixture
def hot_key_store(tmp_path: Path) -> Iterator[Store]:
    store = Store(Backend(tmp_path / "kvorum.mdb"))
    for i in range(50):
        store.put(b"hot", b"%d" % i, NO_LEASE)
    yield store
    store.backend.close()


def test_compaction_of_hot_key_keeps_later_revisions(hot_key_store: Store) -> None:
    store = hot_key_store
    values = {rev: store.kv_at(b"hot", rev) for rev in range(41, 52)}
    job = store.compact(41)
    run_compaction_sync(job)
    assert job.deleted == 39
    assert list_records(store, b"hot", b"", rev=41) == [values[41]]
    assert {rev: store.kv_at(b"hot", rev) for rev in values} == values
    assert len(store.backend.range("key", b"", None)) == 11


@pytest.mark.interpreted_only
@async_test
async def test_hash_reflects_compaction_started_during_its_commit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The next compaction starts while the hash request is waiting for a commit."""
    store = Store(Backend(tmp_path / "kvorum.mdb", loop=asyncio.get_running_loop()))
    history = ExpectedHashModel()
    for value in (b"old", b"new", b"newer"):
        for i in range(7):
            store.put(b"%d" % i, value, NO_LEASE)
    history.collect_changes(store)
    await run_compaction(store.compact(9), sleep=0)
    store.hashes.clear()
    real_commit, jobs = store.backend.commit, []

    async def compact_then_commit() -> None:
        if not jobs:
            jobs.append(store.compact(11))
            await run_compaction(jobs[0], sleep=0)
        await real_commit()

    monkeypatch.setattr(store.backend, "commit", compact_then_commit)
    actual, _ = await store.hash_kv(12)
    assert jobs
    assert actual == (history.compute_hash(11, 12), 11, 12)
    store.backend.close()


@pytest.mark.parametrize("emptied", [False, True])
@async_test
async def test_hash_is_independent_of_compaction_progress(tmp_path: Path, emptied: bool) -> None:
    store = Store(Backend(tmp_path / "kvorum.mdb", loop=asyncio.get_running_loop()))
    for i in range(9):
        store.put(b"%d" % (i % 3), b"v", NO_LEASE)
    if emptied:
        txn = store.begin_write()
        delete_range(txn, b"\0", b"\0")
        txn.end()
    job = store.compact(6)
    hash_before, _ = await store.hash_kv()
    await run_compaction(job, sleep=0)
    assert job.deleted
    hash_after, _ = await store.hash_kv()
    assert hash_before == hash_after
    store.backend.close()
