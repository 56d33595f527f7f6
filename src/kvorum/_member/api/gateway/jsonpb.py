"""Convert protobuf messages to and from JSON, in protobuf's standard mapping as used by etcd's
gateway.

Fields are written under their names in the ``.proto`` files, and omitted if they are not set. When
reading, these names and their lowerCamelCase forms are accepted. Unknown fields and unknown enum
names are ignored. Duplicate fields are an error. The functions for each field are generated from
the messages' descriptors.

protobuf's own ``json_format`` is 2.6 times slower, and reads the invalid key ``"!!!!"`` as empty.
"""

from __future__ import annotations

import re
from binascii import a2b_base64, b2a_base64
from collections.abc import Callable
from decimal import Decimal
from functools import cache
from json import JSONDecoder, JSONEncoder
from typing import Any, Final

from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import Message

from kvorum._common import errors
from kvorum._common.errors import Code
from kvorum._wire.pb import is_repeated

_NUMBER_PATTERN: Final = re.compile(r"-?(0|[1-9][0-9]*)(\.[0-9]+)?([eE][+-]?[0-9]+)?", re.ASCII)
_PAIRED_SURROGATES_PATTERN: Final = re.compile(
    r"(?:[^\\]++|\\[^u]|\\u(?![dD][89a-fA-F])|\\u[dD][89abAB]..\\u[dD][c-fC-F])*+"
)
"""Matches JSON unless it contains an escape for an unpaired surrogate, which is one half of a
character in UTF-16."""
_SURROGATE_PATTERN: Final = re.compile(r"[\ud800-\udfff]")
_WHITESPACE_PATTERN: Final = re.compile(r"[ \t\r\n]*")
_INTEGER_RANGES: Final = {
    FieldDescriptor.CPPTYPE_INT32: (-(1 << 31), (1 << 31) - 1),
    FieldDescriptor.CPPTYPE_INT64: (-(1 << 63), (1 << 63) - 1),
    FieldDescriptor.CPPTYPE_UINT32: (0, (1 << 32) - 1),
    FieldDescriptor.CPPTYPE_UINT64: (0, (1 << 64) - 1),
}
_QUOTED_INTEGER_TYPES: Final = (FieldDescriptor.CPPTYPE_INT64, FieldDescriptor.CPPTYPE_UINT64)
"""Number types that are written as strings, because JavaScript would round them."""

_LENGTH_DELIMITED_TYPES: Final = (
    FieldDescriptor.TYPE_BYTES,
    FieldDescriptor.TYPE_STRING,
    FieldDescriptor.TYPE_MESSAGE,
)
"""Types whose values can be long. Each value is encoded with its length before it."""

END_OF_INPUT: Final = object()
"""Returned by `read_json_value` at the end of the text."""
_SKIP: Final = object()
"""Marks a value that must be ignored, such as an unknown enum name."""


class JsonError(ValueError):
    """Raised when a text is not valid JSON, or does not match the expected message. The error says
    where and why."""

    def __init__(self, message: str, code: Code = Code.INVALID_ARGUMENT) -> None:
        super().__init__(message)
        self.code = code


class MessageTooLargeError(JsonError):
    """Raised when a message exceeds ``--max-request-bytes``."""

    def __init__(self, size: int, limit: int) -> None:
        super().__init__(
            f"grpc: received message larger than max ({size} vs. {limit})", Code.RESOURCE_EXHAUSTED
        )


def _reject_json_constant(name: str) -> None:
    raise JsonError(f"{name} is not valid JSON")


_decoder: Final = JSONDecoder(
    object_pairs_hook=tuple, parse_float=Decimal, parse_constant=_reject_json_constant
)
"""Objects become tuples of (name, value) pairs, so that duplicate names are detected. Arrays become
lists. Numbers with a decimal point or an exponent become decimals, because an int64 may be written
like that, and a float would round it from 2**53 on."""
dump_json: Final = JSONEncoder(ensure_ascii=False, separators=(",", ":")).encode


class JsonFieldCodec:
    """Writes and reads one field of a message."""

    def __init__(self, field: FieldDescriptor) -> None:
        self.name = field.name
        self.key_prefix = f'"{field.name}":'
        self.number = field.number
        self.descriptor = field
        self.is_length_delimited = field.type in _LENGTH_DELIMITED_TYPES
        self.repeated = is_repeated(field)
        self.oneof = field.containing_oneof.name if field.containing_oneof else ""
        self.write = _make_field_writer(field)
        self.read = _make_field_reader(field)


@cache
def get_fields_by_number(descriptor: Descriptor) -> dict[int, JsonFieldCodec]:
    """Return the fields of a message by number."""
    return {field.number: JsonFieldCodec(field) for field in descriptor.fields}


