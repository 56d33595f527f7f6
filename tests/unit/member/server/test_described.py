"""The text of a slow request in the log: as etcd writes it, and only as much as is shown."""

from __future__ import annotations

from typing import Any

import pytest

from kvorum.common.failures import MAX_SHOWN, brief
from kvorum.common.pb import etcdserverpb as pb
from kvorum.member.server.upkeep import described
from kvorum.member.server.upkeep.described import MAX_TEXT, text_of

PUT = pb.RequestOp(request_put=pb.PutRequest(key=b"a\xff", value=b"secret"))
GET = pb.RequestOp(request_range=pb.RangeRequest(key=b'"', limit=3))
LONG = b"\1" * 1_000_000


def _nested(depth: int) -> pb.TxnRequest:
    request = pb.TxnRequest()
    for _ in range(depth):
        request = pb.TxnRequest(success=[pb.RequestOp(request_txn=request)])
    return request


def test_a_transaction_as_etcd_writes_it() -> None:
    compare = pb.Compare(key=b"k", target=pb.Compare.MOD, result=pb.Compare.GREATER)
    inner = pb.RequestOp(request_txn=pb.TxnRequest(failure=[GET]))
    request = pb.TxnRequest(compare=[compare], success=[PUT, GET], failure=[inner])
    assert text_of(request) == (
        'compare:<result:GREATER target:MOD key:"k">'
        r' success:<request_put:<key:"a\377" value_size:6> request_range:{key:"\"" limit:3}>'
        r' failure:<request_txn:<compare:<> success:<> failure:<request_range:{key:"\"" limit:3}>>>'
    )


@pytest.mark.parametrize(
    "request_",
    [
        pb.PutRequest(key=LONG),
        pb.RangeRequest(key=b"a", range_end=LONG),
        pb.TxnRequest(success=[PUT] * 10_000),
        pb.TxnRequest(compare=[pb.Compare(key=LONG)] * 5),
        _nested(30),
    ],
    ids=["key", "range", "operations", "compares", "nested"],
)
def test_no_more_is_formatted_than_is_shown(request_: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    formatted = 0
    escape = described._escaped

    def count(data: bytes) -> str:
        nonlocal formatted
        formatted += len(data)
        return escape(data)

    monkeypatch.setattr(described, "_escaped", count)
    assert len(text_of(request_)) <= MAX_TEXT
    assert formatted <= 2 * MAX_TEXT


class _Counted(bytes):
    """Notices that somebody formats all of it."""

    def __repr__(self) -> str:
        raise AssertionError("formatted in full")


@pytest.mark.parametrize(
    "error", [KeyError(_Counted(LONG)), ValueError("no such key", _Counted(LONG))]
)
def test_an_error_about_a_long_key_is_cut_first(error: BaseException) -> None:
    assert len(brief(error)) <= MAX_SHOWN


def test_a_short_error_is_told_as_it_is() -> None:
    error = FileNotFoundError(2, "No such file")
    assert brief(error) == repr(error)
