"""The CPU time of an empty job in all processes, for `Queue` on ``embed.local`` and for RQ."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

from bench.process_usage import list_descendants

KVORUM: Final = """
from kvorum import embed
from kvorum.recipes import Queue
queue = Queue(embed.local(sys.argv[1]), "jobs")
put = lambda count: queue.put_many([""] * count)

def work():
    while True:
        with queue.take():
            os.write(1, b".")
"""
RQ: Final = """
import redis, rq
queue = rq.Queue(connection=redis.Redis(unix_socket_path="redis.sock"))
job = rq.Queue.prepare_data("os.write", (1, b"."), result_ttl=0)
put = lambda count: queue.enqueue_many([job] * count)
work = lambda: rq.SimpleWorker([queue], connection=queue.connection).work(logging_level="ERROR")
"""
"""Without forks."""
_PRODUCE: Final = """
for line in sys.stdin:
    put(int(line))
"""
_WORK: Final = "os.write(1, b'.')\nwork()"
_WORKLOADS: Final = {
    "backlog, 1": (1, 1, 1000),
    "backlog, 16": (16, 1, 1000),
    "1 idle": (1, 100, 1),
    "32 idle": (32, 100, 1),
}
"""The number of workers, of batches, and of jobs in each."""
_PAUSE_SECONDS: Final = 0.05
"""Lets the workers become idle again."""


def measure(program: str, directory: Path, server: int) -> dict[str, float]:
    """Return the milliseconds per job. ``server`` is 0 if the program starts its own."""
    return {
        name: _measure_workload(f"import os, sys\n{program}", directory, server, *workload)
        for name, workload in _WORKLOADS.items()
    }


def _measure_workload(
    program: str, directory: Path, server: int, workers: int, batches: int, size: int
) -> float:
    def start(code: str, **options: Any) -> Any:
        # A new store, because the member of an earlier one would not be among these processes.
        command = [sys.executable, "-c", program + code, f"jobs-{workers}-{size}"]
        process = subprocess.Popen(command, cwd=directory, **options)
        stack.enter_context(process)
        stack.callback(process.terminate)
        return process

    def run_batch(count: int) -> None:
        producer.stdin.write(b"%d\n" % count)
        producer.stdin.flush()
        done.read(count)
        time.sleep(_PAUSE_SECONDS)

    with ExitStack() as stack:
        read_end, write_end = os.pipe()
        done = stack.enter_context(os.fdopen(read_end, "rb"))
        stack.callback(os.close, write_end)
        producer = start(_PRODUCE, stdin=subprocess.PIPE)
        apps = [producer, *(start(_WORK, stdout=write_end) for _ in range(workers))]
        done.read(workers)
        run_batch(10 * workers)
        time.sleep(1)
        pids = {server, *(pid for app in apps for pid in (app.pid, *list_descendants(app.pid)))}
        before = read_cpu_seconds(pids - {0})
        for _ in range(batches):
            run_batch(size)
        return 1000 * (read_cpu_seconds(pids - {0}) - before) / (batches * size)


def read_cpu_seconds(pids: set[int]) -> float:
    """The scheduler's statistics are finer than the clock ticks in ``stat``."""
    files = [path for pid in pids for path in Path(f"/proc/{pid}/task").glob("*/schedstat")]
    return sum(int(path.read_text().split()[0]) for path in files) / 1e9
