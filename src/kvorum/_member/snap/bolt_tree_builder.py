"""Lays out the pages of a bolt tree from sorted keys.

`PageAllocator` only counts pages, to find out how large a file will be. `PageEncoder` also produces
their content. Both lay out the same items in the same way.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from kvorum._common.types import KeyValuePair
from kvorum._wire.bolt.layout import (
    BRANCH_ELEMENT,
    BRANCH_PAGE,
    BUCKET_FLAG,
    BUCKET_HEADER,
    ELEMENT_SIZE,
    LEAF_PAGE,
    MAX_ELEMENTS,
    MAX_KEY_BYTES,
    MAX_VALUE_BYTES,
    META_PAGE,
    NO_FREELIST,
    PAGE_HEADER,
    MetaPage,
)

FIRST_DATA_PAGE: Final = 2
"""The first page after the two metas."""

PAGE_FILL_RATIO: Final = 0.9
"""How full pages are, so that a later write does not have to split every page."""

_PAGE_HEADER_BYTES: Final = PAGE_HEADER.size
_MIN_ELEMENTS: Final = 2
"""bbolt puts at least two keys on a page, however long they are. A leaf may have fewer, but bbolt
panics when it deletes a key below a branch with one child."""


def encode_meta_pages(page_size: int, root: int, high_water: int) -> bytes:
    """Return the first two pages, which contain a meta each.

    ``high_water`` is the size of the file in pages.
    """
    assert FIRST_DATA_PAGE <= root < high_water, (root, high_water)
    # bbolt writes the meta of transaction n to page n & 1. Here, both metas point to the same root.
    return b"".join(
        encode_meta_page(MetaPage(page_size, root, NO_FREELIST, high_water, transaction))
        for transaction in (0, 1)
    )


def encode_meta_page(meta: MetaPage) -> bytes:
    """Return the page that contains ``meta``. Its number is `meta_page_number`."""
    page = PAGE_HEADER.pack(meta_page_number(meta), META_PAGE, 0, 0) + meta.encode()
    return page.ljust(meta.page_size, b"\0")


def meta_page_number(meta: MetaPage) -> int:
    """Return the page number of a meta, 0 or 1. Each transaction overwrites the older meta."""
    return meta.transaction & 1


class LeafPageBuilder:
    """A leaf page under construction. ``flags`` apply to all of its ``count`` items.

    ``length`` is in bytes and includes the header. ``parts`` has the keys and values in turns.
    """

    def __init__(self, flags: int) -> None:
        self.flags = flags
        self.parts: list[bytes] = []
        self.count = 0
        self.length = _PAGE_HEADER_BYTES

    def has_room(self, key: bytes, value: bytes, max_bytes: int) -> bool:
        """Whether another item belongs on this page, which should not exceed ``max_bytes``."""
        fits = self.length + ELEMENT_SIZE + len(key) + len(value) <= max_bytes
        return self.count < (MAX_ELEMENTS if fits else _MIN_ELEMENTS)

    def add_item(self, key: bytes, value: bytes) -> None:
        self.parts.append(key)
        self.parts.append(value)
        self.count += 1
        self.length += ELEMENT_SIZE + len(key) + len(value)

    def encode_body(self) -> list[bytes]:
        """Return the page without its header: the elements, then keys and values."""
        parts = self.parts
        fields = [self.flags] * (4 * self.count)
        key_distance = ELEMENT_SIZE * self.count  # from an element to its key
        for i in range(self.count):
            key_size, value_size = len(parts[2 * i]), len(parts[2 * i + 1])
            fields[4 * i + 1] = key_distance
            fields[4 * i + 2] = key_size
            fields[4 * i + 3] = value_size
            key_distance += key_size + value_size - ELEMENT_SIZE
        return [struct.pack(f"<{len(fields)}I", *fields), *parts]


class BranchPageBuilder:
    """A branch page under construction, with the first keys and the page numbers of its children.

    ``length`` is in bytes and includes the header.
    """

    def __init__(self) -> None:
        self.keys: list[bytes] = []
        self._children: list[int] = []
        self.length = _PAGE_HEADER_BYTES

    def add_child(self, first_key: bytes, page: int) -> None:
        """Add the child at ``page``, whose first key is ``first_key``."""
        self.keys.append(first_key)
        self._children.append(page)
        self.length += ELEMENT_SIZE + len(first_key)

    def pop_child(self) -> tuple[bytes, int]:
        """Remove the last child, and return its first key and page number."""
        self.length -= ELEMENT_SIZE + len(self.keys[-1])
        return self.keys.pop(), self._children.pop()

    def encode_body(self) -> list[bytes]:
        """Return the page without its header."""
        elements = []
        key_offset = ELEMENT_SIZE * len(self.keys)
        for key, child in zip(self.keys, self._children, strict=True):
            elements.append(BRANCH_ELEMENT.pack(key_offset, len(key), child))
            key_offset += len(key) - ELEMENT_SIZE
        return elements + self.keys

    def clear(self) -> None:
        self.keys.clear()
        self._children.clear()
        self.length = _PAGE_HEADER_BYTES


class PageAllocator:
    """Assigns page numbers, starting at ``first_page``, in the order in which pages are added.

    This class does not produce their content. ``next_page`` is the number of the next page.
    ``root`` is the root page of the whole file, or 0 until `add_root_bucket` has added it.
    """

    def __init__(self, page_size: int, first_page: int = FIRST_DATA_PAGE) -> None:
        self.page_size = page_size
        self.next_page = first_page
        self.root = 0

    def add_leaf(self, leaf: LeafPageBuilder) -> int:
        """Add a leaf page, and return its number."""
        return self._allocate_page(leaf.length)

    def add_branch(self, branch: BranchPageBuilder) -> int:
        """Add a branch page, and return its number."""
        return self._allocate_page(branch.length)

    def _allocate_page(self, length: int) -> int:
        """Return the number for a page of ``length`` bytes, and reserve its overflow pages."""
        assert length >= _PAGE_HEADER_BYTES, length
        page = self.next_page
        self.next_page = page + -(-length // self.page_size)
        return page


class PageEncoder(PageAllocator):
    """Also produces the content of the pages.

    The caller retrieves it with `drain_buffer` and appends it to the file.
    """

    def __init__(self, page_size: int, first_page: int = FIRST_DATA_PAGE) -> None:
        super().__init__(page_size, first_page)
        self._parts: list[bytes] = []
        self._first_buffered_page = first_page

    @property
    def buffered_bytes(self) -> int:
        """The number of bytes that `drain_buffer` would return."""
        return (self.next_page - self._first_buffered_page) * self.page_size

    def drain_buffer(self) -> bytes:
        """Return the content of all pages added since the last call."""
        expected = self.buffered_bytes
        parts, self._parts = self._parts, []
        self._first_buffered_page = self.next_page
        data = b"".join(parts)
        # If this were wrong by even one byte, all later pages would be at the wrong offset.
        assert len(data) == expected, (len(data), expected)
        return data

    def add_leaf(self, leaf: LeafPageBuilder) -> int:
        return self._encode_page(LEAF_PAGE, leaf.count, leaf.length, leaf.encode_body())

    def add_branch(self, branch: BranchPageBuilder) -> int:
        return self._encode_page(BRANCH_PAGE, len(branch.keys), branch.length, branch.encode_body())

    def _encode_page(self, flags: int, count: int, length: int, body: list[bytes]) -> int:
        """Produce the content of a page, starting with its header. Return its number."""
        page = self._allocate_page(length)
        page_count = self.next_page - page
        parts = self._parts
        parts.append(PAGE_HEADER.pack(page, flags, count, page_count - 1))
        parts += body
        parts.append(bytes(page_count * self.page_size - length))
        return page


class BoltTreeBuilder:
    """A tree that grows at its right edge, with one page under construction on each level.

    ``flags`` apply to all of its items. Use `BUCKET_FLAG` if they are buckets.
    """

    def __init__(self, pages: PageAllocator, flags: int = 0) -> None:
        self._pages = pages
        self._max_page_bytes = int(pages.page_size * PAGE_FILL_RATIO)
        self._leaf = LeafPageBuilder(flags)
        self._last_key = b""
        self._branches: list[BranchPageBuilder] = []
        """The branch under construction on each level, starting with the one above the leaves."""

    def add_items(self, items: list[KeyValuePair]) -> None:
        """Add the next items. Raises ValueError if they are out of order or too long for bbolt."""
        for key, value in items:
            self._validate_item(key, value)
            if not self._leaf.has_room(key, value, self._max_page_bytes):
                self._flush_leaf()
            self._leaf.add_item(key, value)
            self._last_key = key

    def _validate_item(self, key: bytes, value: bytes) -> None:
        if key <= self._last_key:
            raise ValueError(f"keys out of order: {key!r} follows {self._last_key!r}")
        if len(key) > MAX_KEY_BYTES or len(value) > MAX_VALUE_BYTES:
            raise ValueError(f"too long: a key of {len(key)} bytes, with a value of {len(value)}")

    def finish(self) -> int:
        """Add the remaining pages, and return the page number of the tree's root."""
        # All items are in one leaf, which is also the root.
        if not self._branches:
            return self._pages.add_leaf(self._leaf)
        self._flush_leaf()
        level = 0
        while True:
            # The last branch of each level becomes a child of the level above. The highest one is
            # the root.
            first_key, page = self._flush_branch(level)
            level += 1
            if level == len(self._branches):
                return page
            self._add_child(level, first_key, page)

    def finish_bucket(self) -> bytes:
        """Like `finish`, but return the value of the bucket in the root tree.

        This contains the page number of the bucket's own root. As in bbolt, a bucket of up to a
        quarter of a page is stored in the value itself and uses no page.
        """
        leaf = self._leaf
        if not self._branches and leaf.length <= self._pages.page_size // 4:
            header = PAGE_HEADER.pack(0, LEAF_PAGE, leaf.count, 0)
            return BUCKET_HEADER.pack(0, 0) + header + b"".join(leaf.encode_body())
        return BUCKET_HEADER.pack(self.finish(), 0)

    def _flush_leaf(self) -> None:
        """Complete the leaf, and start the next one."""
        leaf, self._leaf = self._leaf, LeafPageBuilder(self._leaf.flags)
        self._add_child(0, leaf.parts[0], self._pages.add_leaf(leaf))

    def _add_child(self, level: int, first_key: bytes, page: int) -> None:
        """Add a page to the branch above it.

        If that branch is full, first complete it and add it to the level above. Its last child
        moves to the next branch, which then has two children even if no more follow.
        """
        if level == len(self._branches):
            self._branches.append(BranchPageBuilder())
        branch = self._branches[level]
        is_full = branch.length + ELEMENT_SIZE + len(first_key) > self._max_page_bytes
        if is_full and len(branch.keys) > _MIN_ELEMENTS:
            last_child = branch.pop_child()
            self._add_child(level + 1, *self._flush_branch(level))
            branch.add_child(*last_child)
        branch.add_child(first_key, page)

    def _flush_branch(self, level: int) -> tuple[bytes, int]:
        """Complete the branch page of a level, and start the next one.

        Returns its first key and page number.
        """
        branch = self._branches[level]
        assert len(branch.keys) >= _MIN_ELEMENTS, (level, len(branch.keys))
        first_key = branch.keys[0]
        page = self._pages.add_branch(branch)
        branch.clear()
        return first_key, page


BoltContent = Mapping[bytes, Iterable[list[KeyValuePair]]]
"""The content of a file, by bucket name, in lists of a few hundred items each.

Keys must not be empty, and must increase, even from one list to the next.
"""


def lay_out_buckets(pages: PageAllocator, buckets: BoltContent) -> Iterator[None]:
    """Add all buckets and the root tree, one list of items per step.

    Raises ValueError if bolt does not support a key or value.
    """
    values: dict[bytes, bytes] = {}
    for name, batches in buckets.items():
        tree = BoltTreeBuilder(pages)
        for batch in batches:
            try:
                tree.add_items(batch)
            except ValueError as error:
                raise ValueError(f"bucket {name!r}: {error}") from None
            yield
        values[name] = tree.finish_bucket()
    add_root_bucket(pages, values)


def add_root_bucket(pages: PageAllocator, buckets: dict[bytes, bytes]) -> None:
    """Add the root tree of the file.

    ``buckets`` contains the results of `BoltTreeBuilder.finish_bucket`, by bucket name.
    """
    tree = BoltTreeBuilder(pages, BUCKET_FLAG)
    tree.add_items(sorted(buckets.items()))
    pages.root = tree.finish()
