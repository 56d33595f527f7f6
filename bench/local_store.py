"""Compares ``embed.local`` with what one machine already has: ``python -m bench --local``.

In each round, every store gets a new directory, and all of them sync every write. The figures are:

- script: a Python process that opens an existing store, takes a lock, writes and exits. Redis is
  already running. For the plain member, which has ``--ui=off``, the time until it is ready.
- get, put, lock: the median of 1,000 calls from one thread. A lock is taken and released. SQLite's
  is an ``flock``, as in the package filelock. The get of ``embed.local`` needs no request, because
  it reads from shared memory.
- job: the CPU time of an empty job in all processes, for `Queue` and for RQ without forks: in a
  backlog with 1 or 16 workers, and one at a time with 1 or 32 idle workers. ``--no-jobs``
  omits these.
- memory, disk: the PSS of the server's processes, and the allocated size of its files, after those
  calls.
"""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median
from typing import Any, Final

from bench import queue_workers
from bench.process_usage import list_descendants
from harness.free_ports import free_port
from harness.polling import wait_for

LOCAL, MEMBER, REDIS, SQLITE = "embed.local", "plain member", "Redis", "SQLite and flock"
Results = dict[str, dict[str, list[float]]]
"""The figures of all rounds, by store and name."""

_KVORUM_CALLS: Final = """
get = lambda: db.get("key")
put = lambda: db.put("key", "value")
lock = lambda: db.lock("lock")
"""
_PROGRAMS: Final = {
    LOCAL: f"from kvorum import embed\ndb = embed.local('data')\n{_KVORUM_CALLS}",
    MEMBER: f"import sys\nfrom kvorum import Client\ndb = Client(sys.argv[1])\n{_KVORUM_CALLS}",
    REDIS: """
import redis
db = redis.Redis(unix_socket_path="redis.sock")
get = lambda: db.get("key")
put = lambda: db.set("key", "value")
lock = lambda: db.lock("lock", timeout=10)
""",
    SQLITE: """
import contextlib, fcntl, sqlite3
db = sqlite3.connect("data/store.db", isolation_level=None)
db.executescript("PRAGMA journal_mode=WAL; PRAGMA synchronous=FULL;"
                 " CREATE TABLE IF NOT EXISTS store (key TEXT PRIMARY KEY, value)")
get = lambda: db.execute("SELECT value FROM store WHERE key = 'key'").fetchone()
put = lambda: db.execute("REPLACE INTO store VALUES ('key', random())")

@contextlib.contextmanager
def lock():
    with open("data/lock", "w") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield
""",
}
_SCRIPT: Final = "with lock():\n    put()"
_TIME_CALLS: Final = """
import json, statistics, sys, time

def take_lock():
    with lock():
        pass

def measure(call):
    started_at = time.perf_counter()
    call()
    return 1000 * (time.perf_counter() - started_at)

calls = {"put, ms": put, "get, ms": get, "lock, ms": take_lock}
times = {name: [measure(call) for _ in range(1000)] for name, call in calls.items()}
print(json.dumps({name: statistics.median(times[name]) for name in times}), flush=True)
sys.stdin.read()
"""
_CONTENDERS: Final = 4
_SECTIONS: Final = 300
_CONTEND: Final = f"""
import sys
{_SCRIPT}
print("ready", flush=True)
sys.stdin.readline()
for _ in range({_SECTIONS}):
    with lock():
        get()
        put()
print("done", flush=True)
"""
_JOB: Final = "job, ms:"
_RATIOS: Final = (
    ("script, s", MEMBER),
    ("memory, MiB", MEMBER),
    ("get, ms", REDIS),
    ("put, ms", REDIS),
    ("contended, ms", REDIS),
)


def compare(root: Path, rounds: int, *, with_jobs: bool) -> Results:
    if not shutil.which("redis-server"):
        raise SystemExit("--local needs redis-server")
    results: Results = {store: defaultdict(list) for store in _PROGRAMS}
    for number in range(rounds):
        for store in list(_PROGRAMS)[:: -1 if number % 2 else 1]:
            (directory := root / f"{store}-{number}".replace(" ", "-")).joinpath("data").mkdir(
                parents=True
            )
            for name, value in _measure(store, directory, with_jobs=with_jobs).items():
                results[store][name].append(value)
    return results


