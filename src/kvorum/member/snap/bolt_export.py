"""Exports a backend as a bolt file, which is produced chunk by chunk while it is being sent.

The receiver needs the size of the file first, and the first pages contain the position of the root.
Both are known only after all pages have been laid out. Therefore the view is read twice. The first
time, the pages are only counted, which takes a third of the total time and no disk space.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from typing import Final

from kvorum.member.backend import Bucket, ReadView
from kvorum.member.backend.bucket import exclude_kvorum_keys
from kvorum.member.snap.bolt_tree_builder import (
    PageAllocator,
    PageEncoder,
    encode_meta_pages,
    lay_out_buckets,
)
from kvorum.member.snap.bolt_writer import PAGE_SIZE

CHUNK_BYTES: Final = 256 << 10
"""The target size of an output chunk. A long value can make a chunk larger."""
ITEMS_PER_BATCH: Final = 500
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

    It needs memory for only a few chunks, whatever the size of the database.
    """

    def __init__(
        self,
        view: ReadView,
        *,
        page_size: int = PAGE_SIZE,
        yield_gil: Callable[[], None] = lambda: time.sleep(YIELD_SECONDS),
    ) -> None:
        """Count the pages, which takes one or two seconds per gigabyte.

        ``yield_gil`` is called after each batch of items, to let other threads run.
        """
        self._view = view
        self._page_size = page_size
        self._yield_gil = yield_gil
        self._page_counter = PageAllocator(page_size)
        for _ in self._lay_out_pages(self._page_counter):
            pass

    @property
    def size(self) -> int:
        """The size of the file in bytes."""
        return self._page_counter.next_page * self._page_size

    def iter_chunks(self) -> Iterator[bytes]:
        """Iterate over the content of the file."""
        counter = self._page_counter
        yield encode_meta_pages(self._page_size, counter.root, counter.next_page)
        pages = PageEncoder(self._page_size)
        for _ in self._lay_out_pages(pages):
            if pages.buffered_bytes >= CHUNK_BYTES:
                yield pages.drain_buffer()
        # The receiver already has these numbers. They must match, because a view never changes.
        assert pages.root == counter.root, (pages.root, counter.root)
        assert pages.next_page == counter.next_page, (pages.next_page, counter.next_page)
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
