"""Compresses medium-sized records in the bucket ``key``.

LMDB rounds a value of more than 2 KB up to whole pages, which wastes up to half of the space for
objects of the size that Kubernetes stores. LZ4 saves more than that, at half of zstd's CPU time.

A compressed record is the byte `_MARKER`, its original size (4 bytes, little-endian), and an LZ4
block. Only the database has this form. Hashes, snapshots, backups and the log have the original.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from lz4.block import LZ4BlockError, compress, decompress

from kvorum._common.types import KeyValuePair
from kvorum._member.backend.errors import CorruptDatabaseError

MIN_RECORD_BYTES: Final = 2000
"""Smaller records share their pages, and hardly compress."""
MAX_RECORD_BYTES: Final = 64 * 1024
"""Larger records waste little space, and would block the event loop for too long."""
MAX_RATIO: Final = 8
"""A record that would shrink by more than this is stored as it is. The quota must also limit the
size of snapshots and responses, and tests that fill it with a repeated byte must reach it."""
_MARKER: Final = b"\x07"
"""No protobuf message starts with this byte."""


def compress_record(record: bytes) -> bytes:
    """Return a record in the form in which it is stored."""
    size, is_ambiguous = len(record), record.startswith(_MARKER)
    if not (MIN_RECORD_BYTES <= size <= MAX_RECORD_BYTES or is_ambiguous):
        return record
    block: bytes = compress(record)
    if size // MAX_RATIO <= len(block) <= size * 7 // 8 or is_ambiguous:
        return _MARKER + block
    return record


def decompress_record(stored: bytes, trailer_bytes: int = 0) -> bytes:
    """Reverse `compress_record`, ignoring the last ``trailer_bytes``. Verify the checksum first.
    Raises CorruptDatabaseError."""
    end = len(stored) - trailer_bytes
    if not (end and stored.startswith(_MARKER)):
        return stored[:end] if trailer_bytes else stored
    try:
        record: bytes = decompress(memoryview(stored)[1:end])
    except (LZ4BlockError, ValueError) as error:
        raise CorruptDatabaseError("a record cannot be decompressed") from error
    return record


def estimate_record_size(stored: bytes) -> int:
    """Return the size of a record after `decompress_record`, give or take its trailer. This is safe
    to call before the checksum has been verified."""
    return int.from_bytes(stored[1:5], "little") if stored.startswith(_MARKER) else len(stored)


def decompress_rows(rows: Iterator[KeyValuePair]) -> Iterator[KeyValuePair]:
    for rev, stored in rows:
        yield rev, decompress_record(stored)
