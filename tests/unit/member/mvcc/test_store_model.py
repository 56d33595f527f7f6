"""Compare the store with a naive model, over random histories with compactions and restarts.

The model keeps generations and records in simple containers. It compacts in a single step with
etcd's algorithm: it uses the index to find the revisions to keep, then scans every record up to the
compaction revision.
"""

from __future__ import annotations

import asyncio
import random
from dataclasses import dataclass, field
from pathlib import Path

import google_crc32c
import pytest

from harness.async_runner import async_test
from harness.compaction_runner import run_compaction
from harness.lessor_helpers import list_lease_keys
from harness.random_seeds import parametrize_seeds
from harness.store_steps import (
    count_keys,
    delete_range,
    list_records,
)
from kvorum._common import errors
from kvorum._common.types import LeaseID, Revision
from kvorum._member.backend import Backend
from kvorum._member.mvcc.compaction import Compaction
from kvorum._member.mvcc.store import Store
from kvorum._wire.pb import mvccpb

Rev = tuple[int, int]
STEP_COUNT = 70
KEYS = [b"a", b"b", b"ba", b"c", b"d\x00", b"e" * 40]
RANGES = [
    (b"a", b""),
    (b"zz", b""),
    (b"a", b"c"),
    (b"b", b"\x00"),
    (b"\x00", b"\x00"),
    (b"c", b"b"),
    (b"ba", b"ba"),
]


@dataclass
class ModelKeyValue:
    """The fields of a record. A tombstone has only the key."""

    key: bytes
    create: int = 0
    mod: int = 0
    version: int = 0
    value: bytes = b""
    lease: int = 0

    def encode_record(self) -> bytes:
        return mvccpb.KeyValue(
            key=self.key,
            create_revision=self.create,
            mod_revision=self.mod,
            version=self.version,
            value=self.value,
            lease=self.lease,
        ).SerializeToString()


