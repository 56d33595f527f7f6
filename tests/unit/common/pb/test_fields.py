"""Counting the fields of a message without parsing it."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.pb.fields import count_fields, layout_of
from kvorum.common.pb.wire import delimited

TXN = layout_of(pb.TxnRequest.DESCRIPTOR)


def test_nested_fields_count_and_the_content_of_values_does_not() -> None:
    put = pb.RequestOp(request_put={"key": b"k", "value": b"\x0a\x00" * 100, "lease": -1})
    nested = pb.RequestOp(request_txn={"success": [put]})
    message = pb.TxnRequest(success=[nested], failure=[put]).SerializeToString()
    assert count_fields(TXN, message, 100) == 2 + 5 + 5
    assert count_fields(TXN, message, 3) == 4


def test_each_element_of_a_packed_list_counts() -> None:
    request = delimited(1, delimited(5, bytes(1000)))
    assert count_fields(layout_of(pb.WatchRequest.DESCRIPTOR), request, 2000) == 1002


def test_only_types_with_lists_or_messages_need_counting() -> None:
    assert layout_of(pb.PutRequest.DESCRIPTOR).is_flat
    assert not layout_of(pb.MemberAddRequest.DESCRIPTOR).is_flat


@given(st.binary(max_size=200))
def test_any_bytes_can_be_counted(data: bytes) -> None:
    assert count_fields(TXN, data, 1000) <= len(data)
