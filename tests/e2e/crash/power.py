"""Turns a killed server's folder into what a power cut would have left of it.

A SIGKILL keeps all that was written, since the kernel still has it. After a power cut only what
was fsynced is sure to be there; of the rest any part may be, or not. ``power_shim.c`` keeps the
journal that this needs.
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
class JournaledWrite:
    """One write: where, how long, and what was there before (shorter at the file's end)."""

    sequence: int
    offset: int
    length: int
    old_data: bytes


def read_unsynced_writes(journal: Path) -> dict[int, list[JournaledWrite]]:
    """By inode, the writes that no fsync has covered, in order."""
    content = journal.read_bytes()
    writes: dict[int, list[JournaledWrite]] = defaultdict(list)
    position = 0
    while position + _RECORD_HEADER.size <= len(content):
        sequence, inode, kind, offset, old_length, length = _RECORD_HEADER.unpack_from(
            content, position
        )
        position += _RECORD_HEADER.size
        if kind == _KIND_SYNC:
            writes[inode] = [write for write in writes[inode] if write.sequence > sequence]
            continue
        assert kind == _KIND_WRITE, f"journal broken at {position}"
        old_data = content[position : position + old_length]
        if len(old_data) < old_length:
            break  # killed while it was recorded: the write itself was not begun
        writes[inode].append(JournaledWrite(sequence, offset, length, old_data))
        position += old_length
    return writes


def simulate_power_loss(journal: Path, directory: Path, rng: random.Random) -> int:
    """Undo unsynced writes below ``directory``: all of them, or a random part. How many."""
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


def _revert_write(path: Path, write: JournaledWrite) -> None:
    """Put the old bytes back; what lay beyond the old end becomes zeros."""
    size = path.stat().st_size
    data = write.old_data.ljust(min(write.length, max(0, size - write.offset)), b"\0")
    with path.open("r+b") as file:
        file.seek(write.offset)
        file.write(data)
        file.flush()
        os.fsync(file.fileno())
