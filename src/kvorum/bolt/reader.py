"""Reads a bolt file bucket by bucket, one page at a time, without trusting its content.

Any corruption in a file raises `BoltError`, never an assertion. The client reads the revision of a
backup with this module, so it must also work on Windows.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import Final, NamedTuple, Self

from kvorum.bolt.errors import BoltError, BoltLockedError
from kvorum.bolt.layout import (
    BRANCH_ELEMENT,
    BRANCH_PAGE,
    BUCKET_FLAG,
    BUCKET_HEADER,
    ELEMENT_SIZE,
    LEAF_ELEMENT,
    LEAF_PAGE,
    MAX_KEY_BYTES,
    MAX_PAGE_SIZE,
    META_SIZE,
    MIN_PAGE_SIZE,
    PAGE_HEADER,
    MetaPage,
    decode_meta,
)
from kvorum.common.types import KeyValuePair

MAX_DEPTH: Final = 48
"""The maximum depth of a tree.

Even with only two children per page, a file cannot have enough pages for more levels.
"""

MAX_PAGE_SPAN_BYTES: Final = 1 << 28
"""The maximum size of a page with its overflow, in bytes. No server accepts larger requests."""

MAX_BUCKETS: Final = 4096
"""The maximum number of buckets in a file. etcd uses ten."""

_META_PAGES: Final = 2


class _BucketRoot(NamedTuple):
    """The start of a bucket's tree: page ``root``, or if that is 0, its only page, ``inline``."""

    root: int
    inline: bytes


class CorruptKeyRange(NamedTuple):
    """A part of a bucket that cannot be read.

    It contained the keys from ``first`` up to, but not including, ``end`` (None: up to the end of
    the bucket).
    """

    error: BoltError
    first: bytes
    end: bytes | None


class _Page(NamedTuple):
    """A page that was read. ``data`` includes its header and overflow."""

    id: int
    """0 for the page of an inline bucket."""
    flags: int
    element_count: int
    data: bytes


