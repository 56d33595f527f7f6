"""Hand-written protobuf encoding for a few messages on hot paths, where message objects are too
slow."""

from __future__ import annotations

from typing import Final

from kvorum._wire.pb.varint import encode_int64_varint, encode_varint


def encode_tag(number: int, wire_type: int) -> bytes:
    """Return the tag that precedes a field. Wire types: 0 varint, 2 length-delimited."""
    return encode_varint(number << 3 | wire_type)


_FIELD_NUMBER_LIMIT: Final = 128
_VARINT_TAGS: Final = tuple(encode_tag(number, 0) for number in range(_FIELD_NUMBER_LIMIT))
_DELIMITED_TAGS: Final = tuple(encode_tag(number, 2) for number in range(_FIELD_NUMBER_LIMIT))


def encode_delimited(number: int, payload: bytes) -> bytes:
    """Encode a length-delimited field (number below 128), even if it is empty."""
    return b"%b%b%b" % (_DELIMITED_TAGS[number], encode_varint(len(payload)), payload)


def encode_delimited_header(number: int, size: int) -> bytes:
    """Return the bytes that precede the content of a length-delimited field (number below 128)."""
    return _DELIMITED_TAGS[number] + encode_varint(size)


def encode_int64_field(number: int, value: int) -> bytes:
    """Encode an int64 field (number below 128) as in proto3, which omits zeros."""
    if value > 0:
        return _VARINT_TAGS[number] + encode_varint(value)
    return _VARINT_TAGS[number] + encode_int64_varint(value) if value else b""
