"""Information about the current process, and control over its memory."""

from __future__ import annotations

import ctypes
import gc
import resource
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

LIBC: Final = ctypes.CDLL(None, use_errno=True)
"""The C library. Each `ctypes.CDLL` defines a class, which only the garbage collector can free."""

_is_dedicated = False


def read_proc_stat(pid: int | str = "self") -> list[str]:
    """Return the fields in /proc/PID/stat after the program's name, which can contain spaces.

    The first one is field 3 in proc(5). The result is empty if the file does not exist.
    """
    try:
        with open(f"/proc/{pid}/stat") as file:
            return file.read().rpartition(")")[2].split()
    except OSError:
        return []


def read_resident_bytes() -> int:
    """Return the memory in use in bytes, or 0 if Linux does not provide it."""
    stat = read_proc_stat()
    return int(stat[21]) * resource.getpagesize() if stat else 0


def read_anonymous_memory_bytes(pid: int | str = "self") -> int:
    """Return the memory in use without mapped files, or 0 if Linux does not provide it."""
    try:
        with open(f"/proc/{pid}/statm", "rb", buffering=0) as file:
            _, resident, mapped, *_ = map(int, file.read(200).split())
    except OSError:
        return 0
    return (resident - mapped) * resource.getpagesize()


def count_major_faults() -> int:
    """Return how often the calling thread has waited for a page of memory to be read from disk.
    Only Linux counts this for each thread. Elsewhere, the count is for the whole process."""
    return resource.getrusage(getattr(resource, "RUSAGE_THREAD", resource.RUSAGE_SELF)).ru_majflt


def mark_process_dedicated() -> None:
    """Record that this process runs nothing but Kvorum."""
    global _is_dedicated
    _is_dedicated = True


def is_process_dedicated() -> bool:
    return _is_dedicated


@contextmanager
def pause_gc_then_freeze() -> Iterator[None]:
    """Disable the garbage collector during imports, and exclude the imported objects from later
    collections, because nearly all of them stay."""
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()


def collect_garbage() -> None:
    """Free reference cycles and Python's object caches, each of which can pin a megabyte. Do
    nothing if Kvorum is embedded in an application, where a collection could be slow."""
    if _is_dedicated:
        gc.collect()


def release_memory_to_os() -> None:
    """Return freed memory to the system, if the C library is glibc.

    This can take about 10 ms, so the server runs it in a thread.
    """
    trim = getattr(LIBC, "malloc_trim", None)
    if trim is not None:
        trim(0)
