"""An honest client in a process of its own: ``python -IS honest.py PORT FILE PAGE PID...``.

It reads a key over and over, or ``PAGE`` if that is not empty, and notes how long it waits for the
servers with these process ids. Time in which the machine had no processor for one of them does not
count, so that a busy machine does not look like a slow member.
``FILE`` has when the present request was sent (0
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

NOTES: Final = struct.Struct("ddq")
GAP: Final = 0.01
TIMEOUT: Final = 20.0


def stolen(*pids: int | str) -> float:
    """Seconds in which the first threads of these processes could have run, but had no processor.
    Only Linux counts them."""
    total = 0
    for pid in pids:
        try:
            total += int(Path(f"/proc/{pid}/schedstat").read_bytes().split()[1])
        except OSError:
            continue  # it has ended
    return total / 1e9


def live(port: int, notes: mmap.mmap, page: str, pids: list[str]) -> None:
    """Read until the parent or the member has ended."""
    parent, answers = os.getppid(), 0
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT)
    while os.getppid() == parent:
        idle, began = stolen(*pids, "self"), time.monotonic()
        _, longest, _ = NOTES.unpack_from(notes)
        NOTES.pack_into(notes, 0, began, longest, answers)
        try:
            if page:
                connection.request("GET", page)
            else:
                connection.request("POST", "/v3/kv/range", '{"key":"aG9uZXN0"}')
            connection.getresponse().read()
        except (OSError, http.client.HTTPException):
            connection.close()  # it connects again by itself
        answers += 1
        waited = time.monotonic() - began - (stolen(*pids, "self") - idle)
        _, longest, _ = NOTES.unpack_from(notes)
        NOTES.pack_into(notes, 0, 0.0, max(longest, waited), answers)
        time.sleep(GAP)


if __name__ == "__main__":
    with Path(sys.argv[2]).open("r+b") as file:
        live(int(sys.argv[1]), mmap.mmap(file.fileno(), NOTES.size), sys.argv[3], sys.argv[4:])
