"""The CPU time of an empty Celery task with a result, in all processes, on ``embed.local`` and on a
Redis that syncs every write. Also the size of a store under a steady load.

``python -m bench --celery`` measures 1 and 8 workers, with a backlog of 1,000 tasks and with one
task at a time. A backlog's rate covers sending the tasks, running them and reading their results.
``python -m bench.celery_tasks DIRECTORY 60`` runs 20 tasks per second for 60 minutes, and prints
the size of the store. A further number keeps results and history for only that many minutes.
"""

from __future__ import annotations

import os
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

from bench.local_store import LOCAL, REDIS, Results, read_pss_kib, run_server
from bench.process_usage import list_descendants
from bench.queue_workers import read_cpu_seconds

_SETUP: Final = {
    LOCAL: "from kvorum.integrations.celery import configure\nconfigure(app, 'data')",
    REDIS: "app.conf.broker_url = app.conf.result_backend = 'redis+socket://%s/redis.sock'",
}
_APPLICATION: Final = """
import sys, time
from celery import Celery
app = Celery("tasks")
%s

@app.task(name="add")
def add(a, b):
    return a + b

if __name__ == "__main__":
    app.AsyncResult("none").ready()
    for line in sys.stdin:
        count, interval = map(float, line.split())
        started_at, results = time.monotonic(), []
        for number in range(int(count)):
            time.sleep(max(started_at + number * interval - time.monotonic(), 0))
            results.append(add.delay(number, 1))
            if interval:
                results.pop().get()
        assert all(result.get() for result in results)
        print(flush=True)
"""
_WORKLOADS: Final = {"backlog": (1000, 0), "one at a time": (200, 0.02)}
"""How many tasks, and the seconds between them. With any, each result is awaited at once."""
_SOAK_RATE: Final = 20


@contextmanager
def _run_application(store: str, directory: Path, workers: int, code: str = "") -> Iterator[Any]:
    """Provide a function that runs tasks, and the IDs of all processes."""
    (directory / "data").mkdir(parents=True)
    setup = _SETUP[store].replace("%s", str(directory))
    (directory / "tasks.py").write_text(_APPLICATION % f"{setup}\n{code}")

    def start(*arguments: str, **options: Any) -> Any:
        env = os.environ | {"C_FORCE_ROOT": "1"}
        process = subprocess.Popen([sys.executable, *arguments], cwd=directory, env=env, **options)
        stack.enter_context(process)
        stack.callback(process.terminate)
        return process

    def run_tasks(count: int, interval: float) -> None:
        print(count, interval, file=producer.stdin, flush=True)
        if not producer.stdout.readline():
            raise SystemExit(f"the producer has failed with {store}")

    with ExitStack() as stack:
        server = stack.enter_context(run_server(store, directory, ""))
        log = stack.enter_context((directory / "workers.log").open("w"))
        producer = start("tasks.py", stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        run_tasks(0, 0)  # so that a local member is the producer's child, and is counted
        command = ["-m", "celery", "-A", "tasks", "worker", "-c1"]
        apps = [start(*command, f"-n{one}", stdout=log, stderr=log) for one in range(workers)]
        count_ready = f"from tasks import *\nwhile len(app.control.ping()) < {workers}: pass"
        start("-c", count_ready).wait()
        run_tasks(20 * workers, 0.01)
        pids = {pid for app in (producer, *apps) for pid in (app.pid, *list_descendants(app.pid))}
        yield run_tasks, (pids | {server}) - {0}


def compare(root: Path, rounds: int) -> Results:
    if not shutil.which("redis-server"):
        raise SystemExit("--celery needs redis-server")
    results: Results = {store: defaultdict(list) for store in _SETUP}
    for number in range(rounds):
        for workers in (1, 8):
            for index, store in enumerate(list(_SETUP)[:: -1 if number % 2 else 1]):
                directory = root / f"{number}-{workers}-{index}"
                with _run_application(store, directory, workers) as (run_tasks, pids):
                    for name, value in _measure(run_tasks, pids, workers):
                        results[store][name].append(value)
    return results


def _measure(run_tasks: Any, pids: set[int], workers: int) -> Iterator[tuple[str, float]]:
    for name, (count, interval) in _WORKLOADS.items():
        before, started_at = read_cpu_seconds(pids), time.monotonic()
        run_tasks(count, interval)
        seconds = time.monotonic() - started_at
        yield f"{name}, {workers}", 1000 * (read_cpu_seconds(pids) - before) / count
        if not interval:
            yield f"{name}, {workers}, per second", count / seconds


def format_results(results: Results) -> str:
    lines = [f"{'ms per task, by workers':24}{LOCAL:>14}{REDIS:>10}{'ratio':>10}"]
    for name in results[LOCAL]:
        own, other = (median(results[store][name]) for store in (LOCAL, REDIS))
        lines.append(f"{name:24}{own:14.2f}{other:10.2f}{own / other:10.2f}")
    return "\n".join(lines)


def soak(directory: Path, minutes: int, keep_minutes: int) -> None:
    """Print the store's size after each minute. With ``keep_minutes``, results and history are
    kept for that long instead of the default."""
    code = f"app.conf.result_expires = {60 * keep_minutes}" if keep_minutes else ""
    with _run_application(LOCAL, directory, 1, code) as (run_tasks, pids):
        env = os.environ | {"KVORUM_DIR": str(directory / "data")}
        ctl = Path(sys.executable).with_name("kvorumctl")
        if keep_minutes:
            setting = "auto-compaction-retention", f"{keep_minutes}m"
            subprocess.run([ctl, "config", "set", *setting], env=env, check=True)
        (member,) = (
            pid for pid in pids if b"local_store" in Path(f"/proc/{pid}/cmdline").read_bytes()
        )
        for minute in range(1, minutes + 1):
            started_at = time.monotonic()
            run_tasks(60 * _SOAK_RATE, 1 / _SOAK_RATE)
            rate = 60 * _SOAK_RATE / (time.monotonic() - started_at)
            size = sum(path.lstat().st_blocks for path in (directory / "data").rglob("*")) * 512
            memory = sum(map(read_pss_kib, {member, *list_descendants(member)})) / 1024
            print(
                f"minute {minute}: {rate:.1f} tasks/s, {size / 1e6:.0f} MB, {memory:.0f} MiB",
                flush=True,
            )
        subprocess.run([ctl, "doctor"], env=env, check=True)


if __name__ == "__main__":
    soak(Path(sys.argv[1]).absolute(), int(sys.argv[2]), int(sys.argv[3]) if sys.argv[3:] else 0)
