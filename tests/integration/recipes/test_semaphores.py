"""Semaphores: how many are in together, and who comes next."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from kvorum import AsyncClient, Busy, Client
from kvorum.recipes import AsyncSemaphore, Semaphore
from tests.harness.crowd import together
from tests.harness.loops import story
from tests.harness.member import Member
from tests.harness.wait import wait_for

PLACES = 3


def test_so_many_are_in_together(store: Member, name: str) -> None:
    """All places are taken at the same time, and never more."""
    free = threading.Semaphore(PLACES)
    met = threading.Barrier(PLACES, timeout=30)
    # Without this one, the last visits could all be one visitor's, who then waits for others.
    all_were_in = threading.Barrier(2 * PLACES, timeout=30)

    def visit(db: Client, _: int) -> None:
        for _ in range(2):
            with Semaphore(db, name, PLACES).take() as place:
                assert place.held
                assert free.acquire(blocking=False)
                met.wait()
                free.release()
            all_were_in.wait()

    together(store.endpoint, visit, range(2 * PLACES))


def test_who_came_first_is_first(db: Client, name: str) -> None:
    semaphore = Semaphore(db, name, places=2)
    order = []

    def enter(number: int) -> None:
        with semaphore.take():
            order.append(number)

    with ThreadPoolExecutor(2) as pool, semaphore.take():
        with semaphore.take():
            with pytest.raises(Busy), semaphore.take(timeout=0):
                raise AssertionError
            for number in range(2):
                pool.submit(enter, number)
                wait_for(lambda at=3 + number: db.count(prefix=f"{name}/") == at, "one in the line")
            assert order == []
        wait_for(lambda: db.count(prefix=f"{name}/") == 1, "end of both")
    assert order == [0, 1]


@story
async def test_the_async_form(store: Member, name: str) -> None:
    async with AsyncClient(store.endpoint) as db:
        semaphore = AsyncSemaphore(db, name, places=1)
        async with semaphore.take():
            with pytest.raises(Busy):
                async with semaphore.take(timeout=0.1):
                    raise AssertionError
        assert await db.count(prefix=f"{name}/") == 0


def test_a_semaphore_has_a_place(db: Client) -> None:
    with pytest.raises(ValueError, match="places"):
        Semaphore(db, "a", places=0)
