"""What the store does in the cases that random histories do not reach, or do not show."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvorum.common import errors, failpoint
from kvorum.common.types import LeaseID
from kvorum.member.backend import Backend, BackendError, ReadView
from kvorum.member.mvcc import hash
from kvorum.member.mvcc.hash import KeyValueHash
from kvorum.member.mvcc.kv import encode, encode_tombstone
from kvorum.member.mvcc.revision import rev_key, tombstone_key
from kvorum.member.mvcc.store import MAX_HASHES, Store
from tests.harness.compacting import carried_out, carry_out
from tests.harness.loops import story

NO_LEASE = LeaseID(0)
SCHEDULED = b"scheduledCompactRev"
FINISHED = b"finishedCompactRev"


@pytest.fixture
def backend(tmp_path: Path) -> Iterator[Backend]:
    backend = Backend(tmp_path / "kvorum.mdb")
    yield backend
    backend.close()


@pytest.fixture
def store(backend: Backend) -> Store:
    return Store(backend)


def stored(store: Store) -> list[bytes]:
    return [rev for rev, _ in store.backend.scan("key")]


def test_one_transaction_at_a_time(store: Store) -> None:
    txn = store.write()
    with pytest.raises(AssertionError, match="inside a transaction"):
        store.write()
    txn.end()
    with pytest.raises(AssertionError, match="has ended"):
        txn.end()


def test_a_put_around_an_open_transaction_is_noticed(store: Store) -> None:
    txn = store.write()
    store.put(b"a", b"", NO_LEASE)
    with pytest.raises(AssertionError):
        txn.end()


def test_a_revision_that_is_missing_from_the_backend_is_an_error(store: Store) -> None:
    store.put(b"a", b"", NO_LEASE)
    store.put(b"b", b"", NO_LEASE)
    store.backend.delete_revisions([rev_key(2)])
    with pytest.raises(BackendError, match=r"00000000000000025f.* has no record"):
        store.range_kvs(b"a", b"")
    with pytest.raises(BackendError, match=r"00000000000000025f.* has no record"):
        store.range_kvs(b"a", b"z")


class TestRestore:
    """Marks and records as crashes and tools leave them."""

    def restored(self, backend: Backend) -> Store:
        store = Store(backend)
        store.restore()
        return store

    def test_the_newest_revision_may_be_a_mark(self, backend: Backend) -> None:
        backend.put("key", rev_key(5), encode(b"a", 5, 5, 1, b"", 0))
        backend.put("meta", FINISHED, rev_key(9))
        backend.put("meta", SCHEDULED, rev_key(9))
        store = self.restored(backend)
        assert (store.rev, store.compact_rev, list(store.compactions)) == (9, 9, [])
        backend.put("meta", SCHEDULED, rev_key(12))
        store = self.restored(backend)
        assert (store.rev, store.compact_rev) == (12, 12)
        assert [job.rev for job in store.compactions] == [12]

    def test_a_compaction_at_0_is_not_resumed(self, backend: Backend) -> None:
        store = self.restored(backend)
        job = store.compact(0)
        assert store.compact_rev == 0
        with pytest.raises(errors.Compacted):
            store.compact(0)
        store = self.restored(backend)
        assert (store.compact_rev, list(store.compactions)) == (-1, [])
        job = store.compact(0)
        carry_out(job)
        store = self.restored(backend)
        assert (store.compact_rev, list(store.compactions)) == (0, [])

    def test_a_bumped_snapshot_has_a_record_of_no_bytes(self, backend: Backend) -> None:
        backend.put("key", rev_key(5), encode(b"a", 5, 5, 1, b"v", 0))
        backend.put("key", rev_key(1000), b"")
        backend.put("meta", SCHEDULED, rev_key(1000))
        store = self.restored(backend)
        assert (store.rev, store.compact_rev) == (1000, 1000)
        carry_out(store.compactions[0])
        assert store.range_kvs(b"a", b"").kvs == [encode(b"a", 5, 5, 1, b"v", 0)]
        assert store.put(b"a", b"", NO_LEASE) == 1001

    def test_a_key_first_seen_deleted_begins_anew(self, backend: Backend) -> None:
        backend.put("key", tombstone_key(2), encode_tombstone(b"a"))
        backend.put("key", rev_key(3), encode(b"a", 3, 3, 1, b"", 0))
        backend.put("key", rev_key(4), encode(b"a", 3, 4, 2, b"", 0))
        store = self.restored(backend)
        assert store.range_kvs(b"a", b"", rev=2).kvs == []
        assert store.count(b"a", b"").count == 1
        store.put(b"a", b"", NO_LEASE)
        assert store.get(b"a") == encode(b"a", 3, 5, 3, b"", 0)

    def test_a_second_tombstone_in_a_row_is_ignored_and_compacted(self, backend: Backend) -> None:
        backend.put("key", rev_key(2), encode(b"a", 2, 2, 1, b"", 0))
        backend.put("key", tombstone_key(3), encode_tombstone(b"a"))
        backend.put("key", tombstone_key(4), encode_tombstone(b"a"))
        backend.put("key", rev_key(5), encode(b"b", 5, 5, 1, b"", 0))
        backend.put("key", tombstone_key(6), encode_tombstone(b"b"))
        backend.put("key", tombstone_key(7), encode_tombstone(b"b"))
        store = self.restored(backend)
        assert store.put(b"a", b"", NO_LEASE) == 8
        carry_out(store.compact(6))
        assert stored(store) == [tombstone_key(6), tombstone_key(7), rev_key(8)]
        carry_out(store.compact(8))
        assert stored(store) == [rev_key(8)]

    def test_the_work_of_before_is_dropped(self, backend: Backend) -> None:
        store = self.restored(backend)
        store.put(b"a", b"", NO_LEASE)
        store.put(b"a", b"", NO_LEASE)
        job, queue = store.compact(3), store.compactions
        store.restore()
        assert job.abandoned
        assert list(queue) == [job]
        assert [again.rev for again in store.compactions] == [3]
        carry_out(job)
        assert not job.done
        assert stored(store) == [rev_key(2), rev_key(3)]


class TestHashes:
    """Which hashes are remembered, and what is refused."""

    @story
    async def test_what_is_refused(self, tmp_path: Path) -> None:
        store = Store(Backend(tmp_path / "kvorum.mdb", loop=asyncio.get_running_loop()))
        for _ in range(5):
            store.put(b"a", b"", NO_LEASE)
        with pytest.raises(errors.FutureRev):
            await store.hash_kv(7)
        store.compact(4)
        with pytest.raises(errors.Compacted):
            await store.hash_kv(3)
        value, current = await store.hash_kv(4)
        assert (value.rev, value.compact_rev, current) == (4, 4, 6)
        store.backend.close()

    @story
    async def test_the_hash_of_now_is_not_that_of_a_compaction_at_0(self, tmp_path: Path) -> None:
        store = Store(Backend(tmp_path / "kvorum.mdb", loop=asyncio.get_running_loop()))
        store.put(b"a", b"", NO_LEASE)
        await carried_out(store.compact(0), sleep=0)
        assert [value.rev for value in store.hashes] == [0]
        found = []
        for _ in range(2):
            store.put(b"a", b"", NO_LEASE)
            value, current = await store.hash_kv(0)
            assert value.rev == current == store.rev
            found.append(value.hash)
        assert len(set(found)) == 2
        store.backend.close()

    @story
    async def test_a_compaction_after_an_unfinished_one_is_not_remembered(
        self, tmp_path: Path
    ) -> None:
        store = Store(Backend(tmp_path / "kvorum.mdb", loop=asyncio.get_running_loop()))
        for _ in range(9):
            store.put(b"a", b"", NO_LEASE)
        for job in (store.compact(4), store.compact(6)):
            await carried_out(job, sleep=0)
        assert [value.rev for value in store.hashes] == [4]
        await carried_out(store.compact(8), sleep=0)
        assert [value.rev for value in store.hashes] == [4, 8]
        store.backend.close()

    @story
    async def test_those_of_the_last_compactions_are_remembered(self, tmp_path: Path) -> None:
        """The others ask for the newest ones, to compare them."""
        store = Store(Backend(tmp_path / "kvorum.mdb", loop=asyncio.get_running_loop()))
        compacted = range(2, 2 + MAX_HASHES + 3)
        for rev in compacted:
            store.put(b"a", b"", NO_LEASE)
            await carried_out(store.compact(rev), sleep=0)
        assert [value.rev for value in store.hashes] == list(compacted)[-MAX_HASHES:]
        store.backend.close()

    @story
    async def test_a_view_that_is_lost_is_replaced(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """The file has to grow while a hash is computed."""
        lost: list[ReadView] = []
        real = hash.hash_records

        def losing(view: ReadView, spec: hash.HashSpec) -> KeyValueHash:
            if len(lost) < 3:
                lost.append(view)
                view.lose()
            return real(view, spec)

        store = Store(Backend(tmp_path / "kvorum.mdb", loop=asyncio.get_running_loop()))
        for _ in range(9):
            store.put(b"a", b"", NO_LEASE)
        await carried_out(store.compact(3), sleep=0)
        expected, _ = await store.hash_kv(0)
        store.hashes.clear()
        for module in ("store", "compaction"):
            monkeypatch.setattr(f"kvorum.member.mvcc.{module}.hash_records", losing)
        value, _ = await store.hash_kv(0)
        assert (value, len(lost)) == (expected, 3)
        lost.clear()
        await carried_out(store.compact(8), sleep=0)
        assert [(h.compact_rev, h.rev) for h in store.hashes] == [(3, 8)]
        assert len(lost) == 3
        store.backend.close()


FAILPOINTS = [
    "compactBeforeCommitScheduledCompact",
    "compactAfterCommitScheduledCompact",
    "compactAfterAcquiredBatchTxLock",
    "compactBeforeCommitBatch",
    "compactAfterCommitBatch",
    "compactBeforeSetFinishedCompact",
    "compactAfterSetFinishedCompact",
]


def test_every_failpoint_of_a_compaction_is_passed(tmp_path: Path) -> None:
    async def scenario() -> None:
        store = Store(Backend(tmp_path / "kvorum.mdb", loop=asyncio.get_running_loop()))
        for _ in range(3):
            store.put(b"a", b"", NO_LEASE)
        await carried_out(store.compact(4), batch_limit=1, sleep=0)
        store.backend.close()

    try:
        for name in FAILPOINTS:
            failpoint.enable(name, "return")
        asyncio.run(scenario())
        counts = {name: failpoint.status(name)[1] for name in FAILPOINTS}
    finally:
        failpoint.disable_all()
    assert all(counts.values()), counts