def _measure(store: str, directory: Path, *, with_jobs: bool) -> dict[str, float]:
    address = f"127.0.0.1:{free_port()}"

    def run_script() -> float:
        started_at = time.monotonic()
        command = [sys.executable, "-c", _PROGRAMS[store] + _SCRIPT, address]
        subprocess.run(command, cwd=directory, check=True)
        return time.monotonic() - started_at

    with run_server(store, directory, address):
        run_script()
    started_at = time.monotonic()
    with run_server(store, directory, address) as server:
        figures = {"script, s": time.monotonic() - started_at if store == MEMBER else run_script()}
        command = [sys.executable, "-c", _PROGRAMS[store] + _TIME_CALLS, address]
        with subprocess.Popen(
            command, cwd=directory, stdin=subprocess.PIPE, stdout=subprocess.PIPE
        ) as app:
            assert app.stdout is not None
            figures |= json.loads(app.stdout.readline())
            processes = {*list_descendants(server or app.pid), server} - {app.pid, 0}
            figures["memory, MiB"] = sum(map(read_pss_kib, processes)) / 1024
            files = (directory / "data").rglob("*")
            figures["disk, MB"] = sum(path.lstat().st_blocks for path in files) * 512 / 1e6
            figures["contended, ms"] = _measure_contention(store, directory, address)
        program = {LOCAL: queue_workers.KVORUM, REDIS: queue_workers.RQ}.get(store)
        if program and with_jobs:
            costs = queue_workers.measure(program, directory, server)
            figures |= {f"{_JOB} {name}": cost for name, cost in costs.items()}
    return figures


def _measure_contention(store: str, directory: Path, address: str) -> float:
    """Return the milliseconds per locked get and put, while several processes take turns."""
    command = [sys.executable, "-c", _PROGRAMS[store] + _CONTEND, address]
    options: Any = {"cwd": directory, "stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with ExitStack() as stack:
        apps: list[Any] = [
            stack.enter_context(subprocess.Popen(command, **options)) for _ in range(_CONTENDERS)
        ]
        for app in apps:
            app.stdout.readline()
        started_at = time.monotonic()
        for app in apps:
            app.stdin.close()
        if [app.stdout.readline() for app in apps] != [b"done\n"] * _CONTENDERS:
            raise SystemExit(f"a process has failed with {store}")
        return 1000 * (time.monotonic() - started_at) / (_CONTENDERS * _SECTIONS)


@contextmanager
def run_server(store: str, directory: Path, address: str) -> Iterator[int]:
    """Provide the process ID once the store's server is ready, or 0 if it needs none."""
    if store == REDIS:
        durability = ["--appendonly", "yes", "--appendfsync", "always", "--save", ""]
        socket = ["--port", "0", "--unixsocket", "../redis.sock"]
        command, ready = ["redis-server", "--dir", "data", *durability, *socket], b"eady to accept"
    elif store == MEMBER:
        urls = [f"--{kind}-client-urls=http://{address}" for kind in ("listen", "advertise")]
        flags = ["--data-dir=data", "--ui=off", "--listen-peer-urls=http://127.0.0.1:0", *urls]
        command, ready = [str(Path(sys.executable).with_name("kvorum")), *flags], b"ready to serve"
    else:
        yield 0
        return
    log_path = directory / "log"
    with (
        log_path.open("wb") as log,
        subprocess.Popen(command, cwd=directory, stdout=log, stderr=log) as server,
    ):
        try:
            wait_for(lambda: ready in log_path.read_bytes(), f"{store} to start", interval=0.002)
            yield server.pid
        finally:
            server.terminate()


def read_pss_kib(pid: int) -> int:
    lines = Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("Pss:"))


def format_results(results: Results) -> str:
    """Return a table of the medians, and the ratios that have targets."""
    medians = {
        store: {name: median(values) for name, values in figures.items()}
        for store, figures in results.items()
    }
    lines = [f"{'':22}" + "".join(f"{store:>18}" for store in medians)]
    for name in medians[LOCAL]:
        lines.append(
            f"{name:22}"
            + "".join(
                f"{one[name]:18.2f}" if name in one else f"{'-':>18}" for one in medians.values()
            )
        )
    for name, other in _RATIOS:
        ratio = medians[LOCAL][name] / medians[other][name]
        lines.append(f"{name.partition(',')[0]}: {LOCAL} / {other} = {ratio:.2f}")
    lines.append(f"lock / put = {medians[LOCAL]['lock, ms'] / medians[LOCAL]['put, ms']:.2f}")
    for many, one in ("backlog, 16", "backlog, 1"), ("32 idle", "1 idle"):
        if f"{_JOB} {many}" in medians[LOCAL]:
            ratio = medians[LOCAL][f"{_JOB} {many}"] / medians[LOCAL][f"{_JOB} {one}"]
            lines.append(f"job: {many} / {one} = {ratio:.2f}")
    return "\n".join(lines)
