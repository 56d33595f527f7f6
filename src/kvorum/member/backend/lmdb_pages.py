"""Reads the pages of an LMDB file without LMDB, which aborts the process at some invalid pages.

This is the layout in LMDB's ``mdb.c`` on 64-bit machines, in the machine's own byte order::

    page    number u64, u16, flags u16, end of the offsets u16, start of the nodes u16; then the
            offsets of its nodes
    meta    after the header of pages 0 and 1: magic, version (u32), address, map size (u64), two
            trees (the free list, which starts with the page size, and the list of tables), last
            page, transaction (u64)
    tree    32 bytes, then the number of rows and the root page (u64)
    node    child page u48 (in a branch), key size u16, key, value (in a leaf)
"""

from __future__ import annotations

import os
import struct
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from random import Random
from typing import Final, NamedTuple

from kvorum.member.backend.errors import CorruptDatabaseError

PAGE_HEADER: Final = struct.Struct("=QHHI")
META_STRUCT: Final = struct.Struct("=IIQQI92sQQ")
LMDB_MAGIC: Final = 0xBEEFC0DE
META_PAGE_FLAG: Final = 0x08
LAYOUT_SUPPORTED: Final = struct.calcsize("P") == 8
"""Whether this machine's files have the layout above."""
PAGE_BYTES: Final = min(os.sysconf("SC_PAGE_SIZE"), 32 << 10)
"""The page size of files that LMDB creates on this machine. A file keeps its page size if it is
moved to another machine."""

_DATA_VERSION: Final = 1
_BRANCH_PAGE_FLAG: Final = 0x01
_LEAF_PAGE_FLAG: Final = 0x02
_TREE_PAGE_HEADER: Final = struct.Struct("=Q2xHHH")
_NODE_HEADER: Final = struct.Struct("=IHH")
_TREE_STRUCT: Final = struct.Struct("=32xQQ")
_NO_PAGE: Final = (1 << 64) - 1
_MAX_DEPTH: Final = 32
"""LMDB's own limit. A deeper tree contains a cycle."""
_SAMPLE_PAGES: Final = 256
"""How many pages an estimate reads on each level of a tree. Its error is a few percent."""


class MetaPage(NamedTuple):
    """The fields of a meta page. ``transaction`` is the number of the commit that wrote it."""

    magic: int
    version: int
    address: int
    map_size: int
    page_size: int
    trees: bytes
    last_page: int
    transaction: int

    @property
    def file_size(self) -> int:
        return (self.last_page + 1) * self.page_size


def read_newest_meta_page(fd: int) -> MetaPage | None:
    """Return the meta page of the last commit, which LMDB would use, or None if one is corrupt."""
    first = _read_meta_page(fd, 0)
    if first is None:
        return None
    # The second meta is on page 1, so its offset is the page size.
    second = _read_meta_page(fd, first.page_size)
    if second is None or second.page_size != first.page_size:
        return None
    return first if first.transaction >= second.transaction else second


def _read_meta_page(fd: int, offset: int) -> MetaPage | None:
    """Return the meta page at ``offset``, or None if there is none."""
    data = os.pread(fd, PAGE_HEADER.size + META_STRUCT.size, offset)
    if len(data) < PAGE_HEADER.size + META_STRUCT.size:
        return None
    flags = PAGE_HEADER.unpack_from(data)[2]
    meta = MetaPage._make(META_STRUCT.unpack_from(data, PAGE_HEADER.size))
    is_valid = (meta.magic, meta.version) == (LMDB_MAGIC, _DATA_VERSION) and flags & META_PAGE_FLAG
    return meta if is_valid and meta.page_size else None


def count_rows(path: Path) -> int:
    """Return the number of rows in all tables of a file. Raises CorruptDatabaseError, OSError."""
    with closing(_PageReader(path)) as reader:
        return sum(rows for _, rows, _ in reader.iter_tables())


def check_page_headers(path: Path, limits: dict[bytes, int]) -> None:
    """Raise CorruptDatabaseError unless the pages of all tables have valid headers. For the tables
    in ``limits``, only the pages with that many rows at the end are read. Raises OSError."""
    with closing(_PageReader(path)) as reader:
        for name, rows, root in (*reader.iter_tables(), (b"", *reader.free_list)):
            remaining = limits.get(name, rows)
            for _, count in reader.iter_leaves(root):
                remaining -= count
                if remaining < 0:
                    break


def read_inline_value(path: Path, table: bytes, key: bytes) -> bytes | None:
    """Return a value that fits into its page, as it is stored, or None if the key is missing. This
    reads the whole table. Raises CorruptDatabaseError, OSError."""
    with closing(_PageReader(path)) as reader:
        for page, count in reader.iter_leaves(reader.find_root(table)):
            for size, node_key, start in _parse_nodes(page, count):
                if node_key == key:
                    return page[start : start + size]
    return None


