"""Counts the fields of an encoded message before it is parsed.

A field of two bytes can become an object of a hundred. So two megabytes of them take a parser a
hundred megabytes and a large part of a second.
"""

from __future__ import annotations

from typing import Any, Final

_VARINT: Final = 0
_FIXED64: Final = 1
_DELIMITED: Final = 2
_FIXED32: Final = 5
_LAST_SHIFT: Final = 63


class Layout:
    """The fields of a message type that contain other values, by their numbers: ``messages``, and
    the ``packed`` lists of numbers. ``is_flat`` means that the parser creates no more than one
    value for each field of the type."""

    def __init__(self) -> None:
        self.messages: dict[int, Layout] = {}
        self.packed: set[int] = set()
        self.is_flat = True


_layouts: Final[dict[str, Layout]] = {}


def layout_of(descriptor: Any) -> Layout:
    """Return the layout for the ``DESCRIPTOR`` of a message type."""
    known = _layouts.get(descriptor.full_name)
    if known is not None:
        return known
    layout = _layouts[descriptor.full_name] = Layout()  # first, because types can be recursive
    for field in descriptor.fields:
        if field.message_type is not None:
            layout.messages[field.number] = layout_of(field.message_type)
        elif not field.is_repeated:
            continue
        elif field.type not in (field.TYPE_STRING, field.TYPE_BYTES):
            layout.packed.add(field.number)
        layout.is_flat = False
    return layout


def count_fields(layout: Layout, data: bytes, most: int) -> int:
    """Return the number of fields in a message and in all messages inside it, or a number above
    ``most`` if there are more. Each byte of a packed list counts as a field. Counting ends where
    the message is malformed, as parsing does."""
    count = at = 0
    end = len(data)
    outer: list[tuple[Layout, int]] = []
    while count <= most:
        while at >= end:
            if not outer:
                return count
            layout, end = outer.pop()
        count += 1
        # Most tags and sizes have one byte, and a call would take longer than all the rest.
        tag = data[at]
        if tag < 128:
            at += 1
        else:
            tag, at = _read_varint(data, at, end)
        wire_type = tag & 7
        if wire_type == _VARINT:
            _, at = _read_varint(data, at, end)
        elif wire_type == _DELIMITED:
            if at < end and data[at] < 128:
                size = data[at]
                at += 1
            else:
                size, at = _read_varint(data, at, end)
            if not size:
                continue
            number = tag >> 3 & 0xFFFFFFFF  # parsers ignore the higher bits
            inner = layout.messages.get(number)
            if inner is not None:
                outer.append((layout, end))
                layout, end = inner, min(end, at + size)
                continue
            if number in layout.packed:
                count += min(size, end - at)
            at += size
        elif wire_type == _FIXED64:
            at += 8
        elif wire_type == _FIXED32:
            at += 4
    return count


def _read_varint(data: bytes, at: int, end: int) -> tuple[int, int]:
    """Return the number at ``at`` and the position after it."""
    value = shift = 0
    while at < end and shift <= _LAST_SHIFT:
        byte = data[at]
        at += 1
        value |= (byte & 127) << shift
        if byte < 128:
            break
        shift += 7
    return value, at
