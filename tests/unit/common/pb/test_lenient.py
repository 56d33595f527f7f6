"""The decoder for what a member of etcd's has logged and upb refuses."""

from __future__ import annotations

import random
from typing import Any

import pytest
from google.protobuf import message_factory
from google.protobuf.message import DecodeError

from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.pb import lenient
from kvorum.common.pb.wire import delimited, tag, varint
from kvorum.member.server.kv.operations import PUT, take_apart

KEY = pb.PutRequest(key=b"k").SerializeToString()
ENTRY = pb.InternalRaftRequest
VALUES: dict[int, list[Any]] = {
    1: [0, 1, -1, 2**31 - 1, -(2**31)],
    2: [0, 1, -1, 2**63 - 1, -(2**63)],
    3: [0, 1, 2**32 - 1],
    4: [0, 1, 2**64 - 1],
    7: [True, False],
    8: [0, 1, 7, -1],
}
"""By the kind of a field in Python."""


def any_message(chance: random.Random, kind: Any, depth: int = 0) -> Any:
    message = kind()
    for field in kind.DESCRIPTOR.fields:
        if chance.random() < 0.5 or depth > 5:
            continue
        if field.message_type is not None:
            inner = message_factory.GetMessageClass(field.message_type)
            value: Any = [any_message(chance, inner, depth + 1)]
        elif field.type == field.TYPE_STRING:
            value = [chance.choice(["", "a", "é\0"])]
        elif field.type == field.TYPE_BYTES:
            value = [chance.randbytes(chance.randrange(200))]
        else:
            value = [chance.choice(VALUES[field.cpp_type])]
        if field.is_repeated:
            getattr(message, field.name).extend(value * 2)
        elif field.message_type is not None:
            getattr(message, field.name).CopyFrom(value[0])
        else:
            setattr(message, field.name, value[0])
    return message


@pytest.mark.parametrize("seed", range(40))
def test_it_reads_what_upb_reads(seed: int) -> None:
    """All fields that an entry can have; any other kind of field would be a KeyError here."""
    message = any_message(random.Random(seed), ENTRY)
    data = message.SerializeToString()
    assert lenient.decode(ENTRY, data) == message == ENTRY.FromString(data)


@pytest.mark.parametrize("seed", range(40))
def test_what_upb_takes_is_read_alike(seed: int) -> None:
    """Damaged messages, which may have any fields."""
    chance = random.Random(seed)
    for _ in range(50):
        data = bytearray(any_message(chance, pb.TxnRequest).SerializeToString() or b"\n")
        data[chance.randrange(len(data))] = chance.randrange(256)
        try:
            expected = pb.TxnRequest.FromString(bytes(data))
        except DecodeError:
            continue
        expected.DiscardUnknownFields()
        assert lenient.decode(pb.TxnRequest, bytes(data)) == expected


@pytest.mark.parametrize(
    "extra",
    [
        b"\x7b" * 200 + b"\x7c" * 200,
        b"\xf8" + b"\x80" * 8 + b"\0\1",
        b"\x7b" + tag(9, 0) + b"\1" + tag(9, 1) + b"12345678" + tag(9, 5) + b"1234\x7a\1x\x7c",
        b"\x95\x80\x80\x80\x80\0abcd",
    ],
)
def test_unknown_fields_are_passed_over(extra: bytes) -> None:
    assert lenient.decode(pb.PutRequest, extra + KEY + extra) == pb.PutRequest(key=b"k")
    entry = delimited(4, KEY + extra) + delimited(100, b"\x08\x05")
    assert lenient.decode(ENTRY, entry).put.key == b"k"


def test_a_text_that_is_none_is_as_in_the_json_of_go() -> None:
    found = lenient.decode(pb.RequestHeader, delimited(2, b"a\xff"))
    assert found.username == "a\ufffd"


@pytest.mark.parametrize("depth", [60, 4_990])
def test_transactions_in_each_other(depth: int) -> None:
    data = delimited(2, delimited(2, KEY))
    for _ in range(depth):
        data = delimited(2, delimited(4, data))
    steps = take_apart(lenient.decode(pb.TxnRequest, data))
    assert len(steps) == 3 * (depth + 1) + 1
    assert [request.key for kind, request, _ in steps if kind == PUT] == [b"k"]


def test_the_depth_is_bounded() -> None:
    data = b""
    parts = []
    size = 0
    for number in (4, 2) * 5_001:
        head = tag(number, 2) + varint(size)
        parts.append(head)
        size += len(head)
    data = b"".join(reversed(parts))
    with pytest.raises(DecodeError, match="levels of nesting"):
        lenient.decode(pb.TxnRequest, data)


@pytest.mark.parametrize(
    "data",
    [
        b"\n",
        b"\n\5k",
        b"\x0b",
        b"\x0c",
        b"\x7b\x0c",
        b"\0\0",
        b"\x7f",
        b"\x7a\5k",
        b"\x79k",
        b"\xff" * 11,
        b"\x7b\x7a",
    ],
)
def test_damage(data: bytes) -> None:
    with pytest.raises(DecodeError):
        lenient.decode(pb.PutRequest, data)
