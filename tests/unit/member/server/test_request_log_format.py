"""Tests that slow requests are logged in etcd's format, and that data beyond the length limit is
never formatted."""

from __future__ import annotations

from typing import Any

import pytest

from kvorum._common.request_error_log import MAX_LOGGED_CHARS, format_truncated_error
from kvorum._member.server.observability import request_log_format
from kvorum._member.server.observability.request_log_format import MAX_REQUEST_CHARS, format_request
from kvorum._wire.pb import etcdserverpb as pb

PUT_OP = pb.RequestOp(request_put=pb.PutRequest(key=b"a\xff", value=b"secret"))
RANGE_OP = pb.RequestOp(request_range=pb.RangeRequest(key=b'"', limit=3))
LONG_KEY = b"\1" * 1_000_000


def _make_nested_txn(depth: int) -> pb.TxnRequest:
    request = pb.TxnRequest()
    for _ in range(depth):
        request = pb.TxnRequest(success=[pb.RequestOp(request_txn=request)])
    return request


def test_txn_is_formatted_like_etcd() -> None:
    compare = pb.Compare(key=b"k", target=pb.Compare.MOD, result=pb.Compare.GREATER)
    inner = pb.RequestOp(request_txn=pb.TxnRequest(failure=[RANGE_OP]))
    request = pb.TxnRequest(compare=[compare], success=[PUT_OP, RANGE_OP], failure=[inner])
    assert format_request(request) == (
        'compare:<result:GREATER target:MOD key:"k">'
        r' success:<request_put:<key:"a\377" value_size:6> request_range:{key:"\"" limit:3}>'
        r' failure:<request_txn:<compare:<> success:<> failure:<request_range:{key:"\"" limit:3}>>>'
    )


@pytest.mark.parametrize(
    "request_",
    [
        pb.PutRequest(key=LONG_KEY),
        pb.RangeRequest(key=b"a", range_end=LONG_KEY),
        pb.TxnRequest(success=[PUT_OP] * 10_000),
        pb.TxnRequest(compare=[pb.Compare(key=LONG_KEY)] * 5),
        _make_nested_txn(30),
    ],
    ids=["key", "range", "operations", "compares", "nested"],
)
def test_formatting_stops_at_length_limit(request_: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    formatted = 0
    escape = request_log_format._escape_bytes

    def count_and_escape(data: bytes) -> str:
        nonlocal formatted
        formatted += len(data)
        return escape(data)

    monkeypatch.setattr(request_log_format, "_escape_bytes", count_and_escape)
    assert len(format_request(request_)) <= MAX_REQUEST_CHARS
    assert formatted <= 2 * MAX_REQUEST_CHARS


def test_empty_compares_end_the_line_early() -> None:
    empty = pb.TxnRequest(compare=[pb.Compare()] * 15_000)
    assert len(format_request(empty)) < MAX_REQUEST_CHARS / 4
    ordinary = pb.TxnRequest(compare=[pb.Compare(key=b"key", version=1)] * 15_000)
    assert len(format_request(ordinary)) == MAX_REQUEST_CHARS


class _UnprintableBytes(bytes):
    """Bytes that fail the test if they are formatted without being truncated first."""

    def __repr__(self) -> str:
        raise AssertionError("formatted in full")


@pytest.mark.parametrize(
    "error",
    [KeyError(_UnprintableBytes(LONG_KEY)), ValueError("no such key", _UnprintableBytes(LONG_KEY))],
)
def test_long_key_in_error_is_truncated_before_formatting(error: BaseException) -> None:
    assert len(format_truncated_error(error)) <= MAX_LOGGED_CHARS


def test_short_error_is_not_truncated() -> None:
    error = FileNotFoundError(2, "No such file")
    assert format_truncated_error(error) == repr(error)