@dataclass
class ReferenceStoreModel:
    rev: int = 1
    compact_rev: int = -1
    records: dict[Rev, ModelKeyValue] = field(default_factory=dict)
    index: dict[bytes, list[list[Rev]]] = field(default_factory=dict)
    leased: dict[bytes, int] = field(default_factory=dict)

    def is_tombstone(self, rev: Rev) -> bool:
        return self.records[rev].mod == 0

    def get_at_revision(self, key: bytes, at_rev: int) -> ModelKeyValue | None:
        revs = sorted(
            rev for generation in self.index.get(key, []) for rev in generation if rev[0] <= at_rev
        )
        if not revs or self.is_tombstone(revs[-1]):
            return None
        return self.records[revs[-1]]

    def keys_in_range(self, key: bytes, end: bytes) -> list[bytes]:
        if not end:
            return [key] if key in self.index else []
        return sorted(k for k in self.index if k >= key and (end == b"\x00" or k < end))

    def range(self, key: bytes, end: bytes, at_rev: int) -> list[ModelKeyValue]:
        pairs = [
            self.get_at_revision(user_key, at_rev) for user_key in self.keys_in_range(key, end)
        ]
        return [pair for pair in pairs if pair is not None]

    def put(self, rev: Rev, key: bytes, value: bytes, lease: int) -> None:
        before = self.get_at_revision(key, rev[0])
        create, version = (before.create, before.version + 1) if before else (rev[0], 1)
        self.records[rev] = ModelKeyValue(key, create, rev[0], version, value, lease)
        self.index.setdefault(key, [[]])[-1].append(rev)
        self.leased.pop(key, None)
        if lease:
            self.leased[key] = lease

    def delete(self, rev: Rev, key: bytes) -> None:
        self.records[rev] = ModelKeyValue(key)
        self.index[key][-1].append(rev)
        self.index[key].append([])
        self.leased.pop(key, None)

    def find_compaction_point(self, key: bytes, at_rev: int) -> tuple[int, int]:
        """Locate the revision of `key` that a compaction at `at_rev` would retain. Return the
        number of its generation and its position within that generation."""
        generations = self.index[key]
        generation = 0
        while generation < len(generations) - 1 and generations[generation][-1][0] < at_rev:
            generation += 1
        return generation, sum(1 for rev in generations[generation] if rev[0] <= at_rev) - 1

    def compute_keep_set(self, at_rev: int) -> set[Rev]:
        retained = set()
        for key, generations in self.index.items():
            generation, position = self.find_compaction_point(key, at_rev)
            if position >= 0 and not self.is_tombstone(generations[generation][position]):
                retained.add(generations[generation][position])
        return retained

    def compact(self, at_rev: int) -> tuple[int, int, int]:
        """Compact the model at `at_rev`. Return the (hash, previous compact revision, revision)
        tuple that the store is expected to save."""
        available = set()
        for key in list(self.index):
            generation, position = self.find_compaction_point(key, at_rev)
            generations = self.index[key] = self.index[key][generation:]
            if position >= 0:
                available.add(generations[0][position])
                generations[0] = generations[0][position:]
            if generations == [[]]:
                del self.index[key]
        value = self.compute_hash(self.compact_rev, at_rev, available)
        for rev in [rev for rev in self.records if rev[0] <= at_rev and rev not in available]:
            del self.records[rev]
        previous, self.compact_rev = self.compact_rev, at_rev
        return value, previous, at_rev

    def compute_hash(self, compact_rev: int, rev: int, keep: set[Rev]) -> int:
        crc = google_crc32c.value(b"key")
        for r in sorted(self.records):
            old = r[0] <= compact_rev
            if r[0] > rev or (old and keep and r not in keep):
                continue
            if r[0] == compact_rev and self.is_tombstone(r):
                continue
            key = b"%b_%b" % (r[0].to_bytes(8, "big"), r[1].to_bytes(8, "big"))
            key += b"t" if self.is_tombstone(r) else b""
            crc = google_crc32c.extend(crc, key + self.records[r].encode_record())
        return int(crc)


