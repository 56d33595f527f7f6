"""A process of an application: ``python -m bench.shared_reads.worker STORE DIRECTORY NUMBER``."""

from __future__ import annotations

import asyncio
import json
import random
import sys
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, ExitStack
from functools import partial
from importlib import import_module
from itertools import cycle
from pathlib import Path
from time import perf_counter, sleep
from typing import Any, Final, NamedTuple

from bench.local_store import LOCAL, REDIS
from bench.shared_reads.rows import DISKCACHE, Row

_CHOICES: Final = 100_000
"""How many random calls a process prepares. It then repeats them."""
_PAUSE_SECONDS: Final = 0.005
_FIRST_READS: Final = 50
_PUBLISHED_WRITES: Final = 8
"""A member publishes this many keys from the end of a batch, so first reads leave those out."""


Slice = Callable[[float], float]
"""Makes calls for about so many seconds, and returns the seconds per call."""


class Api(NamedTuple):
    get: Callable[[str], object]
    put: Callable[[str, bytes], object]
    put_many: Callable[[dict[str, bytes]], object]
    get_async: Any = None
    get_many: Any = None


def _open_kvorum(directory: Path, stack: ExitStack) -> Api:
    from kvorum import embed

    db: Any = stack.enter_context(embed.local(directory / "data"))
    for _ in range(3):  # the member only starts to publish once a reader has asked for its memory
        db.get("none")
        sleep(_PAUSE_SECONDS)
    return Api(lambda key: (entry := db.get(key)) and entry.raw, db.put, db.put_many)


async def _open_async_kvorum(directory: Path, stack: AsyncExitStack) -> object:
    from kvorum import embed

    db = await stack.enter_async_context(embed.local_async(directory / "data"))

    async def get(key: str) -> object:
        return (entry := await db.get(key)) and entry.raw

    return get


def _open_redis(directory: Path, stack: ExitStack) -> Api:
    from redis import Redis

    db = stack.enter_context(Redis(unix_socket_path=str(directory / "redis.sock")))
    return Api(db.get, db.set, db.mset)


async def _open_async_redis(directory: Path, stack: AsyncExitStack) -> object:
    from redis.asyncio import Redis

    db = Redis(unix_socket_path=str(directory / "redis.sock"))
    return (await stack.enter_async_context(db)).get


def _open_django(store: str, directory: Path) -> Api:
    from django.conf import settings
    from django.core.cache import cache

    from bench.django_cache import get_cache_settings

    own = get_cache_settings(REDIS if store == REDIS else LOCAL, directory)
    settings.configure(CACHES={"default": own | {"TIMEOUT": 3600}})
    return Api(
        get=lambda key: cache.get(key),  # each call goes through the proxy
        put=lambda key, value: cache.set(key, value),
        put_many=cache.set_many,
        get_async=lambda key: cache.aget(key),
        get_many=lambda keys: cache.get_many(keys),
    )


def _open_diskcache(directory: Path, stack: ExitStack) -> Api:
    db = stack.enter_context(import_module(DISKCACHE).Cache(str(directory / DISKCACHE)))
    return Api(db.get, db.set, lambda pairs: [db.set(*pair) for pair in pairs.items()])


def _expect(found: object, expected: object) -> None:
    if found != expected:
        raise SystemExit(f"a read has returned {found!r:.40} instead of {expected!r:.40}")


def _repeat(call: Callable[[Any], object], arguments: Iterator[object], seconds: float) -> float:
    started_at, calls = perf_counter(), 0
    while True:
        call(next(arguments))
        calls += 1
        if (elapsed := perf_counter() - started_at) >= seconds:
            return elapsed / calls


async def _repeat_async(
    call: Callable[[str], Awaitable[object]], key: str, expected: bytes, seconds: float
) -> float:
    started_at, calls = perf_counter(), 0
    while True:
        found = await call(key)
        calls += 1
        if (elapsed := perf_counter() - started_at) >= seconds:
            _expect(found, expected)
            return elapsed / calls


