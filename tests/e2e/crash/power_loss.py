"""Simulates a power loss by reverting unsynced writes in a killed server's data directory.

SIGKILL alone does not lose any writes, because they remain in the page cache. After a power loss,
only fsynced data is guaranteed to survive. ``power_shim.c`` records every write and fsync in a
journal, which this module uses to find the unsynced writes.
"""

from __future__ import annotations

import os
import random
import struct
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path

_RECORD_HEADER = struct.Struct("=6Q")
_KIND_WRITE, _KIND_SYNC = 1, 2


@dataclass(frozen=True, slots=True)
class FileWriteUndoRecord:
    """A write to a file, and the data that it overwrote. If the write extended the file, the old
    data is shorter than the new data."""

    sequence: int
    offset: int
    length: int
    old_data: bytes


def read_unsynced_writes(journal: Path) -> dict[int, list[FileWriteUndoRecord]]:
    """Return the writes that were never fsynced, grouped by inode. Each list is in chronological
    order."""
    content = journal.read_bytes()
    writes: dict[int, list[FileWriteUndoRecord]] = defaultdict(list)
    position = 0
    while position + _RECORD_HEADER.size <= len(content):
        sequence, inode, kind, offset, old_length, length = _RECORD_HEADER.unpack_from(
            content, position
        )
        position += _RECORD_HEADER.size
        if kind == _KIND_SYNC:
            writes[inode] = [write for write in writes[inode] if write.sequence > sequence]
            continue
        assert kind == _KIND_WRITE, f"corrupt journal at offset {position}"
        old_data = content[position : position + old_length]
        if len(old_data) < old_length:
            # The server was killed while writing this journal entry, so the write itself never
            # happened.
            break
        writes[inode].append(FileWriteUndoRecord(sequence, offset, length, old_data))
        position += old_length
    return writes


def simulate_power_loss(journal: Path, directory: Path, rng: random.Random) -> int:
    """Revert unsynced writes to the files under ``directory``, either all of them or a random
    subset. Return the number of writes reverted."""
    probability = rng.choice([1.0, 1.0, 0.5, 0.2])
    unsynced = read_unsynced_writes(journal)
    reverted = 0
    for path in sorted(directory.rglob("*")):
        for write in reversed(unsynced.get(path.stat().st_ino, [])):
            if rng.random() < probability:
                _revert_write(path, write)
                reverted += 1
    journal.unlink()
    return reverted


def _revert_write(path: Path, write: FileWriteUndoRecord) -> None:
    """Restore the overwritten bytes, and zero any bytes beyond the file's previous end."""
    size = path.stat().st_size
    data = write.old_data.ljust(min(write.length, max(0, size - write.offset)), b"\0")
    with path.open("r+b") as file:
        file.seek(write.offset)
        file.write(data)
        file.flush()
        os.fsync(file.fileno())
