"""Releases the memory into which a file is mapped, or locks it permanently.

LMDB maps its file into memory. Every page that was read then counts as memory of the process, up to
the size of the file. In fact, these pages belong to the system's cache, and are available to other
processes at any time. But without this module, a member that reads a gigabyte once, for a snapshot,
would appear to need that much memory.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import resource
import sys
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from kvorum._common.current_process import LIBC
from kvorum._member.backend.errors import DatabaseOpenError

PROC_MAPS_PATH = "/proc/self/maps"
_MCL_CURRENT, _MCL_FUTURE, _MCL_ONFAULT = 1, 2, 4
"""Flags of mlockall(2): current mappings, future mappings, and each page from its first use."""
_UNLIMITED: Final = resource.RLIM_INFINITY


def lock_memory() -> None:
    """Keep every page of the process in memory after its first use, including mapped files.

    This requires an unlimited amount of locked memory, because otherwise a later allocation could
    fail. Raises DatabaseOpenError if the process does not have permission, or the system is not
    Linux.
    """
    if sys.platform != "linux":
        raise DatabaseOpenError("--memory-mlock requires Linux; start the member without this flag")
    soft, hard = resource.getrlimit(resource.RLIMIT_MEMLOCK)
    # If the limit is 0, only a privileged process can lock memory, and the limit does not apply to
    # it.
    resource.setrlimit(resource.RLIMIT_MEMLOCK, (hard if hard == _UNLIMITED else 0, hard))
    if not LIBC.mlockall(_MCL_CURRENT | _MCL_FUTURE | _MCL_ONFAULT):
        return
    reason = os.strerror(ctypes.get_errno())
    resource.setrlimit(resource.RLIMIT_MEMLOCK, (soft, hard))
    raise DatabaseOpenError(
        f"cannot lock memory for --memory-mlock: {reason}; to allow it, set LimitMEMLOCK=infinity "
        "(systemd) or run ulimit -l unlimited"
    )


def release_mapped_pages(inode: int) -> None:
    """Release the mapped pages of the file with this inode number.

    No data is lost, because the next read finds the pages in the system's cache. Without ``/proc``,
    this does nothing.
    """
    with suppress(OSError, AttributeError):
        madvise = LIBC.madvise
        for start, length in _iter_file_mappings(inode):
            madvise(ctypes.c_void_p(start), ctypes.c_size_t(length), mmap.MADV_DONTNEED)


def find_map_address(inode: int) -> int:
    """Return the address at which the file with this inode number is mapped, or 0 if unknown."""
    with suppress(OSError):
        for start, _ in _iter_file_mappings(inode):
            return start
    return 0


def _iter_file_mappings(inode: int) -> Iterator[tuple[int, int]]:
    """Iterate over the address and length of each mapping of the file in this process."""
    with open(PROC_MAPS_PATH) as lines:
        for line in lines:
            addresses, _, _, _, mapped_inode, *_ = line.split(maxsplit=5)
            if int(mapped_inode) == inode:
                start, end = (int(address, 16) for address in addresses.split("-"))
                yield start, end - start
