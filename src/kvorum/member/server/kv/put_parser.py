"""Parses put requests. The most common form needs no protobuf object.

Creating, reading and freeing a protobuf object would take an eighth of a member's time per put.
"""

from __future__ import annotations

from typing import Final

from kvorum.pb import etcdserverpb as pb

_KEY_TAG: Final = 0x0A
_VALUE_TAG: Final = 0x12
_ONE_BYTE_VARINT_LIMIT: Final = 128
"""Lengths below this are encoded in one byte."""


class SimplePutRequest:
    """A valid put without a lease or any option. ``encoded`` is exactly what a protobuf encoder
    writes for it, so it can enter the log as it is."""

    def __init__(self, key: bytes, value: bytes, encoded: bytes) -> None:
        self.key = key
        self.value = value
        self.encoded = encoded


def parse_put(message: bytes) -> SimplePutRequest | pb.PutRequest:
    """Parse a PutRequest. Raises DecodeError.

    The result is a `SimplePutRequest` if the message has this form, with a key of 1 to 127 bytes
    and a value of 1 to 16,383 bytes::

        0a length key 12 length value

    Both lengths must have their shortest form, and the value must end where the message ends. This
    leaves no space for anything that only some parsers accept.
    """
    size = len(message)
    if size > 4 and message[0] == _KEY_TAG and 0 < message[1] < _ONE_BYTE_VARINT_LIMIT:
        key_end = 2 + message[1]
        if key_end + 2 < size and message[key_end] == _VALUE_TAG:
            length, start = message[key_end + 1], key_end + 2
            is_shortest = True
            if length >= _ONE_BYTE_VARINT_LIMIT:
                high = message[start]
                is_shortest = 0 < high < _ONE_BYTE_VARINT_LIMIT
                length, start = high << 7 | length & 127, start + 1
            if is_shortest and start + length == size:
                return SimplePutRequest(message[2:key_end], message[start:], message)
    return pb.PutRequest.FromString(message)
