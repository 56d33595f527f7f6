"""An application that uses one store: ``python -m bench.api.worker KIND LOCATION``.

It reads a feature from a line of its input, and says when it is prepared. The next line has the
seconds for which to repeat the call. The response is the number of calls, and for a paced feature,
the median of their seconds.
"""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack, suppress
from functools import partial
from pathlib import Path
from statistics import median
from time import monotonic, perf_counter, sleep
from typing import Any, Final

from bench.api import kvorum_calls, redis_calls
from bench.api.features import Feature
from bench.api.workload import Call, Workload

_SHARED_CALLS: Final = ("get", "typed_get")
"""The client of ``embed.local`` would serve these from shared memory."""


def _repeat(call: Call, ends_at: float) -> int:
    calls = 0
    while not calls or monotonic() < ends_at:
        call()
        calls += 1
    return calls


async def _repeat_async(call: Callable[[], Awaitable[object]], ends_at: float) -> int:
    calls = 0
    while not calls or monotonic() < ends_at:
        await call()
        calls += 1
    return calls


def _run_threads(call: Call, threads: int, pool: ThreadPoolExecutor, ends_at: float) -> int:
    if threads == 1:
        return _repeat(call, ends_at)
    return sum(pool.map(_repeat, [call] * threads, [ends_at] * threads))


def _run_tasks(call: Any, tasks: int, runner: asyncio.Runner, ends_at: float) -> int:
    async def gather() -> int:
        return sum(await asyncio.gather(*(_repeat_async(call, ends_at) for _ in range(tasks))))

    return runner.run(gather())


def _add_pause(call: Any, pause: float, durations: list[float], *, is_async: bool) -> Any:
    def paused() -> None:
        sleep(pause)
        started_at = perf_counter()
        call()
        durations.append(perf_counter() - started_at)

    async def paused_async() -> None:
        await asyncio.sleep(pause)
        started_at = perf_counter()
        await call()
        durations.append(perf_counter() - started_at)

    if not pause:
        return call
    return paused_async if is_async else paused


def _connect(kind: str, location: str) -> tuple[Any, Any]:
    """Return a blocking client, and the context manager of an async one."""
    if kind == "redis":
        import redis.asyncio

        return redis.Redis(unix_socket_path=location), redis.asyncio.Redis(
            unix_socket_path=location
        )
    from kvorum import AsyncClient, Client, embed

    if kind == "local":
        return embed.local(location), embed.local_async(location)
    return Client(location), AsyncClient(location)


def link_socket(data_dir: Path) -> str:
    """Return an endpoint at which a client takes the member of ``embed.local`` for any server.

    A client that finds the socket inside the store's directory reads from shared memory.
    """
    link = data_dir.with_name("member.sock")
    with suppress(FileExistsError):  # another application has made it
        link.symlink_to(data_dir / "run" / "kvorum.sock")
    return f"unix://{link}"


def _open_clients(
    kind: str, location: str, runner: asyncio.Runner, stack: ExitStack
) -> tuple[Any, Any]:
    """Return a blocking client and an async one."""
    db, async_context = _connect(kind, location)
    stack.enter_context(db)
    async_stack = AsyncExitStack()
    stack.callback(lambda: runner.run(async_stack.aclose()))
    return db, runner.run(async_stack.enter_async_context(async_context))


def main(kind: str, location: str) -> None:
    module = redis_calls if kind == "redis" else kvorum_calls
    with asyncio.Runner() as runner, ExitStack() as connections, ThreadPoolExecutor(8) as pool:
        clients = readers = _open_clients(kind, location, runner, connections)
        if kind == "local":
            readers = _open_clients("server", link_socket(Path(location)), runner, connections)
        for line in sys.stdin:
            feature, durations = Feature(*json.loads(line)), list[float]()
            db, async_db = readers if feature.call in _SHARED_CALLS else clients
            workload = Workload.of(feature)
            with ExitStack() as stack:
                call = getattr(module.Calls(db, workload, stack), feature.call)()
                if feature.tasks:
                    call = getattr(module.AsyncCalls(async_db, workload), feature.call)
                call = _add_pause(call, feature.pause, durations, is_async=bool(feature.tasks))
                run = partial(_run_threads, call, feature.threads, pool)
                if feature.tasks:
                    run = partial(_run_tasks, call, feature.tasks, runner)
                run(0.0)
                durations.clear()
                print(flush=True)
                seconds = float(sys.stdin.readline())
                calls = run(monotonic() + seconds)
                print(json.dumps([calls, median(durations or [0.0])]), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
