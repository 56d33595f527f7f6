"""Several who do something at the same time, and what came of it for each."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

from kvorum import AsyncClient, Client

T = TypeVar("T")
A = TypeVar("A")

CROWD_SECONDS = 240.0


def together(endpoint: str, do: Callable[[Client, A], T], arguments: Iterable[A]) -> list[T]:
    """Each in a thread, with a client of its own."""

    def one(argument: A) -> T:
        with Client(endpoint, timeout=30) as db:
            return do(db, argument)

    given = list(arguments)
    with ThreadPoolExecutor(len(given)) as pool:
        return list(pool.map(one, given, timeout=CROWD_SECONDS))


def together_async(
    endpoint: str, do: Callable[[AsyncClient, A], Awaitable[T]], arguments: Iterable[A]
) -> list[T]:
    """Each in a task, with a client of its own."""

    async def one(argument: A) -> T:
        async with AsyncClient(endpoint, timeout=30) as db:
            return await do(db, argument)

    async def all_of_them() -> list[T]:
        async with asyncio.timeout(CROWD_SECONDS):
            return await asyncio.gather(*map(one, arguments))

    return asyncio.run(all_of_them())