@cache
def _index_fields_by_name(descriptor: Descriptor) -> dict[str, JsonFieldCodec]:
    """Return the fields of a message by name, each under both of its names."""
    fields = get_fields_by_number(descriptor)
    return {
        name: fields[field.number]
        for field in descriptor.fields
        for name in (field.name, field.json_name)
    }


# Writing


def message_to_json(message: Message) -> str:
    """Return the message as one line of JSON."""
    fields = get_fields_by_number(message.DESCRIPTOR)
    parts = []
    for descriptor, value in message.ListFields():
        field = fields[descriptor.number]
        write = field.write
        text = f"[{','.join(map(write, value))}]" if field.repeated else write(value)
        parts.append(field.key_prefix + text)
    return f"{{{','.join(parts)}}}"


def _write_bytes(value: bytes) -> str:
    return f'"{b2a_base64(value, newline=False).decode("ascii")}"'


def _write_int64(value: int) -> str:
    return f'"{value}"'


def _make_field_writer(field: FieldDescriptor) -> Callable[[Any], str]:
    """Return the function that converts a value of the field to JSON."""
    if field.type == FieldDescriptor.TYPE_BYTES:
        return _write_bytes
    if field.cpp_type == FieldDescriptor.CPPTYPE_MESSAGE:
        return message_to_json
    if field.cpp_type in _QUOTED_INTEGER_TYPES:
        return _write_int64
    if field.enum_type is not None:
        names = {value.number: f'"{value.name}"' for value in field.enum_type.values}
        return lambda number: names.get(number) or str(number)
    return dump_json


# Reading


def read_json_value(text: str, offset: int) -> tuple[Any, int]:
    """Read the JSON value that starts at ``offset``. Return it in the form that `fill_message`
    expects, and the position after it.

    Raises JsonError if the text at this position is not valid JSON.
    """
    offset = skip_whitespace(text, offset)
    if offset == len(text):
        return END_OF_INPUT, offset
    value, end = raw_decode_json(text, offset)
    # For megabytes of escapes, the second pattern takes a second. So it is not used for strings,
    # and objects and lists are only passed here if they are short (see `incremental_decode`).
    if isinstance(value, str):
        is_valid = value.isascii() or not _SURROGATE_PATTERN.search(value)
    else:
        is_valid = text.find("\\u", offset, end) < 0 or bool(
            _PAIRED_SURROGATES_PATTERN.fullmatch(text, offset, end)
        )
    if not is_valid:
        raise JsonError("unpaired surrogate in an escape")
    return value, end


def raw_decode_json(text: str, offset: int) -> tuple[Any, int]:
    """Read the JSON value that starts exactly at ``offset``, without checking for unpaired
    surrogates."""
    try:
        return _decoder.raw_decode(text, offset)
    except RecursionError:
        raise JsonError("exceeded max depth") from None
    except (ValueError, ArithmeticError) as error:
        # Python's message refers to its own settings.
        is_long = "digits" in str(error)
        raise JsonError("number has too many digits" if is_long else str(error)) from None


def skip_whitespace(text: str, offset: int) -> int:
    """Return the position of the next character that is not whitespace."""
    match = _WHITESPACE_PATTERN.match(text, offset)
    assert match is not None, "the pattern also matches an empty text"
    return match.end()


def fill_message(message: Message, value: Any) -> None:
    """Set the fields of a message from a JSON value.

    Raises JsonError if the value does not match the message.
    """
    if not isinstance(value, tuple):
        raise JsonError(
            f"{message.DESCRIPTOR.name} must be an object, not {_format_value_for_error(value)}"
        )
    fields = get_fields_by_name(message)
    seen: set[object] = set()
    for name, item in value:
        field = fields.get(name)
        if field is not None and mark_field_seen(seen, field, name, item):
            set_field(message, field, name, item)


def get_fields_by_name(message: Message) -> dict[str, JsonFieldCodec]:
    """Return the fields of a message, under both names of each."""
    return _index_fields_by_name(message.DESCRIPTOR)


def mark_field_seen(seen: set[object], field: JsonFieldCodec, name: str, item: Any) -> bool:
    """Record in ``seen`` that a field was read. Return False if it is null, which means that it is
    not set.

    Raises JsonError if the field, or another one of the same oneof, was already read.
    """
    if field.number in seen:
        raise JsonError(f'duplicate field "{name}"')
    seen.add(field.number)
    if item is None:
        return False
    if field.oneof:
        if field.oneof in seen:
            raise JsonError(f'"{name}": oneof {field.oneof} is already set')
        seen.add(field.oneof)
    return True


