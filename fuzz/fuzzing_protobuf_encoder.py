"""Encodes generated messages as protobuf, occasionally with unusual or malformed fields."""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Final

from google.protobuf.descriptor import FieldDescriptor

from fuzz.message_generator import FieldTree, FieldValue
from fuzz.replayable_random_source import ReplayableRandomSource

VARINT, FIXED64, BYTES, FIXED32 = 0, 1, 2, 5

ANOMALY_PERCENT: Final = 10
"""Default percentage of messages that contain an unusual or malformed field."""
UNUSUAL_FIELDS: Final = (
    b"\xa2\x1f\x03xyz",  # an unknown field
    b"\xa0\x1f\x07",
    b"\xa3\x1f\xa0\x1f\x07\xa4\x1f",  # an unknown group
    b"\x8a\x00\x01a",  # an overlong encoding of a tag
    b"\x0a\x81\x00a",  # an overlong encoding of a length
    b"\x08\x05",  # a varint in field 1, which is usually the key
)
MALFORMED_FIELDS: Final = (
    b"\x0a\x64abc",  # a length that exceeds the remaining data
    b"\x18" + b"\xff" * 12,  # an unterminated varint
    b"\x00\x01",  # field number 0
    b"\x0c",  # an unmatched end-group tag
    b"\xa3\x1f",  # an unterminated group
    b"\xff",
    b"\x0f\x01",  # a reserved wire type
    b"\x0a\x80\x80\x80\x80\x08",  # a length of 2^31
)
OVERSIZED_VARINT: Final = b"\x78" + b"\xff" * 9 + b"\x7f"
"""A varint over 64 bits, which only some parsers accept. See `known_differences`."""


def encode_message(
    choices: ReplayableRandomSource,
    message: FieldTree,
    anomaly_percent: int = ANOMALY_PERCENT,
    malformed: Sequence[bytes] = MALFORMED_FIELDS,
) -> bytes:
    """Encode a message. `anomaly_percent` is the percentage chance of inserting an unusual or
    malformed field."""
    parts = [_encode_field(choices, field, value) for field, value in message]
    if choices.percent_chance(anomaly_percent):
        anomaly = (
            choices.pick(UNUSUAL_FIELDS) if choices.percent_chance(50) else choices.pick(malformed)
        )
        parts.insert(choices.int_below(len(parts) + 1), anomaly)
    return b"".join(parts)


def _encode_field(
    choices: ReplayableRandomSource, field: FieldDescriptor, value: FieldValue
) -> bytes:
    number = field.number << 3
    if isinstance(value, list):
        value = encode_message(choices, value, anomaly_percent=1)
    if isinstance(value, bytes):
        return encode_varint(number | BYTES) + encode_varint(len(value)) + value
    match field.type:
        case FieldDescriptor.TYPE_FIXED64 | FieldDescriptor.TYPE_SFIXED64:
            return encode_varint(number | FIXED64) + struct.pack("<Q", value % 2**64)
        case FieldDescriptor.TYPE_FIXED32 | FieldDescriptor.TYPE_SFIXED32:
            return encode_varint(number | FIXED32) + struct.pack("<I", value % 2**32)
    return encode_varint(number | VARINT) + encode_varint(value)


def encode_varint(number: int) -> bytes:
    """Encode a protobuf varint. Negative numbers take ten bytes."""
    number %= 2**64
    out = bytearray()
    while number > 127:
        out.append(number & 127 | 128)
        number >>= 7
    return bytes((*out, number))
