"""Reads and writes the parts of protobuf's wire format that raft's messages use.

A message is a sequence of fields. Each field consists of a tag (the field's number and the encoding
of its content), followed either by a varint, or by a length and that number of bytes.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from kvorum._member.raft.errors import DecodeError
from kvorum._wire.pb.varint import encode_varint, read_bounded_varint

_WIRE_VARINT, _WIRE_BYTES = 0, 2
_FIXED_SIZES: Final = {1: 8, 5: 4}  # size in bytes by wire type
_MASK64: Final = (1 << 64) - 1


def read_varint(buf: bytes, pos: int, end: int) -> tuple[int, int]:
    """Return the varint at ``pos``, and the position after it. Raises DecodeError."""
    # Most numbers are below 128 and take one byte.
    if pos < end and buf[pos] < 0x80:
        return buf[pos], pos + 1
    value, pos = read_bounded_varint(buf, pos, end)
    if value < 0:
        raise DecodeError("bad varint")
    return value & _MASK64, pos


WireField = tuple[int, int, int, int]
"""A field's number, its value if it is a varint (otherwise 0), and the start and end of its
content."""


def iter_fields(buf: bytes, pos: int, end: int) -> Iterator[WireField]:
    """Iterate over the fields in ``buf[pos:end]``. The content of a varint is empty.

    Raises DecodeError if the bytes are not a valid protobuf message.
    """
    while pos < end:
        tag = buf[pos]
        pos += 1
        if tag >= 0x80:
            tag, pos = read_varint(buf, pos - 1, end)
        # The lower three bits of a tag are the wire type. The rest is the field's number, which is
        # at least 1.
        if tag < 8:
            raise DecodeError("field number 0")
        wire_type = tag & 7
        if wire_type == _WIRE_VARINT:
            value, pos = read_varint(buf, pos, end)
            yield tag >> 3, value, pos, pos
            continue
        if wire_type == _WIRE_BYTES:
            length, start = read_varint(buf, pos, end)
            pos = start + length
        elif wire_type in _FIXED_SIZES:
            start = pos
            pos += _FIXED_SIZES[wire_type]
        else:
            raise DecodeError(f"wire type {wire_type} is not supported")
        # Check the length before the caller uses the content, because a slice beyond the end would
        # be too short without raising an error.
        if pos > end:
            raise DecodeError("truncated field")
        yield tag >> 3, 0, start, pos


def encode_bytes_field(number: int, value: bytes) -> bytes:
    """Encode a field of bytes with its tag and length, even if it is empty."""
    return encode_varint(number << 3 | _WIRE_BYTES) + encode_varint(len(value)) + value
