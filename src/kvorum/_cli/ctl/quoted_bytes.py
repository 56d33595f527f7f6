"""Quotes keys and values, which may be binary. This is the compiled part of ``fields_format``."""

from __future__ import annotations

from typing import Final

from kvorum._cli.framework.go_format import decode_lossless
from kvorum._common.gocompat.text_format import quote

_MAX_SEQUENCE_BYTES: Final = 4


def _escape(data: bytes) -> str:
    """Return one character for each byte of output. Such strings are joined faster than bytes."""
    return quote(decode_lossless(data))[1:-1].encode().decode("latin-1")


_ESCAPED_BYTES: Final = [_escape(bytes([byte])) for byte in range(256)]
_PLAIN_BYTES: Final = bytes([byte for byte in range(256) if len(_ESCAPED_BYTES[byte]) == 1])
_escaped_pairs: Final[dict[bytes, str]] = {}
"""The sequences of two bytes, which are most of those in binary data. There are 2,048."""


def quote_bytes(data: bytes) -> bytes:
    """Like `quote`, but from and to UTF-8. For binary data, it is several times faster."""
    if data.isascii() and not data.translate(None, _PLAIN_BYTES):
        return b'"%b"' % data
    return b'"%b"' % "".join(_escape_each_sequence(data)).encode("latin-1")


def _escape_each_sequence(data: bytes) -> list[str]:
    parts: list[str] = []
    padded = data + bytes(_MAX_SEQUENCE_BYTES)
    start = 0
    while start < len(data):
        size = _measure_sequence(padded, start)
        if size == 1:
            parts.append(_ESCAPED_BYTES[data[start]])
        else:
            parts.append(_escape_sequence(data[start : start + size]))
        start += size
    return parts


def _measure_sequence(data: bytes, start: int) -> int:
    """Return the length of what has the bit pattern of a character in UTF-8, or else 1."""
    # In binary data, a test of the first byte alone would often be mispredicted by the CPU.
    pair = data[start] * 256 + data[start + 1]
    if pair & 0xC0C0 != 0xC080:
        return 1
    size = 2 if pair < 0xE000 else 3 if pair < 0xF000 else 4
    for position in range(start + 2, start + size):
        if data[position] & 0xC0 != 0x80:
            return 1
    return size


def _escape_sequence(sequence: bytes) -> str:
    if len(sequence) > 2:
        return _escape(sequence)
    escaped = _escaped_pairs.get(sequence)
    if escaped is None:
        escaped = _escaped_pairs[sequence] = _escape(sequence)
    return escaped
