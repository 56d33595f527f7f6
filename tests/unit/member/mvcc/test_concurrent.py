"""Compactions, hashes and writes at the same time, in slices of a few keys."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterator
from pathlib import Path

import google_crc32c
import pytest

from kvorum.common import errors
from kvorum.common.types import LeaseID
from kvorum.member.backend import Backend, derived
from kvorum.member.mvcc import index, store
from kvorum.member.mvcc.revision import before, is_tombstone, main_of
from kvorum.member.mvcc.store import Store
from tests.harness.compacting import carried_out, carry_out
from tests.harness.loops import story

NO_LEASE = LeaseID(0)


@pytest.fixture(params=[1, 3])
def small_slices(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store, "PAGE", request.param)
    monkeypatch.setattr(index, "PAGE", request.param)
    monkeypatch.setattr(derived, "CHUNK", request.param)
    monkeypatch.setattr(derived, "PIECE", request.param)


class Log:
    """Every record ever written, from which any hash follows."""

    def __init__(self) -> None:
        self.records: list[tuple[bytes, bytes, bytes]] = []

    def take(self, store: Store) -> None:
        self.records += [(rev, key, record) for rev, key, record, _ in store.changes]
        store.changes.clear()

    def newest(self, at: int) -> dict[bytes, bytes]:
        """Each key's last revision at or before `at`."""
        return {key: rev for rev, key, _ in self.records if rev < before(at + 1)}

    def hash(self, compact_rev: int, rev: int) -> int:
        kept = {r for r in self.newest(rev).values() if not is_tombstone(r)}
        assert kept, "an empty keep set has rules of its own"
        crc = google_crc32c.value(b"key")
        for r, _, record in self.records:
            old = main_of(r) <= compact_rev
            if r < before(rev + 1) and (r in kept or not old):
                crc = google_crc32c.extend(crc, r + record)
        return int(crc)


class Member:
    """A store with a writer, a compactor and several who ask for hashes."""

    def __init__(self, path: Path, rng: random.Random) -> None:
        self.rng = rng
        self.log = Log()
        backend = Backend(path / "kvorum.mdb", loop=asyncio.get_running_loop(), batch_interval=0)
        self.store = Store(backend)
        self.store.put(b"stays", b"", NO_LEASE)
        self.keys = [b"%02d" % i for i in range(30)]
        self.writing = True
        self.checked = 0
        self.progress = asyncio.Event()

    def some_writes(self) -> None:
        store, rng = self.store, self.rng
        for _ in range(rng.randint(1, 8)):
            key = rng.choice(self.keys)
            if rng.random() < 0.7:
                store.put(key, b"%d" % rng.randint(0, 99), NO_LEASE)
            else:
                txn = store.write()
                txn.delete_range(key, rng.choice([b"", key + b"\x00", b"3"]))
                txn.end()
        self.log.take(store)

    async def write(self) -> None:
        """In the middle of whatever the others do, which they do forty times and more."""
        for _ in range(40):
            for _ in range(5):
                self.some_writes()
                await asyncio.sleep(0)
            self.progress.clear()
            await self.progress.wait()
        self.writing = False

    async def compact(self) -> None:
        """Schedule up to three at a time, and run them in order."""
        store, rng = self.store, self.rng
        while self.writing:
            jobs = []
            for _ in range(rng.randint(1, 3)):
                low = max(store.compact_rev + 1, 2)
                if low <= store.rev:
                    jobs.append((store.compact_rev, store.compact(rng.randint(low, store.rev))))
            for previous, job in jobs:
                await carried_out(job, batch_limit=rng.choice([1, 10, 1000]), sleep=0)
                store.compactions.popleft()
                self.check_compaction(previous, job.rev)
                self.progress.set()
            await asyncio.sleep(0)

    def check_compaction(self, previous: int, rev: int) -> None:
        for value in self.store.hashes:
            if value.rev == rev:
                assert value == (self.log.hash(previous, rev), previous, rev)
                self.checked += 1

    async def ask_for_hashes(self) -> None:
        store, rng = self.store, self.rng
        while self.writing:
            rev = rng.choice([0, store.rev, rng.randint(max(store.compact_rev, 2), store.rev)])
            try:
                value, current = await store.hash_kv(rev)
            except errors.Compacted:
                assert 0 < rev < store.compact_rev
                continue
            assert value.hash == self.log.hash(value.compact_rev, value.rev)
            assert current >= value.rev >= value.compact_rev
            self.checked += 1
            self.progress.set()


