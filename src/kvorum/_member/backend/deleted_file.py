"""Frees the space of a large deleted file a little at a time.

The last close of such a file frees all its blocks at once. That can keep the disk busy for seconds,
especially if the file system discards freed blocks, and the syncs of the log would wait for it.
"""

from __future__ import annotations

import fcntl
import os
import signal
import sys
import time
from typing import Final

from kvorum._common.fsync import sync_data

STEP_BYTES: Final = 16 << 20
MIN_PAUSE_SECONDS: Final = 0.1
"""The pause after a step. File systems discard blocks in the background, so a step can keep the
disk busy for longer than it has taken."""
MAX_WAIT_SECONDS: Final = 60
"""How long to wait for other processes to close the file, such as the sidecar or a backup."""


def shrink_deleted_file(fd: int) -> None:
    """Truncate a file in steps, unless it still has a name or somebody else has it open. Its
    deletion must be on disk. This blocks. Raises OSError."""
    stat = os.fstat(fd)
    if stat.st_nlink or stat.st_size <= STEP_BYTES or not _wait_for_other_users(fd):
        return
    for size in range(stat.st_size - STEP_BYTES, 0, -STEP_BYTES):
        started_at = time.monotonic()
        os.ftruncate(fd, size)
        sync_data(fd)  # otherwise, a journal would collect the steps, and free them together
        disk = os.fstatvfs(fd)
        # Another defragmentation, or a snapshot from the leader, may need room for a whole copy.
        if disk.f_bavail * disk.f_frsize > stat.st_size:
            time.sleep(max(time.monotonic() - started_at, MIN_PAUSE_SECONDS))


def _wait_for_other_users(fd: int) -> bool:
    """Return whether ``fd`` is the file's only open descriptor. Linux grants a lease only then."""
    if sys.platform == "linux":
        # If somebody opens the file during the lease, the default signal would kill the process.
        fcntl.fcntl(fd, fcntl.F_SETSIG, signal.SIGURG)
        for _ in range(MAX_WAIT_SECONDS):
            try:
                fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_WRLCK)
            except BlockingIOError:
                time.sleep(1)
            else:
                fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_UNLCK)
                return True
    return False
