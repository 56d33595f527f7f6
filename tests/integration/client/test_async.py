"""The async form: the same names, and bodies that are cancelled when what they need is lost."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from uuid import uuid4

import pytest
import uvloop

from kvorum import AsyncClient, AsyncTransaction, Busy, Get, Lost, Put
from tests.harness.loops import until
from tests.harness.member import Member
from tests.harness.portable import PORTABLE

Story = Callable[[AsyncClient], Awaitable[None]]


@pytest.fixture(params=["asyncio"] if PORTABLE else ["asyncio", "uvloop"])
def run(request: pytest.FixtureRequest, server: Member) -> Callable[[Story], None]:
    """Runs a story on either loop, with a client that has keys of its own."""

    async def told(story: Story) -> None:
        async with AsyncClient(f"127.0.0.1:{server.client_port}") as db:
            async with asyncio.timeout(30):
                await story(db.namespace(f"{uuid4()}/"))
        left = asyncio.all_tasks() - {asyncio.current_task()}
        assert not left

    return lambda story: (uvloop.run if request.param == "uvloop" else asyncio.run)(told(story))


def test_the_first_look(run: Callable[[Story], None]) -> None:
    async def story(db: AsyncClient) -> None:
        async with db.watch(prefix="config/") as changes:
            await db.put("config/theme", "dark")
            change = await anext(changes)
            assert change.entry == await db.get("config/theme")
            with pytest.raises(TimeoutError):
                await changes.wait(0.01)
            await db.put("config/theme", "light")
            assert (await changes.wait(5)).revision == changes.revision
        assert await db.put_many((str(n), "") for n in range(200)) == 200
        assert len([entry async for entry in db.range()]) == 201 == await db.count()
        assert await db.delete(start="", end=None) == 201
        assert (await db.get("font", default="serif")).text == "serif"

    run(story)


def test_a_hundred_transactions_at_once_lose_nothing(run: Callable[[Story], None]) -> None:
    async def add(tx: AsyncTransaction, key: str) -> None:
        tx.put(key, str(int((await tx.get(key, default="0")).text) + 1))

    async def story(db: AsyncClient) -> None:
        await asyncio.gather(*(db.transact(add, f"k{n % 20}") for n in range(100)))
        assert {entry.text async for entry in db.range()} == {"5"}

    run(story)


def test_the_body_of_a_lost_lock_is_cancelled(run: Callable[[Story], None]) -> None:
    async def story(db: AsyncClient) -> None:
        reached: list[str] = []

        async def work() -> None:
            async with db.lock("l", on_lost=lambda: reached.append("told")) as lock:
                assert await db.commit(Put("a", ""), when=lock)
                try:
                    await db.delete(lock.key)  # the loss may be known before the answer is here
                    await asyncio.sleep(20)
                except asyncio.CancelledError:
                    reached.append("cancelled")
                    raise

        with pytest.raises(Lost):
            await work()
        assert sorted(reached) == ["cancelled", "told"]
        async with db.lead("l", value="x", timeout=1) as lead:
            assert lead.held

    run(story)


def test_a_lock_is_an_object(run: Callable[[Story], None]) -> None:
    async def story(db: AsyncClient) -> None:
        shared = db.lock("l")
        inside: list[int] = []

        async def work(number: int) -> None:
            lock = await shared.acquire()
            try:
                inside.append(number)
                assert await db.commit(Put("a", ""), when=lock)
                assert inside == [number]
                with pytest.raises(RuntimeError, match="itself"):
                    await shared.acquire()
                inside.remove(number)
            finally:
                await shared.release()

        await asyncio.gather(*map(work, range(5)))
        async with shared:
            with pytest.raises(RuntimeError, match="itself"):
                await db.lock("l").acquire()

    run(story)


def test_cancelling_works_around_and_inside_a_body(run: Callable[[Story], None]) -> None:
    async def story(db: AsyncClient) -> None:
        with pytest.raises(TimeoutError) as told:
            async with asyncio.timeout(0.05), db.lock("l"):
                await asyncio.sleep(20)
        assert not isinstance(told.value, Busy)
        async with db.lock("l", timeout=1):
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0.01):
                    await asyncio.sleep(20)
            with pytest.raises(Busy):
                async with db.lock("l", timeout=0.05):
                    pass
        with pytest.raises(ExceptionGroup):
            await failing_beside(db)

    run(story)


async def failing_beside(db: AsyncClient) -> None:
    async def fail() -> None:
        raise KeyError("mine")

    async with db.lock("l", timeout=1), asyncio.TaskGroup() as group:
        group.create_task(fail())
        await asyncio.sleep(20)


def test_a_waiter_that_is_cancelled_leaves_the_queue(run: Callable[[Story], None]) -> None:
    async def story(db: AsyncClient) -> None:
        async with db.lock("l"), db.watch(prefix="l/") as queue:
            waiting = asyncio.create_task(taken(db))
            assert (await queue.wait(5)).entry is not None
            waiting.cancel()
            assert (await queue.wait(5)).entry is None
            with pytest.raises(asyncio.CancelledError):
                await waiting

    run(story)


def test_cancelled_transactions_end_no_member(run: Callable[[Story], None]) -> None:
    """As those do that only read, of an etcd before 3.5.6, if it is told of the cancellation."""

    async def story(db: AsyncClient) -> None:
        await db.put_many((str(number), "x" * 1000) for number in range(500))
        for _ in range(100):
            looking = asyncio.create_task(db.commit(Get(prefix="")))
            await db.get("1")
            looking.cancel()
        await db.put("a", "")

    run(story)


async def taken(db: AsyncClient) -> None:
    async with db.lock("l"):
        raise AssertionError("it was not free")


def test_closing_a_watch_ends_its_loop(run: Callable[[Story], None]) -> None:
    async def story(db: AsyncClient) -> None:
        changes = db.watch()

        async def read() -> list[str]:
            return [change.key async for change in changes]

        async with changes:
            reading = asyncio.create_task(read())
            written = await db.put("a", "")
            await until(lambda: changes.revision >= written)
        assert await reading == ["a"]

    run(story)


def test_a_mirror_and_an_announcement(run: Callable[[Story], None]) -> None:
    async def story(db: AsyncClient) -> None:
        async with db.mirror(prefix="service/") as services:
            async with db.announce("service/1", "here"):
                await services.wait()
                assert services["service/1"].text == "here"
            await services.wait()
            assert not services

    run(story)


def test_a_client_belongs_to_one_loop(server: Member) -> None:
    db = AsyncClient(f"127.0.0.1:{server.client_port}")

    @asynccontextmanager
    async def used() -> AsyncIterator[None]:
        await db.get("a")
        yield

    async def use() -> None:
        async with used():
            pass

    asyncio.run(use())
    with pytest.raises(RuntimeError, match="belongs to the event loop"):
        asyncio.run(use())
