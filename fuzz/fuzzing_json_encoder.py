"""Encodes generated messages as valid or slightly malformed JSON."""

from __future__ import annotations

import json
from base64 import b64encode
from typing import Final

from google.protobuf.descriptor import FieldDescriptor

from fuzz.message_generator import FieldTree, FieldValue
from fuzz.replayable_random_source import ReplayableRandomSource
from kvorum._wire.pb import is_repeated

UNUSUAL_VALUES: Final = (
    *("null", "true", "[]", "{}", "0", "-1", "1.5", "1e1", "1e999999999", '""', '"7"', '" 7"'),
    *('"\\ud800"', '"\\u0000"', '"Y"', '"_-8"', '"YQ==\\n"', '"\xff"', "[null]", "[[[]]]", "NaN"),
    *("9223372036854775808", "07", "[" * 200 + "]" * 200, '{"a":' * 200 + "1" + "}" * 200),
)
REPEAT_COUNTS: Final = (2, 20, 1_000, 1_000_000)
MAX_BODY_BYTES: Final = 4 << 20
TRAILING_GARBAGE: Final = (" ", "{}", "}", "]", ",", "\0", " nonsense", "\n\n{}", "//", "\ufeff")


def encode_message(choices: ReplayableRandomSource, message: FieldTree, depth: int = 0) -> str:
    """Encode a message as JSON. Occasionally, a repeated field appears twice, once under its
    protobuf name and once under its JSON name. This makes the message invalid."""
    values_by_name: dict[str, list[str]] = {}
    for field, value in message:
        name = field.json_name if choices.percent_chance(20) else field.name
        values_by_name.setdefault(name, []).append(_encode_value(choices, field, value, depth))
    parts = []
    for field in {field.name: field for field, _ in message}.values():
        for name in {field.name: 0, field.json_name: 0}:
            values = values_by_name.pop(name, [])
            if values:
                text = f"[{','.join(values)}]" if is_repeated(field) else values[0]
                parts.append(f"{json.dumps(name)}:{text}")
    if not depth and choices.percent_chance(10):
        parts.append(f'"unknown":{choices.pick(UNUSUAL_VALUES)}')
    return "{" + ",".join(parts) + "}"


def encode_body(choices: ReplayableRandomSource, message: FieldTree) -> bytes:
    """Encode a request body, occasionally replacing, extending, truncating or repeating the
    JSON."""
    text = encode_message(choices, message)
    if choices.percent_chance(5):
        text = choices.pick(UNUSUAL_VALUES)
    if choices.percent_chance(5):
        text += choices.pick(TRAILING_GARBAGE)
    if choices.percent_chance(3):
        text = text[: choices.int_below(len(text) + 1)]
    if choices.percent_chance(5):  # a stream of messages; unary methods ignore all but the first
        text *= min(choices.pick(REPEAT_COUNTS), MAX_BODY_BYTES // (len(text) or 1) + 1)
    return text.encode("latin-1", "replace")


def _encode_value(
    choices: ReplayableRandomSource, field: FieldDescriptor, value: FieldValue, depth: int
) -> str:
    if choices.percent_chance(2):
        return choices.pick(UNUSUAL_VALUES)
    if isinstance(value, list):
        return encode_message(choices, value, depth + 1)
    if isinstance(value, bytes):
        if field.type == FieldDescriptor.TYPE_BYTES:
            return json.dumps(b64encode(value).decode())
        return json.dumps(value.decode("utf-8", "replace"))
    if field.cpp_type == FieldDescriptor.CPPTYPE_BOOL:
        return "true" if value else "false"
    return f'"{value}"' if choices.percent_chance(20) else str(value)
