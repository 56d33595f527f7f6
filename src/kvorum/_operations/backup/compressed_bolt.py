"""Read a full backup without decompressing it to disk, where it could take several times the space
of the member's database.

Its pages must be read out of order, so it is converted to blocks that are compressed separately.
Each starts with its compressed size.
"""

from __future__ import annotations

import hashlib
from array import array
from collections.abc import Callable
from pathlib import Path
from typing import Final

from kvorum._operations.backup.compression_encryption import (
    create_private_file,
    iter_decompressed_chunks,
)
from kvorum._wire.bolt.errors import BoltError
from kvorum._wire.bolt.layout import MIN_PAGE_SIZE
from kvorum._wire.bolt.reader import BoltFile

BLOCK_BYTES: Final = 64 << 10
"""Larger blocks would slow down etcd's files, whose pages are scattered."""
_HEADER_BYTES: Final = 4


def convert_to_blocks(source: Path, target: Path, check_space: Callable[[int, int], None]) -> None:
    """Convert a full backup. ``check_space`` is called with the size of each block, and that of
    the blocks before it. Raises ValueError if the backup is corrupt."""
    import zstandard

    compressor, digest = zstandard.ZstdCompressor(level=1, write_checksum=True), hashlib.sha256()
    with create_private_file(target) as file:
        for block in iter_decompressed_chunks(source, BLOCK_BYTES):
            # The SHA-256 of the database follows its last page.
            end = len(block) - len(block) % MIN_PAGE_SIZE
            digest.update(block[:end])
            if len(block) - end == digest.digest_size and block[end:] != digest.digest():
                raise ValueError("its database does not match the SHA-256 at its end")
            data = compressor.compress(block)
            check_space(len(data), file.tell())
            file.write(len(data).to_bytes(_HEADER_BYTES) + data)


class CompressedBoltFile(BoltFile):
    """Reads the result of `convert_to_blocks`."""

    def __init__(self, path: Path) -> None:
        import zstandard

        self._decompressor = zstandard.ZstdDecompressor()
        self._offsets = array("q", [0])
        """Where each block starts, followed by the end of the file."""
        self._cached_number, self._cached_block = -1, b""
        super().__init__(path)

    def _read_size(self) -> int:
        offsets = self._offsets
        while header := super()._pread(_HEADER_BYTES, offsets[-1]):
            offsets.append(offsets[-1] + _HEADER_BYTES + int.from_bytes(header))
        last = len(offsets) - 2
        return last * BLOCK_BYTES + len(self._read_block(last)) if last >= 0 else 0

    def _pread(self, size: int, offset: int) -> bytes:
        parts, end = [], min(offset + size, self.size)
        for start in range(offset - offset % BLOCK_BYTES, end, BLOCK_BYTES):
            block = self._read_block(start // BLOCK_BYTES)
            parts.append(block[max(0, offset - start) : end - start])
        return b"".join(parts)

    def _read_block(self, number: int) -> bytes:
        if number != self._cached_number:
            import zstandard

            start = self._offsets[number] + _HEADER_BYTES
            data = super()._pread(self._offsets[number + 1] - start, start)
            try:
                self._cached_block = self._decompressor.decompress(data)
            except zstandard.ZstdError as error:
                raise BoltError(self.path, str(error)) from None
            self._cached_number = number
        return self._cached_block
