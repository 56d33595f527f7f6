"""Sends the database file unchanged to a member that uses the same file format.

LMDB never overwrites a page that a reader may see. While a view is open, the file can therefore be
read during writes: it contains every page of the view, unchanged. The file may also contain newer
pages, but nothing in the view refers to them, so in the copy they are free pages. Only the two meta
pages at the start are overwritten, by alternate commits. They are not read from the file. Instead,
the copy receives two new ones that match the view.
"""

from __future__ import annotations

import mmap
import os
import struct
import sys
from pathlib import Path
from typing import Final, Generic, Protocol, TypeVar

import lmdb

from kvorum._member.backend.bucket import Bucket, decode_lmdb_item, encode_lmdb_key
from kvorum._member.backend.database import ENV_OPEN_LOCK
from kvorum._member.backend.errors import BackendError, CorruptDatabaseError
from kvorum._member.backend.lmdb_engine import open_lmdb
from kvorum._member.backend.lmdb_header import PAGE_HEADER
from kvorum._member.backend.lmdb_pages import (
    LAYOUT_SUPPORTED,
    META_PAGE_FLAG,
    META_STRUCT,
    MetaPage,
    read_newest_meta_page,
)
from kvorum._member.backend.page_cache import CAN_PREFETCH, ScanCache, disable_readahead
from kvorum._member.backend.row_checksums import make_corrupt_row_error, verify_and_strip_checksums

RAW_COPY_FORMAT: Final = f"lmdb-3-{sys.byteorder}-{8 * struct.calcsize('P')}-{mmap.PAGESIZE}"
"""The file format of this machine. Members with the same format can use each other's files.

The 3 is the version of Kvorum's layout.
"""
RAW_COPY_SUPPORTED: Final = LAYOUT_SUPPORTED
"""Whether this machine can send raw copies."""


class ReadTransaction(Protocol):
    """While this is open, LMDB preserves the pages that are currently in the file."""

    def txn_id(self) -> int:
        """Return the ID of the last commit that it includes.

        Raises ViewClosedError if it was closed.
        """

    def close(self) -> None: ...


ViewT = TypeVar("ViewT", bound=ReadTransaction)


class RawFileCopy(Generic[ViewT]):
    """An LMDB file as seen by a view. ``size`` is in bytes.

    The copy owns the view, and closes it if the copy cannot be created. Only one thread can read
    at a time.
    """

    def __init__(self, path: Path, view: ViewT) -> None:
        """Open the file at `path` as seen by ``view``.

        There must be no running commit, and none since the view was opened. Raises BackendError if
        the file does not start with the meta page of the view.
        """
        self.view = view
        self._offset = 0
        self._fd = -1
        try:
            self._fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
            meta = read_newest_meta_page(self._fd)
            # The caller has paused commits, so the newest meta in the file must match the view.
            if meta is None or meta.transaction != view.txn_id():
                raise BackendError(f"{path} is not a valid LMDB file")
            self.size = meta.file_size
            self._meta_pages = _build_meta_pages(meta)
            disable_readahead(self._fd)
            self._cache = ScanCache(self._fd)
        except BaseException:
            self.close()
            raise

    def read(self, size: int) -> bytes:
        """Return the next `size` bytes or fewer, and b"" at the end.

        The first two pages are returned together, whatever `size` is. Raises ViewClosedError if the
        view was closed.
        """
        assert size > 0, "the file would seem to end here"
        offset = self._offset
        # Do not read the meta pages from the file, because later commits overwrite them.
        if offset == 0:
            self._offset = len(self._meta_pages)
            return self._meta_pages
        size = min(size, self.size - offset)
        if CAN_PREFETCH:
            self._cache.start_window()
            self._cache.load([(offset, offset + size)])
        data = os.pread(self._fd, size, offset)
        self.view.txn_id()  # raises if the view was closed and pages may be overwritten
        self._offset = offset + size
        # The file may be shorter than the copy, because LMDB may not have written free pages at
        # the end.
        return data if len(data) == size else data.ljust(size, b"\0")

    def close(self) -> None:
        """Close the view and the file. No other thread may be in `read`."""
        self.view.close()
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1


def read_lmdb_file_size(path: Path) -> int:
    """Return the size of an LMDB file up to the last page ever used, in bytes.

    The file itself may be shorter if the pages at its end are free. Raises CorruptDatabaseError if
    this is not an LMDB file.
    """
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        meta = read_newest_meta_page(fd)
    finally:
        os.close(fd)
    if meta is None:
        raise CorruptDatabaseError(f"{path} is not a valid LMDB file")
    return meta.file_size


def read_value_from_file(path: Path, bucket: Bucket, key: bytes) -> bytes | None:
    """Return the value of a key in a received file, or None if it does not exist.

    The file must not be open anywhere, and its checksum must have been verified, because LMDB kills
    the process when it finds a corrupt page. Raises CorruptDatabaseError if this is not an LMDB
    file, or if it is too short.
    """
    if path.stat().st_size < read_lmdb_file_size(path):
        raise CorruptDatabaseError(f"{path} is not a complete LMDB file")
    try:
        with (
            ENV_OPEN_LOCK,
            open_lmdb(os.fsencode(path), readonly=True, lock=False, max_dbs=len(Bucket)) as env,
            env.begin() as txn,
        ):
            db = env.open_db(bucket.encode(), txn, create=False)
            lmdb_key = encode_lmdb_key(key)
            value = txn.get(lmdb_key, None, db)
    except lmdb.Error as error:
        raise CorruptDatabaseError(f"{path} cannot be read: {error}") from error
    if value is None:
        return None
    return decode_lmdb_item(
        *next(verify_and_strip_checksums([(lmdb_key, value)], make_corrupt_row_error))
    )[1]


def _build_meta_pages(meta: MetaPage) -> bytes:
    """Return the first two pages of the copy.

    LMDB writes the meta of transaction n to page n & 1, and uses the page with the higher n. The
    other page therefore gets the same meta with the number n - 1, which makes it valid but never
    used.
    """
    older = meta._replace(transaction=max(0, meta.transaction - 1))
    active_page = meta.transaction & 1
    pages = b""
    for page_number in (0, 1):
        page = PAGE_HEADER.pack(page_number, 0, META_PAGE_FLAG, 0) + META_STRUCT.pack(
            *(meta if page_number == active_page else older)
        )
        pages += page.ljust(meta.page_size, b"\0")
    assert len(pages) == 2 * meta.page_size, (len(pages), meta.page_size)
    return pages
