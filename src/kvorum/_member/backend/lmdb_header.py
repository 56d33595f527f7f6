"""Recognizes LMDB's files, without loading what is needed to read them."""

from __future__ import annotations

import struct
import sys
from pathlib import Path
from typing import Final

PAGE_HEADER: Final = struct.Struct("=QHHI")
LMDB_MAGIC: Final = 0xBEEFC0DE


def is_lmdb_file(path: Path) -> bool:
    """Whether the file starts like an LMDB file."""
    with path.open("rb") as file:
        header = file.read(PAGE_HEADER.size + 4)
    return header[PAGE_HEADER.size :] == LMDB_MAGIC.to_bytes(4, sys.byteorder)
