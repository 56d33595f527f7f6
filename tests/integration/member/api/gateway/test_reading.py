"""Long texts are read as short ones are, but in pieces."""

from __future__ import annotations

import json
from typing import Any

import pytest

from kvorum.common import errors
from kvorum.common.pb import etcdserverpb as pb
from kvorum.member.api.gateway import reading
from kvorum.member.api.gateway.jsonpb import JsonError
from kvorum.member.api.gateway.reading import (
    AT_ONCE,
    MAX_DEPTH,
    MESSAGES_PER_STEP,
    PIECE,
    VALUES_PER_STEP,
    Largest,
    Messages,
)
from tests.integration.member.api.gateway.recorded import VALUES

LARGEST = Largest(size=10_000_000, text=80_000_000, steps=10_000)
LONG = b" " * (AT_ONCE + 1)
"""Behind a text it makes it long."""


def read(kind: Any, text: bytes) -> tuple[list[bytes], int]:
    """All messages, and how often there was a pause."""
    messages, found, pauses = Messages(kind, text, LARGEST), [], 0
    while not messages.ended:
        message = messages.next()
        if message is not None:
            found.append(message)
        elif not messages.ended:
            pauses += 1
    return found, pauses


def outcome(kind: Any, text: bytes) -> list[bytes] | str:
    try:
        return read(kind, text)[0]
    except JsonError:
        return "malformed"


@pytest.mark.parametrize("name", ["limit", "key", "keys_only", "sort_order", "unknown"])
def test_every_value_is_taken_or_refused_alike(name: str) -> None:
    values = {value for some in VALUES.values() for value in some}
    for value in (
        *values,
        "[[],{}]",
        '{"a":[1,{"b":null}]}',
        "[1,]",
        '{"a"}',
        "{1:2}",
        "[",
        "{",
        "",
    ):
        for text in (f'{{"{name}":{value}}}', f'{{"{name}":{value},"{name}":1}}', f"[{value}]"):
            assert outcome(pb.RangeRequest, text.encode() + LONG) == outcome(
                pb.RangeRequest, text.encode()
            ), text


@pytest.mark.parametrize(
    "op",
    [
        "{}",
        "null",
        "[]",
        "7",
        '{"request_range":{}}',
        '{"request_range":[]}',
        '{"request_range":null}',
    ],
)
def test_every_element_is_taken_or_refused_alike(op: str) -> None:
    for text in (f'{{"success":[{op}]}}', f'{{"success":[{op},{op}]}}', f'{{"success":{op}}}'):
        assert outcome(pb.TxnRequest, text.encode() + LONG) == outcome(pb.TxnRequest, text.encode())


@pytest.mark.parametrize(
    "body",
    [
        b'{"x":[' + b"[]," * 100_000 + b"{}]}",
        b'{"x":{' + b'"a":1,' * 100_000 + b'"b":2}}',
        b'{"compare":[' + b'{"key":"YQ=="},' * 30_000 + b"{}]}",
    ],
)
def test_many_values_are_read_in_pieces(body: bytes) -> None:
    found, pauses = read(pb.TxnRequest, body)
    assert len(found) == 1
    assert pauses > 100


def begin(kind: Any, text: bytes, pieces: int) -> None:
    messages = Messages(kind, text, LARGEST)
    for _ in range(pieces):
        assert messages.next() is None


def test_what_no_method_takes_is_refused_before_it_is_read() -> None:
    many = b"{}," * 1_000_000 + b"{}]}"
    with pytest.raises(errors.TooManyOps):
        begin(pb.TxnRequest, b'{"success":[' + many, LARGEST.steps * MESSAGES_PER_STEP // PIECE + 1)
    with pytest.raises(JsonError, match="more than"):
        begin(pb.TxnRequest, b'{"unknown":[' + many, LARGEST.steps * VALUES_PER_STEP // PIECE)


@pytest.mark.interpreted_only
@pytest.mark.parametrize("how", ["plain", "escaped", "backslashes", "quotes", "pairs", "beyond"])
def test_a_long_text_is_read_in_pieces(how: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Wherever it is cut: within an escape, or between the halves of a character."""
    monkeypatch.setattr(reading, "TEXT", 1000)
    text = {
        "plain": "a" * 30_000,
        "escaped": "\u00e4\n" * 5000,
        "backslashes": "\\" * 9999,
        "quotes": '"' * 9999,
        "pairs": "\U0001f600" * 5000,
        "beyond": "é€" * 9000,
    }[how]
    for start in range(12):
        whole = "x" * start + text
        value = json.dumps(whole, ensure_ascii=how != "beyond")
        for body in (f'{{"name":{value},"password":"p"}}', f'{{"x":[{value}],"name":{value}}}'):
            [message], pauses = read(pb.AuthUserAddRequest, body.encode())
            assert pb.AuthUserAddRequest.FromString(message).name == whole
            assert pauses >= 8


@pytest.mark.parametrize("end", ["", '\\"', '\\ud83d"}', '\\x"}', '\n"}', "\\"])
def test_a_long_text_with_a_bad_end(end: str) -> None:
    with pytest.raises(JsonError):
        read(pb.AuthUserAddRequest, b'{"name":"' + b"a" * 200_000 + end.encode())


def test_depth_is_bounded() -> None:
    for opening in (b"[", b'{"a":'):
        with pytest.raises(JsonError, match="max depth"):
            read(pb.RangeRequest, b'{"a":' + opening * 100_000)
    fits = b"[" * (MAX_DEPTH - 1) + b"]" * (MAX_DEPTH - 1)
    assert read(pb.RangeRequest, b'{"a":' + fits + b"}" + LONG)[0] == [b""]


@pytest.mark.parametrize("rest", [b"", LONG])
def test_transactions_are_nested_as_deeply_as_etcd_takes_them(rest: bytes) -> None:
    text = b'{"success":[' + b'{"request_txn":{"success":[' * 127 + b"]}}" * 127 + b"]}"
    [found] = read(pb.TxnRequest, text + rest)[0][:1]
    assert found.count(b"\x12") >= 127
    deeper = b'{"success":[' + b'{"request_txn":{"success":[' * 300 + b"]}}" * 300 + b"]}"
    with pytest.raises(errors.TooManyOps):
        read(pb.TxnRequest, deeper + rest)
