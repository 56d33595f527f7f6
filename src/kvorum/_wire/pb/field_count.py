"""Counts the fields of an encoded message before it is parsed.

A 2-byte field can become a 100-byte object, so parsing 2 MB of such fields takes 100 MB of memory
and much of a second.
"""

from __future__ import annotations

from typing import Any, Final

from kvorum._wire.pb import is_repeated
from kvorum._wire.pb.varint import read_bounded_varint

_VARINT: Final = 0
_FIXED64: Final = 1
_DELIMITED: Final = 2
_FIXED32: Final = 5


class NestedFieldSchema:
    """The fields of a message type that contain other values, by their numbers: ``messages``, and
    the ``packed`` lists of numbers. ``is_flat`` means that the parser creates no more than one
    value for each field of the type."""

    def __init__(self) -> None:
        self.messages: dict[int, NestedFieldSchema] = {}
        self.packed: set[int] = set()
        self.is_flat = True


_layouts: Final[dict[str, NestedFieldSchema]] = {}


def get_message_layout(descriptor: Any) -> NestedFieldSchema:
    """Return the layout for the ``DESCRIPTOR`` of a message type."""
    cached = _layouts.get(descriptor.full_name)
    if cached is not None:
        return cached
    # Cache it first, because types can be recursive.
    layout = _layouts[descriptor.full_name] = NestedFieldSchema()
    for field in descriptor.fields:
        if field.message_type is not None:
            layout.messages[field.number] = get_message_layout(field.message_type)
        elif not is_repeated(field):
            continue
        elif field.type not in (field.TYPE_STRING, field.TYPE_BYTES):
            layout.packed.add(field.number)
        layout.is_flat = False
    return layout


def count_fields(layout: NestedFieldSchema, data: bytes, limit: int) -> int:
    """Return the number of fields in a message and in all messages inside it, or a number above
    ``limit`` if there are more. Each byte of a packed list counts as a field."""
    count = offset = 0
    end = len(data)
    stack: list[tuple[NestedFieldSchema, int]] = []
    while count <= limit:
        while offset >= end:
            if not stack:
                return count
            # A malformed field can extend past its message. The parser does not notice this inside
            # an unknown group, and continues after the message.
            offset = end
            layout, end = stack.pop()
        count += 1
        # Most tags and sizes have one byte, and a call would take longer than all the rest.
        tag = data[offset]
        if tag < 128:
            offset += 1
        else:
            tag, offset = _read_varint(data, offset, end)
        wire_type = tag & 7
        if wire_type == _VARINT:
            _, offset = read_bounded_varint(data, offset, end)
        elif wire_type == _DELIMITED:
            if offset < end and data[offset] < 128:
                size = data[offset]
                offset += 1
            else:
                size, offset = _read_varint(data, offset, end)
            if not size:
                continue
            number = tag >> 3 & 0xFFFFFFFF  # parsers ignore the higher bits
            nested = layout.messages.get(number)
            if nested is not None:
                stack.append((layout, end))
                layout, end = nested, min(end, offset + size)
                continue
            if number in layout.packed:
                count += min(size, end - offset)
            offset += size
        elif wire_type == _FIXED64:
            offset += 8
        elif wire_type == _FIXED32:
            offset += 4
    return count


def _read_varint(data: bytes, offset: int, end: int) -> tuple[int, int]:
    """Return the number at ``offset`` and the position after it, even if it is malformed."""
    value, offset = read_bounded_varint(data, offset, end)
    return (value if value >= 0 else ~value), offset