class StoreModelChecker:
    """Applies the same operations to the store and to the model, and compares them."""

    def __init__(self, path: Path, rng: random.Random) -> None:
        self.path = path / "kvorum.mdb"
        self.rng = rng
        self.naive = ReferenceStoreModel()
        self.pending_compactions: list[tuple[Compaction, tuple[int, int, int]]] = []
        self.expected_hashes: list[tuple[int, int, int]] = []
        self.open_store()

    def open_store(self) -> None:
        backend = Backend(self.path, loop=asyncio.get_running_loop())
        self.store = Store(backend)
        self.store.restore()

    # Operations

    def apply_random_txn(self) -> None:
        """Run a transaction with up to three changes, no two of which affect the same key. Before
        each change, check that the earlier changes are visible to reads."""
        naive, rng = self.naive, self.rng
        txn = self.store.begin_write()
        changed: set[bytes] = set()
        sub = 0
        for _ in range(rng.randint(1, 3)):
            self.compare_ranges(naive.rev, naive.rev)  # the changes so far are invisible
            key, end = rng.choice([*((key, b"") for key in KEYS), *RANGES])
            targets = set(naive.keys_in_range(key, end) if end else [key])
            if targets & changed:
                continue
            changed |= targets
            main = naive.rev + 1
            if rng.random() < 0.6 and not end:
                value = rng.choice([b"", b"v", b"x" * rng.randint(1, 3000)])
                lease = rng.choice([0, 0, 7, -1, 2**62])
                naive.put((main, sub), key, value, lease)
                assert txn.put(key, value, LeaseID(lease)) == main
                sub += 1
            else:
                deleted_keys = [pair.key for pair in naive.range(key, end, main)]
                for user_key in deleted_keys:
                    naive.delete((main, sub), user_key)
                    sub += 1
                assert delete_range(txn, key, end) == len(deleted_keys)
            assert (self.store.rev, txn.rev) == (naive.rev, naive.rev + bool(sub))
        naive.rev += bool(sub)
        assert txn.end() == naive.rev
        assert len(self.store.changes) == sub

    def put(self) -> None:
        key, lease = self.rng.choice(KEYS), self.rng.choice([0, 0, 5])
        self.naive.rev += 1
        self.naive.put((self.naive.rev, 0), key, b"put", lease)
        assert self.store.put(key, b"put", LeaseID(lease)) == self.naive.rev

    def compact(self) -> None:
        naive = self.naive
        rev = self.rng.randint(max(naive.compact_rev, 1), naive.rev + 1)
        if rev <= naive.compact_rev:
            with pytest.raises(errors.Compacted):
                self.store.compact(rev)
        elif rev > naive.rev:
            with pytest.raises(errors.FutureRev):
                self.store.compact(rev)
        else:
            self.pending_compactions.append((self.store.compact(rev), naive.compact(rev)))

    async def finish_compactions(self, *, stop_early: bool = False) -> None:
        """Run the scheduled compactions, or interrupt the first one if `stop_early` is set."""
        while self.pending_compactions:
            job, result = self.pending_compactions[0]
            limit = self.rng.choice([1, 3, 1000])
            if stop_early:
                await self.interrupt_compaction(job, limit)
                return
            await run_compaction(job, batch_limit=limit, sleep=0, always_hash=True)
            assert job.done
            del self.pending_compactions[0]
            self.store.compactions.popleft()
            if result[2]:
                self.expected_hashes = [*self.expected_hashes, result][-10:]
                assert [(h.hash, h.compact_rev, h.rev) for h in self.store.hashes] == (
                    self.expected_hashes
                )

    async def interrupt_compaction(self, job: Compaction, limit: int) -> None:
        """Start a compaction and abandon it after a random number of steps, to simulate a crash."""
        steps = self.rng.randint(0, 4)
        await job.find_superseded()
        await self.store.backend.commit()
        while steps and not job.delete_batch(limit):
            steps -= 1

    async def restart(self) -> None:
        if self.rng.random() < 0.5:
            await self.finish_compactions(stop_early=True)
        hashes = self.store.hashes
        done = {job.rev for job, _ in self.pending_compactions if job.done}
        self.store.backend.close()
        self.open_store()
        self.store.hashes = hashes  # hashes are not persisted, so copy them to the reopened store
        last = self.pending_compactions[-1][0].rev if self.pending_compactions else 0
        self.pending_compactions = [(job, (0, 0, 0)) for job in self.store.compactions]
        assert [job.rev for job, _ in self.pending_compactions] == [last] * (
            bool(last) and last not in done
        )

    # Comparisons

    def compare_ranges(self, at_rev: int, current: int) -> None:
        """Compare full, limited, and count-only reads of every range at one revision."""
        assert self.store.rev == current
        rev = at_rev if at_rev < current else self.rng.choice([0, -1, at_rev])
        for key, end in RANGES:
            expected = self.naive.range(key, end, at_rev)
            limit = self.rng.randint(0, 3)
            records = list_records(self.store, key, end, limit=limit, rev=rev)
            limited = expected[:limit] if limit else expected
            assert records == [pair.encode_record() for pair in limited], (key, end, at_rev)
            assert count_keys(self.store, key, end, rev) == len(expected)

    async def compare_state(self) -> None:
        naive, store = self.naive, self.store
        assert (store.rev, store.compact_rev) == (naive.rev, naive.compact_rev)
        assert len(store.index) == len(naive.range(b"\x00", b"\x00", naive.rev))
        for lease in (5, 7, -1, 2**62):
            expected_keys = sorted(key for key in naive.leased if naive.leased[key] == lease)
            assert list_lease_keys(self.store, lease) == expected_keys
        oldest = max(naive.compact_rev, 1)
        for at_rev in {oldest, naive.rev, self.rng.randint(oldest, naive.rev)}:
            self.compare_ranges(at_rev, naive.rev)
        if naive.compact_rev > 1:
            with pytest.raises(errors.Compacted):
                store.get(b"a", naive.compact_rev - 1)
        with pytest.raises(errors.FutureRev):
            count_keys(store, b"a", b"", naive.rev + 1)

    async def compare_hashes(self) -> None:
        naive, saved_hashes = self.naive, self.store.hashes
        self.store.hashes = []
        for rev in {max(naive.compact_rev, 1), naive.rev, 0}:
            at_rev = rev or naive.rev
            keep = naive.compute_keep_set(at_rev)
            if not keep and self.pending_compactions:
                # Skip this hash. As in etcd, it depends on how far the compaction has progressed.
                continue
            value, current = await self.store.hash_kv(rev)
            expected = naive.compute_hash(naive.compact_rev, at_rev, keep)
            assert value == (expected, naive.compact_rev, at_rev)
            assert current == naive.rev
        self.store.hashes = saved_hashes

    def compare_backend_records(self) -> None:
        """Check that the backend holds exactly the model's records once all compactions have
        finished."""
        if not self.pending_compactions:
            stored = list(self.store.backend.scan("key"))
            assert [v for _, v in stored] == [
                self.naive.records[rev].encode_record() for rev in sorted(self.naive.records)
            ]


