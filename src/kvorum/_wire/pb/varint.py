"""Encodes and decodes protobuf's varints."""

from __future__ import annotations

from typing import Final

MAX_VARINT_BYTES: Final = 10
_UINT64_MASK: Final = (1 << 64) - 1

_ONE_BYTE_VARINTS: Final = [bytes((n,)) for n in range(0x80)]


def encode_varint(n: int) -> bytes:
    """Encode ``n``, 0 <= n < 2**64, as a varint. For a negative int64, use
    `encode_int64_varint`."""
    if n < 0x80:
        assert n >= 0, n  # a negative index would return the wrong byte
        return _ONE_BYTE_VARINTS[n]
    if n < 0x4000:
        return (n & 0x7F | 0x80 | n >> 7 << 8).to_bytes(2, "little")
    return encode_varint_prefix(n) + encode_varint(n >> 14)


def encode_varint_prefix(n: int) -> bytes:
    """Return the first two bytes of the varint of ``n`` >= 2**14, which hold its lowest 14 bits."""
    return (n & 0x7F | (n & 0x3F80) << 1 | 0x8080).to_bytes(2, "little")


def encode_int64_varint(n: int) -> bytes:
    """Encode an int64 as a varint. Negative numbers take ten bytes, as two's complement."""
    return encode_varint(n & _UINT64_MASK)


def varint_size(value: int) -> int:
    """Return the size of ``value`` as a varint, in bytes."""
    size = 1
    while value > 0x7F:
        value >>= 7
        size += 1
    return size


def read_varint(data: bytes, offset: int) -> tuple[int, int]:
    """Return the number at ``offset``, and the offset after it.

    Raises IndexError if the data ends inside the number. Its length is not limited: see
    `read_bounded_varint`.
    """
    byte = data[offset]
    if byte < 0x80:
        return byte, offset + 1
    # Each further byte contains the next seven bits.
    number, shift = byte & 0x7F, 7
    while True:
        offset += 1
        byte = data[offset]
        number |= (byte & 0x7F) << shift
        if byte < 0x80:
            return number, offset + 1
        shift += 7


def read_bounded_varint(data: bytes, offset: int, end: int) -> tuple[int, int]:
    """Return the number at ``offset``, which can have up to 70 bits, and the offset after it.

    If the varint is cut off by ``end`` or is longer than `MAX_VARINT_BYTES`, the number is
    negative: the complement of the bits that were read. Each decoder raises its own error then.
    """
    value = shift = 0
    while offset < end and shift < 70:
        byte = data[offset]
        offset += 1
        if byte < 0x80:
            return value | byte << shift, offset
        value |= (byte & 0x7F) << shift
        shift += 7
    return ~value, offset
