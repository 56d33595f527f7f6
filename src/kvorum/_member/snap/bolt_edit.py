"""Changes small buckets of a bolt file in place, in the same way as a bbolt transaction.

The new pages are appended and synced. Then a new meta that points to them replaces the older one of
the two. If this process is killed at any point, the file contains either no changes or all of them.
The new meta says that there is no free list, so the next process that opens the file for writing
searches for the pages that are no longer used.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path

from kvorum._common.fsync import sync_file
from kvorum._member.backend import Bucket
from kvorum._member.backend.database import BucketWrites
from kvorum._member.snap.bolt_tree_builder import (
    BoltTreeBuilder,
    PageEncoder,
    add_root_bucket,
    encode_meta_page,
    meta_page_number,
)
from kvorum._wire.bolt.layout import NO_FREELIST, MetaPage
from kvorum._wire.bolt.reader import BoltFile


def update_bolt_buckets(path: Path, changes: Mapping[Bucket, BucketWrites]) -> None:
    """Apply ``changes`` to the buckets of the file at ``path``, creating buckets if necessary.

    Each changed bucket is read and rewritten completely. Raises BoltError if the file is corrupt,
    BoltLockedError if it is in use, and OSError.
    """
    with BoltFile(path, exclusive=True) as file:
        # The other buckets keep their pages, and the new root refers to them like the old one.
        buckets = file.get_raw_bucket_entries()
        pages = PageEncoder(file.page_size, file.meta.high_water)
        for bucket, writes in changes.items():
            name = bucket.encode()
            items = dict(file.items(name)) if name in buckets else {}
            items.update((key, value) for key, value in writes.items() if value is not None)
            for key in (key for key, value in writes.items() if value is None):
                items.pop(key, None)
            tree = BoltTreeBuilder(pages)
            tree.add_items(sorted(items.items()))
            buckets[name] = tree.finish_bucket()
        add_root_bucket(pages, buckets)
        # The higher transaction number makes this meta the valid one.
        txid = file.meta.transaction + 1
        meta = MetaPage(file.page_size, pages.root, NO_FREELIST, pages.next_page, txid)
        # Append the pages after all pages that were ever used, so that the current tree remains
        # intact until the new meta becomes valid.
        _commit_pages(path, file.db_size, pages.drain_buffer(), meta)


def _commit_pages(path: Path, offset: int, pages: bytes, meta: MetaPage) -> None:
    """Append ``pages`` at ``offset``, then write ``meta``, which points to them."""
    fd = os.open(path, os.O_WRONLY | os.O_CLOEXEC)
    try:
        _pwrite_all(fd, pages, offset)
        # The disk may reorder writes, and the meta must not point to missing pages.
        sync_file(fd)
        _pwrite_all(fd, encode_meta_page(meta), meta_page_number(meta) * meta.page_size)
        sync_file(fd)
    finally:
        os.close(fd)


def _pwrite_all(fd: int, data: bytes, offset: int) -> None:
    """Write all of ``data`` at ``offset``."""
    remaining = memoryview(data)
    while remaining:
        # The system may write only part of the data.
        written = os.pwrite(fd, remaining, offset)
        remaining, offset = remaining[written:], offset + written
