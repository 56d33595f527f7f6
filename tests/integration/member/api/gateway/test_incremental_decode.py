"""Large JSON requests are decoded incrementally, with the same results as small ones."""

from __future__ import annotations

import json
from typing import Any

import pytest

from harness.gateway_requests import VALUES_BY_TYPE
from kvorum._common import errors
from kvorum._member.api.gateway import incremental_decode
from kvorum._member.api.gateway.incremental_decode import (
    MAX_DEPTH,
    MAX_MESSAGES_PER_OP,
    MAX_SHORT_TEXT_CHARS,
    MAX_VALUES_PER_OP,
    VALUES_PER_STEP,
    JsonMessageDecoder,
    RequestLimits,
)
from kvorum._member.api.gateway.jsonpb import JsonError
from kvorum._wire.pb import etcdserverpb as pb

LIMITS = RequestLimits(message_bytes=10_000_000, json_bytes=80_000_000, txn_ops=10_000)
PADDING = b" " * (MAX_SHORT_TEXT_CHARS + 1)
"""Appended to a request to force incremental decoding."""


def decode_all(message_type: Any, text: bytes) -> tuple[list[bytes], int]:
    """Return all decoded messages, and how many times the decoder paused."""
    messages, decoded, pauses = JsonMessageDecoder(message_type, text, LIMITS), [], 0
    while not messages.ended:
        message = messages.decode_next()
        if message is not None:
            decoded.append(message)
        elif not messages.ended:
            pauses += 1
    return decoded, pauses


def try_decode(message_type: Any, text: bytes) -> list[bytes] | str:
    try:
        return decode_all(message_type, text)[0]
    except JsonError:
        return "malformed"


@pytest.mark.parametrize("name", ["limit", "key", "keys_only", "sort_order", "unknown"])
def test_incremental_and_one_shot_decoding_agree_on_values(name: str) -> None:
    values = {value for group in VALUES_BY_TYPE.values() for value in group}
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
            assert try_decode(pb.RangeRequest, text.encode() + PADDING) == try_decode(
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
def test_incremental_and_one_shot_decoding_agree_on_list_elements(op: str) -> None:
    for text in (f'{{"success":[{op}]}}', f'{{"success":[{op},{op}]}}', f'{{"success":{op}}}'):
        assert try_decode(pb.TxnRequest, text.encode() + PADDING) == try_decode(
            pb.TxnRequest, text.encode()
        )


@pytest.mark.parametrize(
    "body",
    [
        b'{"x":[' + b"[]," * 100_000 + b"{}]}",
        b'{"x":{' + b'"a":1,' * 100_000 + b'"b":2}}',
        b'{"compare":[' + b'{"key":"YQ=="},' * 30_000 + b"{}]}",
    ],
)
def test_many_values_are_decoded_incrementally(body: bytes) -> None:
    decoded, pauses = decode_all(pb.TxnRequest, body)
    assert len(decoded) == 1
    assert pauses > 100


def decode_first_steps(message_type: Any, text: bytes, steps: int) -> None:
    messages = JsonMessageDecoder(message_type, text, LIMITS)
    for _ in range(steps):
        assert messages.decode_next() is None


def test_request_with_too_many_elements_is_rejected_early() -> None:
    many = b"{}," * 1_000_000 + b"{}]}"
    with pytest.raises(errors.TooManyOps):
        decode_first_steps(
            pb.TxnRequest,
            b'{"success":[' + many,
            LIMITS.txn_ops * MAX_MESSAGES_PER_OP // VALUES_PER_STEP + 1,
        )
    with pytest.raises(JsonError, match="more than"):
        decode_first_steps(
            pb.TxnRequest,
            b'{"unknown":[' + many,
            LIMITS.txn_ops * MAX_VALUES_PER_OP // VALUES_PER_STEP,
        )


@pytest.mark.interpreted_only
@pytest.mark.parametrize(
    "variant", ["plain", "escaped", "backslashes", "quotes", "pairs", "beyond"]
)
def test_long_string_is_decoded_incrementally(
    variant: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The string may be split anywhere, even inside an escape sequence or a surrogate pair."""
    monkeypatch.setattr(incremental_decode, "STRING_CHUNK_CHARS", 1000)
    text = {
        "plain": "a" * 30_000,
        "escaped": "\u00e4\n" * 5000,
        "backslashes": "\\" * 9999,
        "quotes": '"' * 9999,
        "pairs": "\U0001f600" * 5000,
        "beyond": "é€" * 9000,
    }[variant]
    for start in range(12):
        expected = "x" * start + text
        value = json.dumps(expected, ensure_ascii=variant != "beyond")
        for body in (f'{{"name":{value},"password":"p"}}', f'{{"x":[{value}],"name":{value}}}'):
            [message], pauses = decode_all(pb.AuthUserAddRequest, body.encode())
            assert pb.AuthUserAddRequest.FromString(message).name == expected
            assert pauses >= 8


@pytest.mark.parametrize("end", ["", '\\"', '\\ud83d"}', '\\x"}', '\n"}', "\\"])
def test_long_string_with_invalid_ending_is_rejected(end: str) -> None:
    with pytest.raises(JsonError):
        decode_all(pb.AuthUserAddRequest, b'{"name":"' + b"a" * 200_000 + end.encode())


def test_depth_is_bounded() -> None:
    for opening in (b"[", b'{"a":'):
        with pytest.raises(JsonError, match="max depth"):
            decode_all(pb.RangeRequest, b'{"a":' + opening * 100_000)
    fits = b"[" * (MAX_DEPTH - 1) + b"]" * (MAX_DEPTH - 1)
    assert decode_all(pb.RangeRequest, b'{"a":' + fits + b"}" + PADDING)[0] == [b""]


@pytest.mark.parametrize("padding", [b"", PADDING])
def test_transactions_can_nest_as_deeply_as_in_etcd(padding: bytes) -> None:
    text = b'{"success":[' + b'{"request_txn":{"success":[' * 127 + b"]}}" * 127 + b"]}"
    [decoded] = decode_all(pb.TxnRequest, text + padding)[0][:1]
    assert decoded.count(b"\x12") >= 127
    deeper = b'{"success":[' + b'{"request_txn":{"success":[' * 300 + b"]}}" * 300 + b"]}"
    with pytest.raises(errors.TooManyOps):
        decode_all(pb.TxnRequest, deeper + padding)
