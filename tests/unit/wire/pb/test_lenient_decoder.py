"""Tests for the lenient protobuf decoder. This decoder is needed because upb (the protobuf
library's parser) rejects some log entries that etcd accepts."""

from __future__ import annotations

import random
from typing import Any

import pytest
from google.protobuf import message_factory
from google.protobuf.message import DecodeError

from kvorum._member.server.kv.request_parser import from_message
from kvorum._member.server.kv.request_types import PutOp
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb import is_repeated, lenient_decoder
from kvorum._wire.pb.varint import encode_varint
from kvorum._wire.pb.wire_encoding import encode_delimited, encode_tag

ENCODED_PUT = pb.PutRequest(key=b"k").SerializeToString()
ENTRY_TYPE = pb.InternalRaftRequest
BOUNDARY_VALUES: dict[int, list[Any]] = {
    1: [0, 1, -1, 2**31 - 1, -(2**31)],
    2: [0, 1, -1, 2**63 - 1, -(2**63)],
    3: [0, 1, 2**32 - 1],
    4: [0, 1, 2**64 - 1],
    7: [True, False],
    8: [0, 1, 7, -1],
}
"""Boundary values for each protobuf field type, keyed by `cpp_type`."""


def make_random_message(rng: random.Random, message_type: Any, depth: int = 0) -> Any:
    message = message_type()
    for field in message_type.DESCRIPTOR.fields:
        if rng.random() < 0.5 or depth > 5:
            continue
        if field.message_type is not None:
            field_type = message_factory.GetMessageClass(field.message_type)
            value: Any = [make_random_message(rng, field_type, depth + 1)]
        elif field.type == field.TYPE_STRING:
            value = [rng.choice(["", "a", "é\0"])]
        elif field.type == field.TYPE_BYTES:
            value = [rng.randbytes(rng.randrange(200))]
        else:
            value = [rng.choice(BOUNDARY_VALUES[field.cpp_type])]
        if is_repeated(field):
            getattr(message, field.name).extend(value * 2)
        elif field.message_type is not None:
            getattr(message, field.name).CopyFrom(value[0])
        else:
            setattr(message, field.name, value[0])
    return message


@pytest.mark.parametrize("seed", range(40))
def test_valid_messages_decode_like_upb(seed: int) -> None:
    """The random messages cover every field of a log entry. A field of an unsupported type would
    make this test fail with `KeyError`."""
    message = make_random_message(random.Random(seed), ENTRY_TYPE)
    data = message.SerializeToString()
    assert (
        lenient_decoder.decode_leniently(ENTRY_TYPE, data) == message == ENTRY_TYPE.FromString(data)
    )


@pytest.mark.parametrize("seed", range(40))
def test_corrupt_messages_accepted_by_upb_decode_identically(seed: int) -> None:
    """One byte of each message is corrupted, so the result can contain arbitrary fields."""
    rng = random.Random(seed)
    for _ in range(50):
        data = bytearray(make_random_message(rng, pb.TxnRequest).SerializeToString() or b"\n")
        data[rng.randrange(len(data))] = rng.randrange(256)
        try:
            expected = pb.TxnRequest.FromString(bytes(data))
        except DecodeError:
            continue
        expected.DiscardUnknownFields()
        assert lenient_decoder.decode_leniently(pb.TxnRequest, bytes(data)) == expected


@pytest.mark.parametrize(
    "extra",
    [
        b"\x7b" * 200 + b"\x7c" * 200,
        b"\xf8" + b"\x80" * 8 + b"\0\1",
        b"\x7b"
        + encode_tag(9, 0)
        + b"\1"
        + encode_tag(9, 1)
        + b"12345678"
        + encode_tag(9, 5)
        + b"1234\x7a\1x\x7c",
        b"\x95\x80\x80\x80\x80\0abcd",
    ],
)
def test_unknown_fields_are_skipped(extra: bytes) -> None:
    assert lenient_decoder.decode_leniently(
        pb.PutRequest, extra + ENCODED_PUT + extra
    ) == pb.PutRequest(key=b"k")
    entry = encode_delimited(4, ENCODED_PUT + extra) + encode_delimited(100, b"\x08\x05")
    assert lenient_decoder.decode_leniently(ENTRY_TYPE, entry).put.key == b"k"


def test_invalid_utf8_is_replaced_like_go_json() -> None:
    header = lenient_decoder.decode_leniently(pb.RequestHeader, encode_delimited(2, b"a\xff"))
    assert header.username == "a\ufffd"


@pytest.mark.parametrize("depth", [60, 4_990])
def test_deeply_nested_transactions_are_decoded(depth: int) -> None:
    data = encode_delimited(2, encode_delimited(2, ENCODED_PUT))
    for _ in range(depth):
        data = encode_delimited(2, encode_delimited(4, data))
    steps = from_message(lenient_decoder.decode_leniently(pb.TxnRequest, data)).steps
    assert len(steps) == 3 * (depth + 1) + 1
    assert [step.key for step in steps if isinstance(step, PutOp)] == [b"k"]


def test_nesting_depth_is_limited() -> None:
    data = b""
    parts = []
    size = 0
    for field_number in (4, 2) * 5_001:
        prefix = encode_tag(field_number, 2) + encode_varint(size)
        parts.append(prefix)
        size += len(prefix)
    data = b"".join(reversed(parts))
    with pytest.raises(DecodeError, match="levels of nesting"):
        lenient_decoder.decode_leniently(pb.TxnRequest, data)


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
def test_malformed_data_raises_decode_error(data: bytes) -> None:
    with pytest.raises(DecodeError):
        lenient_decoder.decode_leniently(pb.PutRequest, data)
