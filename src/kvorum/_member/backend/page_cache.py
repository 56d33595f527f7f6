"""Tells the kernel which parts of a database file to read, and which to drop from its cache.

The kernel's own readahead is turned off for LMDB's maps. It would read hundreds of kilobytes around
each record, and records that are needed together are rarely next to each other. Everything here is
only a hint: it changes how long a read takes, and never what it returns.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import re
import struct
import sys
from collections import deque
from collections.abc import Iterable, Iterator
from typing import Final

from kvorum._common.current_process import LIBC
from kvorum._common.tuning import advise_cache
from kvorum._member.backend.mmap_control import find_map_address

CAN_PREFETCH: Final = sys.platform == "linux" and struct.calcsize("P") == 8
"""Whether the hints work on this machine. If not, the kernel's readahead stays on."""
MAX_HINT_BYTES: Final = 128 << 10
"""Linux cuts a hint off at the size of the disk's readahead, whose default this is."""
MAX_GAP_BYTES: Final = 32 << 10
"""Reading a gap of up to this size is cheaper than another operation. A typical cloud volume
transfers 40 KB for each operation that it allows."""
MAX_READS_IN_FLIGHT: Final = 32
"""A client's read waits behind these in the disk's queue."""
KEPT_WINDOWS: Final = 6
"""How many of a scan's windows stay in the cache. It is reading two or three of them."""
_MADV_PAGEOUT: Final = 21
_UNCACHED_PAGES: Final = re.compile(b"\0+")

Extent = tuple[int, int]
"""The offsets at which a part of a file starts and ends. They are multiples of a page size."""


def prefetch(fd: int, extents: Iterable[Extent]) -> None:
    """Start reading parts of a file into the cache, and do not wait for them."""
    for start, end in _split(_merge(extents)):
        advise_cache(fd, start, end - start, "WILLNEED")


def disable_readahead(fd: int) -> None:
    """Make reads through this descriptor fetch only the bytes that they ask for."""
    advise_cache(fd, 0, 0, "RANDOM")


def _merge(extents: Iterable[Extent]) -> list[Extent]:
    merged: list[Extent] = []
    for start, end in sorted(extents):
        if merged and start - merged[-1][1] <= MAX_GAP_BYTES:
            merged[-1] = merged[-1][0], max(end, merged[-1][1])
        else:
            merged.append((start, end))
    return merged


def _split(extents: Iterable[Extent]) -> Iterator[Extent]:
    for start, end in extents:
        for offset in range(start, end, MAX_HINT_BYTES):
            yield offset, min(end, offset + MAX_HINT_BYTES)


class ScanCache:
    """Reads a mapped file for a scan, one window at a time, and leaves the cache as it found it.

    Pages that were not cached before are dropped again a few windows later. Otherwise, the scan of
    a file that is larger than the memory would evict everything that clients use.
    """

    def __init__(self, fd: int) -> None:
        self._fd = fd
        stat = os.fstat(fd)
        # To other users, Linux pretends that all pages are cached.
        self._address = find_map_address(stat.st_ino) if os.geteuid() in (0, stat.st_uid) else 0
        self._windows: deque[list[Extent]] = deque([[]])
        self._in_flight: list[Extent] = []

    def load(self, extents: Iterable[Extent]) -> None:
        """Add parts of the file to the current window, and read them into the cache. The last
        reads may still be in flight afterwards. Raises OSError."""
        uncached = [part for extent in _merge(extents) for part in self._find_uncached(*extent)]
        self._windows[-1] += uncached
        reads = list(_split(_merge(uncached)))
        for first in range(0, len(reads), MAX_READS_IN_FLIGHT):
            self.wait()
            self._in_flight = reads[first : first + MAX_READS_IN_FLIGHT]
            prefetch(self._fd, self._in_flight)

    @property
    def found_all_cached(self) -> bool:
        """Whether none of the recent windows has needed the disk."""
        return not any(self._windows)

    def wait(self) -> None:
        """Wait for the reads that are in flight. Raises OSError."""
        while self._in_flight:
            os.pread(self._fd, 1, self._in_flight.pop()[1] - 1)

    def start_window(self) -> None:
        """Start another window, and drop the oldest one if there are enough. Raises OSError."""
        self._windows.append([])
        if len(self._windows) > KEPT_WINDOWS:
            self._drop(self._windows.popleft())

    def _find_uncached(self, start: int, end: int) -> list[Extent]:
        page = mmap.PAGESIZE
        start -= start % page  # the file may come from a machine with smaller pages
        flags = ctypes.create_string_buffer(-((start - end) // page))
        if not self._address or LIBC.mincore(*self._to_memory_range(start, end), flags):
            return [(start, end)]
        runs = _UNCACHED_PAGES.finditer(flags.raw)
        return [(start + run.start() * page, start + run.end() * page) for run in runs]

    def _drop(self, extents: list[Extent]) -> None:
        # The first call drops the pages that this process has mapped, and the second the others.
        # Neither loses data, even if the map has moved, or drops what another process has mapped.
        for start, end in extents if self._address else ():
            LIBC.madvise(*self._to_memory_range(start, end), _MADV_PAGEOUT)
            advise_cache(self._fd, start, end - start, "DONTNEED")

    def _to_memory_range(self, start: int, end: int) -> tuple[ctypes.c_void_p, ctypes.c_size_t]:
        return ctypes.c_void_p(self._address + start), ctypes.c_size_t(end - start)
