"""Encodes and decodes protobuf's varints.

Encoding uses two tables, so that 14 bits of a number take one lookup instead of a loop. The hottest
encoders index the tables directly, to avoid a function call.
"""

from __future__ import annotations

from struct import unpack
from typing import Final

MAX_VARINT_BYTES: Final = 10
_UINT64_MASK: Final = (1 << 64) - 1

_FINAL_BYTES: Final = [bytes((bits,)) for bits in range(0x80)]
_CONTINUATION_BYTES: Final = [bytes((bits | 0x80,)) for bits in range(0x80)]


def _build_byte_pairs(high_bytes: list[bytes]) -> tuple[bytes, ...]:
    """Return every pair of a continuation byte and one of ``high_bytes``."""
    # Cutting the pairs out of one string takes half the time of concatenating them.
    data = b"".join([high.join(_CONTINUATION_BYTES) + high for high in high_bytes])
    return unpack("2s" * (len(data) // 2), data)


SHORT_VARINTS: Final[tuple[bytes, ...]] = (*_FINAL_BYTES, *_build_byte_pairs(_FINAL_BYTES[1:]))
"""The complete varint of each number below 2**14."""

VARINT_PREFIXES: Final = _build_byte_pairs(_CONTINUATION_BYTES)
"""The first two bytes of the varint of a larger number, by its lowest 14 bits."""


def encode_varint(n: int) -> bytes:
    """Encode ``n``, 0 <= n < 2**64, as a varint. For a negative int64, use
    `encode_int64_varint`."""
    if n < 16384:
        assert n >= 0, n  # a negative index would return the wrong bytes
        return SHORT_VARINTS[n]
    if n < 268435456:
        return VARINT_PREFIXES[n & 16383] + SHORT_VARINTS[n >> 14]
    return VARINT_PREFIXES[n & 16383] + encode_varint(n >> 14)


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
