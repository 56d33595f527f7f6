"""Measure what ``embed.join`` adds to an idle application: ``python -m bench.join_cost``.

Three instances form a cluster. The figures are per instance, include all of its processes, and
exclude what the same application needs without Kvorum.
"""

from __future__ import annotations

import argparse
import secrets
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from statistics import mean, median
from typing import Final

from bench.process_usage import read_cpu_usage, read_memory_usage, wait_for_deferred_work
from harness.free_ports import find_free_port_range

ROUND_SECONDS: Final = 10.0
_PLAIN_APP: Final = "import asyncio, sys; print(flush=True); sys.stdin.read()"
_JOINING_APP: Final = """
import asyncio, sys
from kvorum import embed

secret, data_dir, address, *instances = sys.argv[1:]
with embed.join(instances, secret=secret, data_dir=data_dir, address=address) as db:
    db.put(address, "running")
    print(flush=True)
    sys.stdin.read()
"""


def _start_apps(stack: ExitStack, *programs: tuple[str, ...]) -> list[int]:
    """Return the process IDs, once all applications are ready."""
    apps = []
    for arguments in programs:
        command = [sys.executable, "-c", *arguments]
        app = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        apps.append(stack.enter_context(app))
    if not all(app.stdout and app.stdout.readline() for app in apps):
        raise SystemExit("an application has failed")
    return [app.pid for app in apps]


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.join_cost", description=__doc__)
    parser.add_argument("--rounds", type=int, default=5, help="rounds of 10 seconds (5)")
    options, percents = parser.parse_args(), []
    with tempfile.TemporaryDirectory() as root, ExitStack() as stack:
        secret = secrets.token_hex()
        addresses = [f"127.0.0.1:{find_free_port_range(3)}" for _ in range(3)]
        programs = [(_JOINING_APP, secret, f"{root}/{own}", own, *addresses) for own in addresses]
        plain, *pids = _start_apps(stack, (_PLAIN_APP,), *programs)
        wait_for_deferred_work(pids)
        for _ in range(options.rounds):
            before = {pid: read_cpu_usage(pid) for pid in pids}
            time.sleep(ROUND_SECONDS)
            used = mean(sum(read_cpu_usage(pid).since(before[pid])) for pid in pids)
            percents.append(100 * used / ROUND_SECONDS)
        memory = mean(read_memory_usage(pid).anonymous for pid in pids)
        memory -= read_memory_usage(plain).anonymous
    print(f"Kvorum adds {memory:.0f} MiB and {median(percents):.2f}% of a core")


if __name__ == "__main__":
    main()
