"""Decodes messages that protobuf's C parser rejects, but Go's parser accepts.

These are messages with more than a hundred levels of nesting, tags that take more than five bytes,
and strings that are not valid UTF-8. etcd members write such messages to the log as received from
clients.

This decoder is much slower than the C parser, so use it only for messages that the latter has
rejected. It is not recursive: the depth is limited by a constant, and not by the stack.
"""

from __future__ import annotations

import sys
from functools import cache
from typing import Any, Final, TypeVar

from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import DecodeError, Message

from kvorum._wire.pb import is_repeated
from kvorum._wire.pb.varint import read_bounded_varint

MAX_DEPTH: Final = 10_000
"""Go's own limit. Encoding a message needs stack space for each level."""

MAX_CLIENT_FIELDS: Final = 2_000
"""The maximum number of fields to decode for a client. This takes about 10 ms."""
_DEPTH_ERROR_MARKER: Final = "MaxDepth"

_VARINT, _FIXED64, _DELIMITED, _GROUP, _END_GROUP, _FIXED32 = range(6)
_FIXED_SIZES: Final = {_FIXED64: 8, _FIXED32: 4}

M = TypeVar("M", bound=Message)


def decode_deeply_nested(message_type: type[M], data: bytes, error: DecodeError) -> M:
    """Decode a client's message, or the response to it, that the C parser rejected with ``error``.

    This applies only if the message was nested too deeply. A transaction can contain as many nested
    transactions as there can be operations. Raises DecodeError if the message is invalid or has
    more than `MAX_CLIENT_FIELDS` fields.
    """
    if _DEPTH_ERROR_MARKER not in str(error):
        raise error
    return decode_leniently(message_type, data, max_fields=MAX_CLIENT_FIELDS)


def decode_leniently(message_type: type[M], data: bytes, *, max_fields: int = sys.maxsize) -> M:
    """Decode the message in ``data``, ignoring unknown fields.

    Raises DecodeError if Go could not decode it either, or if it has more than ``max_fields``
    fields.
    """
    root = message_type()
    message: Message = root
    fields = _get_fields_by_tag(message.DESCRIPTOR)
    stack: list[tuple[Message, dict[int, FieldDescriptor], int]] = []
    offset, end = 0, len(data)
    while True:
        while offset == end:
            if not stack:
                return root
            message, fields, end = stack.pop()
        max_fields -= 1
        if max_fields < 0:
            raise DecodeError("too many fields in deeply nested messages")
        tag, offset = _read_varint(data, offset, end)
        field = fields.get(tag & _TAG_MASK)
        if field is None:
            offset = _skip_unknown_field(data, offset, end, tag)
            continue
        value, offset = _read_varint(data, offset, end)
        if tag & 7 == _VARINT:
            _set_field(message, field, _VARINT_CONVERTERS[field.cpp_type](value))
            continue
        if offset + value > end:
            raise DecodeError(f"{field.full_name} extends beyond the end")
        if field.message_type is None:
            content = data[offset : offset + value]
            is_string = field.type == FieldDescriptor.TYPE_STRING
            _set_field(message, field, content.decode(errors="replace") if is_string else content)
            offset += value
            continue
        if len(stack) >= MAX_DEPTH:
            raise DecodeError(f"more than {MAX_DEPTH} levels of nesting")
        stack.append((message, fields, end))
        message, end = _get_or_add_submessage(message, field), offset + value
        fields = _get_fields_by_tag(field.message_type)


_TAG_MASK: Final = (1 << 35) - 1
"""The parts of a tag that count: the wire type, and the bits that Go keeps of a field's number."""


@cache
def _get_fields_by_tag(descriptor: Descriptor) -> dict[int, FieldDescriptor]:
    """Return the fields of a message by tag.

    A field with a different wire type is treated as unknown.
    """
    return {
        field.number << 3 | (_VARINT if field.cpp_type in _VARINT_CONVERTERS else _DELIMITED): field
        for field in descriptor.fields
    }


def _make_signed_converter(bits: int) -> Any:
    half = 1 << bits - 1
    return lambda value: ((value + half) & (2 * half - 1)) - half


_VARINT_CONVERTERS: Final[dict[int, Any]] = {
    FieldDescriptor.CPPTYPE_INT32: _make_signed_converter(32),
    FieldDescriptor.CPPTYPE_ENUM: _make_signed_converter(32),
    FieldDescriptor.CPPTYPE_INT64: _make_signed_converter(64),
    FieldDescriptor.CPPTYPE_UINT32: lambda value: value & 0xFFFFFFFF,
    FieldDescriptor.CPPTYPE_UINT64: lambda value: value,
    FieldDescriptor.CPPTYPE_BOOL: bool,
}


def _set_field(message: Message, field: FieldDescriptor, value: object) -> None:
    if is_repeated(field):
        getattr(message, field.name).append(value)
    else:
        setattr(message, field.name, value)


def _get_or_add_submessage(message: Message, field: FieldDescriptor) -> Message:
    """Return the message in a field. Create it if it does not exist or if the field is repeated."""
    value: Any = getattr(message, field.name)
    if is_repeated(field):
        return value.add()  # type: ignore[no-any-return]
    value.SetInParent()
    return value  # type: ignore[no-any-return]


def _read_varint(data: bytes, offset: int, end: int) -> tuple[int, int]:
    """Return the 64-bit number at ``offset``, and the position after it."""
    value, offset = read_bounded_varint(data, offset, end)
    if value < 0:
        raise DecodeError("unterminated varint")
    return value & 0xFFFFFFFFFFFFFFFF, offset


def _skip_unknown_field(data: bytes, offset: int, end: int, tag: int) -> int:
    """Return the end of an unknown field whose tag, ``tag``, precedes ``offset``.

    Groups contain other fields.
    """
    groups: list[int] = []
    while True:
        number, wire_type = tag >> 3 & 0xFFFFFFFF, tag & 7
        if not number:
            raise DecodeError("field number 0")
        if wire_type == _VARINT:
            _, offset = _read_varint(data, offset, end)
        elif wire_type == _DELIMITED:
            size, offset = _read_varint(data, offset, end)
            offset += size
        elif wire_type == _GROUP:
            groups.append(number)
        elif wire_type == _END_GROUP:
            if not groups or groups.pop() != number:
                raise DecodeError("unexpected end of a group")
        elif wire_type in _FIXED_SIZES:
            offset += _FIXED_SIZES[wire_type]
        else:
            raise DecodeError(f"wire type {wire_type}")
        if offset > end:
            raise DecodeError("an unknown field extends beyond the end")
        if not groups:
            return offset
        tag, offset = _read_varint(data, offset, end)
