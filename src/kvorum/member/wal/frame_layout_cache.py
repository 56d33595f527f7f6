"""Caches the parts of an entry's frame that depend only on the length of the entry.

For entries of the same length, the bytes around them are the same except for the checksum. Fifteen
out of sixteen checksums take five bytes as a varint, and the cached layouts assume this. Frames
with shorter checksums are written by `record.encode_frame` and read by `record.parse_record`.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from kvorum.member.wal.record import FRAME_HEADER_SIZE, decode_length_word, encode_length_word
from kvorum.pb.varint import encode_varint

MIN_FIVE_BYTE_CRC: Final = 1 << 28
"""The smallest checksum whose varint takes five bytes."""

INVALID_LENGTH: Final = 1 << 62
"""The value of ``padded_length`` for an invalid length word."""

MAX_CACHED_LAYOUTS: Final = 4096
"""The maximum number of lengths in a cache, which is cleared when it is full."""
_CRC_SIZE: Final = 5
_CRC_END: Final = 3 + _CRC_SIZE
"""The end of a five-byte checksum in a record. It follows the type and the checksum's tag."""


class EntryFrameTemplate(NamedTuple):
    """The bytes around an entry of a certain length.

    A frame consists of ``header``, checksum, ``data_header``, encoded entry and ``padding``. Its
    total size is ``size`` bytes.
    """

    header: bytes
    data_header: bytes
    padding: bytes
    size: int


class DecodedFrameLength(NamedTuple):
    """What a length word says about the record after it.

    The record has ``length`` bytes, or ``padded_length`` including padding. If its checksum takes
    five bytes, it is followed by ``data_header``, which is the tag and length of the data, and the
    data starts at ``data_start``. Some lengths are impossible for such a record. For these,
    ``data_header`` never matches.
    """

    length: int
    padded_length: int
    data_start: int
    data_header: bytes


class EntryFrameTemplateCache(dict[int, EntryFrameTemplate]):
    """The `EntryFrameTemplate` for each length of an encoded entry, in bytes."""

    def __missing__(self, length: int) -> EntryFrameTemplate:
        # 08 02 is the type, 10 is the tag of the checksum, and 1a is the tag of the data.
        data_header = b"\x1a" + encode_varint(length)
        record_length = _CRC_END + len(data_header) + length
        padding = bytes(-record_length % 8)
        header = encode_length_word(record_length) + b"\x08\x02\x10"
        size = FRAME_HEADER_SIZE + record_length + len(padding)
        # The encoder counts ``size`` bytes, but writes the parts. If these differed, all later
        # offsets would be wrong.
        parts_size = len(header) + _CRC_SIZE + len(data_header) + length + len(padding)
        assert size == parts_size, (size, parts_size)
        assert size % 8 == 0, (size, length)
        layout = EntryFrameTemplate(header, data_header, padding, size)
        if len(self) >= MAX_CACHED_LAYOUTS:
            self.clear()
        self[length] = layout
        return layout


class DecodedFrameLengthCache(dict[bytes, DecodedFrameLength]):
    """The `DecodedFrameLength` for each length word."""

    def __missing__(self, header: bytes) -> DecodedFrameLength:
        length, padding = decode_length_word(int.from_bytes(header, "little"))
        # Frames end at multiples of 8. Any other length means that the word is corrupt.
        # `INVALID_LENGTH` is longer than any file.
        padded_length = length + padding if padding == -length % 8 else INVALID_LENGTH
        layout = DecodedFrameLength(length, padded_length, *_locate_record_data(length))
        if len(self) >= MAX_CACHED_LAYOUTS:
            self.clear()
        self[header] = layout
        return layout


def _locate_record_data(record_length: int) -> tuple[int, bytes]:
    """Return ``data_start`` and ``data_header`` of the `DecodedFrameLength` for a record of this
    length."""
    # The length of the data depends on how many bytes that length itself takes.
    for varint_size in range(1, 9):
        length = record_length - _CRC_END - 1 - varint_size
        if length >= 0 and len(encoded_length := encode_varint(length)) == varint_size:
            return record_length - length, b"\x1a" + encoded_length
    return _CRC_END, b"?"