@pytest.mark.slow
@pytest.mark.usefixtures("small_slices")
@pytest.mark.parametrize("seed", range(2))
@story
async def test_hashes_are_right_while_writes_and_compactions_go_on(
    tmp_path: Path, seed: int
) -> None:
    member = Member(tmp_path, random.Random(seed))
    tasks = [member.write(), member.compact(), *(member.ask_for_hashes() for _ in range(3))]
    await asyncio.gather(*tasks)
    assert member.checked > 10
    check_what_is_left(member)
    member.store.backend.close()


def check_what_is_left(member: Member) -> None:
    """The file has what must be kept and what is newer, and nothing else; the index likewise."""
    store, log = member.store, member.log
    at = store.compact_rev
    newest = set(log.newest(at).values())
    expected = [
        (rev, record)
        for rev, _, record in log.records
        if rev >= before(at + 1)
        or (rev in newest and (not is_tombstone(rev) or main_of(rev) == at))
    ]
    assert list(store.backend.scan("key")) == expected
    live = {key: rev for key, rev in log.newest(store.rev).items() if not is_tombstone(rev)}
    assert store.index.range(b"\x00", b"\x00") == [rev for _, rev in sorted(live.items())]


@pytest.fixture
def many_revisions(tmp_path: Path) -> Iterator[Store]:
    store = Store(Backend(tmp_path / "kvorum.mdb"))
    for i in range(50):
        store.put(b"hot", b"%d" % i, NO_LEASE)
    yield store
    store.backend.close()


def test_a_key_with_many_revisions(many_revisions: Store) -> None:
    store = many_revisions
    values = {rev: store.kv_at(b"hot", rev) for rev in range(41, 52)}
    job = store.compact(41)
    carry_out(job)
    assert job.deleted == 39
    assert store.range_kvs(b"hot", b"", rev=41).kvs == [values[41]]
    assert {rev: store.kv_at(b"hot", rev) for rev in values} == values
    assert len(store.backend.range("key", b"", None)) == 11


@pytest.mark.interpreted_only
@story
async def test_a_hash_of_before_a_compaction(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The next compaction begins while the hash waits for its commit."""
    store = Store(Backend(tmp_path / "kvorum.mdb", loop=asyncio.get_running_loop()))
    log = Log()
    for value in (b"old", b"new", b"newer"):
        for i in range(7):
            store.put(b"%d" % i, value, NO_LEASE)
    log.take(store)
    await carried_out(store.compact(9), sleep=0)
    store.hashes.clear()
    real, jobs = store.backend.commit, []

    async def compact_first() -> None:
        if not jobs:
            jobs.append(store.compact(11))
            await carried_out(jobs[0], sleep=0)
        await real()

    monkeypatch.setattr(store.backend, "commit", compact_first)
    found, _ = await store.hash_kv(12)
    assert jobs
    assert found == (log.hash(11, 12), 11, 12)
    store.backend.close()


@pytest.mark.parametrize("emptied", [False, True])
@story
async def test_a_hash_does_not_tell_how_far_a_compaction_is(tmp_path: Path, emptied: bool) -> None:
    store = Store(Backend(tmp_path / "kvorum.mdb", loop=asyncio.get_running_loop()))
    for i in range(9):
        store.put(b"%d" % (i % 3), b"v", NO_LEASE)
    if emptied:
        txn = store.write()
        txn.delete_range(b"\0", b"\0")
        txn.end()
    job = store.compact(6)
    before_it, _ = await store.hash_kv()
    await carried_out(job, sleep=0)
    assert job.deleted
    after_it, _ = await store.hash_kv()
    assert before_it == after_it
    store.backend.close()
