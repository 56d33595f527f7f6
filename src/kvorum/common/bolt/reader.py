"""Reads a bolt file bucket by bucket, one page at a time, without trusting its content.

Any damage to a file raises `BoltError`, never an assertion. The client reads the revision of a
backup with this module, so it must also work on Windows.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import Final, NamedTuple, Self

from kvorum.common.bolt.errors import BoltError, BoltLocked
from kvorum.common.bolt.layout import (
    BRANCH,
    BRANCH_ELEMENT,
    BUCKET_FLAG,
    BUCKET_HEAD,
    ELEMENT_SIZE,
    LEAF,
    LEAF_ELEMENT,
    MAX_KEY,
    MAX_PAGE_SIZE,
    META_SIZE,
    MIN_PAGE_SIZE,
    PAGE_HEAD,
    Meta,
    decode_meta,
)
from kvorum.common.types import Item

MAX_DEPTH: Final = 48
"""The maximum depth of a tree.

Even with only two children per page, a file cannot have enough pages for more levels.
"""

MAX_RUN: Final = 1 << 28
"""The maximum size of a page with its overflow, in bytes. No server accepts larger requests."""

MAX_BUCKETS: Final = 4096
"""The maximum number of buckets in a file. etcd uses ten."""

_META_PAGES: Final = 2


class _Bucket(NamedTuple):
    """The start of a bucket's tree: page ``root``, or if that is 0, its only page, ``inline``."""

    root: int
    inline: bytes


