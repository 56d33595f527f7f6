"""An honest client in a process of its own: ``python -IS honest.py PORT FILE PAGE PID...``.

It reads a key over and over, or ``KEYS_PER_PAGE`` if that is not empty, and notes how long it waits for the
servers with these process ids. Time in which the machine had no processor for one of them does not
count, so that a busy machine does not look like a slow member.
``EXIT_REPORT_FILE`` has when the present request was sent (0
between two requests), the longest wait, and the number of responses. Only Python's own modules are
used, because they load at once.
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
    """Seconds in which the first threads of these processes could have run, but had no processor.
    Only Linux counts them."""
    total = 0
    for pid in pids:
        try:
            total += int(Path(f"/proc/{pid}/schedstat").read_bytes().split()[1])
        except OSError:
            continue  # it has ended
    return total / 1e9


def run_probe_loop(port: int, stats: mmap.mmap, path: str, pids: list[str]) -> None:
    """Read until the parent or the member has ended."""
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
            connection.close()  # it connects again by itself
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