def set_field(message: Message, field: JsonFieldCodec, name: str, item: Any) -> None:
    """Set a field to a JSON value other than null. Raises JsonError if the value does not match,
    and TooManyOps if transactions are nested too deeply."""
    try:
        _assign_field(message, field, item)
    except RecursionError:
        raise errors.TooManyOps from None
    except (ValueError, ArithmeticError) as error:
        if isinstance(error, JsonError):
            raise
        raise make_invalid_value_error(name, item) from None


def make_invalid_value_error(name: str, item: Any) -> JsonError:
    """Return the error for a value that does not match a field."""
    return JsonError(f'invalid value for field "{name}": {_format_value_for_error(item)}')


def _assign_field(message: Message, field: JsonFieldCodec, item: Any) -> None:
    if field.repeated:
        if not isinstance(item, list):
            raise ValueError
        target = getattr(message, field.name)
        for element in item:
            append_repeated_value(target, field, element)
    elif field.read is None:
        submessage = getattr(message, field.name)
        # Even an empty object sets the field: in a transaction, ``{"request_range": {}}`` is an
        # operation.
        submessage.SetInParent()
        fill_message(submessage, item)
    else:
        value = field.read(item)
        if value is not _SKIP:
            setattr(message, field.name, value)


def append_repeated_value(target: Any, field: JsonFieldCodec, item: Any) -> None:
    """Append a JSON value to a repeated field. Raises ValueError if it does not match."""
    if field.read is None:
        fill_message(target.add(), item)
        return
    value = field.read(item)
    if value is not _SKIP:
        target.append(value)


def _make_field_reader(field: FieldDescriptor) -> Callable[[Any], Any] | None:
    """Return the function that reads a value of the field, and raises ValueError if it does not
    match. Return None for fields that are messages, which `fill_message` reads."""
    if field.cpp_type == FieldDescriptor.CPPTYPE_MESSAGE:
        return None
    if field.enum_type is not None:
        numbers = {value.name: value.number for value in field.enum_type.values}
        read = _make_integer_reader(*_INTEGER_RANGES[FieldDescriptor.CPPTYPE_INT32])
        return lambda item: numbers.get(item, _SKIP) if isinstance(item, str) else read(item)
    if field.cpp_type in _INTEGER_RANGES:
        return _make_integer_reader(*_INTEGER_RANGES[field.cpp_type])
    return {
        FieldDescriptor.TYPE_DOUBLE: _read_double,
        FieldDescriptor.TYPE_BYTES: _read_bytes,
        FieldDescriptor.TYPE_STRING: _read_string,
        FieldDescriptor.TYPE_BOOL: _read_bool,
    }[field.type]


def _make_integer_reader(low: int, high: int) -> Callable[[Any], int]:
    def read(item: Any) -> int:
        if isinstance(item, str):
            if not _NUMBER_PATTERN.fullmatch(item):
                raise ValueError
            item = Decimal(item)
        if isinstance(item, bool) or not isinstance(item, int | Decimal):
            raise ValueError
        # Compared as a Decimal, because the int of 1e999999999 would have a billion digits.
        if not low <= item <= high or item != int(item):
            raise ValueError
        return int(item)

    return read


def _read_double(item: Any) -> float:
    if isinstance(item, bool) or not isinstance(item, int | Decimal):
        raise ValueError
    return float(item)


def _read_string(item: Any) -> str:
    if not isinstance(item, str):
        raise ValueError
    return item


def _read_bool(item: Any) -> bool:
    if not isinstance(item, bool):
        raise ValueError
    return item


def _read_bytes(item: Any) -> bytes:
    """Decode base64 with either alphabet. Line breaks are allowed. Whether padding is required
    depends on the length including line breaks, as in etcd."""
    raw = _read_string(item).encode("ascii")
    try:
        # Almost all clients send the standard form, so try it first.
        return a2b_base64(raw, strict_mode=True)
    except ValueError:
        # It has one of the other forms, or is invalid.
        padded = not len(raw) % 4
    raw = raw.translate(None, b"\r\n")
    if b"-" in raw or b"_" in raw:
        if b"+" in raw or b"/" in raw:
            raise ValueError
        raw = raw.replace(b"-", b"+").replace(b"_", b"/")
    if not padded:
        if b"=" in raw:
            raise ValueError
        raw += b"=" * (-len(raw) % 4)
    return a2b_base64(raw, strict_mode=True)


def _format_value_for_error(value: Any) -> str:
    """Format a value from a client's JSON for an error message, shortened if it is long."""
    if isinstance(value, tuple):
        return "an object"
    if isinstance(value, list):
        return "a list"
    text = dump_json(str(value) if isinstance(value, Decimal) else value)
    return text if len(text) <= 40 else f"{text[:40]}..."
