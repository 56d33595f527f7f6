"""Reads the pages of a table before LMDB asks for them one by one (see ``page_cache.py``).

The order of a table's rows is not the order of the file, because LMDB reuses free pages. So the
table's own tree says what to read. LMDB stores a value of more than about half a page on
consecutive *overflow pages*, to which its leaf refers.

Once a scan has had to wait for the disk, the pages of its next 2 to 4 MiB of rows are fetched while
it works on the previous ones. A scan also drops the pages that it has brought in. So a snapshot,
which needs two passes unless its file fits into 16 MiB of memory, reads a cold database twice.
"""

from __future__ import annotations

import ctypes
import time
from collections import deque
from itertools import islice
from typing import Any, Final

import lmdb

from kvorum._common.current_process import count_major_faults
from kvorum._member.backend.errors import CorruptDatabaseError
from kvorum._member.backend.lmdb_header import PAGE_HEADER
from kvorum._member.backend.lmdb_pages import OVERFLOW_NODE_FLAG, PageReader
from kvorum._member.backend.page_cache import CAN_PREFETCH, Extent, ScanCache, prefetch

WINDOW_BYTES: Final = 2 << 20
"""How many bytes of rows are read from the disk at once. A scan's chunks must be smaller."""
LEAVES_PER_READ: Final = 64
BACKGROUND_DUTY_CYCLE: Final = 0.2
"""The share of the time for which a routine scan may keep the disk or a core busy."""
MAX_PAUSE_SECONDS: Final = 2.0
MIN_PREFETCH_BYTES: Final = 16 << 10
"""A smaller value is read page by page, because a hint also takes time if the value is cached."""

_NODE_HEADER_BYTES: Final = 8
_read_uint64: Final = ctypes.c_uint64.from_address
_read_uint32: Final = ctypes.c_uint32.from_address
_read_uint16: Final = ctypes.c_uint16.from_address
# Unlike attributes, items are not shared with other libraries, which may declare their arguments.
_get_buffer: Final = ctypes.pythonapi["PyObject_GetBuffer"]
_release_buffer: Final = ctypes.pythonapi["PyBuffer_Release"]
_PY_BUFFER_WORDS: Final = 16
"""More than the size of CPython's ``Py_buffer``, which starts with the address."""


def pin_newest_commit(fd: int) -> PageReader | None:
    """Return the trees for a transaction that has just begun. A later compaction would hide its
    pages from a `Readahead` that follows the newest commit."""
    try:
        return PageReader(fd) if CAN_PREFETCH else None
    except (CorruptDatabaseError, OSError):
        return None


def pause_background_scan(busy_seconds: float) -> None:
    """Leave the disk and the core to others, after a step of a routine scan."""
    # A step can seem to take hours if the machine is suspended.
    time.sleep(min(busy_seconds * (1 / BACKGROUND_DUTY_CYCLE - 1), MAX_PAUSE_SECONDS))


class Readahead:
    """Stays ahead of one scan through a table of the file ``fd``.

    It does nothing until the scan has had to wait for the disk, so a cached table costs nothing,
    and it rests again once the rows ahead are cached. It follows the tree of ``snapshot`` (see
    `pin_newest_commit`), or else that of the newest commit. ``wait_seconds`` is how long the last
    call of `advance` has taken to read.
    """

    def __init__(self, fd: int, table: bytes, snapshot: PageReader | None = None) -> None:
        self.wait_seconds = 0.0
        self._snapshot = snapshot
        self._fd = fd
        self._table = table
        self._is_resting = True
        self._faults = count_major_faults()  # when it began to rest
        self._cache: ScanCache | None = None
        self._window_ends: deque[bytes] = deque()  # the last key of each window ahead
        self._is_done = not CAN_PREFETCH

    def advance(self, key: bytes, *, wait: bool = True) -> None:
        """Read at least a window of the rows after ``key``. A read transaction must be open.
        Without ``wait``, the disk reads the last window while the caller works."""
        self.wait_seconds = 0.0
        if self._is_done or (self._is_resting and count_major_faults() == self._faults):
            return
        started_at, ends = time.perf_counter(), self._window_ends
        while ends and ends[0] <= key:
            ends.popleft()
        try:
            cache = self._cache = self._cache or ScanCache(self._fd)
            while len(ends) < 2 and not self._is_done:
                ends.append(self._load_window(cache, ends[-1] if ends else key))
            if wait:
                cache.wait()
            self._is_resting, self._faults = cache.found_all_cached, count_major_faults()
        except (CorruptDatabaseError, OSError):
            self._is_done = True  # the scan gets the same error, and knows what to do about it
        self.wait_seconds = time.perf_counter() - started_at

    def _load_window(self, cache: ScanCache, after: bytes) -> bytes:
        """Read the rows after a key, and return the last of them."""
        cache.start_window()
        pages = self._snapshot or PageReader(self._fd)
        leaves = pages.iter_leaf_numbers(self._table, after)
        size, last = 0, after
        overflow: list[Extent] = []
        while size < WINDOW_BYTES:
            numbers = list(islice(leaves, LEAVES_PER_READ))
            if not numbers:
                self._is_done = True
                break
            cache.load([pages.get_extent(number) for number in numbers])
            for key, row_bytes, extent in pages.iter_rows(numbers):
                if key > after:
                    size, last = size + row_bytes, key
                    if extent is not None:
                        overflow.append(extent)
                    if size >= WINDOW_BYTES:
                        break
        cache.load(overflow)
        return last


class OverflowPrefetcher:
    """Reads a large value with one request to the disk, instead of one for each page.

    The binding touches all pages of a value before it reveals its size. But it can return a key as
    a pointer into the leaf, where the size is stored before the key, and the first overflow page
    after it. That requires a transaction of its own, which `close` ends. Methods raise lmdb.Error.
    """

    def __init__(self, env: lmdb.Environment, table: Any, fd: int) -> None:
        self._fd = fd
        self._page_size: int = env.stat()["psize"]
        self._txn: Any = env.begin(db=table, buffers=True)
        self._cursor: Any = self._txn.cursor()
        self._buffer: Any = (ctypes.c_size_t * _PY_BUFFER_WORDS)()

    def prefetch(self, key: bytes) -> None:
        """Start reading the value of the first row from ``key`` on, if it is large."""
        if not self._cursor.set_range(key):
            return
        found = self._cursor.key()
        node = self._find_node(found)
        size: int = _read_uint32(node).value
        if size >= MIN_PREFETCH_BYTES and _read_uint16(node + 4).value == OVERFLOW_NODE_FLAG:
            start = _read_uint64(node + _NODE_HEADER_BYTES + len(found)).value * self._page_size
            # The size has no checksum, and the kernel would try to read gigabytes.
            prefetch(self._fd, [(start, start + PAGE_HEADER.size + min(size, 8 * WINDOW_BYTES))])

    def get_size(self, key: bytes) -> int | None:
        """Return the size of a value, or None if there is none. This reads only its first page."""
        if not self._cursor.set_key(key):
            return None
        size: int = _read_uint32(self._find_node(self._cursor.key())).value
        return size

    def _find_node(self, key: Any) -> int:
        """Return the address of the node that contains a key, which LMDB has just read."""
        _get_buffer(ctypes.py_object(key), self._buffer, 0)
        address: int = self._buffer[0]
        _release_buffer(self._buffer)
        return address - _NODE_HEADER_BYTES

    def close(self) -> None:
        self._txn.abort()
