"""The layout of the memory in which the member of ``embed.local`` publishes records, so that the
processes on its machine can read them without a request. Only the member writes it.

It has a few words, a hash table, and a ring of records. A *position* counts all bytes that were
ever added to the ring, so it is never used twice. A slot of the table has the hash of a key and the
position of its record, which is *published* while that position is not below the floor.

At any moment, all published records are those of the current revision. The member keeps that true
in three phases: it withdraws the changed keys, sets the revision, and publishes the new records.

The member raises the floor before it overwrites a record, and a reader looks at the floor after it
has made its copy. That detects a torn copy, as long as the processor keeps these accesses in order.
Python cannot promise that on ARM, so records also have a checksum.
"""

from __future__ import annotations

import os
import struct
from _thread import allocate_lock
from collections.abc import Iterable
from contextlib import suppress
from mmap import mmap
from typing import Final

from google_crc32c import extend as extend_crc32c
from google_crc32c import value as crc32c

_VERSION: Final = 1
"""Of this layout. Processes with another one send requests."""
FLOOR: Final = 0
REVISION: Final = 1
CLUSTER_ID: Final = 2
VALID_UNTIL: Final = 3
"""The words. The last is in seconds of `boottime`."""
SLOT_MASK: Final = (1 << 18) - 1
SLOTS_PER_KEY: Final = 8
"""A key can be in the slot of its hash, or in one of the next."""
RING_BYTES: Final = 64 << 20
MAX_RECORD_BYTES: Final = 2 << 20
"""A record never wraps around, so this much space follows the ring."""
CHECKSUM: Final = struct.Struct("<I")
FIELDS: Final = struct.Struct("<QIIqqqq")
"""The position, the sizes of the key and the value, the revisions of creation and modification, the
version and the lease. A record is a CRC-32C, these fields, the key and the value. For a key that
does not exist, the version is 0."""

_REORDERS_ACCESSES: Final = os.uname().machine != "x86_64"
"""Whether the processor may swap two loads, or two stores."""
_MAX_CHECKED_BYTES: Final = MAX_RECORD_BYTES if _REORDERS_ACCESSES else 16 << 10
"""The checksum leaves out a longer value, for which it would double the time of a read."""

_HEAD: Final = struct.Struct(CHECKSUM.format + FIELDS.format[1:])
_HEAD_BYTES: Final[int] = _HEAD.size
_CHECKSUM_BYTES: Final[int] = CHECKSUM.size
_SLOTS: Final = SLOT_MASK + 1 + SLOTS_PER_KEY
_POSITIONS_START: Final = 64
_HASHES_START: Final = _POSITIONS_START + 8 * _SLOTS
RING_START: Final = _HASHES_START + 4 * _SLOTS
MEMORY_BYTES: Final = RING_START + RING_BYTES + MAX_RECORD_BYTES


class Record:
    """A copy of a key's record, and where it was. The version is 0 if there is no such key."""

    def __init__(self, slot: int, position: int, value: bytes, numbers: tuple[int, ...]) -> None:
        self.slot, self.position, self.value = slot, position, value
        self.create_revision, self.mod_revision, self.version, self.lease = numbers


class RecordMemory:
    """Words and slots are aligned, so each is read and written at once."""

    def __init__(self, memory: mmap) -> None:
        view = memoryview(memory)
        self.memory = memory
        self.words = view[:_POSITIONS_START].cast("Q")
        self.times = view[:_POSITIONS_START].cast("d")
        self.positions = view[_POSITIONS_START:_HASHES_START].cast("Q")
        self.hashes = view[_HASHES_START:RING_START].cast("I")

    def find_slot(self, key_hash: int) -> int:
        """Return the slot with this hash, or -1."""
        hashes, first = self.hashes, key_hash & SLOT_MASK
        if hashes[first] == key_hash:
            return first
        for slot in range(first + 1, first + SLOTS_PER_KEY):
            if hashes[slot] == key_hash:
                return slot
        return -1

    def find(self, keys: Iterable[bytes]) -> list[Record] | None:
        """Return None unless each key has an intact record. They can be of different revisions."""
        records = []
        for key in keys:
            if (record := self._find_record(key)) is None:
                return None
            records.append(record)
        return records

    def _find_record(self, key: bytes) -> Record | None:
        slot, memory = self.find_slot(crc32c(key)), self.memory
        if slot < 0 or (position := self.positions[slot]) < self.words[FLOOR]:
            return None
        start = RING_START + position % RING_BYTES
        fields = _HEAD.unpack_from(memory, start)
        checksum, written_at, key_size, size = fields[:4]
        if written_at != position or key_size != len(key):
            return None
        middle = start + _HEAD_BYTES + len(key)
        head, value = memory[start + _CHECKSUM_BYTES : middle], memory[middle : middle + size]
        if compute_checksum(head, value) != checksum or not head.endswith(key):
            return None
        return Record(slot, position, value, fields[4:])

    def confirm(self, records: list[Record]) -> int:
        """Return a revision at which all of these records were published, or 0. Positions are never
        used twice, so a record that is still there has been there since it was found."""
        revision = self.words[REVISION]
        order_accesses()
        floor = self.words[FLOOR]
        for record in records:
            if self.positions[record.slot] != record.position or record.position < floor:
                return 0
        return revision


def compute_checksum(head: bytes, value: bytes) -> int:
    checksum: int = crc32c(head)
    return checksum if len(value) > _MAX_CHECKED_BYTES else extend_crc32c(checksum, value)


def insert_barrier() -> None:
    """Keep the processor from swapping earlier and later accesses to memory. Python has no barrier,
    but a release that is followed by an acquisition works as one."""
    lock = allocate_lock()
    lock.acquire()
    lock.release()
    lock.acquire()


def order_accesses() -> None:
    """Keep plain loads in order, and plain stores. x86 does that by itself."""
    if _REORDERS_ACCESSES:
        insert_barrier()


def order_before_copy(value: bytes) -> None:
    """Even x86 lets the stores of a large copy pass earlier ones."""
    if len(value) > _MAX_CHECKED_BYTES:
        insert_barrier()


def get_memory_socket(client_socket: str) -> str:
    """Return the path at which the member hands out the memory."""
    return f"{client_socket.removesuffix('.sock')}.mem"


def make_greeting() -> bytes:
    """Return what both sides must agree on. A container can have its own offsets for clocks."""
    offsets = b""
    with suppress(FileNotFoundError), open("/proc/self/timens_offsets", "rb") as file:
        offsets = file.read()
    return b"%d %b" % (_VERSION, offsets)
