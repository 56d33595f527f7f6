"""Trees as protobuf writes them, and as nobody's library would."""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Final

from google.protobuf.descriptor import FieldDescriptor

from fuzz.chance import ChoiceSource
from fuzz.trees import FieldTree, FieldValue

VARINT, FIXED64, BYTES, FIXED32 = 0, 1, 2, 5

ANOMALY_PERCENT: Final = 10
"""How many messages of a hundred are strange somewhere, unless something else is asked for."""
UNUSUAL_FIELDS: Final = (
    b"\xa2\x1f\x03xyz",  # an unknown field
    b"\xa0\x1f\x07",
    b"\xa3\x1f\xa0\x1f\x07\xa4\x1f",  # an unknown group
    b"\x8a\x00\x01a",  # a tag longer than need be
    b"\x0a\x81\x00a",  # a length longer than need be
    b"\x08\x05",  # a number where most have a key
)
MALFORMED_FIELDS: Final = (
    b"\x0a\x64abc",  # a length beyond the end
    b"\x18" + b"\xff" * 12,  # a number without an end
    b"\x00\x01",  # field number 0
    b"\x0c",  # a group's end alone
    b"\xa3\x1f",  # a group without an end
    b"\xff",
    b"\x0f\x01",  # a reserved wire type
    b"\x0a\x80\x80\x80\x80\x08",  # a length of 2^31
)
OVERSIZED_VARINT: Final = b"\x78" + b"\xff" * 9 + b"\x7f"
"""A number of more than 64 bits, which only some can read: see "long numbers" in `wanted`."""


def encode_message(
    choices: ChoiceSource,
    message: FieldTree,
    anomaly_percent: int = ANOMALY_PERCENT,
    malformed: Sequence[bytes] = MALFORMED_FIELDS,
) -> bytes:
    """The bytes of a message; ``anomaly_percent`` of a hundred are strange somewhere."""
    parts = [_encode_field(choices, field, value) for field, value in message]
    if choices.percent_chance(anomaly_percent):
        anomaly = (
            choices.pick(UNUSUAL_FIELDS) if choices.percent_chance(50) else choices.pick(malformed)
        )
        parts.insert(choices.int_below(len(parts) + 1), anomaly)
    return b"".join(parts)


def _encode_field(choices: ChoiceSource, field: FieldDescriptor, value: FieldValue) -> bytes:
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
    """Seven bits a byte, the lowest first; what is negative has ten bytes."""
    number %= 2**64
    out = bytearray()
    while number > 127:
        out.append(number & 127 | 128)
        number >>= 7
    return bytes((*out, number))
