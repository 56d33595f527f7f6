"""Convert encoded messages to JSON, in steps if they are long.

The response to a transaction can contain millions of keys, at any depth. `jsonpb` converts a short
message in one step. In a longer one, `iter_json_chunks` finds the fields by their tags, so that no
long message is parsed or converted at once, whichever method it belongs to.

In a stream, each message is still sent as one HTTP chunk, because some clients parse every chunk by
itself.
"""

from __future__ import annotations

from binascii import b2a_base64
from collections.abc import Iterator
from typing import Any, Final

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import DecodeError, Message

from kvorum._member.api.gateway.jsonpb import (
    JsonFieldCodec,
    dump_json,
    get_fields_by_number,
    message_to_json,
)
from kvorum._wire.pb import get_message_class, lenient_decoder
from kvorum._wire.pb.varint import read_varint

BYTES_PER_STEP: Final = 8 * 1024
"""Bytes of a message to parse and convert in one step. With many small fields, this takes about a
millisecond."""
_FIELDS_PER_STEP: Final = 2000
"""Number of fields to scan in one step. This also takes about a millisecond."""
_VALUE_CHUNK_BYTES: Final = 48 * 1024
"""Bytes of a value to convert in one step. Base64 turns three bytes into four characters, so this
must be a multiple of three."""

_VARINT, _FIXED64, _DELIMITED, _FIXED32 = 0, 1, 2, 5

JsonParts = Iterator[Any]
"""Yields pieces of JSON, and nested iterators for the parts that come next in the text."""
Span = tuple[int, int]
"""The start and end of consecutive values of one field. A span of more than `BYTES_PER_STEP` bytes
contains only one value."""


def iter_json_chunks(
    message_type: type[Message], data: bytes, prefix: str = "", suffix: str = ""
) -> Iterator[str]:
    """Yield the JSON of an encoded message in pieces, each of which takes about a millisecond. Some
    are empty. ``prefix`` and ``suffix`` are added around the JSON."""
    text = prefix
    # This uses a stack instead of recursion, because transactions can be nested more deeply than
    # Python's stack allows.
    stack = [_encode_message(message_type, data, 0, len(data))]
    while stack:
        part = next(stack[-1], None)
        if part is None:
            stack.pop()
        elif isinstance(part, str):
            if not part or len(text) >= BYTES_PER_STEP:
                yield text
                text = ""
            text += part
        else:
            stack.append(part)
    yield text + suffix


def parse_protobuf(message_type: type[Message], data: bytes) -> Message:
    """Parse a message that this server has encoded."""
    try:
        return message_type.FromString(data)
    except DecodeError as error:
        # The C parser rejects deeply nested transactions.
        return lenient_decoder.decode_deeply_nested(message_type, data, error)


def _encode_message(message_type: type[Message], data: bytes, offset: int, end: int) -> JsonParts:
    """Convert the message between two positions in ``data``."""
    if end - offset <= BYTES_PER_STEP:
        yield message_to_json(parse_protobuf(message_type, data[offset:end]))
        return
    spans: dict[int, list[Span]] = {}
    while offset < end:
        offset = _scan_field_spans(spans, data, offset, end)
        yield ""
    fields = get_fields_by_number(message_type.DESCRIPTOR)
    separator = "{"
    for number in sorted(spans):
        field = fields.get(number)
        if field is None:
            continue
        first, last = spans[number][0]
        if field.repeated:
            yield separator + field.key_prefix
            yield _encode_repeated_field(message_type, field, data, spans[number])
        elif (
            field.is_length_delimited and len(spans[number]) == 1 and last - first > BYTES_PER_STEP
        ):
            yield separator + field.key_prefix
            yield _encode_large_value(field, data, first, last)
        else:
            # The same field may occur several times. This is rare but valid, and the parser merges
            # the values.
            encoded = b"".join([data[start:stop] for start, stop in spans[number]])
            text = message_to_json(parse_protobuf(message_type, encoded))[1:-1]
            if not text:
                continue  # the default value, which JSON omits
            yield separator + text
        separator = ","
    yield "}" if separator == "," else "{}"


def _scan_field_spans(spans: dict[int, list[Span]], data: bytes, offset: int, end: int) -> int:
    """Add fields to ``spans`` by their numbers. Return the position of the next field."""
    last_number, start = 0, offset
    for _ in range(_FIELDS_PER_STEP):
        if offset >= end:
            break
        field_start = offset
        tag, offset = read_varint(data, offset)
        wire_type = tag & 7
        if wire_type == _DELIMITED:
            size, offset = read_varint(data, offset)
            offset += size
        elif wire_type == _VARINT:
            _, offset = read_varint(data, offset)
        else:
            assert wire_type in (_FIXED32, _FIXED64), wire_type
            offset += 4 if wire_type == _FIXED32 else 8
        field_spans = spans.setdefault(tag >> 3, [])
        if tag >> 3 == last_number and offset - start <= BYTES_PER_STEP:
            field_spans[-1] = (start, offset)
        else:
            last_number, start = tag >> 3, field_start
            field_spans.append((start, offset))
    assert offset <= end, (offset, end)
    return offset


def _encode_repeated_field(
    message_type: type[Message], field: JsonFieldCodec, data: bytes, spans: list[Span]
) -> JsonParts:
    """Convert the values of a repeated field."""
    separator = "["
    for start, end in spans:
        yield separator
        separator = ","
        if end - start > BYTES_PER_STEP and field.is_length_delimited:
            yield _encode_large_value(field, data, start, end)
        else:
            yield ",".join(
                map(field.write, getattr(parse_protobuf(message_type, data[start:end]), field.name))
            )
    yield "]"


def _encode_large_value(field: JsonFieldCodec, data: bytes, offset: int, end: int) -> JsonParts:
    """Convert the long value of the field that starts at ``offset``: a message, bytes or a
    string."""
    _, offset = read_varint(data, offset)
    _, offset = read_varint(data, offset)
    descriptor = field.descriptor
    if descriptor.message_type is not None:
        yield _encode_message(get_message_class(descriptor.message_type), data, offset, end)
        return
    yield '"'
    if descriptor.type == FieldDescriptor.TYPE_BYTES:
        for start in range(offset, end, _VALUE_CHUNK_BYTES):
            part = data[start : min(start + _VALUE_CHUNK_BYTES, end)]
            yield b2a_base64(part, newline=False).decode("ascii")
    else:
        text = data[offset:end].decode(errors="replace")
        for start in range(0, len(text), _VALUE_CHUNK_BYTES):
            yield dump_json(text[start : start + _VALUE_CHUNK_BYTES])[1:-1]
    yield '"'
