"""Compares reads from the shared memory of ``embed.local`` with redis-py on a Redis that syncs
every write: ``python -m bench.shared_reads``.

A host's speed can change within minutes, so the two sides take turns in short slices. A time is the
median of one side's slices, and a ratio is the median of the ratios of neighboring slices.

- Values are random bytes, 1 KB unless the row names a size. Rows without a request have read each
  of their keys before.
- A paced get follows a pause of 5 ms, which is not counted.
- ``cache`` is Django's, with the cost of its proxy object. Redis's side uses Django's own backend.
- diskcache has a row if it is installed, in which it takes the place of Redis.
- In a mix, 4 processes choose among the same keys by Zipf's law, with the exponent 1. The figure is
  the wall time divided by the calls of all processes.
- A first read is that of a key which is not in the shared memory, because it was written in bulk.
- The idle figure is the CPU time of the server's processes per second, while clients are connected.

With ``--baseline``, the other side is the Kvorum of another Python, such as an earlier commit's.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import random
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, ExitStack, contextmanager
from fnmatch import fnmatchcase
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from itertools import cycle, groupby
from pathlib import Path
from statistics import median
from time import perf_counter, sleep
from typing import Any, Final, NamedTuple

from bench.local_store import LOCAL, REDIS, run_server
from bench.process_usage import get_process_cpu_seconds, list_descendants, wait_until_idle

_ROOT: Final = Path(__file__).parent.parent
_BASELINE, _DISKCACHE = "baseline", "diskcache"
_SHARED, _MIXED, _REQUEST, _IDLE = "without a request", "mixes", "with a request", "idle"
_KEYS: Final = 10_000
_MIX_PROCESSES: Final = 4
_CHOICES: Final = 100_000
"""How many random calls a process prepares. It then repeats them."""
_PAUSE_SECONDS: Final = 0.005
_FIRST_READS: Final = 50
_PUBLISHED_WRITES: Final = 8
"""A member publishes this many keys from the end of a batch, so first reads leave those out."""


class Row(NamedTuple):
    """``call`` names a method of `Workloads`, and ``api`` is plain, async, django or diskcache."""

    name: str
    group: str
    call: str
    api: str = "plain"
    size: int = 1000
    keys: int = 1
    writes: float = 0.0


ROWS: Final = (
    Row("idle server, CPU per second", _IDLE, ""),
    Row("get, 10 B", _SHARED, "get", size=10),
    Row("get, 1 KB", _SHARED, "get"),
    Row("get, 100 KB", _SHARED, "get", size=100_000),
    Row("get, 1 MB", _SHARED, "get", size=1_000_000),
    Row("get, missing", _SHARED, "get_missing"),
    Row("get, uniform keys", _SHARED, "get", keys=_KEYS),
    Row("get, paced", _SHARED, "get_paced"),
    Row("get, against diskcache", _SHARED, "get", _DISKCACHE),
    Row("async get", _SHARED, "get_async", "async"),
    Row("cache.get, 1 KB", _SHARED, "get", "django"),
    Row("cache.get, 100 KB", _SHARED, "get", "django", size=100_000),
    Row("cache.get, missing", _SHARED, "get_missing", "django"),
    Row("cache.get_many of 10", _SHARED, "get_many", "django", keys=10),
    Row("cache.get_many of 100", _SHARED, "get_many", "django", keys=100),
    Row("cache.aget", _SHARED, "get_async", "django"),
    Row("mix, 1% writes", _MIXED, "mix", keys=_KEYS, writes=0.01),
    Row("mix, 10% writes", _MIXED, "mix", keys=_KEYS, writes=0.1),
    # These come last, because they push the keys of the others out of the shared memory.
    Row("put, 1 KB", _REQUEST, "put"),
    Row("put, 100 KB", _REQUEST, "put", size=100_000),
    Row("cache.set, 1 KB", _REQUEST, "put", "django"),
    Row("cache.set, 100 KB", _REQUEST, "put", "django", size=100_000),
    Row("first read, 1 KB", _REQUEST, "first_read"),
    Row("first read, 100 KB", _REQUEST, "first_read", size=100_000),
)


# A worker process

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
    db = stack.enter_context(import_module(_DISKCACHE).Cache(str(directory / _DISKCACHE)))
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


# The comparison


class Side:
    """A store with its workers."""

    def __init__(self, store: str, python: str, directory: Path, stack: ExitStack) -> None:
        (directory / "data").mkdir(parents=True, mode=0o700)
        self._store, self._stack = store, stack
        self._command = [python, "-m", "bench.shared_reads", "--worker", store, str(directory)]
        self._server = stack.enter_context(run_server(store, directory, ""))
        self._workers: list[Any] = []
        self._start_workers(1)

    def _start_workers(self, count: int) -> None:
        pipes: Any = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        for number in range(len(self._workers), count):
            worker = subprocess.Popen([*self._command, str(number)], cwd=_ROOT, **pipes)
            self._workers.append(self._stack.enter_context(worker))
            self._receive(worker)

    def _receive(self, worker: Any) -> float:
        if not (line := worker.stdout.readline()):
            raise SystemExit(f"a process has failed with {self._store}")
        return float(line)

    def _ask(self, row: Row, message: object) -> list[float]:
        self._start_workers(count := _MIX_PROCESSES if row.group == _MIXED else 1)
        for worker in self._workers[:count]:
            worker.stdin.write(json.dumps(message).encode() + b"\n")
            worker.stdin.flush()
        return [self._receive(worker) for worker in self._workers[:count]]

    def prepare(self, row: Row) -> None:
        self._ask(row, row)

    def run_slice(self, row: Row, seconds: float) -> float:
        """Return the microseconds per call."""
        return 1e6 / sum(1 / time for time in self._ask(row, seconds))

    def list_server_processes(self) -> list[int]:
        return [self._server] if self._server else list_descendants(self._workers[0].pid)

    def read_server_cpu_seconds(self) -> float:
        return sum(map(get_process_cpu_seconds, self.list_server_processes()))


class Result(NamedTuple):
    """The microseconds of each slice."""

    row: Row
    own: list[float]
    other: list[float]

    @property
    def ratios(self) -> list[float]:
        return [own / other for own, other in zip(self.own, self.other, strict=True)]


def _measure_calls(row: Row, sides: Sequence[Side], pairs: int, seconds: float) -> Result:
    for side in sides:
        side.prepare(row)
        side.run_slice(row, seconds)
    result = Result(row, [], [])
    turns = list(zip(sides, (result.own, result.other), strict=True))
    for number in range(pairs):
        for side, times in turns[:: -1 if number % 2 else 1]:
            times.append(side.run_slice(row, seconds))
    return result


def _measure_idle(row: Row, sides: Sequence[Side], seconds: float) -> Result:
    """Both sides idle at once. There is one long slice, because their work comes in bursts."""
    sleep(seconds)  # the work that follows a start would count against the younger side
    wait_until_idle([pid for side in sides for pid in side.list_server_processes()])
    before = [side.read_server_cpu_seconds() for side in sides]
    sleep(seconds)
    own, other = (
        1e6 * (side.read_server_cpu_seconds() - start) / seconds
        for side, start in zip(sides, before, strict=True)
    )
    return Result(row, [own], [max(other, sys.float_info.epsilon)])


@contextmanager
def _run_sides(options: argparse.Namespace) -> Iterator[tuple[Side, Side]]:
    with ExitStack() as stack:
        directory = tempfile.TemporaryDirectory(prefix="kvorum-bench-", dir=options.data_root)
        root = Path(stack.enter_context(directory)).absolute()
        store = _BASELINE if options.baseline else REDIS
        own = Side(LOCAL, sys.executable, root / "own", stack)
        yield own, Side(store, options.baseline or sys.executable, root / "other", stack)


def compare(rows: Sequence[Row], options: argparse.Namespace) -> list[Result]:
    """Print each result as soon as it is known."""
    results, other = [], _BASELINE if options.baseline else REDIS
    with _run_sides(options) as sides:
        for group, members in groupby(rows, lambda row: row.group):
            print(f"\n{f'{group}, µs':30}{LOCAL:>12}{other:>12}{'ratio':>8}  (min..max)")
            for row in members:
                if group == _IDLE:
                    result = _measure_idle(row, sides, options.idle_seconds)
                else:
                    result = _measure_calls(row, sides, options.pairs, options.seconds)
                print(_format_result(result), flush=True)
                results.append(result)
    return results


def _format_result(result: Result) -> str:
    times, ratios = f"{median(result.own):12.1f}{median(result.other):12.1f}", result.ratios
    return (
        f"{result.row.name:30}{times}{median(ratios):8.3f}  ({min(ratios):.3f}..{max(ratios):.3f})"
    )


def _save(results: Sequence[Result], options: argparse.Namespace) -> None:
    rows = [
        one.row._asdict() | {"ratio": median(one.ratios), "own_us": one.own, "other_us": one.other}
        for one in results
    ]
    Path(options.json).write_text(json.dumps({"options": vars(options), "rows": rows}, indent=1))


def _select_rows(options: argparse.Namespace) -> list[Row]:
    has_diskcache = not options.baseline and find_spec(_DISKCACHE) is not None
    return [
        row._replace(keys=options.keys) if row.keys == _KEYS else row
        for row in ROWS
        if any(fnmatchcase(row.name, pattern) for pattern in options.only or ["*"])
        and (has_diskcache or row.api != _DISKCACHE)
    ]


def _find_program(name: str) -> str:
    """Links are not resolved, because a virtual environment's Python is one."""
    if (path := shutil.which(name)) is None:
        raise argparse.ArgumentTypeError(f"{name} is not a program")
    return str(Path(path).absolute())