def check_changes(checker: StoreModelChecker, before: dict[bytes, ModelKeyValue]) -> None:
    """Check that the changes reported to watchers match the model."""
    naive = checker.naive
    for rev_key, key, record, previous in checker.store.changes:
        rev = (int.from_bytes(rev_key[:8], "big"), int.from_bytes(rev_key[9:17], "big"))
        assert record == naive.records[rev].encode_record()
        assert naive.records[rev].key == key
        old = before.get(key)
        assert (previous is None) == (old is None)
        if previous is not None and old is not None:
            assert int.from_bytes(previous[:8], "big") == old.mod
            assert checker.store.kv_by_rev(previous) == old.encode_record()
        before.pop(key, None)
        if not naive.is_tombstone(rev):
            before[key] = naive.records[rev]
    checker.store.changes.clear()


@parametrize_seeds(10)
@async_test
async def test_store_matches_model_on_random_histories(
    tmp_path: Path, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    if seed % 2:  # large databases are compacted differently
        monkeypatch.setattr("kvorum._member.mvcc.compaction.LARGE_DATABASE_BYTES", 0)
    rng = random.Random(seed)
    checker = StoreModelChecker(tmp_path, rng)
    for _ in range(STEP_COUNT):
        live = {p.key: p for p in checker.naive.range(b"\x00", b"\x00", checker.naive.rev)}
        roll = rng.random()
        if roll < 0.45:
            checker.apply_random_txn()
        elif roll < 0.8:
            checker.put()
        elif roll < 0.9:
            checker.compact()
        elif roll < 0.95:
            await checker.finish_compactions()
            checker.compare_backend_records()
        else:
            await checker.restart()
        check_changes(checker, live)
        if rng.random() < 0.2:
            await checker.store.backend.commit()
        if rng.random() < 0.1:
            await checker.store.index_manager.flush()
        await checker.compare_state()
        if rng.random() < 0.2:
            await checker.compare_hashes()
    await checker.finish_compactions()
    checker.compare_backend_records()
    await checker.compare_hashes()
    checker.store.backend.close()


def test_noop_transaction_does_not_increase_revision(tmp_path: Path) -> None:
    store = Store(Backend(tmp_path / "kvorum.mdb"))
    txn = store.begin_write()
    assert delete_range(txn, b"a", b"\x00") == 0
    assert store.rev == 1
    assert txn.end() == Revision(1)
    assert (store.rev, store.changes) == (1, [])
    store.backend.close()
