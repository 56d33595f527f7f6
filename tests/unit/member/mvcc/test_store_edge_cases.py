"""Tests for edge cases of the MVCC store that the randomized model tests do not cover."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.async_runner import async_test
from harness.compaction_runner import run_compaction, run_compaction_sync
from harness.store_steps import (
    count_keys,
    delete_range,
    list_records,
)
from kvorum._common import errors, failpoint
from kvorum._common.types import LeaseID
from kvorum._member.backend import Backend, BackendError, ReadView
from kvorum._member.mvcc import hash
from kvorum._member.mvcc.hash import KeyValueHash
from kvorum._member.mvcc.kv_codec import encode_key_value, encode_tombstone
from kvorum._member.mvcc.offline_reader import hash_at_revision
from kvorum._member.mvcc.revision import encode_rev_key, encode_tombstone_key
from kvorum._member.mvcc.store import MAX_HASHES, Store

NO_LEASE = LeaseID(0)
SCHEDULED_COMPACT_KEY = b"scheduledCompactRev"
FINISHED_COMPACT_KEY = b"finishedCompactRev"


@pytest.fixture
def backend(tmp_path: Path) -> Iterator[Backend]:
    backend = Backend(tmp_path / "kvorum.mdb")
    yield backend
    backend.close()


@pytest.fixture
def store(backend: Backend) -> Store:
    return Store(backend)


def list_stored_revisions(store: Store) -> list[bytes]:
    return [rev for rev, _ in store.backend.scan("key")]


def test_transactions_cannot_nest_or_end_twice(store: Store) -> None:
    txn = store.begin_write()
    with pytest.raises(AssertionError, match="inside a transaction"):
        store.begin_write()
    txn.end()
    with pytest.raises(AssertionError, match="has ended"):
        txn.end()


def test_put_bypassing_open_transaction_is_detected(store: Store) -> None:
    txn = store.begin_write()
    store.put(b"a", b"", NO_LEASE)
    with pytest.raises(AssertionError):
        txn.end()
    store.backend.holds_commits = False  # so that it can be closed


def test_revision_missing_from_backend_raises_error(store: Store) -> None:
    store.put(b"a", b"", NO_LEASE)
    store.put(b"b", b"", NO_LEASE)
    store.backend.delete_revisions([encode_rev_key(2)])
    with pytest.raises(BackendError, match=r"00000000000000025f.* has no record"):
        store.get(b"a")
    with pytest.raises(BackendError, match=r"00000000000000025f.* has no record"):
        list_records(store, b"a", b"z")


class TestRestore:
    """Tests for restoring the store when a crash or an external tool has left unusual compaction
    markers or records in the database."""

    def restore_store(self, backend: Backend) -> Store:
        store = Store(backend)
        store.restore()
        return store

    def test_current_revision_can_come_from_compaction_marker(self, backend: Backend) -> None:
        backend.put("key", encode_rev_key(5), encode_key_value(b"a", 5, 5, 1, b"", 0))
        backend.put("meta", FINISHED_COMPACT_KEY, encode_rev_key(9))
        backend.put("meta", SCHEDULED_COMPACT_KEY, encode_rev_key(9))
        store = self.restore_store(backend)
        assert (store.rev, store.compact_rev, list(store.compactions)) == (9, 9, [])
        backend.put("meta", SCHEDULED_COMPACT_KEY, encode_rev_key(12))
        store = self.restore_store(backend)
        assert (store.rev, store.compact_rev) == (12, 12)
        assert [job.rev for job in store.compactions] == [12]

    def test_compaction_at_revision_0_is_not_resumed(self, backend: Backend) -> None:
        store = self.restore_store(backend)
        job = store.compact(0)
        assert store.compact_rev == 0
        with pytest.raises(errors.Compacted):
            store.compact(0)
        store = self.restore_store(backend)
        assert (store.compact_rev, list(store.compactions)) == (-1, [])
        job = store.compact(0)
        run_compaction_sync(job)
        store = self.restore_store(backend)
        assert (store.compact_rev, list(store.compactions)) == (0, [])

    def test_empty_record_from_bump_revision_is_accepted(self, backend: Backend) -> None:
        backend.put("key", encode_rev_key(5), encode_key_value(b"a", 5, 5, 1, b"v", 0))
        backend.put("key", encode_rev_key(1000), b"")
        backend.put("meta", SCHEDULED_COMPACT_KEY, encode_rev_key(1000))
        store = self.restore_store(backend)
        assert (store.rev, store.compact_rev) == (1000, 1000)
        run_compaction_sync(store.compactions[0])
        assert list_records(store, b"a", b"") == [encode_key_value(b"a", 5, 5, 1, b"v", 0)]
        assert store.put(b"a", b"", NO_LEASE) == 1001

    def test_key_starting_with_tombstone_gets_new_generation(self, backend: Backend) -> None:
        backend.put("key", encode_tombstone_key(2), encode_tombstone(b"a"))
        backend.put("key", encode_rev_key(3), encode_key_value(b"a", 3, 3, 1, b"", 0))
        backend.put("key", encode_rev_key(4), encode_key_value(b"a", 3, 4, 2, b"", 0))
        store = self.restore_store(backend)
        assert list_records(store, b"a", b"", rev=2) == []
        assert count_keys(store, b"a", b"") == 1
        store.put(b"a", b"", NO_LEASE)
        assert store.get(b"a") == encode_key_value(b"a", 3, 5, 3, b"", 0)

    def test_repeated_tombstone_is_ignored_and_compacted(self, backend: Backend) -> None:
        backend.put("key", encode_rev_key(2), encode_key_value(b"a", 2, 2, 1, b"", 0))
        backend.put("key", encode_tombstone_key(3), encode_tombstone(b"a"))
        backend.put("key", encode_tombstone_key(4), encode_tombstone(b"a"))
        backend.put("key", encode_rev_key(5), encode_key_value(b"b", 5, 5, 1, b"", 0))
        backend.put("key", encode_tombstone_key(6), encode_tombstone(b"b"))
        backend.put("key", encode_tombstone_key(7), encode_tombstone(b"b"))
        store = self.restore_store(backend)
        assert store.put(b"a", b"", NO_LEASE) == 8
        run_compaction_sync(store.compact(6))
        assert list_stored_revisions(store) == [
            encode_tombstone_key(6),
            encode_tombstone_key(7),
            encode_rev_key(8),
        ]
        run_compaction_sync(store.compact(8))
        assert list_stored_revisions(store) == [encode_rev_key(8)]

    def test_restore_abandons_and_reschedules_pending_compaction(self, backend: Backend) -> None:
        store = self.restore_store(backend)
        store.put(b"a", b"", NO_LEASE)
        store.put(b"a", b"", NO_LEASE)
        job, queue = store.compact(3), store.compactions
        store.restore()
        assert job.abandoned
        assert list(queue) == [job]
        assert [resumed.rev for resumed in store.compactions] == [3]
        run_compaction_sync(job)
        assert not job.done
        assert list_stored_revisions(store) == [encode_rev_key(2), encode_rev_key(3)]


class TestHashes:
    """Test which hashes are saved and which hash requests are rejected."""

    @async_test
    async def test_future_and_compacted_revisions_are_rejected(self, tmp_path: Path) -> None:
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

    @async_test
    async def test_current_hash_ignores_saved_hash_of_revision_0(self, tmp_path: Path) -> None:
        store = Store(Backend(tmp_path / "kvorum.mdb", loop=asyncio.get_running_loop()))
        store.put(b"a", b"", NO_LEASE)
        await run_compaction(store.compact(0), sleep=0)
        assert [value.rev for value in store.hashes] == [0]
        hashes = []
        for _ in range(2):
            store.put(b"a", b"", NO_LEASE)
            value, current = await store.hash_kv(0)
            assert value.rev == current == store.rev
            hashes.append(value.hash)
        assert len(set(hashes)) == 2
        store.backend.close()

    @async_test
    async def test_hash_is_the_same_if_previous_compaction_was_still_running(
        self, tmp_path: Path
    ) -> None:
        loop = asyncio.get_running_loop()
        fast, slow = (Store(Backend(tmp_path / name, loop=loop)) for name in ("fast", "slow"))
        for store in (fast, slow):
            for _ in range(9):
                store.put(b"a", b"", NO_LEASE)
        for rev in (4, 6):
            await run_compaction(fast.compact(rev), sleep=0)
        for job in (slow.compact(4), slow.compact(6)):
            await run_compaction(job, sleep=0)
        assert await slow.hash_kv(6) == await fast.hash_kv(6)
        for store in (fast, slow):
            store.backend.close()

    @pytest.mark.parametrize("compact_rev", [3, 4, 6])
    @async_test
    async def test_backup_from_before_compaction_has_hash_of_emptied_store(
        self, tmp_path: Path, compact_rev: int
    ) -> None:
        store = Store(Backend(tmp_path / "kvorum.mdb", loop=asyncio.get_running_loop()))
        for _ in range(2):
            store.put(b"a", b"1", NO_LEASE)
            store.put(b"a", b"2", NO_LEASE)
            txn = store.begin_write()
            delete_range(txn, b"a", b"")
            txn.end()
        await store.backend.commit()
        with store.backend.read_view() as backup:
            backup_hash = hash_at_revision(backup, store.rev, compact_rev)
        await run_compaction(store.compact(compact_rev), sleep=0)
        assert await store.hash_kv() == (backup_hash, store.rev)
        store.backend.close()

    @async_test
    async def test_only_latest_compaction_hashes_are_saved(self, tmp_path: Path) -> None:
        """The most recent hashes are saved because other members request them to compare with their
        own."""
        store = Store(Backend(tmp_path / "kvorum.mdb", loop=asyncio.get_running_loop()))
        compacted = range(2, 2 + MAX_HASHES + 3)
        for rev in compacted:
            store.put(b"a", b"", NO_LEASE)
            await run_compaction(store.compact(rev), sleep=0)
        assert [value.rev for value in store.hashes] == list(compacted)[-MAX_HASHES:]
        store.backend.close()

    @async_test
    async def test_hash_is_retried_when_view_is_invalidated(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """Simulate a resize of LMDB's memory map while a hash is being computed. The resize
        invalidates the read view."""
        lost_views: list[ReadView] = []
        real_hash_records = hash.hash_records

        def hash_with_lost_view(view: ReadView, spec: hash.HashRevisionScope) -> KeyValueHash:
            if len(lost_views) < 3:
                lost_views.append(view)
                getattr(view, "inner", view).force_close()  # `hash_kv` wraps its view
            return real_hash_records(view, spec)

        store = Store(Backend(tmp_path / "kvorum.mdb", loop=asyncio.get_running_loop()))
        for _ in range(9):
            store.put(b"a", b"", NO_LEASE)
        await run_compaction(store.compact(3), sleep=0)
        expected, _ = await store.hash_kv(0)
        store.hashes.clear()
        for module in ("store", "compaction"):
            monkeypatch.setattr(f"kvorum._member.mvcc.{module}.hash_records", hash_with_lost_view)
        value, _ = await store.hash_kv(0)
        assert (value, len(lost_views)) == (expected, 3)
        lost_views.clear()
        await run_compaction(store.compact(8), sleep=0)
        assert [(h.compact_rev, h.rev) for h in store.hashes] == [(3, 8)]
        assert len(lost_views) == 3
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


def test_compaction_hits_all_its_failpoints(tmp_path: Path) -> None:
    async def scenario() -> None:
        store = Store(Backend(tmp_path / "kvorum.mdb", loop=asyncio.get_running_loop()))
        for _ in range(3):
            store.put(b"a", b"", NO_LEASE)
        await run_compaction(store.compact(4), batch_limit=1, sleep=0)
        store.backend.close()

    try:
        for name in FAILPOINTS:
            failpoint.enable(name, "return")
        asyncio.run(scenario())
        counts = {name: failpoint.get_failpoint_status(name)[1] for name in FAILPOINTS}
    finally:
        failpoint.disable_all()
    assert all(counts.values()), counts
