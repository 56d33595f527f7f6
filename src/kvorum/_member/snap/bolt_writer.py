"""Writes a complete bolt file from sorted keys. Its memory use does not grow with the file."""

from __future__ import annotations

import os
from pathlib import Path
from typing import BinaryIO, Final

from kvorum._common.fsync import fsync_directory, sync_file
from kvorum._member.snap.bolt_tree_builder import (
    BoltContent,
    PageEncoder,
    encode_meta_pages,
    lay_out_buckets,
)

PAGE_SIZE: Final = 4096

_WRITE_BUFFER_BYTES: Final = 1 << 20
"""How many bytes of pages are buffered before they are written."""


def write_bolt_file(path: Path, buckets: BoltContent, *, page_size: int = PAGE_SIZE) -> None:
    """Create a new file that bbolt can open, and sync it. If this fails, the file is deleted.

    Raises ValueError if bolt does not support a key or value, FileExistsError, and OSError.
    """
    fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    try:
        with os.fdopen(fd, "wb") as file:
            _write_pages(file, buckets, PageEncoder(page_size))
            file.flush()
            sync_file(fd)
        fsync_directory(path.parent)  # otherwise, a power failure could lose the file's name
    except BaseException:
        path.unlink()
        raise


def _write_pages(file: BinaryIO, buckets: BoltContent, pages: PageEncoder) -> None:
    # Reserve space for the metas. They are written last, so an incomplete file is not a valid bolt
    # file.
    file.write(bytes(2 * pages.page_size))
    for _ in lay_out_buckets(pages, buckets):
        # Write pages as soon as they are complete, so that memory use does not grow with the
        # bucket.
        if pages.buffered_bytes >= _WRITE_BUFFER_BYTES:
            file.write(pages.drain_buffer())
    file.write(pages.drain_buffer())
    assert file.tell() == pages.next_page * pages.page_size, (file.tell(), pages.next_page)
    file.seek(0)
    file.write(encode_meta_pages(pages.page_size, pages.root, pages.next_page))
