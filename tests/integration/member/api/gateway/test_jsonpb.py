"""Test conversion between protobuf messages and JSON, without a server."""

from __future__ import annotations

import json
from typing import Any

import pytest
from google.protobuf.json_format import MessageToDict

from kvorum._member.api.gateway.jsonpb import (
    JsonError,
    fill_message,
    message_to_json,
    read_json_value,
)
from kvorum._member.api.method_table import METHODS
from kvorum._wire.pb import etcdserverpb as pb


def parse_json_message(message_type: Any, text: str) -> Any:
    message = message_type()
    fill_message(message, read_json_value(text, 0)[0])
    return message


def build_sample_message(message_type: Any, depth: int = 3) -> Any:
    """Return a message with every field set."""
    message = message_type()
    for field in message_type.DESCRIPTOR.fields:
        repeated = field.default_value == []
        if field.message_type is not None:
            if depth:
                inner = build_sample_message(_get_field_class(message, field), depth - 1)
                target = getattr(message, field.name)
                target.append(inner) if repeated else target.CopyFrom(inner)
            continue
        value = _get_sample_value(field)
        if repeated:
            getattr(message, field.name).append(value)
        else:
            setattr(message, field.name, value)
    return message


def _get_field_class(message: Any, field: Any) -> Any:
    target = getattr(message, field.name)
    return type(target.add()) if hasattr(target, "add") else type(target)


def _get_sample_value(field: Any) -> Any:
    if field.enum_type is not None:
        return field.enum_type.values[-1].number
    if field.type == field.TYPE_BYTES:
        return b"\xff\0bytes"
    return {field.CPPTYPE_STRING: 'tëxt"\n', field.CPPTYPE_BOOL: True}.get(field.cpp_type, 5)


MESSAGE_TYPES = {
    message_type
    for rpc in METHODS.values()
    if rpc.gateway_paths
    for message_type in (rpc.request, rpc.response)
}


@pytest.mark.parametrize(
    "message_type",
    sorted(MESSAGE_TYPES, key=str),
    ids=lambda message_type: message_type.DESCRIPTOR.name,
)
def test_every_message_matches_protobuf_json_and_round_trips(message_type: Any) -> None:
    message = build_sample_message(message_type)
    message = message_type.FromString(message.SerializeToString())
    expected = MessageToDict(message, preserving_proto_field_name=True)
    text = message_to_json(message)
    assert json.loads(text) == expected
    assert parse_json_message(message_type, text) == message
    assert parse_json_message(message_type, json.dumps(MessageToDict(message))) == message


@pytest.mark.parametrize(
    ("message_type", "field", "low", "high"),
    [
        (pb.RangeRequest, "limit", -(1 << 63), (1 << 63) - 1),
        (pb.ResponseHeader, "cluster_id", 0, (1 << 64) - 1),
        (pb.RangeRequest, "sort_order", -(1 << 31), (1 << 31) - 1),
    ],
)
def test_integers_are_limited_to_field_range(
    message_type: Any, field: str, low: int, high: int
) -> None:
    """Clients may send the maximum value to mean "no limit"."""
    for number in (low, high):
        assert getattr(parse_json_message(message_type, f'{{"{field}":{number}}}'), field) == number
    for number in (low - 1, high + 1):
        with pytest.raises(JsonError, match="invalid value"):
            parse_json_message(message_type, f'{{"{field}":{number}}}')


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ('{"limit":1e999999999}', 'invalid value for field "limit"'),
        ('{"limit":1.5}', 'invalid value for field "limit": "1.5"'),
        ('{"key":"a","key":"b"}', "invalid value"),
        ('{"keys_only":true,"keysOnly":true}', 'duplicate field "keysOnly"'),
        ('{"key":"\\ud800"}', "unpaired surrogate"),
        ('{"nobody knows":"\\\\\\udc00\\ud83d"}', "unpaired surrogate"),
        ("[" * 100_000, "exceeded max depth"),
        ('{"a":' * 100_000, "exceeded max depth"),
        ('{"limit":Infinity}', "Infinity is not valid JSON"),
        ("7", "must be an object"),
        ('{"limit":' + "9" * 5000 + "}", "too many digits"),
    ],
)
def test_invalid_json_raises_descriptive_error(text: str, problem: str) -> None:
    with pytest.raises(JsonError, match=problem) as caught:
        parse_json_message(pb.RangeRequest, text)
    assert len(str(caught.value)) < 300
