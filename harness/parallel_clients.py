"""Runs several clients concurrently and collects their results."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

from kvorum import AsyncClient, Client

T = TypeVar("T")
A = TypeVar("A")

TIMEOUT_SECONDS = 240.0


def run_clients_in_threads(
    endpoint: str, action: Callable[[Client, A], T], arguments: Iterable[A]
) -> list[T]:
    """Call ``action`` once per argument. Each call runs in its own thread and has its own
    client."""

    def run_client(argument: A) -> T:
        with Client(endpoint, timeout=30) as db:
            return action(db, argument)

    argument_list = list(arguments)
    with ThreadPoolExecutor(len(argument_list)) as pool:
        return list(pool.map(run_client, argument_list, timeout=TIMEOUT_SECONDS))


def run_clients_in_tasks(
    endpoint: str, action: Callable[[AsyncClient, A], Awaitable[T]], arguments: Iterable[A]
) -> list[T]:
    """Call ``action`` once per argument. Each call runs in its own task and has its own client."""

    async def run_client(argument: A) -> T:
        async with AsyncClient(endpoint, timeout=30) as db:
            return await action(db, argument)

    async def run_all_clients() -> list[T]:
        async with asyncio.timeout(TIMEOUT_SECONDS):
            return await asyncio.gather(*map(run_client, arguments))

    return asyncio.run(run_all_clients())
