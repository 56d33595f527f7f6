"""Reads the pages of an LMDB file without LMDB, which aborts the process at some invalid pages.

This is the layout in LMDB's ``mdb.c`` on 64-bit machines, in the machine's own byte order::

    page    number u64, u16, flags u16, end of the offsets u16, start of the nodes u16; then the
            offsets of its nodes
    meta    after the header of pages 0 and 1: magic, version (u32), address, map size (u64), two
            trees (the free list, which starts with the page size, and the list of tables), last
            page, transaction (u64)
    tree    6 bytes, depth u16, numbers of branch, leaf and overflow pages and of rows, root (u64)
    node    in a branch: child page u48, key size u16, key
            in a leaf: value size u32, flags u16, key size u16, key, value or first overflow page
    overflow  number u64, u16, flags u16, number of pages u32; then the value
"""

from __future__ import annotations

import os
import struct
from bisect import bisect_right
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random
from typing import Final, NamedTuple

from kvorum._common.disk_errors import describe_read_error
from kvorum._member.backend.errors import CorruptDatabaseError, UnreadablePageError
from kvorum._member.backend.lmdb_header import LMDB_MAGIC, PAGE_HEADER
from kvorum._member.backend.page_cache import Extent, disable_readahead, prefetch

META_STRUCT: Final = struct.Struct("=IIQQI92sQQ")
META_PAGE_FLAG: Final = 0x08
OVERFLOW_NODE_FLAG: Final = 0x01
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
_TREE_STRUCT: Final = struct.Struct("=6xHQQQQQ")
_UINT64: Final = struct.Struct("=Q")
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


def _read(fd: int, size: int, offset: int) -> bytes:
    """Like `os.pread`, but raise UnreadablePageError for a bad sector."""
    try:
        return os.pread(fd, size, offset)
    except OSError as error:
        raise UnreadablePageError(describe_read_error(error)) from error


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
    data = _read(fd, PAGE_HEADER.size + META_STRUCT.size, offset)
    if len(data) < PAGE_HEADER.size + META_STRUCT.size:
        return None
    flags = PAGE_HEADER.unpack_from(data)[2]
    meta = MetaPage._make(META_STRUCT.unpack_from(data, PAGE_HEADER.size))
    is_valid = (meta.magic, meta.version) == (LMDB_MAGIC, _DATA_VERSION) and flags & META_PAGE_FLAG
    return meta if is_valid and meta.page_size else None


class Tree(NamedTuple):
    """A table, as its parent describes it."""

    depth: int
    branch_pages: int
    leaf_pages: int
    overflow_pages: int
    rows: int
    root: int


_EMPTY_TREE: Final = Tree(0, 0, 0, 0, 0, _NO_PAGE)


@contextmanager
def open_pages(path: Path) -> Iterator[PageReader]:
    """Open a file. Raises CorruptDatabaseError, OSError."""
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        disable_readahead(fd)
        yield PageReader(fd)
    finally:
        os.close(fd)


def count_rows(path: Path) -> int:
    """Return the number of rows in all tables of a file. Raises CorruptDatabaseError, OSError."""
    with open_pages(path) as reader:
        return sum(tree.rows for _, tree in reader.iter_tables())


def check_page_headers(path: Path, starts: dict[bytes, bytes]) -> None:
    """Raise CorruptDatabaseError unless the pages of all tables have valid headers. For the tables
    in ``starts``, only the pages from that key on are read. Raises OSError."""
    with open_pages(path) as reader:
        for name, tree in (*reader.iter_tables(), (b"", reader.free_list)):
            for _ in reader.iter_pages(tree.root, starts.get(name, b"")):
                pass


def load_overflow_pages(path: Path) -> None:
    """Read the pages of all large values. LMDB reads them through its map, where a bad sector kills
    the process. Raises CorruptDatabaseError, OSError."""
    with open_pages(path) as reader:
        for tree in (*dict(reader.iter_tables()).values(), reader.free_list):
            if tree.overflow_pages:
                reader.load_overflow_pages(tree.root)


def read_inline_value(path: Path, table: bytes, key: bytes) -> bytes | None:
    """Return a value that fits into its page, as it is stored, or None if the key is missing. This
    reads the whole table. Raises CorruptDatabaseError, OSError."""
    with open_pages(path) as reader:
        for page, size, node_key, start in reader.iter_nodes(reader.find_table(table).root):
            if node_key == key:
                return page[start : start + size]
    return None


