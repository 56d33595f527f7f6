"""Messages as JSON and back, without a server."""

from __future__ import annotations

import json
from typing import Any

import pytest
from google.protobuf.json_format import MessageToDict

from kvorum.common.pb import etcdserverpb as pb
from kvorum.member.api.gateway.jsonpb import JsonError, fill, read_first, to_json
from kvorum.member.api.methods import METHODS


def parsed(kind: Any, text: str) -> Any:
    message = kind()
    fill(message, read_first(text, 0)[0])
    return message


def samples(kind: Any, depth: int = 3) -> Any:
    """A message with something in each field."""
    message = kind()
    for field in kind.DESCRIPTOR.fields:
        repeated = field.default_value == []
        if field.message_type is not None:
            if depth:
                inner = samples(_class_of(message, field), depth - 1)
                target = getattr(message, field.name)
                target.append(inner) if repeated else target.CopyFrom(inner)
            continue
        value = _value_of(field)
        if repeated:
            getattr(message, field.name).append(value)
        else:
            setattr(message, field.name, value)
    return message


def _class_of(message: Any, field: Any) -> Any:
    target = getattr(message, field.name)
    return type(target.add()) if hasattr(target, "add") else type(target)


def _value_of(field: Any) -> Any:
    if field.enum_type is not None:
        return field.enum_type.values[-1].number
    if field.type == field.TYPE_BYTES:
        return b"\xff\0bytes"
    return {field.CPPTYPE_STRING: 'tëxt"\n', field.CPPTYPE_BOOL: True}.get(field.cpp_type, 5)


KINDS = {kind for rpc in METHODS.values() if rpc.gateway for kind in (rpc.request, rpc.response)}


@pytest.mark.parametrize("kind", sorted(KINDS, key=str), ids=lambda kind: kind.DESCRIPTOR.name)
def test_every_message_is_written_as_protobuf_does_and_read_again(kind: Any) -> None:
    message = samples(kind)
    message = kind.FromString(message.SerializeToString())
    expected = MessageToDict(message, preserving_proto_field_name=True)
    text = to_json(message)
    assert json.loads(text) == expected
    assert parsed(kind, text) == message
    assert parsed(kind, json.dumps(MessageToDict(message))) == message


@pytest.mark.parametrize(
    ("kind", "field", "low", "high"),
    [
        (pb.RangeRequest, "limit", -(1 << 63), (1 << 63) - 1),
        (pb.ResponseHeader, "cluster_id", 0, (1 << 64) - 1),
        (pb.RangeRequest, "sort_order", -(1 << 31), (1 << 31) - 1),
    ],
)
def test_numbers_go_as_far_as_their_fields(kind: Any, field: str, low: int, high: int) -> None:
    """A client that wants no bound may name the largest number."""
    for number in (low, high):
        assert getattr(parsed(kind, f'{{"{field}":{number}}}'), field) == number
    for number in (low - 1, high + 1):
        with pytest.raises(JsonError, match="invalid value"):
            parsed(kind, f'{{"{field}":{number}}}')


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
def test_what_is_wrong_is_told(text: str, problem: str) -> None:
    with pytest.raises(JsonError, match=problem) as caught:
        parsed(pb.RangeRequest, text)
    assert len(str(caught.value)) < 300
