"""The encoding of a single record, as in etcd.

Each record is in a frame: a little-endian length word, a ``walpb.Record``, and zeros up to the next
multiple of 8::

    04 00 00 00 00 00 00 84 | 08 04 10 00 | 00 00 00 00
    length 4, 4 of padding  | type, crc   | padding

The lower 56 bits of the length word are the length of the record. The top byte is 0x80 plus the
number of padding bytes, or 0 if there is no padding. A length word of 0 marks the end of the
written part of a file.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Final

from google.protobuf.message import DecodeError
from google_crc32c import extend

from kvorum._member.raft.protobuf_wire import read_varint
from kvorum._wire.pb import walpb
from kvorum._wire.pb.varint import encode_varint

FRAME_HEADER_SIZE: Final = 8
SECTOR_SIZE: Final = 512
"""The number of bytes that a disk writes atomically.

Segments are preallocated with zeros, so after an interrupted write, each sector contains either all
of its new bytes or zeros.
"""

_LENGTH_BITS: Final = 56
_LENGTH_MASK: Final = (1 << _LENGTH_BITS) - 1


class RecordType(IntEnum):
    """The kinds of records, with etcd's numbers."""

    METADATA = 1
    """The IDs of the member and its cluster, which are the same in every segment."""
    ENTRY = 2
    STATE = 3
    """Raft's hard state: term, vote and commit index."""
    CRC = 4
    """A record without data. Its checksum is the last value of the previous segment."""
    SNAPSHOT = 5
    """A `SnapshotRecord`, which confirms that a raft snapshot is on disk."""


def encode_length_word(length: int) -> bytes:
    """Return the 8 bytes that precede a record of ``length`` bytes."""
    assert 0 < length <= _LENGTH_MASK, length
    padding = -length % 8
    flag = 0x80 | padding if padding else 0
    return (flag << _LENGTH_BITS | length).to_bytes(8, "little")


def decode_length_word(word: int) -> tuple[int, int]:
    """Return the length of a record, and the number of padding bytes, from its length word."""
    # The lower bits of the top byte are meaningful only if its highest bit is set.
    padding = word >> _LENGTH_BITS & 7 if word >> 63 else 0
    return word & _LENGTH_MASK, padding


def encode_frame(kind: RecordType, crc: int, data: bytes | None) -> bytes:
    """Return the frame of one record.

    ``crc`` is the value of the checksum chain after ``data``. For a CRC record, ``data`` is None.
    """
    assert 0 <= crc < 1 << 32, crc
    assert data is not None or kind == RecordType.CRC, kind
    header = b"\x08%c\x10%b" % (kind, encode_varint(crc))
    if data is None:
        data = b""
    else:
        header += b"\x1a" + encode_varint(len(data))
    length = len(header) + len(data)
    # The padding makes every frame start at a multiple of 8.
    return b"".join((encode_length_word(length), header, data, bytes(-length % 8)))


def parse_record(record: bytes) -> tuple[int, int, bytes]:
    """Return the type, checksum and data of a record. Raises ValueError if it is invalid."""
    try:
        message = walpb.Record.FromString(record)
    except DecodeError as error:
        raise ValueError("not a record") from error
    return message.type, message.crc, message.data


def infer_record_length(frame: bytes, crc: int) -> int:
    """Return the length of the record at the start of a frame, as encoded in the record; 0 if
    it is corrupt.

    ``crc`` is the value of the checksum chain before the record.
    """
    try:
        if (frame[0], frame[2]) != (0x08, 0x10):
            return 0
        stored_crc, pos = read_varint(frame, 3, len(frame))
        length, start = read_varint(frame, pos + 1, len(frame))
    except (IndexError, ValueError):
        return 0
    data = frame[start : start + length]
    is_intact = frame[pos] == 0x1A and len(data) == length and extend(crc, data) == stored_crc
    return start + length if is_intact else 0


def is_torn_write(frame: bytes, offset: int) -> bool:
    """Whether an interrupted write may have corrupted a record, according to etcd's rule.

    ``frame`` is the record with its padding, which starts at ``offset`` in the file. The record is
    divided at the sector boundaries of the file. If one of the parts contains only zeros, that
    sector was never written.
    """
    pos = 0
    # The data of an intact record may also contain a sector of zeros, but this function is only
    # called for corrupt ones.
    while pos < len(frame):
        end = min(pos + SECTOR_SIZE - (offset + pos) % SECTOR_SIZE, len(frame))
        if not any(frame[pos:end]):
            return True
        pos = end
    return False
