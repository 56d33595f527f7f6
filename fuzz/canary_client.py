"""A well-behaved client process: ``python -IS canary_client.py PORT FILE PATH PID...``.

The client repeatedly fetches ``PATH`` and records the latency. If ``PATH`` is empty, it reads a key
instead. The latency excludes any time that the client or the given server processes spend waiting
for a CPU, so that a busy machine is not mistaken for a slow member.

The client writes three values to ``FILE``: the start time of the current request (0 between
requests), the maximum latency and the response count. It imports only the standard library, so that
it starts quickly.
"""

from __future__ import annotations

import http.client
import mmap
import os
import struct
import sys
import time
from pathlib import Path
from typing import Final

STATS_STRUCT: Final = struct.Struct("ddq")
REQUEST_INTERVAL_SECONDS: Final = 0.01
REQUEST_TIMEOUT_SECONDS: Final = 20.0


def read_cpu_wait_seconds(*pids: int | str) -> float:
    """Return how long the main threads of the given processes have waited for a CPU, in total. This
    works only on Linux."""
    total = 0
    for pid in pids:
        try:
            total += int(Path(f"/proc/{pid}/schedstat").read_bytes().split()[1])
        except OSError:
            continue  # the process has exited
    return total / 1e9


def run_probe_loop(port: int, stats: mmap.mmap, path: str, pids: list[str]) -> None:
    """Send requests and record their latency until the parent process exits."""
    parent, responses = os.getppid(), 0
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=REQUEST_TIMEOUT_SECONDS)
    while os.getppid() == parent:
        cpu_wait, started_at = read_cpu_wait_seconds(*pids, "self"), time.monotonic()
        _, max_latency, _ = STATS_STRUCT.unpack_from(stats)
        STATS_STRUCT.pack_into(stats, 0, started_at, max_latency, responses)
        try:
            if path:
                connection.request("GET", path)
            else:
                connection.request("POST", "/v3/kv/range", '{"key":"aG9uZXN0"}')
            connection.getresponse().read()
        except (OSError, http.client.HTTPException):
            connection.close()  # the next request reconnects
        responses += 1
        latency = time.monotonic() - started_at - (read_cpu_wait_seconds(*pids, "self") - cpu_wait)
        _, max_latency, _ = STATS_STRUCT.unpack_from(stats)
        STATS_STRUCT.pack_into(stats, 0, 0.0, max(max_latency, latency), responses)
        time.sleep(REQUEST_INTERVAL_SECONDS)


if __name__ == "__main__":
    with Path(sys.argv[2]).open("r+b") as file:
        run_probe_loop(
            int(sys.argv[1]), mmap.mmap(file.fileno(), STATS_STRUCT.size), sys.argv[3], sys.argv[4:]
        )