def estimate_unused_leaf_bytes(path: Path, table: bytes) -> int:
    """Estimate how much smaller a table would be if its leaves were full. If the file is in use,
    the caller must hold a read transaction. Raises CorruptDatabaseError, OSError."""
    with open_pages(path) as reader:
        leaves, weight = reader.sample_leaves(reader.find_table(table).root)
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

    def list_children(self, start: bytes = b"") -> list[int]:
        """Return the pages below a branch that have the keys from ``start`` on."""
        nodes = _parse_nodes(self.data, self.nodes)
        # The first node has no key.
        first = bisect_right([key for _, key, _ in nodes[1:]], start) if start else 0
        return [child for child, _, _ in nodes[first:]]


class PageReader:
    """Reads the newest commit of the file ``fd``. If the file is in use, the caller must hold a
    read transaction, so that no page is overwritten. Raises CorruptDatabaseError, OSError."""

    def __init__(self, fd: int) -> None:
        self._fd = fd
        meta = read_newest_meta_page(fd)
        # A read that overlaps with a commit can return parts of two meta pages.
        while (again := read_newest_meta_page(fd)) != meta:
            meta = again
        if meta is None:
            raise CorruptDatabaseError("it does not start like an LMDB file")
        self._meta = meta
        trees = bytes(4) + meta.trees
        self.free_list = Tree._make(_TREE_STRUCT.unpack_from(trees))
        self._tables = Tree._make(_TREE_STRUCT.unpack_from(trees, _TREE_STRUCT.size))

    def iter_tables(self) -> Iterator[tuple[bytes, Tree]]:
        """Yield each table with its name."""
        for page, _, name, start in self.iter_nodes(self._tables.root):
            if start + _TREE_STRUCT.size > len(page):
                raise CorruptDatabaseError("the list of tables is damaged")
            yield name, Tree._make(_TREE_STRUCT.unpack_from(page, start))

    def find_table(self, table: bytes) -> Tree:
        return next((tree for name, tree in self.iter_tables() if name == table), _EMPTY_TREE)

    def get_extent(self, number: int, size: int = 0) -> Extent:
        """Return where a page is, or the overflow pages of a value with ``size`` bytes."""
        page_size = self._meta.page_size
        end = number + (PAGE_HEADER.size + size - 1) // page_size + 1
        if end > self._meta.last_page + 1:
            raise CorruptDatabaseError(f"page {number} is missing")
        return number * page_size, end * page_size

    def iter_leaf_numbers(self, table: bytes, start: bytes) -> Iterator[int]:
        """Yield the leaves that have the keys from ``start`` on, without reading them."""
        tree = self.find_table(table)
        return self._descend(tree.root, start, 1, tree.depth) if tree.rows else iter(())

    def _descend(self, number: int, start: bytes, depth: int, leaf_depth: int) -> Iterator[int]:
        if depth >= leaf_depth:
            yield number
            return
        for child in self._read_page(number, depth).list_children(start):
            yield from self._descend(child, start, depth + 1, leaf_depth)

    def iter_rows(self, leaves: Iterable[int]) -> Iterator[tuple[bytes, int, Extent | None]]:
        """Yield the key, the size in bytes, and the overflow pages of each row in these leaves."""
        for number in leaves:
            leaf = self._read_page(number, 0)
            for field, key, start in _parse_nodes(leaf.data, leaf.nodes):
                size = len(key) + (field & 0xFFFFFFFF)
                yield key, size, self._find_overflow(leaf.data, field, start)

    def _find_overflow(self, page: bytes, field: int, start: int) -> Extent | None:
        """Return the overflow pages of a result of `_parse_nodes`, if it has any."""
        if not field >> 32 & OVERFLOW_NODE_FLAG:
            return None
        return self.get_extent(_unpack_number(page, start), field & 0xFFFFFFFF)

    def iter_items(self, tree: Tree) -> Iterator[tuple[bytes, bytes]]:
        """Yield the key and the value of each row of a table, as they are stored."""
        for page, field, key, start in self.iter_nodes(tree.root):
            size, extent = field & 0xFFFFFFFF, self._find_overflow(page, field, start)
            if extent is None:
                value = page[start : start + size]
            else:
                value = _read(self._fd, size, extent[0] + PAGE_HEADER.size)
            if len(value) != size:
                raise CorruptDatabaseError("a value has an invalid size")
            yield key, value

    def load_overflow_pages(self, root: int) -> None:
        """Read the large values of a tree."""
        for page, field, _, start in self.iter_nodes(root):
            offset, end = self._find_overflow(page, field, start) or (0, 0)
            # A read ends early before a bad sector, and only the next one fails.
            while offset < end and (data := _read(self._fd, end - offset, offset)):
                offset += len(data)

    def check_overflow_pages(self, table: bytes, first: bytes, last: bytes) -> None:
        """Check that the values of the rows from ``first`` to ``last`` claim as many pages as they
        need. LMDB only uses that number when it frees them, so no read would find it wrong. This
        is for tables in which no transaction replaces its own value with a smaller one."""
        if not self.find_table(table).overflow_pages:
            return
        for key, _, extent in self.iter_rows(self.iter_leaf_numbers(table, first)):
            if key > last:
                return
            if key >= first and extent is not None:
                needed = (extent[1] - extent[0]) // self._meta.page_size
                if self._count_overflow_pages(extent) != needed:
                    raise CorruptDatabaseError("a large value has an invalid number of pages")

    def _count_overflow_pages(self, extent: Extent) -> int:
        header = _read(self._fd, PAGE_HEADER.size, extent[0]).ljust(PAGE_HEADER.size, b"\0")
        count: int = PAGE_HEADER.unpack(header)[3]
        return count

    def check_page_count(self, checked_table: bytes) -> None:
        """Check that each page is either free or in use. This reads all tables except
        ``checked_table``, for which it relies on LMDB's own count."""
        count = 2 + self._count_pages(self._tables) + self._count_pages(self.free_list)
        for name, tree in self.iter_tables():
            counted = tree.branch_pages + tree.leaf_pages + tree.overflow_pages
            count += counted if name == checked_table else self._count_pages(tree)
        # Each row of the free list starts with the number of pages in it.
        for page, field, _, start in self.iter_nodes(self.free_list.root):
            extent = self._find_overflow(page, field, start)
            if extent is not None:
                page, start = _read(self._fd, _UINT64.size, extent[0] + PAGE_HEADER.size), 0
            count += _unpack_number(page, start)
        if count != self._meta.last_page + 1:
            raise CorruptDatabaseError("its list of free pages is outdated")

    def _count_pages(self, tree: Tree) -> int:
        count = 0
        for page in self.iter_pages(tree.root):
            count += 1
            if page.is_leaf and tree.overflow_pages:
                for field, _, start in _parse_nodes(page.data, page.nodes):
                    extent = self._find_overflow(page.data, field, start)
                    count += 0 if extent is None else self._count_overflow_pages(extent)
        return count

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

    def iter_pages(self, number: int, start: bytes = b"", depth: int = 0) -> Iterator[_Page]:
        """Yield a page, and those below it that have the keys from ``start`` on."""
        if number == _NO_PAGE and not depth:
            return
        page = self._read_page(number, depth)
        yield page
        if not page.is_leaf:
            children = page.list_children(start)
            prefetch(self._fd, [self.get_extent(child) for child in children])
            for child in children:
                yield from self.iter_pages(child, start, depth + 1)

    def iter_nodes(self, root: int) -> Iterator[tuple[bytes, int, bytes, int]]:
        """Yield the leaf and the result of `_parse_nodes` for each row of a tree."""
        for page in self.iter_pages(root):
            if page.is_leaf:
                for field, key, start in _parse_nodes(page.data, page.nodes):
                    yield page.data, field, key, start

    def _read_page(self, page_number: int, depth: int) -> _Page:
        size = self._meta.page_size
        page = (
            _read(self._fd, size, page_number * size)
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


def _unpack_number(data: bytes, offset: int) -> int:
    if offset + _UINT64.size > len(data):
        raise CorruptDatabaseError("a page has an invalid offset")
    number: int = _UINT64.unpack_from(data, offset)[0]
    return number


def _parse_nodes(page: bytes, count: int) -> list[tuple[int, bytes, int]]:
    """Return the child page (in a leaf: the size of the value, with the flags above bit 32), the
    key, and the offset after the key, for each node of a page."""
    nodes = []
    for offset in struct.unpack_from(f"={count}H", page, _TREE_PAGE_HEADER.size):
        start = offset + _NODE_HEADER.size
        if start > len(page):
            raise CorruptDatabaseError("a page has an invalid offset")
        low, high, key_size = _NODE_HEADER.unpack_from(page, offset)
        nodes.append((low | high << 32, page[start : start + key_size], start + key_size))
    return nodes
