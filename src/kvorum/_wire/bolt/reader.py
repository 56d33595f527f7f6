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

from kvorum._common.types import KeyValuePair
from kvorum._wire.bolt.errors import BoltError, BoltLockedError
from kvorum._wire.bolt.layout import (
    BRANCH_PAGE,
    BUCKET_HEADER,
    LEAF_PAGE,
    MAX_PAGE_SIZE,
    META_SIZE,
    MIN_PAGE_SIZE,
    PAGE_HEADER,
    MetaPage,
    decode_meta,
)
from kvorum._wire.bolt.trees import META_PAGES, BucketRoot, TreeReader

MAX_BUCKETS: Final = 4096
"""The maximum number of buckets in a file. etcd uses ten."""


class CorruptKeyRange(NamedTuple):
    """A part of a bucket that cannot be read.

    It contained the keys from ``first`` up to, but not including, ``end`` (None: up to the end of
    the bucket).
    """

    error: BoltError
    first: bytes
    end: bytes | None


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
        self._fd = os.open(self.path, os.O_RDONLY | getattr(os, "O_BINARY", 0))
        try:
            self._lock_file(exclusive)
            self.size = self._read_size()
            self.meta = self._find_meta()
            self._check_meta()
            self._trees = TreeReader(self.path, self.meta, self._pread)
            self._buckets = self._read_buckets()
        except BaseException:
            os.close(self._fd)
            raise

    @property
    def pages_read(self) -> int:
        """The number of pages read so far, including overflow pages."""
        return self._trees.pages_read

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
        return self._trees.iter_leaf_items(self._buckets[bucket], self._trees.start_scan())

    def get_raw_bucket_entries(self) -> dict[bytes, bytes]:
        """Return the values of the buckets in the root tree, by name (see
        `kvorum._wire.bolt.layout`)."""
        # The second number is the bucket's sequence, which etcd never uses.
        return {n: BUCKET_HEADER.pack(b.root, 0) + b.inline for n, b in self._buckets.items()}

    def salvage_bucket(self, bucket: bytes) -> Iterator[list[KeyValuePair] | CorruptKeyRange]:
        """Iterate over the readable leaves of a bucket, with a `CorruptKeyRange` in place of each
        unreadable part."""
        tree = self._buckets[bucket]
        # An inline bucket has only one page, which is either readable or not.
        if not tree.root:
            try:
                yield from self._trees.iter_leaf_items(tree, self._trees.start_scan())
            except BoltError as error:
                yield CorruptKeyRange(error, b"", None)
            return
        scan = self._trees.start_scan()
        last_key = b""
        stack: list[tuple[int, bytes, bytes | None]] = [(tree.root, b"", None)]
        while stack:
            page_id, first, end = stack.pop()
            try:
                page = self._trees.read_page(page_id, scan)
                if page.flags == BRANCH_PAGE:
                    # Push the children in reverse so that they are popped in key order.
                    stack += reversed(self._trees.parse_child_key_ranges(page, end))
                    continue
                if page.flags != LEAF_PAGE:
                    raise self._trees.make_page_error(
                        f"unexpected page flags {page.flags:#x}", page
                    )
                items, _ = self._trees.parse_leaf_elements(page, last_key)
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
            scan = self._trees.start_scan()
            page = self._trees.read_page(tree.root, scan)
            while page.flags == BRANCH_PAGE and page.element_count:
                page = self._trees.read_page(self._trees.parse_child_page_ids(page)[-1], scan)
        else:
            page = next(self._trees.iter_inline_page(tree))
        items, _ = self._trees.parse_leaf_elements(page, b"")
        return items[-1][0] if items else b""

    def iter_leaf_batches(self) -> Iterator[tuple[bytes, list[KeyValuePair]]]:
        """Iterate over the whole file in order, as (bucket, items) for each leaf that is not empty.

        ``pages_read`` shows the progress.
        """
        # All buckets share one scan, which detects pages that belong to two buckets.
        scan = self._trees.start_scan()
        for name, bucket in self._buckets.items():
            for items in self._trees.iter_leaf_items(bucket, scan):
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
        if not META_PAGES <= meta.root < meta.high_water:
            raise BoltError(
                self.path, f"invalid root page {meta.root} in a file of {meta.high_water} pages"
            )

    def _read_buckets(self) -> dict[bytes, BucketRoot]:
        """Return all buckets by name, from the tree at the root of the file."""
        buckets: dict[bytes, BucketRoot] = {}
        last_key = b""
        for page in self._trees.iter_leaf_pages(self.meta.root, self._trees.start_scan()):
            items, bucket_keys = self._trees.parse_leaf_elements(page, last_key)
            if len(bucket_keys) < len(items):
                non_bucket = next(name for name, _ in items if name not in bucket_keys)
                raise self._trees.make_page_error(
                    f"{non_bucket!r} at the root is not a bucket", page
                )
            for name, value in items:
                if len(value) < BUCKET_HEADER.size:
                    raise self._trees.make_page_error(f"bucket {name!r} is truncated", page)
                root, _ = BUCKET_HEADER.unpack_from(value)
                buckets[name] = BucketRoot(root, value[BUCKET_HEADER.size :])
                last_key = name
            if len(buckets) > MAX_BUCKETS:
                raise self._trees.make_page_error(f"more than {MAX_BUCKETS} buckets", page)
        return buckets
