"""Reads and checks the pages of a bolt file's trees. This is the compiled part of ``reader``."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final, NamedTuple

from kvorum._common.types import KeyValuePair
from kvorum._wire.bolt.errors import BoltError
from kvorum._wire.bolt.layout import (
    BRANCH_ELEMENT,
    BRANCH_PAGE,
    BUCKET_FLAG,
    ELEMENT_SIZE,
    LEAF_ELEMENT,
    LEAF_PAGE,
    MAX_KEY_BYTES,
    PAGE_HEADER,
    MetaPage,
)

MAX_DEPTH: Final = 48
"""The maximum depth of a tree.

Even with only two children per page, a file cannot have enough pages for more levels.
"""

MAX_PAGE_SPAN_BYTES: Final = 1 << 28
"""The maximum size of a page with its overflow, in bytes. No server accepts larger requests."""

READAHEAD_BYTES: Final = 64 * 1024
"""How much to read at once from consecutive pages. With more, the C library would request new
memory pages for each read."""

META_PAGES: Final = 2


class BucketRoot(NamedTuple):
    """The start of a bucket's tree: page ``root``, or if that is 0, its only page, ``inline``."""

    root: int
    inline: bytes


class Page:
    """A page that was read. ``data`` includes its header and overflow. The page of an inline bucket
    has the ID 0."""

    def __init__(self, page_id: int, flags: int, element_count: int, data: bytes) -> None:
        self.id = page_id
        self.flags = flags
        self.element_count = element_count
        self.data = data


