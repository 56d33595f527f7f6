"""Priorities, limits and hints that make a process run better. The system may refuse any of them,
so none of these functions fails."""

from __future__ import annotations

import os
import resource
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

from kvorum._common.current_process import LIBC

MALLOC_RETAIN_BYTES: Final = 16 * 1024 * 1024
"""How many bytes of freed memory the C library keeps for reuse. The default is 128 KiB. With it,
each response of a few hundred KiB got memory from the kernel and returned it, which took a third of
the time of a range of 1,000 keys."""
_DEFAULT_MMAP_THRESHOLD_BYTES: Final = 128 * 1024
_M_TRIM_THRESHOLD: Final = -1  # of mallopt(3)
_M_MMAP_THRESHOLD: Final = -3
_PR_SET_DUMPABLE: Final = 4
"""An option of prctl(2)."""

_is_malloc_tuned = False


def lower_priority(niceness: int) -> None:
    """Add to the niceness of this process, which must not have started a thread yet."""
    if not niceness:
        return
    pid = os.getpid()
    with suppress(OSError):
        niceness += os.getpriority(os.PRIO_PROCESS, pid)
        if not _read_status_field("Seccomp"):
            os.setpriority(os.PRIO_PROCESS, pid, niceness)
        elif child := os.fork():
            os.waitpid(child, 0)
        else:
            # A filter, such as systemd's ~@resources, may kill the caller, and only a try tells.
            try:
                LIBC.prctl(_PR_SET_DUMPABLE, 0)
                os.setpriority(os.PRIO_PROCESS, pid, niceness)
            finally:
                os._exit(0)


def limit_memory_growth(size: int) -> None:
    """Let this process allocate at most ``size`` more bytes, on Linux. Mapped files do not count.
    What it has reserved so far is excluded, because free-threaded Python starts with a gigabyte."""
    if reserved_kib := _read_status_field("VmData"):
        limit = (reserved_kib << 10) + size
        with suppress(OSError, ValueError):
            soft, hard = resource.getrlimit(resource.RLIMIT_DATA)
            if soft == resource.RLIM_INFINITY or limit < soft:
                resource.setrlimit(resource.RLIMIT_DATA, (limit, hard))


def tune_malloc() -> None:
    """Make the C library keep `MALLOC_RETAIN_BYTES` bytes of freed memory, if it is glibc."""
    global _is_malloc_tuned
    mallopt = getattr(LIBC, "mallopt", None)
    if mallopt is not None:
        mallopt(_M_TRIM_THRESHOLD, MALLOC_RETAIN_BYTES)
        mallopt(_M_MMAP_THRESHOLD, MALLOC_RETAIN_BYTES)
        _is_malloc_tuned = True


@contextmanager
def map_large_allocations() -> Iterator[None]:
    """Suspend `tune_malloc` for code that allocates large buffers and hardly uses them. A new map
    takes memory only where it is used, whereas calloc(3) fills all of a block that it reuses."""
    if not _is_malloc_tuned:  # any setting would end glibc's own adjustments for an application
        yield
        return
    LIBC.mallopt(_M_MMAP_THRESHOLD, _DEFAULT_MMAP_THRESHOLD_BYTES)
    try:
        yield
    finally:
        LIBC.mallopt(_M_MMAP_THRESHOLD, MALLOC_RETAIN_BYTES)


def advise_cache(fd: int, start: int, size: int, advice: str) -> None:
    """Tell Linux how a part of a file will be used. ``advice`` is the end of a constant's name in
    posix_fadvise(2), such as "WILLNEED"."""
    if sys.platform == "linux":
        with suppress(OSError):
            os.posix_fadvise(fd, start, size, getattr(os, f"POSIX_FADV_{advice}"))


def _read_status_field(name: str) -> int:
    """Return a number from /proc/self/status, or 0 if there is none."""
    with suppress(OSError), open("/proc/self/status", "rb") as file:
        for line in file:
            if line.startswith(f"{name}:".encode()):
                return int(line.split()[1])
    return 0