class Workloads:
    """Each public method but `load` returns the `Slice` for a row."""

    def __init__(self, row: Row, api: Api, runner: asyncio.Runner, seed: int) -> None:
        self._row, self._api, self._runner = row, api, runner
        self._random = random.Random(seed)
        self._value = random.Random(0).randbytes(row.size)
        self._keys = [f"{row.api}/{row.size}/{number}" for number in range(row.keys)]

    def load(self) -> None:
        self._api.put_many(dict.fromkeys(self._keys, self._value))
        for key in self._keys:
            _expect(self._api.get(key), self._value)

    def get(self) -> Slice:
        return partial(_repeat, self._api.get, cycle(self._random.choices(self._keys, k=_CHOICES)))

    def get_missing(self) -> Slice:
        _expect(self._api.get("missing"), None)
        return partial(_repeat, self._api.get, cycle(["missing"]))

    def get_many(self) -> Slice:
        _expect(self._api.get_many(self._keys), dict.fromkeys(self._keys, self._value))
        return partial(_repeat, self._api.get_many, cycle([self._keys]))

    def get_async(self) -> Slice:
        repeat = partial(_repeat_async, self._api.get_async, self._keys[0], self._value)
        return lambda seconds: self._runner.run(repeat(seconds))

    def get_paced(self) -> Slice:
        def run(seconds: float) -> float:
            times = []
            for _ in range(max(1, round(seconds / _PAUSE_SECONDS))):
                sleep(_PAUSE_SECONDS)
                started_at = perf_counter()
                self._api.get(self._keys[0])
                times.append(perf_counter() - started_at)
            return sum(times) / len(times)

        return run

    def mix(self) -> Slice:
        get, put, value = self._api.get, self._api.put, self._value
        weights = [1 / rank for rank in range(1, len(self._keys) + 1)]
        keys = self._random.choices(self._keys, weights, k=_CHOICES)
        calls = cycle([(key, self._random.random() < self._row.writes) for key in keys])
        return partial(
            _repeat, lambda call: put(call[0], value) if call[1] else get(call[0]), calls
        )

    def put(self) -> Slice:
        def run(seconds: float) -> float:
            value = self._random.randbytes(self._row.size)
            time = _repeat(partial(self._api.put, self._keys[0]), cycle([value]), seconds)
            _expect(self._api.get(self._keys[0]), value)  # a full cache would drop it
            return time

        return run

    def first_read(self) -> Slice:
        """A slice always reads the same number of keys, because each needs a write first."""
        keys = [f"first/{number}" for number in range(_FIRST_READS + _PUBLISHED_WRITES)]

        def run(_: float) -> float:
            self._api.put_many(dict.fromkeys(keys, self._value))
            sleep(_PAUSE_SECONDS)
            started_at = perf_counter()
            for key in keys[:_FIRST_READS]:
                found = self._api.get(key)
            elapsed = perf_counter() - started_at
            _expect(found, self._value)
            return elapsed / _FIRST_READS

        return run


class Worker:
    """One process of an application. Only number 0 loads the keys."""

    def __init__(self, store: str, directory: Path, number: int, stack: ExitStack) -> None:
        self._store, self._directory, self._number, self._stack = store, directory, number, stack
        self._runner = stack.enter_context(asyncio.Runner())
        self._apis = {"plain": (_open_redis if store == REDIS else _open_kvorum)(directory, stack)}
        self._loaded: set[tuple[str, int, int]] = set()

    def prepare(self, row: Row) -> Slice:
        if row.api not in self._apis:
            self._apis[row.api] = self._open(row.api)
        workloads = Workloads(row, self._apis[row.api], self._runner, self._number)
        if self._number == 0 and (data := (row.api, row.size, row.keys)) not in self._loaded:
            workloads.load()
            self._loaded.add(data)
        run: Slice = getattr(workloads, row.call)()
        return run

    def _open(self, api: str) -> Api:
        if api == "django":
            return _open_django(self._store, self._directory)
        if api == "async":
            stack = AsyncExitStack()
            self._stack.callback(lambda: self._runner.run(stack.aclose()))
            connect = _open_async_redis if self._store == REDIS else _open_async_kvorum
            get = self._runner.run(connect(self._directory, stack))
            return self._apis["plain"]._replace(get_async=get)
        if self._store == REDIS:
            return _open_diskcache(self._directory, self._stack)
        return self._apis["plain"]


def _serve(store: str, directory: str, number: str) -> None:
    """Answer each line of JSON, which is a row to prepare or the seconds of a slice."""
    with ExitStack() as stack:
        worker = Worker(store, Path(directory), int(number), stack)
        print(0, flush=True)
        for message in map(json.loads, sys.stdin):
            if isinstance(message, list):
                run = worker.prepare(Row(*message))
                print(0, flush=True)
            else:
                print(run(message), flush=True)


if __name__ == "__main__":
    _serve(*sys.argv[1:])
