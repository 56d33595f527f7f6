"""Compare hand-encoded watch responses with the output of the protobuf library."""

from __future__ import annotations

import pytest

from kvorum._common.types import Revision
from kvorum._member.mvcc.watch import response_encoding
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb import mvccpb
from tests.unit.member.mvcc.watch_harness import encode_response_header

VALUE_SIZES = [0, 1, 100, 127, 128, 4093, 4094, 4095, 4096, 4097, 16383, 16384, 70000]


def make_record(size: int, rev: int = 300) -> bytes:
    return mvccpb.KeyValue(
        key=b"k", create_revision=rev, mod_revision=rev, version=1, value=b"v" * size
    ).SerializeToString()


def serialize_response(*events: mvccpb.Event, **fields: object) -> bytes:
    return pb.WatchResponse(events=events, **fields).SerializeToString()


@pytest.mark.parametrize("size", VALUE_SIZES)
def test_put_event_encoding_matches_protobuf(size: int) -> None:
    kv, prev = make_record(size), make_record(size // 2, 5)
    pair, prev_pair = mvccpb.KeyValue.FromString(kv), mvccpb.KeyValue.FromString(prev)
    assert response_encoding.encode_put_event(kv) == serialize_response(mvccpb.Event(kv=pair))
    assert response_encoding.encode_put_event_with_prev(kv, prev) == serialize_response(
        mvccpb.Event(kv=pair, prev_kv=prev_pair)
    )


@pytest.mark.parametrize("rev", [2, 127, 128, 1 << 40])
def test_delete_event_adds_mod_revision_to_tombstone(rev: int) -> None:
    tombstone = mvccpb.KeyValue(key=b"gone")
    event_kv = mvccpb.KeyValue(key=b"gone", mod_revision=rev)
    prev = make_record(7)
    kind = mvccpb.Event.DELETE
    stored = tombstone.SerializeToString()
    assert response_encoding.encode_delete_event(stored, rev, None) == serialize_response(
        mvccpb.Event(type=kind, kv=event_kv)
    )
    prev_pair = mvccpb.KeyValue.FromString(prev)
    expected = serialize_response(mvccpb.Event(type=kind, kv=event_kv, prev_kv=prev_pair))
    assert response_encoding.encode_delete_event(stored, rev, prev) == expected


def test_create_and_cancel_fields_match_protobuf() -> None:
    assert serialize_response(created=True) == response_encoding.CREATED_FIELD
    assert serialize_response(canceled=True) == response_encoding.CANCELED_FIELD
    assert response_encoding.encode_cancel_body() == serialize_response(canceled=True)
    rejected = serialize_response(created=True, canceled=True, cancel_reason="no")
    assert response_encoding.encode_cancel_body(created=True, reason="no") == rejected
    compacted = serialize_response(canceled=True, compact_revision=12)
    assert response_encoding.encode_cancel_body(compact_rev=Revision(12)) == compacted


def parse_responses(fragments: list[bytes]) -> list[pb.WatchResponse]:
    return [pb.WatchResponse.FromString(fragment) for fragment in fragments]


EVENTS = [response_encoding.encode_put_event(make_record(100, rev)) for rev in range(2, 12)]
RESPONSE_PREFIX = encode_response_header(11) + response_encoding.encode_watch_id(4)
UNFRAGMENTED_BYTES = len(RESPONSE_PREFIX) + sum(map(len, EVENTS))


@pytest.mark.parametrize(
    "limit", [1, 150, 240, 260, 400, 900, UNFRAGMENTED_BYTES - 1, UNFRAGMENTED_BYTES]
)
def test_fragments_respect_limit_and_contain_all_events(limit: int) -> None:
    fragments = response_encoding.split_into_fragments(RESPONSE_PREFIX, EVENTS, limit)
    responses = parse_responses(fragments)
    assert len(fragments) > 1
    assert [r.fragment for r in responses] == [True] * (len(fragments) - 1) + [False]
    assert {(r.header.revision, r.watch_id) for r in responses} == {(11, 4)}
    assert [e.kv.mod_revision for r in responses for e in r.events] == list(range(2, 12))
    for fragment, response in zip(fragments, responses, strict=True):
        assert len(fragment) < limit or len(response.events) == 1
        assert response.SerializeToString() == fragment, "fields are out of order"
    for fragment, next_response in zip(fragments, responses[1:], strict=False):
        next_event = next_response.events[0]
        assert len(fragment) + len(serialize_response(next_event)) >= limit, (
            "the next event would have fit"
        )
