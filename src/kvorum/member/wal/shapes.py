"""Caches the parts of an entry's frame that depend only on the length of the entry.

For entries of the same length, the bytes around them are the same except for the checksum. Fifteen
out of sixteen checksums take five bytes as a varint, and the shapes assume this. Frames with
shorter checksums are written by `record.encode_frame` and read by `record.parse_record`.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from kvorum.member.raft.wire import varint
from kvorum.member.wal.record import FRAME_HEAD, length_word, split_length_word

FIVE_BYTES: Final = 1 << 28
"""The smallest checksum whose varint takes five bytes."""

ENDLESS: Final = 1 << 62
"""The value of ``total`` for an invalid length word."""

MAX_SHAPES: Final = 4096
"""The maximum number of lengths in a cache, which is cleared when it is full."""
_CRC_SIZE: Final = 5
_CRC_END: Final = 3 + _CRC_SIZE
"""The end of a five-byte checksum in a record. It follows the type and the checksum's tag."""


class WriteShape(NamedTuple):
    """The bytes around an entry of a certain length.

    A frame consists of ``head``, checksum, ``middle``, encoded entry and ``padding``. Its total
    size is ``size`` bytes.
    """

    head: bytes
    middle: bytes
    padding: bytes
    size: int


class ReadShape(NamedTuple):
    """What a length word says about the record after it.

    The record has ``length`` bytes, or ``total`` including padding. If its checksum takes five
    bytes, it is followed by ``middle``, which is the tag and length of the data, and the data
    starts at ``start``. Some lengths are impossible for such a record. For these, ``middle`` never
    matches.
    """

    length: int
    total: int
    start: int
    middle: bytes


class WriteShapes(dict[int, WriteShape]):
    """The `WriteShape` for each length of an encoded entry, in bytes."""

    def __missing__(self, length: int) -> WriteShape:
        # 08 02 is the type, 10 is the tag of the checksum, and 1a is the tag of the data.
        middle = b"\x1a" + varint(length)
        record_length = _CRC_END + len(middle) + length
        padding = bytes(-record_length % 8)
        head = length_word(record_length) + b"\x08\x02\x10"
        size = FRAME_HEAD + record_length + len(padding)
        # The encoder counts ``size`` bytes, but writes the parts. If these differed, all later
        # offsets would be wrong.
        parts = len(head) + _CRC_SIZE + len(middle) + length + len(padding)
        assert size == parts, (size, parts)
        assert size % 8 == 0, (size, length)
        shape = WriteShape(head, middle, padding, size)
        if len(self) >= MAX_SHAPES:
            self.clear()
        self[length] = shape
        return shape


class ReadShapes(dict[bytes, ReadShape]):
    """The `ReadShape` for each length word."""

    def __missing__(self, head: bytes) -> ReadShape:
        length, padding = split_length_word(int.from_bytes(head, "little"))
        # Frames end at multiples of 8. A different length means that the word is damaged. ENDLESS
        # is longer than any file.
        total = length + padding if padding == -length % 8 else ENDLESS
        shape = ReadShape(length, total, *_data_start(length))
        if len(self) >= MAX_SHAPES:
            self.clear()
        self[head] = shape
        return shape


def _data_start(record_length: int) -> tuple[int, bytes]:
    """Return ``start`` and ``middle`` of the `ReadShape` for a record of this length."""
    # The length of the data depends on how many bytes that length itself takes.
    for digits in range(1, 9):
        length = record_length - _CRC_END - 1 - digits
        if length >= 0 and len(data_head := varint(length)) == digits:
            return record_length - length, b"\x1a" + data_head
    return _CRC_END, b"?"
