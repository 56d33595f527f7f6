"""Base classes for client drivers, and the code that runs and measures them.

A driver either repeats ``put`` or ``get`` for a number of seconds, or runs a ``watch`` from a
revision until a given number of events has arrived.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from itertools import count
from typing import Final, TypeAlias

CALLS_IN_FLIGHT: Final = 100
"""The number of concurrent calls for an async client."""
WARM_UP_SECONDS: Final = 0.3
"""The duration of the warm-up, during which calls are not counted."""
WARM_UP_DIVISOR: Final = 10
"""The fraction of a watch's events that are treated as warm-up and not counted. 10 means the first
tenth."""
KEY: Final = "clients/one"
VALUE: Final = b"v" * 256
KeyValue: TypeAlias = tuple[str | bytes, bytes]


class BlockingClientDriver(ABC):
    """An adapter for a blocking client."""

    @abstractmethod
    def put(self, key: str, value: bytes) -> object: ...

    @abstractmethod
    def get(self, key: str) -> bytes: ...

    @abstractmethod
    def watch_prefix(self, prefix: str, after: int) -> Iterator[KeyValue]:
        """Yield a (key, value) pair for every write after revision ``after``, including future
        writes."""


class AsyncClientDriver(ABC):
    """An adapter for an asyncio client."""

    @abstractmethod
    async def put(self, key: str, value: bytes) -> object: ...

    @abstractmethod
    async def get(self, key: str) -> bytes: ...

    @abstractmethod
    def watch_prefix(self, prefix: str, after: int) -> AsyncIterator[KeyValue]: ...


class WallAndCpuTimer:
    """Measures wall-clock and CPU time from its creation until `report_and_exit`."""

    def __init__(self) -> None:
        self._cpu = time.process_time()
        self._started_at = time.perf_counter()

    def report_and_exit(self, operations: int) -> None:
        """Print the results and exit immediately, without waiting for the client to close."""
        seconds = time.perf_counter() - self._started_at
        cost = {
            "rate": operations / seconds,
            "client_us": (time.process_time() - self._cpu) / operations * 1e6,
        }
        print(json.dumps(cost), flush=True)
        os._exit(0)


def run_blocking_benchmark(make_driver: Callable[[int], BlockingClientDriver]) -> None:
    """Run the operation specified on the command line, one call at a time. Print "ready" on the
    first line of output and the results on the second."""
    client = make_driver(int(sys.argv[1]))
    print("ready", flush=True)
    if sys.argv[2] == "watch":
        prefix, after, events = sys.argv[3], int(sys.argv[4]), int(sys.argv[5])
        meter = WallAndCpuTimer()
        for number, _ in enumerate(client.watch_prefix(prefix, after), 1):
            if number == events // WARM_UP_DIVISOR:
                meter = WallAndCpuTimer()
            if number == events:
                meter.report_and_exit(events - events // WARM_UP_DIVISOR)
        raise SystemExit("the watch ended early")
    operation = _make_blocking_operation(client, sys.argv[2])
    _repeat_for(operation, WARM_UP_SECONDS)
    meter = WallAndCpuTimer()
    meter.report_and_exit(_repeat_for(operation, float(sys.argv[3])))


def _repeat_for(operation: Callable[[], None], seconds: float) -> int:
    deadline = time.perf_counter() + seconds
    completed = 0
    while time.perf_counter() < deadline:
        operation()
        completed += 1
    return completed


def _make_blocking_operation(client: BlockingClientDriver, name: str) -> Callable[[], None]:
    numbers = count()

    def put() -> None:
        client.put(f"clients/{os.getpid()}/{next(numbers)}", VALUE)

    def get() -> None:
        if client.get(KEY) != VALUE:
            raise SystemExit("a get returned the wrong value")

    client.put(KEY, VALUE)
    return {"put": put, "get": get}[name]


def run_async_benchmark(make_driver: Callable[[int], AsyncClientDriver]) -> None:
    """Run the operation specified on the command line, with `CALLS_IN_FLIGHT` concurrent calls."""
    asyncio.run(_run_async_benchmark(make_driver))


async def _run_async_benchmark(make_driver: Callable[[int], AsyncClientDriver]) -> None:
    client = make_driver(int(sys.argv[1]))
    print("ready", flush=True)
    if sys.argv[2] == "watch":
        await _measure_watch(client, sys.argv[3], int(sys.argv[4]), int(sys.argv[5]))
    operation = await _make_async_operation(client, sys.argv[2])
    completed = 0

    async def repeat_operation() -> None:
        nonlocal completed
        while True:
            await operation()
            completed += 1

    async def measure_and_exit() -> None:
        nonlocal completed
        await asyncio.sleep(WARM_UP_SECONDS)
        completed = 0
        meter = WallAndCpuTimer()
        await asyncio.sleep(float(sys.argv[3]))
        meter.report_and_exit(completed)

    await asyncio.gather(measure_and_exit(), *(repeat_operation() for _ in range(CALLS_IN_FLIGHT)))


async def _measure_watch(client: AsyncClientDriver, prefix: str, after: int, events: int) -> None:
    meter = WallAndCpuTimer()
    seen = 0
    async for _ in client.watch_prefix(prefix, after):
        seen += 1
        if seen == events // WARM_UP_DIVISOR:
            meter = WallAndCpuTimer()
        if seen == events:
            meter.report_and_exit(events - events // WARM_UP_DIVISOR)
    raise SystemExit("the watch ended early")


async def _make_async_operation(
    client: AsyncClientDriver, name: str
) -> Callable[[], Awaitable[None]]:
    numbers = count()

    async def put() -> None:
        await client.put(f"clients/{os.getpid()}/{next(numbers)}", VALUE)

    async def get() -> None:
        if await client.get(KEY) != VALUE:
            raise SystemExit("a get returned the wrong value")

    await client.put(KEY, VALUE)
    return {"put": put, "get": get}[name]
