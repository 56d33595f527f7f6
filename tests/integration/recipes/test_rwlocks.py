"""Tests for read-write locks: mutual exclusion, fairness and lost locks."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from harness.async_runner import async_test
from harness.member_process import MemberProcess
from harness.parallel_clients import run_clients_in_tasks, run_clients_in_threads
from harness.polling import HANG_SECONDS, wait_for
from kvorum import AsyncClient, Client, Put, WaitTimeout
from kvorum.recipes import AsyncReadWriteLock, ReadWriteLock

pytestmark = pytest.mark.realtime

ROUNDS = 4


class MutualExclusionChecker:
    """A critical section that fails if a writer overlaps with any other holder."""

    def __init__(self) -> None:
        self._mutex = threading.Lock()
        self._holders: list[str] = []
        self.acquisitions = 0

    @contextmanager
    def track_holder(self, kind: str) -> Iterator[None]:
        with self._mutex:
            self._holders.append(kind)
            self.acquisitions += 1
            assert self._holders == ["write"] or "write" not in self._holders
        try:
            yield
        finally:
            with self._mutex:
                self._holders.remove(kind)


def test_writer_has_exclusive_access(store: MemberProcess, name: str) -> None:
    checker = MutualExclusionChecker()

    def lock_repeatedly(db: Client, kind: str) -> list[int]:
        lock = ReadWriteLock(db, name)
        tokens = []
        for _ in range(ROUNDS):
            with (
                (lock.write if kind == "write" else lock.read)() as claim,
                checker.track_holder(kind),
            ):
                assert claim.held
                tokens.append(claim.token)
        return tokens

    tokens = run_clients_in_threads(store.endpoint, lock_repeatedly, ["read", "write"] * 3)
    assert checker.acquisitions == ROUNDS * 6
    assert all(worker_tokens == sorted(worker_tokens) for worker_tokens in tokens)
    assert len({token for worker_tokens in tokens for token in worker_tokens}) == ROUNDS * 6


def test_writer_has_exclusive_access_async(store: MemberProcess, name: str) -> None:
    checker = MutualExclusionChecker()

    async def lock_repeatedly(db: AsyncClient, kind: str) -> None:
        lock = AsyncReadWriteLock(db, name)
        for _ in range(ROUNDS):
            async with (lock.write if kind == "write" else lock.read)():
                with checker.track_holder(kind):
                    await db.get("anything")

    run_clients_in_tasks(store.endpoint, lock_repeatedly, ["read", "write"] * 3)
    assert checker.acquisitions == ROUNDS * 6


def test_readers_share_lock(store: MemberProcess, name: str) -> None:
    barrier = threading.Barrier(4, timeout=HANG_SECONDS)

    def hold_read_lock(db: Client, _: int) -> int:
        with ReadWriteLock(db, name).read():
            return barrier.wait()

    assert sorted(run_clients_in_threads(store.endpoint, hold_read_lock, range(4))) == [0, 1, 2, 3]


def test_lock_is_granted_in_fifo_order(db: Client, name: str) -> None:
    """A new reader queues behind a waiting writer, even though it could share the lock with the
    reader that currently holds it."""
    lock = ReadWriteLock(db, name)
    order = []

    def acquire_and_record(kind: str) -> None:
        with (lock.write if kind == "write" else lock.read)():
            order.append(kind)

    with ThreadPoolExecutor(2) as pool:
        with lock.read():
            writer = pool.submit(acquire_and_record, "write")
            wait_for(lambda: db.count(prefix=f"{name}/write/") == 1, "queued writer")
            with pytest.raises(WaitTimeout), lock.read(timeout=0):
                raise AssertionError
            reader = pool.submit(acquire_and_record, "read")
            wait_for(lambda: db.count(prefix=f"{name}/read/") == 2, "queued reader")
            assert order == []
        writer.result()
        reader.result()
    assert order == ["write", "read"]
    assert db.count(prefix=f"{name}/") == 0


def test_lock_respects_keys_of_etcd_go_recipe(db: Client, name: str) -> None:
    """etcd's Go recipe uses timestamps in its key names."""
    lock = ReadWriteLock(db, name)
    db.put(f"{name}/read/1766224800000000000", "", ttl=600)
    with pytest.raises(WaitTimeout), lock.write(timeout=0):
        raise AssertionError
    with lock.read(timeout=0):
        db.put(f"{name}/write/1766224800000000001", "", ttl=600)
        with pytest.raises(WaitTimeout), lock.read(timeout=0):
            raise AssertionError


def test_timed_out_waiter_leaves_queue(db: Client, name: str) -> None:
    lock = ReadWriteLock(db, name)
    with lock.write():
        with pytest.raises(WaitTimeout), lock.write(timeout=0.2):
            raise AssertionError
        assert db.count(prefix=f"{name}/") == 1
    with lock.write(timeout=0):
        pass


def test_writer_that_lost_lock_is_fenced(db: Client, name: str) -> None:
    """Deleting the writer's key simulates the expiry of its lease."""
    with ReadWriteLock(db, name).write() as claim:
        assert db.commit(Put(f"{name}.data", "1", lease=claim.lease), when=claim.entry)
        db.delete(claim.entry.key)
        assert not db.commit(Put(f"{name}.data", "2"), when=claim.entry)
    assert db.get(f"{name}.data") is None


def test_waiter_requeues_after_its_key_is_deleted(db: Client, name: str) -> None:
    """The writer creates a new key, and still acquires the lock."""
    lock = ReadWriteLock(db, name)

    def acquire_write_lock() -> bool:
        with lock.write() as claim:
            return db.get(claim.entry.key) == claim.entry

    with ThreadPoolExecutor(1) as pool:
        with lock.read():
            writer = pool.submit(acquire_write_lock)
            wait_for(lambda: db.count(prefix=f"{name}/write/") == 1, "queued writer")
            db.delete(prefix=f"{name}/write/")
        assert writer.result()


@async_test
async def test_canceled_waiter_leaves_queue(store: MemberProcess, name: str) -> None:
    """The waiter's key is deleted, so that it cannot block others."""
    async with AsyncClient(store.endpoint) as db:
        lock = AsyncReadWriteLock(db, name)
        async with lock.write():
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0.3), lock.read():
                    raise AssertionError
            assert await db.count(prefix=f"{name}/") == 1