def estimate_unused_leaf_bytes(path: Path, table: bytes) -> int:
    """Estimate how much smaller a table would be if its leaves were full. If the file is in use,
    the caller must hold a read transaction. Raises CorruptDatabaseError, OSError."""
    with closing(_PageReader(path)) as reader:
        leaves, weight = reader.sample_leaves(reader.find_root(table))
    return int(weight * sum(map(_count_unused_bytes, leaves)))


def _count_unused_bytes(leaf: _Page) -> float:
    """Count only the room for whole rows, of the same average size as those in the leaf."""
    size = len(leaf.data)
    used = size - _TREE_PAGE_HEADER.size - leaf.free_bytes
    if leaf.free_bytes < 0 or used <= 0 or not leaf.nodes:
        raise CorruptDatabaseError("a page has an invalid offset")
    extra_rows = leaf.free_bytes * leaf.nodes // used
    return size * extra_rows / (leaf.nodes + extra_rows)


class _Page(NamedTuple):
    data: bytes
    is_leaf: bool
    nodes: int
    free_bytes: int

    def list_children(self) -> list[int]:
        return [child for child, _, _ in _parse_nodes(self.data, self.nodes)]


class _PageReader:
    """An open file whose pages nobody overwrites. All methods raise CorruptDatabaseError."""

    def __init__(self, path: Path) -> None:
        self._fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        meta = read_newest_meta_page(self._fd)
        if meta is None:
            self.close()
            raise CorruptDatabaseError("it does not start like an LMDB file")
        self._meta = meta
        trees = bytes(4) + meta.trees
        self.free_list = _TREE_STRUCT.unpack_from(trees)
        self._tables_root = _TREE_STRUCT.unpack_from(trees, _TREE_STRUCT.size)[1]

    def close(self) -> None:
        os.close(self._fd)

    def iter_tables(self) -> Iterator[tuple[bytes, int, int]]:
        """Yield the name, the number of rows and the root page of each table."""
        for page, count in self.iter_leaves(self._tables_root):
            for _, key, end in _parse_nodes(page, count):
                if end + _TREE_STRUCT.size > len(page):
                    raise CorruptDatabaseError("the list of tables is damaged")
                rows, root = _TREE_STRUCT.unpack_from(page, end)
                yield key, rows, root

    def find_root(self, table: bytes) -> int:
        return next((root for name, _, root in self.iter_tables() if name == table), _NO_PAGE)

    def sample_leaves(self, root: int) -> tuple[list[_Page], float]:
        """Return a sample of a tree's leaves, and the number of leaves that each one stands for."""
        random = Random(0)  # the same tree always gets the same estimate
        numbers, weight = [] if root == _NO_PAGE else [root], 1.0
        for depth in range(_MAX_DEPTH):
            if len(numbers) > _SAMPLE_PAGES:
                weight *= len(numbers) / _SAMPLE_PAGES
                numbers = random.sample(numbers, _SAMPLE_PAGES)
            pages = [self._read_page(number, depth) for number in numbers]
            if all(page.is_leaf for page in pages):
                return pages, weight
            numbers = [child for page in pages for child in page.list_children()]
        raise CorruptDatabaseError("a table contains a cycle")

    def iter_leaves(self, page_number: int, depth: int = 0) -> Iterator[tuple[bytes, int]]:
        """Yield the leaves below a page with their numbers of rows, from last to first."""
        if page_number == _NO_PAGE and not depth:
            return
        page = self._read_page(page_number, depth)
        if page.is_leaf:
            yield page.data, page.nodes
        else:
            for child in reversed(page.list_children()):
                yield from self.iter_leaves(child, depth + 1)

    def _read_page(self, page_number: int, depth: int) -> _Page:
        size = self._meta.page_size
        page = (
            os.pread(self._fd, size, page_number * size)
            if page_number <= self._meta.last_page
            else b""
        )
        if len(page) < size or depth > _MAX_DEPTH:
            raise CorruptDatabaseError(f"page {page_number} is missing")
        stored_number, flags, end, nodes_start = _TREE_PAGE_HEADER.unpack_from(page)
        is_valid = stored_number == page_number and flags in (_BRANCH_PAGE_FLAG, _LEAF_PAGE_FLAG)
        if not is_valid or not _TREE_PAGE_HEADER.size < end <= size:
            raise CorruptDatabaseError(f"page {page_number} is damaged")
        count = (end - _TREE_PAGE_HEADER.size) // 2
        return _Page(page, flags == _LEAF_PAGE_FLAG, count, nodes_start - end)


def _parse_nodes(page: bytes, count: int) -> list[tuple[int, bytes, int]]:
    """Return the child page or the size of the value, the key, and the offset after the key, for
    each node of a page."""
    nodes = []
    for offset in struct.unpack_from(f"={count}H", page, _TREE_PAGE_HEADER.size):
        start = offset + _NODE_HEADER.size
        if start > len(page):
            raise CorruptDatabaseError("a page has an invalid offset")
        low, high, key_size = _NODE_HEADER.unpack_from(page, offset)
        nodes.append((low | high << 32, page[start : start + key_size], start + key_size))
    return nodes
