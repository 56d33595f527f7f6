"""Compares the parser for puts, deletes and transactions with the protobuf library."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Iterator
from typing import Any

import pytest
from google.protobuf.message import DecodeError

from kvorum._common import errors
from kvorum._member.server.kv.request_parser import (
    KINDS_BY_MESSAGE_TYPE,
    MAX_UNCHECKED_DEPTH,
    from_message,
    parse_canonical,
)
from kvorum._member.server.kv.request_types import (
    DeleteOp,
    EmptyOp,
    PutOp,
    RangeOp,
    Step,
    TxnElse,
    TxnEnd,
    TxnIf,
)
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb import is_repeated, lenient_decoder
from kvorum._wire.pb.wire_encoding import encode_delimited

NUMBERS = (0, 1, 127, 128, 1 << 14, 1 << 62, (1 << 63) - 1, -1, -(1 << 63))
ENUM_VALUES = (0, 1, 2, 3, 4, 5, -1, (1 << 31) - 1)
NUMBER_FIELDS_BY_TARGET = {0: "version", 1: "create_revision", 2: "mod_revision", 4: "lease"}


def fill_randomly(rng: random.Random, message: Any, depth: int = 0) -> None:
    message.SetInParent()
    for field in message.DESCRIPTOR.fields:
        if rng.random() < 0.55 or depth > 5:
            continue
        if is_repeated(field):
            for _ in range(rng.randint(1, 3)):
                fill_randomly(rng, getattr(message, field.name).add(), depth + 1)
        elif field.message_type:
            fill_randomly(rng, getattr(message, field.name), depth + 1)
        elif field.type == field.TYPE_BYTES:
            setattr(message, field.name, rng.randbytes(rng.choice((0, 1, 1, 2, 2, 3, 128))))
        elif field.type == field.TYPE_BOOL:
            setattr(message, field.name, True)
        else:
            setattr(message, field.name, rng.choice(ENUM_VALUES if field.enum_type else NUMBERS))


def mutate(rng: random.Random, data: bytes) -> bytes:
    """Insert, replace or remove a few bytes."""
    position = rng.randint(0, len(data))
    new = rng.choice((b"", b"\0", b"\2", b"\x80", b"\x81\0", data[:3], rng.randbytes(1)))
    return data[:position] + new + data[position + rng.choice((0, 1, len(new), len(new))) :]


def assert_steps_match(steps: Iterator[tuple[int, Step]], message: Any) -> None:
    """Consume the steps of one request, and compare them with the message."""
    _, step = next(steps)
    if isinstance(message, pb.TxnRequest):
        assert isinstance(step, TxnIf)
        assert_txn_matches(step, steps, message)
    elif message is None:
        assert isinstance(step, EmptyOp)
    elif isinstance(step, RangeOp):
        assert step.to_message() == message
        for name in ("key", "range_end", "revision", "sort_order", "sort_target", "serializable"):
            assert getattr(step, name) == getattr(message, name)
    else:
        assert isinstance(step, PutOp if isinstance(message, pb.PutRequest) else DeleteOp)
        for name in message.DESCRIPTOR.fields_by_name:
            assert getattr(step, name) == getattr(message, name)


def assert_txn_matches(start: TxnIf, steps: Iterator[tuple[int, Step]], txn: Any) -> None:
    for compare, expected in zip(start.compares, txn.compare, strict=True):
        for name in ("result", "target", "key", "range_end", "value"):
            assert getattr(compare, name) == getattr(expected, name)
        assert compare.number == getattr(
            expected, NUMBER_FIELDS_BY_TARGET.get(expected.target, ""), 0
        )
    assert start.longest_branch == max(len(txn.success), len(txn.failure))
    boundaries = []
    for branch in (txn.success, txn.failure):
        for op in branch:
            assert_steps_match(steps, getattr(op, op.WhichOneof("request") or "", None))
        boundaries.append(next(steps))
    (else_index, else_step), (end_index, end_step) = boundaries
    assert isinstance(else_step, TxnElse)
    assert isinstance(end_step, TxnEnd)
    assert (start.else_index, else_step.end_index) == (else_index, end_index)


def compare_with_library(message_type: Any, data: bytes) -> str:
    """Check that the parser accepts the data if, and only if, the library would write the same
    bytes. Return what kind of data it was."""
    request = parse_canonical(KINDS_BY_MESSAGE_TYPE[message_type], data)
    try:
        message = message_type.FromString(data)
    except DecodeError:
        assert request is None, data
        return "malformed"
    message.DiscardUnknownFields()
    is_canonical = message.SerializeToString() == data
    assert (request is not None) == is_canonical, data
    steps = enumerate((request or from_message(message)).steps)
    assert_steps_match(steps, message)
    assert not list(steps)
    return "canonical" if is_canonical else "not canonical"


@pytest.mark.parametrize("message_type", KINDS_BY_MESSAGE_TYPE)
def test_parser_agrees_with_protobuf_library(message_type: Any, seed: int) -> None:
    rng = random.Random(seed)
    outcomes: Counter[str] = Counter()
    for _ in range(300):
        message = message_type()
        fill_randomly(rng, message)
        data = message.SerializeToString()
        assert compare_with_library(message_type, data) == "canonical"
        outcomes.update(compare_with_library(message_type, mutate(rng, data)) for _ in range(20))
    assert len(outcomes) == 3


@pytest.mark.parametrize(
    "field",
    [b"\x18\0", b"\x18\x81\0", b"\x98\0\1", b"\x18" + b"\xff" * 9 + b"\3", b"\x20\2", b"\n\1k"],
    ids=["default", "padded value", "padded tag", "65 bits", "bool of 2", "repeated"],
)
def test_unusual_encodings_are_left_to_library(field: bytes) -> None:
    assert compare_with_library(pb.PutRequest, b"\n\1k" + field) != "canonical"


@pytest.mark.parametrize("field", [1, 2, 3], ids=["compare", "success", "failure"])
def test_parser_stops_at_step_limit(field: int) -> None:
    data = encode_delimited(field, b"") * 101 + b"never reached"
    with pytest.raises(errors.TooManyOps):
        parse_canonical("txn", data, 100)


def nest(data: bytes, levels: int) -> bytes:
    for _ in range(levels):
        data = encode_delimited(2, encode_delimited(4, data))
    return data


def test_deep_transactions_are_left_to_lenient_decoder() -> None:
    assert parse_canonical("txn", nest(b"", MAX_UNCHECKED_DEPTH - 1)) is not None
    assert parse_canonical("txn", nest(b"", MAX_UNCHECKED_DEPTH)) is None
    data = nest(b"", 200)
    assert from_message(lenient_decoder.decode_leniently(pb.TxnRequest, data)).encoded == data


def test_unknown_fields_are_removed_at_any_depth() -> None:
    message = pb.TxnRequest.FromString(nest(b"\x78\1", 45))
    assert from_message(message).encoded == nest(b"", 45)


def test_compares_of_nested_transactions_share_one_limit() -> None:
    data = nest(encode_delimited(1, b"") * 50, 1)
    assert parse_canonical("txn", data * 2, 100) is not None
    with pytest.raises(errors.TooManyOps):
        parse_canonical("txn", data * 3, 100)