class BoltFile:
    """A bolt file that is open for reading.

    While it is open, it holds the shared lock that prevents bbolt from opening the file for
    writing, or with ``exclusive`` an exclusive lock. It needs memory for one page per level of the
    tree, and one bit per page of the file.

    Raises `BoltLockedError` if another process has the file open for writing, and OSError if the
    file cannot be read. If the file is corrupt, raises `BoltError`, either immediately or when it
    reaches the corrupt page. This covers pages outside the file, pages that are used twice (which
    also prevents endless loops), keys in the wrong order, and elements that extend beyond their
    page.
    """

    def __init__(self, path: Path | str, *, exclusive: bool = False) -> None:
        self.path = Path(path)
        self.pages_read = _META_PAGES
        """The number of pages read so far, including overflow pages."""
        self._fd = os.open(self.path, os.O_RDONLY | getattr(os, "O_BINARY", 0))
        try:
            self._lock_file(exclusive)
            self.size = self._read_size()
            self.meta = self._find_meta()
            self._check_meta()
            self._buckets = self._read_buckets()
        except BaseException:
            os.close(self._fd)
            raise

    @property
    def page_size(self) -> int:
        return self.meta.page_size

    @property
    def db_size(self) -> int:
        """The size up to the high water mark, in bytes. etcd calls this the size of the
        database."""
        return self.meta.high_water * self.meta.page_size

    def buckets(self) -> list[bytes]:
        """Return the names of the buckets, in order."""
        return list(self._buckets)

    def items(self, bucket: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Iterate over a bucket in key order. Raises KeyError if there is no such bucket."""
        return chain.from_iterable(self.iter_leaves(bucket))

    def iter_leaves(self, bucket: bytes) -> Iterator[list[KeyValuePair]]:
        """Like `items`, but return a list for each leaf."""
        return self._iter_leaf_items(self._buckets[bucket], self._new_visited_bitmap())

    def get_raw_bucket_entries(self) -> dict[bytes, bytes]:
        """Return the values of the buckets in the root tree, by name (see
        `kvorum.bolt.layout`)."""
        # The second number is the bucket's sequence, which etcd never uses.
        return {n: BUCKET_HEADER.pack(b.root, 0) + b.inline for n, b in self._buckets.items()}

    def salvage_bucket(self, bucket: bytes) -> Iterator[list[KeyValuePair] | CorruptKeyRange]:
        """Iterate over the readable leaves of a bucket, with a `CorruptKeyRange` in place of each
        unreadable part."""
        tree = self._buckets[bucket]
        # An inline bucket has only one page, which is either readable or not.
        if not tree.root:
            try:
                yield from self._iter_leaf_items(tree, bytearray())
            except BoltError as error:
                yield CorruptKeyRange(error, b"", None)
            return
        visited = self._new_visited_bitmap()
        last_key = b""
        stack: list[tuple[int, bytes, bytes | None]] = [(tree.root, b"", None)]
        while stack:
            page_id, first, end = stack.pop()
            try:
                page = self._read_page(page_id, visited)
                if page.flags == BRANCH_PAGE:
                    # Push the children in reverse so that they are popped in key order.
                    stack += reversed(self._parse_child_key_ranges(page, end))
                    continue
                if page.flags != LEAF_PAGE:
                    raise self._make_page_error(f"unexpected page flags {page.flags:#x}", page)
                items, _ = self._parse_leaf_elements(page, last_key)
            except BoltError as error:
                yield CorruptKeyRange(error, first, end)
            else:
                yield items
                last_key = items[-1][0] if items else last_key

    def last_key(self, bucket: bytes) -> bytes:
        """Return the last key of a bucket, or b"" if it is empty.

        Raises KeyError if there is no such bucket. This reads only the branches on the way to that
        key.
        """
        tree = self._buckets[bucket]
        if tree.root:
            visited = self._new_visited_bitmap()
            page = self._read_page(tree.root, visited)
            while page.flags == BRANCH_PAGE and page.element_count:
                page = self._read_page(self._parse_child_page_ids(page)[-1], visited)
        else:
            page = next(self._iter_inline_page(tree))
        items, _ = self._parse_leaf_elements(page, b"")
        return items[-1][0] if items else b""

    def iter_leaf_batches(self) -> Iterator[tuple[bytes, list[KeyValuePair]]]:
        """Iterate over the whole file in order, as (bucket, items) for each leaf that is not empty.

        ``pages_read`` shows the progress.
        """
        # All buckets share one bitmap, which detects pages that belong to two buckets.
        visited = self._new_visited_bitmap()
        for name, bucket in self._buckets.items():
            for items in self._iter_leaf_items(bucket, visited):
                if items:
                    yield name, items

    def close(self) -> None:
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _lock_file(self, exclusive: bool) -> None:
        try:
            import fcntl
        except ImportError:  # Windows, where only a client reads a file that it has just written
            return
        try:
            fcntl.flock(self._fd, (fcntl.LOCK_EX if exclusive else fcntl.LOCK_SH) | fcntl.LOCK_NB)
        except BlockingIOError:
            state = "open" if exclusive else "open for writing"
            raise BoltLockedError(self.path, f"{state} in another process") from None

    def _read_size(self) -> int:
        return os.fstat(self._fd).st_size

    def _pread(self, size: int, offset: int) -> bytes:
        if hasattr(os, "pread"):
            return os.pread(self._fd, size, offset)
        os.lseek(self._fd, offset, os.SEEK_SET)
        return os.read(self._fd, size)

    # The metas, and the tree of the buckets.

    def _find_meta(self) -> MetaPage:
        """Return the valid meta with the newer transaction.

        The second meta is on page 1, so its offset is the page size. If the first meta is corrupt,
        `_find_second_meta` must try all page sizes.
        """
        try:
            first = self._read_meta_at(0)
        except ValueError as error:
            return self._find_second_meta(str(error))
        try:
            second = self._read_meta_at(first.page_size)
        except ValueError:
            # bbolt never writes both metas at once, so a crash can corrupt only one of them.
            return first
        return max(first, second, key=lambda meta: meta.transaction)

    def _find_second_meta(self, reason: str) -> MetaPage:
        """Return the meta on page 1 of a file whose page size is unknown.

        If there is no second meta either, raises `BoltError` with ``reason``, which explains why
        the first one is invalid.
        """
        size = MIN_PAGE_SIZE
        while size <= MAX_PAGE_SIZE:
            with suppress(ValueError):
                return self._read_meta_at(size)
            size *= 2
        raise BoltError(self.path, reason)

    def _read_meta_at(self, offset: int) -> MetaPage:
        """Return the meta on the page at ``offset``. Raises ValueError if there is none."""
        meta = decode_meta(self._pread(META_SIZE, offset + PAGE_HEADER.size))
        if offset not in (0, meta.page_size):
            raise ValueError(f"the meta at offset {offset} has page size {meta.page_size}")
        return meta

    def _check_meta(self) -> None:
        """Raise BoltError if the meta refers to pages outside the file."""
        meta = self.meta
        pages = self.size // meta.page_size
        if meta.high_water > pages:
            reason = f"the file has only {pages} pages, but {meta.high_water} are in use"
            raise BoltError(self.path, reason)
        if not _META_PAGES <= meta.root < meta.high_water:
            raise BoltError(
                self.path, f"invalid root page {meta.root} in a file of {meta.high_water} pages"
            )

    def _read_buckets(self) -> dict[bytes, _BucketRoot]:
        """Return all buckets by name, from the tree at the root of the file."""
        buckets: dict[bytes, _BucketRoot] = {}
        last_key = b""
        for page in self._iter_leaf_pages(self.meta.root, self._new_visited_bitmap()):
            items, bucket_keys = self._parse_leaf_elements(page, last_key)
            if len(bucket_keys) < len(items):
                non_bucket = next(name for name, _ in items if name not in bucket_keys)
                raise self._make_page_error(f"{non_bucket!r} at the root is not a bucket", page)
            for name, value in items:
                if len(value) < BUCKET_HEADER.size:
                    raise self._make_page_error(f"bucket {name!r} is truncated", page)
                root, _ = BUCKET_HEADER.unpack_from(value)
                buckets[name] = _BucketRoot(root, value[BUCKET_HEADER.size :])
                last_key = name
            if len(buckets) > MAX_BUCKETS:
                raise self._make_page_error(f"more than {MAX_BUCKETS} buckets", page)
        return buckets

    # Reading a tree.

    def _iter_leaf_items(
        self, bucket: _BucketRoot, visited: bytearray
    ) -> Iterator[list[KeyValuePair]]:
        """Iterate over the items of a bucket, leaf by leaf."""
        last_key = b""
        pages = (
            self._iter_leaf_pages(bucket.root, visited)
            if bucket.root
            else self._iter_inline_page(bucket)
        )
        for page in pages:
            items, bucket_keys = self._parse_leaf_elements(page, last_key)
            if bucket_keys:
                raise self._make_page_error(f"{bucket_keys[0]!r} is a nested bucket", page)
            yield items
            if items:
                last_key = items[-1][0]

    def _iter_inline_page(self, bucket: _BucketRoot) -> Iterator[_Page]:
        """Return the only page of an inline bucket."""
        data = bucket.inline
        if len(data) < PAGE_HEADER.size:
            raise BoltError(self.path, "an inline bucket is truncated")
        _, flags, count, _ = PAGE_HEADER.unpack_from(data)
        if flags != LEAF_PAGE:
            raise BoltError(self.path, f"an inline bucket has unexpected flags {flags:#x}")
        yield _Page(0, flags, count, data)

    def _iter_leaf_pages(self, root: int, visited: bytearray) -> Iterator[_Page]:
        """Iterate over the leaves under the page ``root``, in order.

        ``visited`` has a bit for each page of the file, which is set when the page is read.
        """
        stack: list[Iterator[int]] = [iter((root,))]
        while stack:
            # The stack contains an iterator over the children of each branch on the current path.
            child = next(stack[-1], None)
            if child is None:
                stack.pop()
                continue
            page = self._read_page(child, visited)
            # Only the root of an empty bucket has no elements.
            if not page.element_count and child != root:
                raise self._make_page_error("an empty page below the root", page)
            if page.flags == LEAF_PAGE:
                yield page
            elif page.flags == BRANCH_PAGE:
                if len(stack) == MAX_DEPTH:
                    raise self._make_page_error(f"more than {MAX_DEPTH} levels", page)
                stack.append(iter(self._parse_child_page_ids(page)))
            else:
                raise self._make_page_error(f"unexpected page flags {page.flags:#x}", page)

    def _parse_child_page_ids(self, page: _Page) -> list[int]:
        """Return the page numbers in a branch page."""
        self._check_element_count(page)
        # The elements follow the header, which has the same size as an element.
        area = memoryview(page.data)[ELEMENT_SIZE : ELEMENT_SIZE * (page.element_count + 1)]
        return [child for _, _, child in BRANCH_ELEMENT.iter_unpack(area)]

    def _parse_leaf_elements(
        self, page: _Page, last_key: bytes
    ) -> tuple[list[KeyValuePair], list[bytes]]:
        """Return the items of a leaf, and the keys of those items that are buckets.

        Each key must be higher than the previous one (``last_key`` for the first key). Each item
        must be inside the page and after the previous one. No byte can be used twice, so a small
        file cannot expand into a huge one.
        """
        self._check_element_count(page)
        contiguous = _parse_contiguous_leaf(page, last_key)
        if contiguous is not None:
            return contiguous, []
        data = page.data
        end = len(data)
        offset = ELEMENT_SIZE
        used_end = ELEMENT_SIZE * (page.element_count + 1)
        items, bucket_keys = [], []
        for flags, position, key_size, value_size in LEAF_ELEMENT.iter_unpack(
            data[offset:used_end]
        ):
            start = offset + position
            key_end = start + key_size
            value_end = key_end + value_size
            if start < used_end or value_end > end or key_size > MAX_KEY_BYTES:
                reason = f"an element of {key_size} + {value_size} bytes at offset {start}"
                raise self._make_page_error(
                    f"{reason} is outside the range {used_end} to {end}", page
                )
            key = data[start:key_end]
            if key <= last_key:
                raise self._make_page_error(
                    f"keys out of order: {key!r} follows {last_key!r}", page
                )
            # Only the root tree may contain buckets. The callers check this.
            if flags & BUCKET_FLAG:
                bucket_keys.append(key)
            items.append((key, data[key_end:value_end]))
            last_key = key
            used_end = value_end
            offset += ELEMENT_SIZE
        return items, bucket_keys

    def _check_element_count(self, page: _Page) -> None:
        if ELEMENT_SIZE * (page.element_count + 1) > len(page.data):
            raise self._make_page_error(
                f"{page.element_count} elements do not fit into the page", page
            )

    def _parse_child_key_ranges(
        self, page: _Page, end: bytes | None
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

    def _new_visited_bitmap(self) -> bytearray:
        """Return a cleared bit for each page of the file."""
        return bytearray(self.meta.high_water // 8 + 1)

    def _read_page(self, page_id: int, visited: bytearray) -> _Page:
        """Read a page with its overflow, check its header, and mark it as used."""
        meta = self.meta
        if not _META_PAGES <= page_id < meta.high_water:
            raise BoltError(
                self.path, f"invalid page {page_id} in a file of {meta.high_water} pages"
            )
        # Read only one page at first. Its header contains the number of overflow pages.
        data = self._read_exactly(page_id * meta.page_size, meta.page_size)
        stored_id, flags, count, overflow = PAGE_HEADER.unpack_from(data)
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
            data = self._read_exactly(page_id * meta.page_size, length)
        self.pages_read += overflow + 1
        if not overflow and not visited[page_id >> 3] & 1 << (page_id & 7):  # nearly all pages
            visited[page_id >> 3] |= 1 << (page_id & 7)
            return _Page(page_id, flags, count, data)
        for used in range(page_id, page_id + overflow + 1):
            if visited[used >> 3] & 1 << (used & 7):
                raise BoltError(self.path, f"page {used} is used twice", page=page_id)
            visited[used >> 3] |= 1 << (used & 7)
        return _Page(page_id, flags, count, data)

    def _read_exactly(self, offset: int, length: int) -> bytes:
        data = self._pread(length, offset)
        # Another process may truncate the file in the meantime.
        if len(data) < length:
            raise BoltError(self.path, f"the file was truncated to {offset + len(data)} bytes")
        return data

    def _make_page_error(self, reason: str, page: _Page) -> BoltError:
        return BoltError(self.path, reason, page=page.id or None)


def _parse_contiguous_leaf(page: _Page, last_key: bytes) -> list[KeyValuePair] | None:
    """Return the items of a leaf whose items directly follow each other, as bbolt writes them.

    Returns None for any other leaf, which is not necessarily corrupt. This takes a fifth less time
    than `_parse_leaf_elements`.
    """
    data = page.data
    offset = ELEMENT_SIZE
    start = ELEMENT_SIZE * (page.element_count + 1)
    items = []
    for flags, position, key_size, value_size in LEAF_ELEMENT.iter_unpack(data[offset:start]):
        key_end = start + key_size
        key = data[start:key_end]
        if flags or offset + position != start or key <= last_key or key_size > MAX_KEY_BYTES:
            return None
        start = key_end + value_size
        items.append((key, data[key_end:start]))
        last_key = key
        offset += ELEMENT_SIZE
    return items if start <= len(data) else None