def main() -> None:
    parser = argparse.ArgumentParser(
        "python -m bench.shared_reads",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("--only", action="append", metavar="PATTERN", help="select rows, as in 'cache.get*'")
    add("--baseline", type=_find_program, metavar="PYTHON", help="compare with its Kvorum")
    add("--pairs", type=int, default=15, help="slices for each row and side (15)")
    add("--seconds", type=float, default=0.05, help="the length of a slice (0.05)")
    add("--idle-seconds", type=float, default=5.0, help="how long the servers idle (5)")
    add("--keys", type=int, default=_KEYS, help=f"for uniform reads and the mixes ({_KEYS})")
    add("--data-root", metavar="DIR", help="where the stores go (the temporary directory)")
    add("--json", metavar="FILE", help="save the times of all slices")
    options = parser.parse_args()
    if min(options.pairs, options.seconds, options.idle_seconds, options.keys) <= 0:
        parser.error("counts and times must be positive")
    if not (rows := _select_rows(options)):
        parser.error(f"no row is selected among: {'; '.join(row.name for row in ROWS)}")
    if not options.baseline and not shutil.which("redis-server"):
        parser.error("this needs redis-server, or --baseline")
    results = compare(rows, options)
    if options.json:
        _save(results, options)


if __name__ == "__main__":
    if sys.argv[1:2] == ["--worker"]:
        _serve(*sys.argv[2:])
    else:
        main()
