"""The layout of a bolt file, as written by bbolt (etcd's storage). All numbers are little-endian.

::

    page    id u64, flags u16, count u16, overflow u32; then the elements or the meta
    leaf    count x (flags u32, pos u32, key size u32, value size u32), then keys and values
    branch  count x (pos u32, key size u32, child page u64), then keys
    meta    magic, version, page size, flags (u32); root page, root sequence, freelist page,
            high water mark, transaction (u64); FNV-1a of all these

``pos`` is the distance from the start of an element to its key. If the content is longer than the
page size, it continues in the ``overflow`` pages that follow.

Pages 0 and 1 each contain a meta, and the one with the newer transaction is valid. It points to the
root page of a tree whose keys are the names of the buckets. Each value contains the root page and
the sequence of the bucket's own tree. If that root page is 0, the bucket is inline: these 16 bytes
are followed by a complete, small leaf page.
"""

from __future__ import annotations

from struct import Struct
from typing import Final, NamedTuple

PAGE_HEADER: Final = Struct("<QHHI")
LEAF_ELEMENT: Final = Struct("<IIII")
BRANCH_ELEMENT: Final = Struct("<IIQ")
BUCKET_HEADER: Final = Struct("<QQ")
_META_STRUCT: Final = Struct("<IIIIQQQQQ")
_CHECKSUM_STRUCT: Final = Struct("<Q")

META_SIZE: Final = _META_STRUCT.size + _CHECKSUM_STRUCT.size
ELEMENT_SIZE: Final = 16
assert LEAF_ELEMENT.size == BRANCH_ELEMENT.size == PAGE_HEADER.size == ELEMENT_SIZE

# Page flags, which define what a page contains.
BRANCH_PAGE: Final = 0x01
LEAF_PAGE: Final = 0x02
META_PAGE: Final = 0x04
FREELIST_PAGE: Final = 0x10
BUCKET_FLAG: Final = 0x01
"""The flag of a leaf element (not of a page) whose value is a bucket."""

MAGIC: Final = 0xED0CDAED
VERSION: Final = 2
NO_FREELIST: Final = (1 << 64) - 1
"""Means that the free list is not stored, as in etcd's own databases.

The next process that opens the file for writing searches for the free pages.
"""

MIN_PAGE_SIZE: Final = 1024
MAX_PAGE_SIZE: Final = MIN_PAGE_SIZE << 14
"""The largest page size for which bbolt can find the second meta."""
MAX_KEY_BYTES: Final = 32768
MAX_VALUE_BYTES: Final = (1 << 31) - 2
# The page header has 16 bits for the number of elements.
MAX_ELEMENTS: Final = 0xFFFF - 1
"""The maximum number of elements that bbolt writes to a page. With more, it panics."""


class MetaPage(NamedTuple):
    """The starting point for reading a file, as of one transaction.

    ``page_size`` is in bytes. ``root`` and ``freelist`` are page numbers. ``high_water`` is the
    first page that was never allocated, and therefore the size of the file in pages.
    """

    page_size: int
    root: int
    freelist: int
    high_water: int
    transaction: int

    def encode(self) -> bytes:
        """Encode the meta as `META_SIZE` bytes, ending with the checksum."""
        body = _META_STRUCT.pack(
            MAGIC,
            VERSION,
            self.page_size,
            0,
            self.root,
            0,
            self.freelist,
            self.high_water,
            self.transaction,
        )
        return body + _CHECKSUM_STRUCT.pack(fnv1a(body))


def decode_meta(data: bytes) -> MetaPage:
    """Decode the meta at the start of ``data``.

    Raises ValueError with the reason if it is invalid.
    """
    if len(data) < META_SIZE:
        raise ValueError("the file is too short")
    fields = _META_STRUCT.unpack_from(data)
    magic, version, page_size, _, root, _, freelist, high_water, transaction = fields
    if magic != MAGIC:
        raise ValueError("not a bolt file")
    if version != VERSION:
        raise ValueError(f"unknown format version {version}")
    (checksum,) = _CHECKSUM_STRUCT.unpack_from(data, _META_STRUCT.size)
    if checksum != fnv1a(data[: _META_STRUCT.size]):
        raise ValueError("the meta page has a wrong checksum")
    # The page size is a power of two: the page size of the system that wrote the file.
    if page_size & page_size - 1 or not MIN_PAGE_SIZE <= page_size <= MAX_PAGE_SIZE:
        raise ValueError(f"invalid page size {page_size}")
    return MetaPage(page_size, root, freelist, high_water, transaction)


def fnv1a(data: bytes) -> int:
    """Return the 64-bit FNV-1a hash of ``data``, which bbolt uses as a checksum."""
    value = 0xCBF29CE484222325
    for byte in data:
        value = (value ^ byte) * 0x100000001B3 & 0xFFFFFFFFFFFFFFFF
    return value
