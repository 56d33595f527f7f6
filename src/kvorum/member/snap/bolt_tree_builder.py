"""Lays out the pages of a bolt tree from sorted keys.

Items arrive in batches and are processed in columns (all keys, all sizes). Processing them one at a
time would take a microsecond each in Python, or several seconds per gigabyte. `PageAllocator` only
counts pages, to find out how large a file will be. `PageEncoder` also produces their content. Both
lay out the same items in the same way.
"""

from __future__ import annotations

import struct
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping
from itertools import accumulate, chain, repeat
from operator import add, lt, sub
from typing import Final

from kvorum.bolt.layout import (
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
from kvorum.common.types import KeyValuePair

FIRST_DATA_PAGE: Final = 2
"""The first page after the two metas."""

PAGE_FILL_RATIO: Final = 0.9
"""How full pages are, so that a later write does not have to split every page."""

_MIN_ELEMENTS: Final = 2
"""bbolt puts at least two keys on a page, however long they are."""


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


class BoltLeafItemColumns:
    """Sorted items as columns.

    A leaf contains the items from ``start`` up to, but not including, ``stop``.
    """

    __slots__ = ("_key_sizes", "_offsets", "_parts", "_value_sizes", "count", "items", "keys")

    def __init__(self, items: list[KeyValuePair]) -> None:
        self.items = items
        self.count = len(items)
        self._parts = list(chain.from_iterable(items))
        self.keys = self._parts[::2]
        sizes = list(map(len, self._parts))
        self._key_sizes = sizes[::2]
        self._value_sizes = sizes[1::2]
        # Offset i is the total size of all items before item i, including their elements. The
        # difference between two offsets is the size of the items between them.
        item_sizes = map(add, self._key_sizes, self._value_sizes)
        self._offsets: list[int] = list(
            accumulate(map(add, item_sizes, repeat(ELEMENT_SIZE)), initial=0)
        )

    def validate(self, previous_key: bytes) -> None:
        """Raise ValueError if keys are out of order, or if an item is too long for bbolt.

        The first key must be higher than ``previous_key``.
        """
        keys = self.keys
        if keys and not (keys[0] > previous_key and all(map(lt, keys, keys[1:]))):
            # Find the offending key for the error message.
            previous_keys = [previous_key, *keys]
            bad_index = next(i for i, key in enumerate(keys) if key <= previous_keys[i])
            raise ValueError(
                f"keys out of order: {keys[bad_index]!r} follows {previous_keys[bad_index]!r}"
            )
        longest = max(self._key_sizes, default=0), max(self._value_sizes, default=0)
        if longest[0] > MAX_KEY_BYTES or longest[1] > MAX_VALUE_BYTES:
            raise ValueError(f"too long: keys up to {longest[0]} bytes, values up to {longest[1]}")

    def find_leaf_end(self, start: int, capacity: int) -> int:
        """Return ``stop`` for the leaf that begins at ``start`` and has ``capacity`` bytes for its
        items.

        The result is ``count`` if items from the next batch may also fit into the leaf.
        """
        offsets = self._offsets
        # The last item that fits is the one before the first item that would start beyond the
        # space.
        stop = bisect_right(offsets, offsets[start] + capacity, start) - 1
        if stop < start + _MIN_ELEMENTS:
            stop = start + _MIN_ELEMENTS
        elif stop > start + MAX_ELEMENTS:
            stop = start + MAX_ELEMENTS
        return stop if stop < self.count else self.count

    def leaf_size(self, start: int, stop: int) -> int:
        """Return the size of a leaf in bytes, including its header."""
        size: int = PAGE_HEADER.size + self._offsets[stop] - self._offsets[start]
        return size

    def encode_leaf_body(self, start: int, stop: int, flags: int) -> list[bytes]:
        """Return a leaf without its header: the elements, then keys and values.

        Each element contains the distance from itself to its key.
        """
        count = stop - start
        offsets = self._offsets
        # The distance from an element to its key is calculated from the offset of its item.
        # Subtract 16 twice for each earlier element, because both the element's position and the
        # offset include it, and add 16 for each element of the leaf.
        base = offsets[start] - ELEMENT_SIZE * count
        fields = [flags] * (4 * count)
        fields[1::4] = map(sub, offsets[start:stop], range(base, base + 32 * count, 32))
        fields[2::4] = self._key_sizes[start:stop]
        fields[3::4] = self._value_sizes[start:stop]
        return [struct.pack(f"<{4 * count}I", *fields), *self._parts[2 * start : 2 * stop]]


class BranchPageBuilder:
    """A branch page under construction, with the first keys and the page numbers of its children.

    ``length`` is in bytes and includes the header.
    """

    def __init__(self) -> None:
        self.keys: list[bytes] = []
        self._children: list[int] = []
        self.length = PAGE_HEADER.size

    def add_child(self, first_key: bytes, page: int) -> None:
        """Add the child at ``page``, whose first key is ``first_key``."""
        self.keys.append(first_key)
        self._children.append(page)
        self.length += ELEMENT_SIZE + len(first_key)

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
        self.length = PAGE_HEADER.size


class PageAllocator:
    """Assigns page numbers, starting at ``first_page``, in the order in which pages are added.

    This class does not produce their content. ``next_page`` is the number of the next page.
    ``root`` is the root page of the whole file, or 0 until `add_root_bucket` has added it.
    """

    validates_items = False
    """Whether `BoltTreeBuilder` must check its items (`BoltLeafItemColumns.validate`).

    Counting does not need this.
    """

    def __init__(self, page_size: int, first_page: int = FIRST_DATA_PAGE) -> None:
        self.page_size = page_size
        self.next_page = first_page
        self.root = 0

    def add_leaf(self, batch: BoltLeafItemColumns, start: int, stop: int, flags: int) -> int:
        """Add a leaf with the items ``start`` to ``stop``, each with ``flags``.

        Return its page number.
        """
        return self._allocate_page(batch.leaf_size(start, stop))

    def add_branch(self, branch: BranchPageBuilder) -> int:
        """Add a branch page, and return its number."""
        return self._allocate_page(branch.length)

    def _allocate_page(self, length: int) -> int:
        """Return the number for a page of ``length`` bytes, and reserve its overflow pages."""
        assert length >= PAGE_HEADER.size, length
        page = self.next_page
        self.next_page = page + -(-length // self.page_size)
        return page


class PageEncoder(PageAllocator):
    """Also produces the content of the pages.

    The caller retrieves it with `drain_buffer` and appends it to the file.
    """

    validates_items = True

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

    def add_leaf(self, batch: BoltLeafItemColumns, start: int, stop: int, flags: int) -> int:
        length = batch.leaf_size(start, stop)
        return self._encode_page(
            LEAF_PAGE, stop - start, length, batch.encode_leaf_body(start, stop, flags)
        )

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
        self._flags = flags
        self._max_page_bytes = int(pages.page_size * PAGE_FILL_RATIO)
        self._pending_items: list[KeyValuePair] = []
        """The last items, which are not on a page yet, because their leaf may have space for
        more."""
        self._last_key = b""  # the last key that is on a page
        self._branches: list[BranchPageBuilder] = []
        """The branch under construction on each level, starting with the one above the leaves."""

    def add_items(self, items: list[KeyValuePair]) -> None:
        """Add the next items. Raises ValueError if they are out of order or too long for bbolt."""
        batch = BoltLeafItemColumns(self._pending_items + items)
        if self._pages.validates_items:
            batch.validate(self._last_key)
        start, count, capacity = 0, batch.count, self._max_page_bytes - PAGE_HEADER.size
        # A leaf that reaches the end of the batch is not added yet.
        while (stop := batch.find_leaf_end(start, capacity)) < count:
            self._add_leaf(batch, start, stop)
            start = stop
        if start:
            self._last_key = batch.keys[start - 1]
        # The last items may share a leaf with those of the next call.
        self._pending_items = batch.items[start:]

    def finish(self) -> int:
        """Add the remaining pages, and return the page number of the tree's root."""
        batch = BoltLeafItemColumns(self._pending_items)
        count = batch.count
        # All items are in one leaf, which is also the root.
        if not self._branches:
            return self._pages.add_leaf(batch, 0, count, self._flags)
        self._add_leaf(batch, 0, count)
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
        batch = BoltLeafItemColumns(self._pending_items)
        count = batch.count
        if not self._branches and batch.leaf_size(0, count) <= self._pages.page_size // 4:
            header = PAGE_HEADER.pack(0, LEAF_PAGE, count, 0)
            return (
                BUCKET_HEADER.pack(0, 0)
                + header
                + b"".join(batch.encode_leaf_body(0, count, self._flags))
            )
        return BUCKET_HEADER.pack(self.finish(), 0)

    def _add_leaf(self, batch: BoltLeafItemColumns, start: int, stop: int) -> None:
        page = self._pages.add_leaf(batch, start, stop, self._flags)
        self._add_child(0, batch.keys[start], page)

    def _add_child(self, level: int, first_key: bytes, page: int) -> None:
        """Add a page to the branch above it.

        If that branch is full, first complete it and add it to the level above.
        """
        if level == len(self._branches):
            self._branches.append(BranchPageBuilder())
        branch = self._branches[level]
        is_full = branch.length + ELEMENT_SIZE + len(first_key) > self._max_page_bytes
        if is_full and len(branch.keys) >= _MIN_ELEMENTS:
            self._add_child(level + 1, *self._flush_branch(level))
        branch.add_child(first_key, page)

    def _flush_branch(self, level: int) -> tuple[bytes, int]:
        """Complete the branch page of a level, and start the next one.

        Returns its first key and page number.
        """
        branch = self._branches[level]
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
