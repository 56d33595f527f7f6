"""Simulates raw copies of LMDB files. A raw copy, or image, is made by serializing the simulated
database with ``marshal``."""

from __future__ import annotations

import marshal
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import lmdb

from kvorum._member.backend.row_checksums import CHECKSUM_BYTES

if TYPE_CHECKING:
    from kvorum._member.backend.bucket import Bucket

IMAGE_MAGIC: Final = b"an image of a simulated database\n"


class FakeLmdbFileCopy:
    """A fake `kvorum._member.backend.raw_file_copy.RawFileCopy` that reads a view of a
    simulated database."""

    def __init__(self, path: Path, view: Any) -> None:
        self.view = view
        tables = {name: tree.items for name, tree in view._txn.tables().items()}
        self._data = IMAGE_MAGIC + marshal.dumps(tables)
        self._offset = 0
        self.size = len(self._data)

    def read(self, size: int) -> bytes:
        self.view.txn_id()  # raises if the view is closed
        chunk = self._data[self._offset : self._offset + size]
        self._offset += len(chunk)
        return chunk

    def close(self) -> None:
        self.view.close()


def is_database_image(path: Path) -> bool:
    return path.read_bytes().startswith(IMAGE_MAGIC)


def read_image_value(path: Path, bucket: Bucket, key: bytes) -> bytes | None:
    """Read a value from an image. This only works for buckets whose keys are stored unencoded."""
    database = path._find_node().database  # type: ignore[attr-defined] # a simulated path
    tables = database and {name: tree.items for name, tree in database.tables.items()}
    stored = (tables or decode_image(path.read_bytes())).get(bucket.encode(), {}).get(key)
    return stored and stored[:-CHECKSUM_BYTES]


def decode_image(data: bytes) -> dict[bytes, dict[bytes, bytes]]:
    """Return an image's tables, keyed by name."""
    if not data.startswith(IMAGE_MAGIC):
        raise lmdb.InvalidError(f"not a simulated database: {len(data)} bytes")
    tables: dict[bytes, dict[bytes, bytes]] = marshal.loads(data[len(IMAGE_MAGIC) :])
    return tables