class Damage(NamedTuple):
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
    writing, or with ``alone`` an exclusive lock. It needs memory for one page per level of the
    tree, and one bit per page of the file.

    Raises `BoltLocked` if another process has the file open for writing, and OSError if the file
    cannot be read. If the file is damaged, raises `BoltError`, either immediately or when it
    reaches the damaged page. This covers pages outside the file, pages that are used twice (which
    also prevents endless loops), keys in the wrong order, and elements that extend beyond their
    page.
    """

    def __init__(self, path: Path | str, *, alone: bool = False) -> None:
        self.path = Path(path)
        self.pages_read = _META_PAGES
        """The number of pages read so far, including overflow pages."""
        self._fd = os.open(self.path, os.O_RDONLY | getattr(os, "O_BINARY", 0))
        try:
            self._lock(alone)
            self.size = os.fstat(self._fd).st_size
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
        return chain.from_iterable(self.leaves(bucket))

    def leaves(self, bucket: bytes) -> Iterator[list[Item]]:
        """Like `items`, but return a list for each leaf."""
        return self._leaf_items(self._buckets[bucket], self._fresh_marks())

    def bucket_values(self) -> dict[bytes, bytes]:
        """Return the values of the buckets in the root tree, by name (see
        `kvorum.common.bolt.layout`)."""
        # The second number is the bucket's sequence, which etcd never uses.
        return {n: BUCKET_HEAD.pack(b.root, 0) + b.inline for n, b in self._buckets.items()}

    def salvage(self, bucket: bytes) -> Iterator[list[Item] | Damage]:
        """Iterate over the readable leaves of a bucket, with a `Damage` in place of each unreadable
        part."""
        found = self._buckets[bucket]
        # An inline bucket has only one page, which is either readable or not.
        if not found.root:
            try:
                yield from self._leaf_items(found, bytearray())
            except BoltError as error:
                yield Damage(error, b"", None)
            return
        marks = self._fresh_marks()
        last = b""
        parts: list[tuple[int, bytes, bytes | None]] = [(found.root, b"", None)]
        while parts:
            number, first, end = parts.pop()
            try:
                page = self._page(number, marks)
                if page.flags == BRANCH:
                    # Parts are taken from the end of the list, so add them in reverse to return the
                    # keys in order.
                    parts += reversed(self._parts(page, end))
                    continue
                if page.flags != LEAF:
                    raise self._error(f"unexpected page flags {page.flags:#x}", page)
                items, _ = self._elements(page, last)
            except BoltError as error:
                yield Damage(error, first, end)
            else:
                yield items
                last = items[-1][0] if items else last

    def last_key(self, bucket: bytes) -> bytes:
        """Return the last key of a bucket, or b"" if it is empty.

        Raises KeyError if there is no such bucket. This reads only the branches on the way to that
        key.
        """
        found = self._buckets[bucket]
        if found.root:
            marks = self._fresh_marks()
            page = self._page(found.root, marks)
            while page.flags == BRANCH and page.element_count:
                page = self._page(self._children(page)[-1], marks)
        else:
            page = next(self._inline(found))
        items, _ = self._elements(page, b"")
        return items[-1][0] if items else b""

    def batches(self) -> Iterator[tuple[bytes, list[Item]]]:
        """Iterate over the whole file in order, as (bucket, items) for each leaf that is not empty.

        ``pages_read`` shows the progress.
        """
        # All buckets share the marks, which detects pages that belong to two buckets.
        marks = self._fresh_marks()
        for name, bucket in self._buckets.items():
            for items in self._leaf_items(bucket, marks):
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

    def _lock(self, alone: bool) -> None:
        try:
            import fcntl
        except ImportError:  # Windows, where only a client reads a file that it has just written
            return
        try:
            fcntl.flock(self._fd, (fcntl.LOCK_EX if alone else fcntl.LOCK_SH) | fcntl.LOCK_NB)
        except BlockingIOError:
            use = "open" if alone else "open for writing"
            raise BoltLocked(self.path, f"{use} in another process") from None

    def _pread(self, size: int, offset: int) -> bytes:
        if hasattr(os, "pread"):
            return os.pread(self._fd, size, offset)
        os.lseek(self._fd, offset, os.SEEK_SET)
        return os.read(self._fd, size)

    # The metas, and the tree of the buckets.

    def _find_meta(self) -> Meta:
        """Return the valid meta with the newer transaction.

        The second meta is on page 1, so its offset is the page size. If the first meta is damaged,
        `_find_second_meta` must try all page sizes.
        """
        try:
            first = self._meta_at(0)
        except ValueError as error:
            return self._find_second_meta(str(error))
        try:
            second = self._meta_at(first.page_size)
        except ValueError:
            # bbolt never writes both metas at once, so a crash can damage only one of them.
            return first
        return max(first, second, key=lambda meta: meta.transaction)

    def _find_second_meta(self, why: str) -> Meta:
        """Return the meta on page 1 of a file whose page size is unknown.

        If there is no second meta either, raises `BoltError` with ``why``, the reason why the first
        one is invalid.
        """
        size = MIN_PAGE_SIZE
        while size <= MAX_PAGE_SIZE:
            with suppress(ValueError):
                return self._meta_at(size)
            size *= 2
        raise BoltError(self.path, why)

    def _meta_at(self, offset: int) -> Meta:
        """Return the meta on the page at ``offset``. Raises ValueError if there is none."""
        meta = decode_meta(self._pread(META_SIZE, offset + PAGE_HEAD.size))
        if offset not in (0, meta.page_size):
            raise ValueError(f"the meta at offset {offset} has page size {meta.page_size}")
        return meta

    def _check_meta(self) -> None:
        """Raise BoltError if the meta refers to pages outside the file."""
        meta = self.meta
        pages = self.size // meta.page_size
        if meta.high_water > pages:
            why = f"the file has only {pages} pages, but {meta.high_water} are in use"
            raise BoltError(self.path, why)
        if not _META_PAGES <= meta.root < meta.high_water:
            raise BoltError(
                self.path, f"invalid root page {meta.root} in a file of {meta.high_water} pages"
            )

    def _read_buckets(self) -> dict[bytes, _Bucket]:
        """Return all buckets by name, from the tree at the root of the file."""
        buckets: dict[bytes, _Bucket] = {}
        last = b""
        for page in self._leaves(self.meta.root, self._fresh_marks()):
            items, flagged = self._elements(page, last)
            if len(flagged) < len(items):
                plain = next(name for name, _ in items if name not in flagged)
                raise self._error(f"{plain!r} at the root is not a bucket", page)
            for name, value in items:
                if len(value) < BUCKET_HEAD.size:
                    raise self._error(f"bucket {name!r} is truncated", page)
                root, _ = BUCKET_HEAD.unpack_from(value)
                buckets[name] = _Bucket(root, value[BUCKET_HEAD.size :])
                last = name
            if len(buckets) > MAX_BUCKETS:
                raise self._error(f"more than {MAX_BUCKETS} buckets", page)
        return buckets

    # Reading a tree.

    def _leaf_items(self, bucket: _Bucket, marks: bytearray) -> Iterator[list[Item]]:
        """Iterate over the items of a bucket, leaf by leaf."""
        last = b""
        pages = self._leaves(bucket.root, marks) if bucket.root else self._inline(bucket)
        for page in pages:
            items, flagged = self._elements(page, last)
            if flagged:
                raise self._error(f"{flagged[0]!r} is a nested bucket", page)
            yield items
            if items:
                last = items[-1][0]

    def _inline(self, bucket: _Bucket) -> Iterator[_Page]:
        """Return the only page of an inline bucket."""
        data = bucket.inline
        if len(data) < PAGE_HEAD.size:
            raise BoltError(self.path, "an inline bucket is truncated")
        _, flags, count, _ = PAGE_HEAD.unpack_from(data)
        if flags != LEAF:
            raise BoltError(self.path, f"an inline bucket has unexpected flags {flags:#x}")
        yield _Page(0, flags, count, data)

    def _leaves(self, root: int, marks: bytearray) -> Iterator[_Page]:
        """Iterate over the leaves under the page ``root``, in order.

        ``marks`` has a bit for each page of the file, which is set when the page is read.
        """
        stack: list[Iterator[int]] = [iter((root,))]
        while stack:
            # The stack contains an iterator over the children of each branch on the current path.
            child = next(stack[-1], None)
            if child is None:
                stack.pop()
                continue
            page = self._page(child, marks)
            # Only the root of an empty bucket has no elements.
            if not page.element_count and child != root:
                raise self._error("an empty page below the root", page)
            if page.flags == LEAF:
                yield page
            elif page.flags == BRANCH:
                if len(stack) == MAX_DEPTH:
                    raise self._error(f"more than {MAX_DEPTH} levels", page)
                stack.append(iter(self._children(page)))
            else:
                raise self._error(f"unexpected page flags {page.flags:#x}", page)

    def _children(self, page: _Page) -> list[int]:
        """Return the page numbers in a branch page."""
        self._check_array(page)
        # The elements follow the header, which has the same size as an element.
        area = memoryview(page.data)[ELEMENT_SIZE : ELEMENT_SIZE * (page.element_count + 1)]
        return [child for _, _, child in BRANCH_ELEMENT.iter_unpack(area)]

    def _elements(self, page: _Page, last: bytes) -> tuple[list[Item], list[bytes]]:
        """Return the items of a leaf, and the keys of those items that are buckets.

        Each key must be higher than the previous one (``last`` for the first key). Each item must
        be inside the page and after the previous one. No byte can be used twice, so a small file
        cannot expand into a huge one.
        """
        self._check_array(page)
        plain = _plain_items(page, last)
        if plain is not None:
            return plain, []
        data = page.data
        end = len(data)
        at = ELEMENT_SIZE
        taken = ELEMENT_SIZE * (page.element_count + 1)
        items, flagged = [], []
        for flags, position, key_size, value_size in LEAF_ELEMENT.iter_unpack(data[at:taken]):
            start = at + position
            middle = start + key_size
            stop = middle + value_size
            if start < taken or stop > end or key_size > MAX_KEY:
                why = f"an element of {key_size} + {value_size} bytes at offset {start}"
                raise self._error(f"{why} is outside the range {taken} to {end}", page)
            key = data[start:middle]
            if key <= last:
                raise self._error(f"keys out of order: {key!r} follows {last!r}", page)
            # Only the root tree may contain buckets. The callers check this.
            if flags & BUCKET_FLAG:
                flagged.append(key)
            items.append((key, data[middle:stop]))
            last = key
            taken = stop
            at += ELEMENT_SIZE
        return items, flagged

    def _check_array(self, page: _Page) -> None:
        if ELEMENT_SIZE * (page.element_count + 1) > len(page.data):
            raise self._error(f"{page.element_count} elements do not fit into the page", page)

    def _parts(self, page: _Page, end: bytes | None) -> list[tuple[int, bytes, bytes | None]]:
        """Return the children of a branch page: their page numbers, first keys, and end keys.

        The end of a child is the first key of the next one. For the last child, it is ``end``, the
        end of the page.
        """
        self._check_array(page)
        area = memoryview(page.data)[ELEMENT_SIZE : ELEMENT_SIZE * (page.element_count + 1)]
        keys, children = [], []
        for at, (position, size, child) in enumerate(BRANCH_ELEMENT.iter_unpack(area), 1):
            start = ELEMENT_SIZE * at + position
            keys.append(page.data[start : start + size])
            children.append(child)
        return list(zip(children, keys, [*keys[1:], end], strict=True))

    # Reading pages.

    def _fresh_marks(self) -> bytearray:
        """Return a cleared bit for each page of the file."""
        return bytearray(self.meta.high_water // 8 + 1)

    def _page(self, page: int, marks: bytearray) -> _Page:
        """Read a page with its overflow, check its header, and mark it as used."""
        meta = self.meta
        if not _META_PAGES <= page < meta.high_water:
            raise BoltError(self.path, f"invalid page {page} in a file of {meta.high_water} pages")
        # Read only one page at first. Its header contains the number of overflow pages.
        data = self._read(page * meta.page_size, meta.page_size)
        stored, flags, count, overflow = PAGE_HEAD.unpack_from(data)
        # Each page contains its own number. A different number means that a write was lost or
        # misdirected.
        if stored != page:
            raise BoltError(self.path, f"its header has page number {stored}", page=page)
        if page + overflow >= meta.high_water:
            why = f"its {overflow} overflow pages extend beyond the end at page {meta.high_water}"
            raise BoltError(self.path, why, page=page)
        length = (overflow + 1) * meta.page_size
        if length > MAX_RUN:
            raise BoltError(
                self.path, f"it has {length} bytes; the maximum is {MAX_RUN}", page=page
            )
        if overflow:
            data = self._read(page * meta.page_size, length)
        self.pages_read += overflow + 1
        if not overflow and not marks[page >> 3] & 1 << (page & 7):  # nearly all pages
            marks[page >> 3] |= 1 << (page & 7)
            return _Page(page, flags, count, data)
        for used in range(page, page + overflow + 1):
            if marks[used >> 3] & 1 << (used & 7):
                raise BoltError(self.path, f"page {used} is used twice", page=page)
            marks[used >> 3] |= 1 << (used & 7)
        return _Page(page, flags, count, data)

    def _read(self, offset: int, length: int) -> bytes:
        data = self._pread(length, offset)
        # Another process may truncate the file in the meantime.
        if len(data) < length:
            raise BoltError(self.path, f"the file was truncated to {offset + len(data)} bytes")
        return data

    def _error(self, why: str, page: _Page) -> BoltError:
        return BoltError(self.path, why, page=page.id or None)


def _plain_items(page: _Page, last: bytes) -> list[Item] | None:
    """Return the items of a leaf whose items directly follow each other, as bbolt writes them.

    Returns None for any other leaf, which is not necessarily damaged. This takes a fifth less time
    than `_elements`.
    """
    data = page.data
    at = ELEMENT_SIZE
    start = ELEMENT_SIZE * (page.element_count + 1)
    items = []
    for flags, position, key_size, value_size in LEAF_ELEMENT.iter_unpack(data[at:start]):
        middle = start + key_size
        key = data[start:middle]
        if flags or at + position != start or key <= last or key_size > MAX_KEY:
            return None
        start = middle + value_size
        items.append((key, data[middle:start]))
        last = key
        at += ELEMENT_SIZE
    return items if start <= len(data) else None
