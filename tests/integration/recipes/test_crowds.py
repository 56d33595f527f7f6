"""A call of a recipe needs about as many requests in a crowd as alone."""

from __future__ import annotations

import subprocess
import urllib.request
from contextlib import ExitStack
from pathlib import Path

import pytest

from harness.hide_nonportable_apis import make_python_command
from harness.member_process import MemberFactory, MemberProcess

pytestmark = pytest.mark.slow

CALLER_SCRIPT = """
import asyncio, sys
from concurrent.futures import ThreadPoolExecutor
from kvorum import AsyncClient, Client, recipes

endpoint, form, kind, callers, calls = *sys.argv[1:4], *map(int, sys.argv[4:])
is_async = form == "tasks"
db = (AsyncClient if is_async else Client)(endpoint, timeout=300)

def make(name, *args, **kwargs):
    return getattr(recipes, "Async" * is_async + name)(db, kind, *args, **kwargs)

start = {
    "below the limit": lambda: make("RateLimiter", 100_000, per=60).wait(),
    "at the limit": lambda: make("RateLimiter", 50, per=0.5).wait(),
    "one permit": lambda: make("Semaphore", 1).take(),
    "five permits": lambda: make("Semaphore", 5).take(),
    "counter": lambda: make("Counter").add(),
}[kind]

def call(_):
    if hasattr(permit := start(), "__enter__"):
        with permit:
            pass

async def call_async():
    for _ in range(calls // callers):
        if hasattr(permit := start(), "__aenter__"):
            async with permit:
                await asyncio.sleep(0.001)
        else:
            await permit

async def main():
    async with db:
        await asyncio.gather(*(call_async() for _ in range(callers)))

print(flush=True)
sys.stdin.read()
if is_async:
    asyncio.run(main())
else:
    with db, ThreadPoolExecutor(callers) as pool:
        list(pool.map(call, range(calls)))
"""


def count_requests(member: MemberProcess) -> float:
    with urllib.request.urlopen(f"http://{member.endpoint}/metrics") as page:
        return sum(float(one.split()[-1]) for one in page if one.startswith(b"grpc_server_started"))


def measure(
    member: MemberProcess, kind: str, form: str, processes: int, callers: int, calls: int
) -> float:
    """Return the requests per call. ``callers`` and ``calls`` are per process."""
    command = [*make_python_command(CALLER_SCRIPT), member.endpoint, form, kind]
    command += str(callers), str(calls)
    with ExitStack() as stack:
        apps = [
            stack.enter_context(
                subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            )
            for _ in range(processes)
        ]
        for app in apps:
            app.stdout.readline()
        before = count_requests(member)
        for app in apps:
            app.stdin.close()
        assert not any(app.wait() for app in apps)
    return (count_requests(member) - before) / (processes * calls)


@pytest.mark.timeout(300)
@pytest.mark.parametrize("server", ["kvorum", "etcd37_binary"])
@pytest.mark.parametrize(
    "kind", ["below the limit", "at the limit", "one permit", "five permits", "counter"]
)
def test_crowd_needs_few_more_requests(
    request: pytest.FixtureRequest, members: MemberFactory, server: str, kind: str
) -> None:
    binary: Path = request.getfixturevalue(server)
    member = members(binary).start()
    alone = measure(member, kind, "threads", 1, 1, 200)
    tasks = measure(member, kind, "tasks", 1, 1000, 1000)
    threads = measure(member, kind, "threads", 8, 10, 60)
    print(f"{kind}: {alone:.1f} alone, {tasks:.1f} with tasks, {threads:.1f} with threads")
    # Processes still compete for a counter, and back off at random.
    allowed = (4 if kind == "counter" else 2) * alone
    # A waiter repeats a request if etcd applies it before the grant of its lease.
    assert max(tasks, threads) <= allowed + (server != "kvorum")
