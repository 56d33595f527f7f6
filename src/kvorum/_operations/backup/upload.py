"""Uploads a file, for as long as that makes progress.

The library only shows when it reads the next part, and a part has at least 5 MiB. So on a slow
link, the progress is only visible in the queues of this process's sockets.
"""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress
from typing import IO, TYPE_CHECKING, Final

from kvorum._operations.backup import object_store

if TYPE_CHECKING:
    from obstore.store import ObjectStore

_CONCURRENCY: Final = 4
"""Parts of an object to upload in parallel. Each is held in memory."""
_MIN_PART_BYTES: Final = 5 << 20
_MAX_PARTS: Final = 10_000
"""These are the limits of S3."""
_CHECKS_PER_TIMEOUT: Final = 10
_BUFFERED_BYTES_PER_SECOND: Final = 100_000
"""The slowest rate that a second attempt expects where progress is invisible: behind a proxy with
large buffers, and on other systems than Linux. Each further attempt waits that much longer."""


async def upload(store: ObjectStore, name: str, file: IO[bytes], attempt: int = 0) -> None:
    """Write a file as an object. ``attempt`` counts the earlier uploads of this file that timed
    out. Raises TimeoutError, and the library's errors."""
    import obstore

    size = file.seek(0, os.SEEK_END)
    file.seek(0)
    part_size = max(_MIN_PART_BYTES, size // _MAX_PARTS + 1)
    in_flight = min(size, _CONCURRENCY * part_size)
    timeout = object_store.STALL_SECONDS + attempt * in_flight / _BUFFERED_BYTES_PER_SECOND
    task = asyncio.ensure_future(
        obstore.put_async(store, name, file, chunk_size=part_size, max_concurrency=_CONCURRENCY)
    )
    try:
        idle_checks, position, queues = 0, 0, dict[str, int]()
        # Count the checks and not the time, during which this process may have been suspended.
        while idle_checks < _CHECKS_PER_TIMEOUT:
            await asyncio.wait([task], timeout=timeout / _CHECKS_PER_TIMEOUT)
            if task.done():
                task.result()
                return
            earlier_position, position = position, file.tell()
            earlier_queues, queues = queues, await asyncio.to_thread(_read_send_queues)
            has_sent = any(queues.get(inode) != queued for inode, queued in earlier_queues.items())
            idle_checks = 0 if has_sent or position != earlier_position else idle_checks + 1
    finally:
        task.cancel()
    raise TimeoutError("the upload timed out without progress. Check the endpoint, and the network")


def _read_send_queues() -> dict[str, int]:
    """Return the unacknowledged bytes of each TCP socket of this process that has any."""
    sockets, queues = set[str](), dict[str, int]()
    with suppress(OSError):
        for fd in os.listdir("/proc/self/fd"):
            with suppress(OSError):
                sockets.add(os.readlink(f"/proc/self/fd/{fd}"))
    for table in ("tcp", "tcp6"):
        with suppress(OSError), open(f"/proc/self/net/{table}") as rows:
            for row in map(str.split, rows):
                if f"socket:[{row[9]}]" in sockets and (size := int(row[4].split(":")[0], 16)):
                    queues[row[9]] = size
    return queues
