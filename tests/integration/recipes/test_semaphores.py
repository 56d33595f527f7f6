"""Tests for semaphores: the limit on concurrent holders, and fairness."""

from __future__ import annotations

import asyncio
import random
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack

import pytest

from harness.async_runner import async_test
from harness.member_process import MemberProcess
from harness.parallel_clients import run_clients_in_threads
from harness.polling import HANG_SECONDS, wait_for
from kvorum import AsyncClient, Client, Delete, WaitTimeout
from kvorum.recipes import AsyncSemaphore, Semaphore

pytestmark = pytest.mark.realtime

PERMITS = 3


def test_number_of_holders_equals_permits(store: MemberProcess, name: str) -> None:
    """The number of concurrent holders reaches the number of permits, but never exceeds it."""
    free = threading.Semaphore(PERMITS)
    holders_barrier = threading.Barrier(PERMITS, timeout=HANG_SECONDS)
    # Without this barrier, one worker could fall a round behind and wait forever for other holders.
    round_barrier = threading.Barrier(2 * PERMITS, timeout=HANG_SECONDS)

    def acquire_twice(db: Client, _: int) -> None:
        for _ in range(2):
            with Semaphore(db, name, PERMITS).take() as claim:
                assert claim.held
                assert free.acquire(blocking=False)
                holders_barrier.wait()
                free.release()
            round_barrier.wait()

    run_clients_in_threads(store.endpoint, acquire_twice, range(2 * PERMITS))


def test_permits_are_granted_in_fifo_order(store: MemberProcess, db: Client, name: str) -> None:
    semaphore = Semaphore(db, name, permits=2)
    order = []

    def acquire_and_record(number: int) -> None:
        with Client(store.endpoint) as own, Semaphore(own, name, permits=2).take():
            order.append(number)

    with ThreadPoolExecutor(2) as pool, semaphore.take():
        with semaphore.take():
            with pytest.raises(WaitTimeout), semaphore.take(timeout=0):
                raise AssertionError
            for number in range(2):
                pool.submit(acquire_and_record, number)
                wait_for(
                    lambda expected=3 + number: db.count(prefix=f"{name}/") == expected,
                    "queued waiter",
                )
            assert order == []
        wait_for(lambda: db.count(prefix=f"{name}/") == 1, "release by both waiters")
    assert order == [0, 1]


@async_test
async def test_async_semaphore_times_out_and_cleans_up(store: MemberProcess, name: str) -> None:
    async with AsyncClient(store.endpoint) as db:
        semaphore = AsyncSemaphore(db, name, permits=1)
        async with semaphore.take():
            with pytest.raises(WaitTimeout):
                async with semaphore.take(timeout=0.1):
                    raise AssertionError
        assert await db.count(prefix=f"{name}/") == 0


def test_semaphore_requires_at_least_one_permit(db: Client) -> None:
    with pytest.raises(ValueError, match="permits"):
        Semaphore(db, "a", permits=0)


@async_test
async def test_long_holder_and_leaving_waiters_block_nobody(
    store: MemberProcess, name: str, seed: int
) -> None:
    """There are so many clients that most of them only watch their predecessor."""
    rng, holders = random.Random(seed), list[int]()

    async def take(db: AsyncClient) -> None:
        async with AsyncSemaphore(db, name, PERMITS).take(ttl=600) as claim:
            holders.append(claim.token)
            assert len(holders) < PERMITS
            assert await db.commit(when=claim)
            holders.remove(claim.token)

    async with AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(AsyncClient(store.endpoint)) for _ in range(40)]
        semaphore = AsyncSemaphore(clients[0], name, PERMITS)
        async with semaphore.take():
            async with semaphore.take(), semaphore.take():
                tasks = [asyncio.create_task(take(db)) for db in clients]
                while await clients[0].count(prefix=f"{name}/") < PERMITS + len(tasks):
                    pass
                for _ in range(15):
                    tasks.pop(rng.randrange(len(tasks))).cancel()
            await asyncio.wait_for(asyncio.gather(*tasks), HANG_SECONDS)


def test_each_caller_applies_its_own_permits(db: Client, name: str) -> None:
    def take(permits: int) -> None:
        with Semaphore(db, name, permits).take(timeout=HANG_SECONDS):
            pass

    leases = [db.lease(ttl=600).acquire() for _ in range(12)]
    keys = [f"{name}/{lease.id:x}" for lease in leases]
    for key, lease in zip(keys, leases, strict=True):
        db.put(key, "", lease=lease)
    with ThreadPoolExecutor(1) as pool:
        waiter = pool.submit(take, 2)
        wait_for(lambda: db.count(prefix=f"{name}/") == 13, "the waiter")
        take(20)
        db.commit(*map(Delete, keys[:-1]))
        waiter.result()
