"""Tests for counting the fields of a protobuf message without parsing it."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb.field_count import count_fields, get_message_layout
from kvorum._wire.pb.wire_encoding import encode_delimited

TXN_LAYOUT = get_message_layout(pb.TxnRequest.DESCRIPTOR)


def test_nested_fields_are_counted_but_bytes_values_are_opaque() -> None:
    put = pb.RequestOp(request_put={"key": b"k", "value": b"\x0a\x00" * 100, "lease": -1})
    nested = pb.RequestOp(request_txn={"success": [put]})
    message = pb.TxnRequest(success=[nested], failure=[put]).SerializeToString()
    assert count_fields(TXN_LAYOUT, message, 100) == 2 + 5 + 5
    assert count_fields(TXN_LAYOUT, message, 3) == 4


def test_packed_list_counts_every_element() -> None:
    request = encode_delimited(1, encode_delimited(5, bytes(1000)))
    assert count_fields(get_message_layout(pb.WatchRequest.DESCRIPTOR), request, 2000) == 1002


def test_layout_is_flat_without_repeated_or_message_fields() -> None:
    assert get_message_layout(pb.PutRequest.DESCRIPTOR).is_flat
    assert not get_message_layout(pb.MemberAddRequest.DESCRIPTOR).is_flat


@given(st.binary(max_size=200))
def test_count_fields_accepts_arbitrary_bytes(data: bytes) -> None:
    assert count_fields(TXN_LAYOUT, data, 1000) <= len(data)


def test_malformed_message_in_unknown_group_does_not_hide_later_fields() -> None:
    oversized_field = b"\x7a\xff\xff\x7f"
    group = b"\x7b" + encode_delimited(2, oversized_field) + b"\x7c"
    message = group + b"\x12\x00" * 1000
    assert len(pb.TxnRequest.FromString(message).success) == 1000
    assert count_fields(TXN_LAYOUT, message, 100) > 100
