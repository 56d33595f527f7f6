"""Exports a backend as a bolt file, which is produced chunk by chunk while it is being sent.

The receiver needs the size of the file first, and the first pages contain the position of the root.
Both are known only after all pages have been laid out. A small file can wait in memory until then.
For a larger one, the view is read twice, and the pages are only counted the first time.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterator
from typing import Final

from kvorum._member.backend import Bucket, ReadView
from kvorum._member.backend.bucket import exclude_kvorum_keys
from kvorum._member.snap.bolt_tree_builder import (
    PageAllocator,
    PageEncoder,
    encode_meta_pages,
    lay_out_buckets,
)
from kvorum._member.snap.bolt_writer import PAGE_SIZE

CHUNK_BYTES: Final = 512 << 10
"""The target size of an output chunk. A long value can make a chunk larger."""
ITEMS_PER_BATCH: Final = 1000
"""The number of items to lay out between two pauses.

This takes less than half a millisecond, during which the event loop may have to wait for the
interpreter.
"""
YIELD_SECONDS: Final = 0.00005
"""How long the thread pauses after each batch, in seconds, to let the event loop run.

If the event loop is idle, the export still reaches two thirds of its full speed.
"""
RELEASE_INTERVAL_BYTES: Final = 32 << 20
"""After this many bytes of pages, the view releases the memory of what it has read."""


class BoltExporter:
    """Exports a view as a bolt file. This blocks, so use it in a thread. Raises the view's errors.

    Apart from ``max_kept_bytes``, it needs memory for only a few chunks.
    """

    def __init__(
        self,
        view: ReadView,
        *,
        page_size: int = PAGE_SIZE,
        yield_gil: Callable[[], None] = lambda: time.sleep(YIELD_SECONDS),
        max_kept_bytes: int = 0,
    ) -> None:
        """Read and verify the whole view, which takes a few seconds per gigabyte at most.

        ``yield_gil`` is called after each batch of items, to let other threads run. A file of up to
        ``max_kept_bytes`` is kept in memory, which saves reading the view again.
        """
        self._view = view
        self._page_size = page_size
        self._yield_gil = yield_gil
        self._kept_chunks: deque[bytes] = deque()
        self._layout = self._encode_and_keep(max_kept_bytes) or self._count_pages()

    def _encode_and_keep(self, max_bytes: int) -> PageAllocator | None:
        """Keep all chunks and return their layout, unless they exceed ``max_bytes``."""
        if not max_bytes:
            return None
        pages = PageEncoder(self._page_size)
        for chunk in self._encode_chunks(pages):
            if pages.next_page * self._page_size > max_bytes:
                self._kept_chunks.clear()
                return None
            self._kept_chunks.append(chunk)
        return pages

    def _count_pages(self) -> PageAllocator:
        pages = PageAllocator(self._page_size)
        for _ in self._lay_out_pages(pages):
            pass
        return pages

    @property
    def size(self) -> int:
        """The size of the file in bytes."""
        return self._layout.next_page * self._page_size

    def iter_chunks(self) -> Iterator[bytes]:
        """Iterate over the content of the file."""
        layout = self._layout
        yield encode_meta_pages(self._page_size, layout.root, layout.next_page)
        if self._kept_chunks:
            while self._kept_chunks:
                yield self._kept_chunks.popleft()
            return
        pages = PageEncoder(self._page_size)
        yield from self._encode_chunks(pages)
        # The receiver already has these numbers. They must match, because a view never changes.
        assert pages.root == layout.root, (pages.root, layout.root)
        assert pages.next_page == layout.next_page, (pages.next_page, layout.next_page)

    def _encode_chunks(self, pages: PageEncoder) -> Iterator[bytes]:
        """Iterate over the file after its meta pages."""
        for _ in self._lay_out_pages(pages):
            if pages.buffered_bytes >= CHUNK_BYTES:
                yield pages.drain_buffer()
        yield pages.drain_buffer()

    def _lay_out_pages(self, pages: PageAllocator) -> Iterator[None]:
        """Add all buckets and the root to ``pages``, one batch of items per step."""
        last_release_page = pages.next_page
        batches = {
            bucket.encode(): exclude_kvorum_keys(bucket, self._view.chunks(bucket, ITEMS_PER_BATCH))
            for bucket in sorted(Bucket)
        }
        for _ in lay_out_buckets(pages, batches):
            yield
            if (pages.next_page - last_release_page) * self._page_size > RELEASE_INTERVAL_BYTES:
                last_release_page = pages.next_page
                self._view.release_memory()
            self._yield_gil()
        self._view.release_memory()
