"""Tests that the async client has the same API as the blocking client, and that losing a lock
cancels the ``async with`` block that holds it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from uuid import uuid4

import pytest
import uvloop

from harness.async_runner import poll_until
from harness.hide_nonportable_apis import PORTABLE_MODE
from harness.member_process import MemberProcess
from harness.polling import HANG_SECONDS, LONG_TTL
from kvorum import AsyncClient, AsyncTransaction, Get, LeaseLost, Put, WaitTimeout

pytestmark = pytest.mark.realtime

Scenario = Callable[[AsyncClient], Awaitable[None]]


@pytest.fixture(params=["asyncio"] if PORTABLE_MODE else ["asyncio", "uvloop"])
def run_scenario(
    request: pytest.FixtureRequest, server: MemberProcess
) -> Callable[[Scenario], None]:
    """A function that runs a scenario on asyncio or uvloop, with a client in its own namespace."""

    async def run_with_client(scenario: Scenario) -> None:
        async with AsyncClient(f"127.0.0.1:{server.client_port}") as db:
            async with asyncio.timeout(HANG_SECONDS):
                await scenario(db.namespace(f"{uuid4()}/"))
        leaked_tasks = asyncio.all_tasks() - {asyncio.current_task()}
        assert not leaked_tasks

    return lambda scenario: (uvloop.run if request.param == "uvloop" else asyncio.run)(
        run_with_client(scenario)
    )


def test_basic_key_and_watch_operations_work(run_scenario: Callable[[Scenario], None]) -> None:
    async def scenario(db: AsyncClient) -> None:
        async with db.watch(prefix="config/") as changes:
            await db.put("config/theme", "dark")
            change = await anext(changes)
            assert change.entry == await db.get("config/theme")
            with pytest.raises(TimeoutError):
                await changes.wait(0.01)
            await db.put("config/theme", "light")
            assert (await changes.wait(HANG_SECONDS)).revision == changes.revision
        assert await db.put_many((str(n), "") for n in range(200)) == 200
        assert len([entry async for entry in db.range()]) == 201 == await db.count()
        assert await db.delete(start="", end=None) == 201
        assert (await db.get("font", default="serif")).text == "serif"

    run_scenario(scenario)


def test_concurrent_transactions_lose_no_updates(run_scenario: Callable[[Scenario], None]) -> None:
    async def increment(tx: AsyncTransaction, key: str) -> None:
        tx.put(key, str(int((await tx.get(key, default="0")).text) + 1))

    async def scenario(db: AsyncClient) -> None:
        await asyncio.gather(*(db.transact(increment, f"k{n % 20}") for n in range(100)))
        assert {entry.text async for entry in db.range()} == {"5"}

    run_scenario(scenario)


def test_with_block_is_canceled_when_lock_is_lost(run_scenario: Callable[[Scenario], None]) -> None:
    async def scenario(db: AsyncClient) -> None:
        events: list[str] = []

        async def lose_lock() -> None:
            async with db.lock("l", on_lost=lambda: events.append("notified")) as lock:
                assert await db.commit(Put("a", ""), when=lock)
                try:
                    # This call is inside the `try`, because the client may notice that the lock is
                    # lost before the call returns.
                    await db.delete(lock.key)
                    await asyncio.sleep(20)
                except asyncio.CancelledError:
                    events.append("cancelled")
                    raise

        with pytest.raises(LeaseLost):
            await lose_lock()
        assert sorted(events) == ["cancelled", "notified"]
        async with db.lead("l", value="x", timeout=0) as lead:
            assert lead.held

    run_scenario(scenario)


def test_lock_object_can_be_shared_by_tasks(run_scenario: Callable[[Scenario], None]) -> None:
    async def scenario(db: AsyncClient) -> None:
        shared = db.lock("l")
        holders: list[int] = []

        async def contend_for_lock(worker_id: int) -> None:
            lock = await shared.acquire()
            try:
                holders.append(worker_id)
                assert await db.commit(Put("a", ""), when=lock)
                assert holders == [worker_id]
                holders.remove(worker_id)
            finally:
                await shared.release()

        await asyncio.gather(*map(contend_for_lock, range(5)))

    run_scenario(scenario)


def test_cancellation_works_around_and_inside_lock_block(
    run_scenario: Callable[[Scenario], None],
) -> None:
    async def scenario(db: AsyncClient) -> None:
        async def time_out_while_locked() -> None:
            async with asyncio.timeout(None) as timeout, db.lock("l"):
                timeout.reschedule(0)
                await asyncio.sleep(20)

        with pytest.raises(TimeoutError) as exc_info:
            await time_out_while_locked()
        assert not isinstance(exc_info.value, WaitTimeout)
        async with db.lock("l", timeout=0):
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0.01):
                    await asyncio.sleep(20)
            with pytest.raises(WaitTimeout):
                async with db.lock("l", timeout=0.05):
                    pass
        with pytest.raises(ExceptionGroup):
            await fail_task_while_locked(db)

    run_scenario(scenario)


async def fail_task_while_locked(db: AsyncClient) -> None:
    async def fail() -> None:
        raise KeyError("mine")

    async with db.lock("l", timeout=0), asyncio.TaskGroup() as group:
        group.create_task(fail())
        await asyncio.sleep(20)


def test_canceled_waiter_leaves_lock_queue(run_scenario: Callable[[Scenario], None]) -> None:
    async def scenario(db: AsyncClient) -> None:
        async with db.lock("l"), db.watch(prefix="l/") as queue:
            waiter = asyncio.create_task(db.lock("l", ttl=LONG_TTL).acquire())
            assert (await queue.wait(HANG_SECONDS)).entry is not None
            waiter.cancel()
            assert (await queue.wait(HANG_SECONDS)).entry is None
            with pytest.raises(asyncio.CancelledError):
                await waiter

    run_scenario(scenario)


def test_canceled_transactions_do_not_crash_server(
    run_scenario: Callable[[Scenario], None],
) -> None:
    """When a transaction's task is canceled, the client must not cancel the call on the server.
    Before 3.5.6, etcd crashes if a read-only transaction is canceled."""

    async def scenario(db: AsyncClient) -> None:
        await db.put_many((str(number), "x" * 1000) for number in range(500))
        for _ in range(100):
            read_task = asyncio.create_task(db.commit(Get(prefix="")))
            await db.get("1")
            read_task.cancel()
        await db.put("a", "")

    run_scenario(scenario)


def test_closing_watch_ends_iteration(run_scenario: Callable[[Scenario], None]) -> None:
    async def scenario(db: AsyncClient) -> None:
        changes = db.watch()

        async def collect_keys() -> list[str]:
            return [change.key async for change in changes]

        async with changes:
            reader = asyncio.create_task(collect_keys())
            written = await db.put("a", "")
            await poll_until(lambda: changes.revision >= written)
        assert await reader == ["a"]

    run_scenario(scenario)


def test_mirror_tracks_announced_key(run_scenario: Callable[[Scenario], None]) -> None:
    async def scenario(db: AsyncClient) -> None:
        async with db.mirror(prefix="service/") as services:
            async with db.announce("service/1", "here"):
                await services.wait()
                assert services["service/1"].text == "here"
            await services.wait()
            assert not services

    run_scenario(scenario)


def test_client_is_bound_to_one_event_loop(server: MemberProcess) -> None:
    db = AsyncClient(f"127.0.0.1:{server.client_port}")

    @asynccontextmanager
    async def after_first_request() -> AsyncIterator[None]:
        await db.get("a")
        yield

    async def use_client() -> None:
        async with after_first_request():
            pass

    asyncio.run(use_client())
    with pytest.raises(RuntimeError, match="belongs to the event loop"):
        asyncio.run(use_client())
