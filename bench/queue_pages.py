"""How fast the pages Queues and Leases load with a large backlog, and what an open one costs the
member and its sidecar. It also checks their counts. Run ``python -m bench.queue_pages``.
With ``--list``, it measures the pages of one long queue's list instead, and the search for an ID.

With 100,000 tasks, 200 queues and 1,000 locks, not compiled and on two virtual cores, Queues loads
in 1.1 to 1.8 s, and an open page raises the member's CPU time from 2.5% to 4.6% of a core.
"""

from __future__ import annotations

import argparse
import json
import socket
import struct
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Final

from playwright.sync_api import Browser

from bench.process_usage import read_cpu_usage
from harness.dashboard.browser import DashboardTab, launch_chromium
from harness.dashboard.ui_command import run_ui
from kvorum import Client, embed
from kvorum._toolkit.listing.operations import JobOperations, TaskOperations
from kvorum._toolkit.listing.pages import PAGE_ITEMS
from kvorum._toolkit.lowlevel import run
from kvorum._toolkit.task_queue.messages import Message
from kvorum._toolkit.task_queue.publisher import Publisher
from kvorum.recipes import Queue
from kvorum.testing import Factory

TASK_QUEUES, TASKS_PER_QUEUE = 100, 1000
JOB_QUEUES, JOBS_PER_QUEUE = 100, 10
LOCKS: Final = 1000
_TASKS_PER_REQUEST: Final = 50
_TASK: Final = b"x" * 800
_LARGE_SIZES: Final = (100_000,) * 100 + (1_400_000,) * 20 + (2_000_000,) * 20
"""In bytes, at the front of the listed queues. Jobs cannot have the last size."""
_WAITING: Final = TASK_QUEUES * TASKS_PER_QUEUE + JOB_QUEUES * JOBS_PER_QUEUE
_EXPECTED: Final = {
    "queues": f"{TASK_QUEUES + JOB_QUEUES}, with {_WAITING:,} waiting",
    "leases": f"{LOCKS:,} held, 0 waiting",
}


@contextmanager
def fill(db: Client) -> Iterator[None]:
    publisher = Publisher(db.namespace("celery/"))
    for number in range(TASK_QUEUES * TASKS_PER_QUEUE // _TASKS_PER_REQUEST):
        messages = [Message(f"tasks-{number % TASK_QUEUES}", _TASK)] * _TASKS_PER_REQUEST
        publisher.publish(messages, is_accepted_work=False)
    for number in range(JOB_QUEUES):
        Queue(db, f"jobs-{number}").put_many(["job"] * JOBS_PER_QUEUE)
    with ExitStack() as locks:
        for number in range(LOCKS):
            # With a long TTL, so that renewals do not count as the page's cost.
            locks.enter_context(db.lock(f"locks/{number}", ttl=3600))
        yield


def measure_cpu_share(pid: int, seconds: float) -> float:
    before = read_cpu_usage(pid)
    time.sleep(seconds)
    return sum(read_cpu_usage(pid).since(before)) / seconds


def measure(browser: Browser, url: str, pid: int, seconds: float) -> None:
    for page, text in _EXPECTED.items():
        tab, started_at = DashboardTab(browser, url), time.monotonic()
        tab.page.goto(f"{url}/ui/#/{page}")
        tab.page.get_by_text(text).wait_for()
        print(f"{page}: loaded in {time.monotonic() - started_at:.2f} s")
        print(f"{page}: {measure_cpu_share(pid, seconds):.1%} of a core")
        tab.close()
    print(f"without a page: {measure_cpu_share(pid, seconds / 2):.1%} of a core")


def make_task(number: int, size: int) -> Message:
    headers = {"task": "tasks.add", "id": str(number), "argsrepr": "(1, 2)"}
    return Message("long", json.dumps({"headers": headers}).encode().ljust(800) + b"\n" * size)


def measure_lists(db: Client, length: int, environment: dict[str, str]) -> None:
    tasks, jobs = db.namespace("celery/"), Queue(db, "jobs")
    publisher = Publisher(tasks)
    for size in _LARGE_SIZES:
        publisher.publish([make_task(-1, size)], is_accepted_work=False)
        jobs.put(bytes(min(size, 1_400_000)))
    for first in range(0, length, _TASKS_PER_REQUEST):
        numbers = range(first, min(first + _TASKS_PER_REQUEST, length))
        publisher.publish([make_task(one, 100) for one in numbers], is_accepted_work=False)
    jobs.put_many(["job"] * length)
    measure_command("first call, which starts the sidecar", environment)
    measure_command("second call", environment)
    measure_command("with --prefix", environment, "--prefix=celery/")
    measure_list("tasks", tasks, TaskOperations("long"), length + len(_LARGE_SIZES))
    measure_list("jobs", db, JobOperations("jobs"), length + len(_LARGE_SIZES))


def measure_command(title: str, environment: dict[str, str], *flags: str) -> None:
    command = [str(Path(sys.executable).with_name("kvorumctl")), "queues", "long", "--list", *flags]
    started_at = time.monotonic()
    subprocess.run(command, env=environment, capture_output=True, check=True)
    print(f"kvorumctl, {title}: {time.monotonic() - started_at:.2f} s")


def measure_list(
    title: str, db: Client, operations: TaskOperations | JobOperations, length: int
) -> None:
    start, times, ids = None, list[float](), list[str]()
    while start or not times:
        started_at = time.monotonic()
        page = run(db, operations.read_page, start, PAGE_ITEMS, True)
        times.append(time.monotonic() - started_at)
        start = page.next
        ids += [item.id for item in page.items]
    assert len(ids) == length, len(ids)
    print(f"{title}: {len(times):,} pages, median {median(times):.3f} s, max {max(times):.3f} s")
    started_at = time.monotonic()
    assert run(db, operations.delete, ids[-1])
    print(f"{title}: deleted the last one in {time.monotonic() - started_at:.2f} s")


def find_local_member(directory: Path) -> int:
    """Return the process that listens on the store's socket."""
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(str(next(path for path in directory.rglob("*") if path.is_socket())))
        credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)
    return int(struct.unpack("3i", credentials)[0])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("store", choices=("member", "local"), nargs="?", default="local")
    parser.add_argument("--seconds", type=float, default=30, help="how long each page stays open")
    parser.add_argument("--list", type=int, nargs="?", const=100_000, metavar="LENGTH")
    options = parser.parse_args()
    with ExitStack() as stack:
        directory = Path(stack.enter_context(TemporaryDirectory()))
        if options.store == "local":
            db: Client = stack.enter_context(embed.local(directory))
            environment = {"KVORUM_DIR": str(directory)}
            url = stack.enter_context(run_ui(**environment))
            pid = find_local_member(directory)
        else:
            member = stack.enter_context(stack.enter_context(Factory()).member())
            assert member._process is not None
            db, url = stack.enter_context(Client(member.url)), member.url
            pid, environment = member._process.pid, {"ETCDCTL_ENDPOINTS": url}
        if options.list:
            measure_lists(db, options.list, environment)
            return
        stack.enter_context(fill(db))
        measure(stack.enter_context(launch_chromium()), url, pid, options.seconds)


if __name__ == "__main__":
    main()