class Scan:
    """One pass over trees of a file, which may not reach any page twice."""

    def __init__(self, page_count: int) -> None:
        self.visited = bytearray(page_count // 8 + 1)
        """A bit for each page of the file, which is set when the page is read."""
        self.buffer = b""
        """The result of the last read, which started at ``buffer_offset``."""
        self.buffer_offset = 0


class TreeReader:
    """Reads trees with ``pread``, which takes a size and an offset. Raises `BoltError`."""

    def __init__(self, path: Path, meta: MetaPage, pread: Callable[[int, int], bytes]) -> None:
        self.path = path
        self.meta = meta
        self.pages_read = META_PAGES
        self._pread = pread

    def iter_leaf_items(self, bucket: BucketRoot, scan: Scan) -> Iterator[list[KeyValuePair]]:
        """Iterate over the items of a bucket, leaf by leaf."""
        last_key = b""
        pages = (
            self.iter_leaf_pages(bucket.root, scan)
            if bucket.root
            else self.iter_inline_page(bucket)
        )
        for page in pages:
            items, bucket_keys = self.parse_leaf_elements(page, last_key)
            if bucket_keys:
                raise self.make_page_error(f"{bucket_keys[0]!r} is a nested bucket", page)
            yield items
            if items:
                last_key = items[-1][0]

    def iter_inline_page(self, bucket: BucketRoot) -> Iterator[Page]:
        """Return the only page of an inline bucket."""
        data = bucket.inline
        if len(data) < PAGE_HEADER.size:
            raise BoltError(self.path, "an inline bucket is truncated")
        _, flags, count, _ = PAGE_HEADER.unpack_from(data)
        if flags != LEAF_PAGE:
            raise BoltError(self.path, f"an inline bucket has unexpected flags {flags:#x}")
        yield Page(0, flags, count, data)

    def iter_leaf_pages(self, root: int, scan: Scan) -> Iterator[Page]:
        """Iterate over the leaves under the page ``root``, in order."""
        stack: list[Iterator[int]] = [iter((root,))]
        while stack:
            # The stack contains an iterator over the children of each branch on the current path.
            child = next(stack[-1], None)
            if child is None:
                stack.pop()
                continue
            page = self.read_page(child, scan)
            # Only the root of an empty bucket has no elements.
            if not page.element_count and child != root:
                raise self.make_page_error("an empty page below the root", page)
            if page.flags == LEAF_PAGE:
                yield page
            elif page.flags == BRANCH_PAGE:
                if len(stack) == MAX_DEPTH:
                    raise self.make_page_error(f"more than {MAX_DEPTH} levels", page)
                stack.append(iter(self.parse_child_page_ids(page)))
            else:
                raise self.make_page_error(f"unexpected page flags {page.flags:#x}", page)

    def parse_child_page_ids(self, page: Page) -> list[int]:
        """Return the page numbers in a branch page."""
        self._check_element_count(page)
        # The elements follow the header, which has the same size as an element.
        area = memoryview(page.data)[ELEMENT_SIZE : ELEMENT_SIZE * (page.element_count + 1)]
        return [child for _, _, child in BRANCH_ELEMENT.iter_unpack(area)]

    def parse_leaf_elements(
        self, page: Page, last_key: bytes
    ) -> tuple[list[KeyValuePair], list[bytes]]:
        """Return the items of a leaf, and the keys of those items that are buckets.

        Each key must be higher than the previous one (``last_key`` for the first key). Each item
        must be inside the page and after the previous one. No byte can be used twice, so a small
        file cannot expand into a huge one.
        """
        self._check_element_count(page)
        data = page.data
        end = len(data)
        offset = ELEMENT_SIZE
        used_end = ELEMENT_SIZE * (page.element_count + 1)
        items, bucket_keys = [], []
        elements: Iterator[tuple[int, int, int, int]] = LEAF_ELEMENT.iter_unpack(
            data[offset:used_end]
        )
        for flags, position, key_size, value_size in elements:
            start = offset + position
            key_end = start + key_size
            value_end = key_end + value_size
            if start < used_end or value_end > end or key_size > MAX_KEY_BYTES:
                reason = f"an element of {key_size} + {value_size} bytes at offset {start}"
                raise self.make_page_error(
                    f"{reason} is outside the range {used_end} to {end}", page
                )
            key = data[start:key_end]
            if key <= last_key:
                raise self.make_page_error(f"keys out of order: {key!r} follows {last_key!r}", page)
            # Only the root tree may contain buckets. The callers check this.
            if flags & BUCKET_FLAG:
                bucket_keys.append(key)
            items.append((key, data[key_end:value_end]))
            last_key = key
            used_end = value_end
            offset += ELEMENT_SIZE
        return items, bucket_keys

    def _check_element_count(self, page: Page) -> None:
        if ELEMENT_SIZE * (page.element_count + 1) > len(page.data):
            raise self.make_page_error(
                f"{page.element_count} elements do not fit into the page", page
            )

    def parse_child_key_ranges(
        self, page: Page, end: bytes | None
    ) -> list[tuple[int, bytes, bytes | None]]:
        """Return the children of a branch page: their page numbers, first keys, and end keys.

        The end of a child is the first key of the next one. For the last child, it is ``end``, the
        end of the page.
        """
        self._check_element_count(page)
        area = memoryview(page.data)[ELEMENT_SIZE : ELEMENT_SIZE * (page.element_count + 1)]
        keys, children = [], []
        for index, (position, size, child) in enumerate(BRANCH_ELEMENT.iter_unpack(area), 1):
            start = ELEMENT_SIZE * index + position
            keys.append(page.data[start : start + size])
            children.append(child)
        return list(zip(children, keys, [*keys[1:], end], strict=True))

    # Reading pages.

    def start_scan(self) -> Scan:
        return Scan(self.meta.high_water)

    def read_page(self, page_id: int, scan: Scan) -> Page:
        """Read a page with its overflow, check its header, and mark it as used."""
        meta = self.meta
        if not META_PAGES <= page_id < meta.high_water:
            raise BoltError(
                self.path, f"invalid page {page_id} in a file of {meta.high_water} pages"
            )
        # Read only one page at first. Its header contains the number of overflow pages.
        data = self._read_exactly(page_id * meta.page_size, meta.page_size, scan)
        header: tuple[int, int, int, int] = PAGE_HEADER.unpack_from(data)
        stored_id, flags, count, overflow = header
        # Each page contains its own number. A different number means that a write was lost or
        # misdirected.
        if stored_id != page_id:
            raise BoltError(self.path, f"its header has page number {stored_id}", page=page_id)
        if page_id + overflow >= meta.high_water:
            reason = (
                f"its {overflow} overflow pages extend beyond the end at page {meta.high_water}"
            )
            raise BoltError(self.path, reason, page=page_id)
        length = (overflow + 1) * meta.page_size
        if length > MAX_PAGE_SPAN_BYTES:
            raise BoltError(
                self.path,
                f"it has {length} bytes; the maximum is {MAX_PAGE_SPAN_BYTES}",
                page=page_id,
            )
        if overflow:
            data = self._read_exactly(page_id * meta.page_size, length, scan)
        self.pages_read += overflow + 1
        visited = scan.visited
        for used in range(page_id, page_id + overflow + 1):
            if visited[used >> 3] & 1 << (used & 7):
                raise BoltError(self.path, f"page {used} is used twice", page=page_id)
            visited[used >> 3] |= 1 << (used & 7)
        return Page(page_id, flags, count, data)

    def _read_exactly(self, offset: int, length: int, scan: Scan) -> bytes:
        start = offset - scan.buffer_offset
        if start >= 0 and start + length <= len(scan.buffer):
            return scan.buffer[start : start + length]
        # The pages of a backup are mostly in order, but those of a member's database are not.
        is_sequential = 0 < start <= len(scan.buffer)
        data = self._pread(max(length, READAHEAD_BYTES) if is_sequential else length, offset)
        # Another process may truncate the file in the meantime.
        if len(data) < length:
            raise BoltError(self.path, f"the file was truncated to {offset + len(data)} bytes")
        scan.buffer, scan.buffer_offset = data, offset
        return data if len(data) == length else data[:length]

    def make_page_error(self, reason: str, page: Page) -> BoltError:
        return BoltError(self.path, reason, page=page.id or None)
