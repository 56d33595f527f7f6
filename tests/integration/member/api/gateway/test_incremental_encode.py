"""Tests that incremental JSON encoding produces the same text as encoding in a single pass, and
that each step does only a small amount of work."""

from __future__ import annotations

import json
from typing import Any

import pytest

from kvorum._member.api.gateway import incremental_encode
from kvorum._member.api.gateway.incremental_encode import BYTES_PER_STEP, iter_json_chunks
from kvorum._member.api.gateway.jsonpb import message_to_json
from kvorum._member.api.gateway.websocket import encode_text_frames
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb import mvccpb
from kvorum._wire.pb.wire_encoding import encode_delimited
from tests.integration.member.api.gateway.test_jsonpb import MESSAGE_TYPES, build_sample_message

KVS = [mvccpb.KeyValue(key=b"%d" % n, value=b"v" * (n % 50), version=n) for n in range(5000)]


def nest_in_txn_responses(response: Any, depth: int) -> Any:
    """Wrap a response in `depth` levels of transaction responses."""
    for _ in range(depth):
        outer = pb.TxnResponse(succeeded=True)
        outer.responses.add().CopyFrom(response)
        response = pb.ResponseOp(response_txn=outer)
    return response.response_txn


LARGE_MESSAGES = {
    "a range": pb.RangeResponse(kvs=KVS, count=5000),
    "a transaction": nest_in_txn_responses(
        pb.ResponseOp(response_range=pb.RangeResponse(kvs=KVS)), 1
    ),
    "nested ones": nest_in_txn_responses(
        pb.ResponseOp(response_range=pb.RangeResponse(kvs=KVS)), 30
    ),
    "a deletion": pb.DeleteRangeResponse(deleted=5000, prev_kvs=KVS),
    "events": pb.WatchResponse(events=[mvccpb.Event(kv=kv) for kv in KVS]),
    "leases": pb.LeaseLeasesResponse(leases=[pb.LeaseStatus(ID=n) for n in range(9000)]),
    "keys of a lease": pb.LeaseTimeToLiveResponse(TTL=5, keys=[kv.key for kv in KVS]),
    "members": pb.MemberListResponse(
        members=[pb.Member(name=f"{n}", clientURLs=["http://a"] * 9) for n in range(900)]
    ),
    "users": pb.AuthUserListResponse(users=[f'"{n}ü' for n in range(9000)]),
    "a snapshot": pb.SnapshotResponse(remaining_bytes=1, blob=bytes(range(256)) * 2000),
    "a long text": pb.AuthenticateResponse(token='ü"\n' * 90_000),
}


@pytest.mark.interpreted_only
@pytest.mark.parametrize(
    "message_type",
    sorted(MESSAGE_TYPES, key=str),
    ids=lambda message_type: message_type.DESCRIPTOR.name,
)
def test_incremental_encoding_matches_one_shot_encoding(
    message_type: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The output stays the same when the step size is lowered so far that every field is encoded
    incrementally."""
    encoded = build_sample_message(message_type).SerializeToString()
    expected = message_to_json(message_type.FromString(encoded))
    assert "".join(iter_json_chunks(message_type, encoded)) == expected
    for size in (0, 1, 20):
        monkeypatch.setattr(incremental_encode, "BYTES_PER_STEP", size)
        assert "".join(iter_json_chunks(message_type, encoded)) == expected


@pytest.mark.interpreted_only
@pytest.mark.parametrize("name", LARGE_MESSAGES)
def test_large_message_is_encoded_in_small_pieces(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    message = LARGE_MESSAGES[name]
    sizes = []

    def parse_and_record_size(message_type: Any, data: bytes) -> Any:
        sizes.append(len(data))
        return message_type.FromString(data)

    monkeypatch.setattr(incremental_encode, "parse_protobuf", parse_and_record_size)
    texts = list(iter_json_chunks(type(message), message.SerializeToString()))
    assert "".join(texts) == message_to_json(message)
    assert max(map(len, texts)) < 20 * BYTES_PER_STEP
    assert max(sizes, default=0) < 2 * BYTES_PER_STEP


def test_reordered_and_duplicate_fields_are_merged() -> None:
    """As protobuf specifies, duplicate submessages are merged and the last scalar value wins."""
    kv = encode_delimited(2, mvccpb.KeyValue(key=b"k", value=b"v" * 9000).SerializeToString())
    early, late = (pb.ResponseHeader(**{name: 5}) for name in ("cluster_id", "revision"))
    parts = [
        kv,
        encode_delimited(1, early.SerializeToString()),
        b"\x20\x07",
        kv,
        b"\x20\x00\x18\x00",
    ]
    encoded = b"".join(
        [*parts, encode_delimited(1, late.SerializeToString()), encode_delimited(99, b"unknown")]
    )
    text = "".join(iter_json_chunks(pb.RangeResponse, encoded))
    assert json.loads(text) == json.loads(message_to_json(pb.RangeResponse.FromString(encoded)))


def test_websocket_message_is_sent_in_fragments() -> None:
    frames = [frame for frame in encode_text_frames(iter(["", "a", "", "b", "c"])) if frame]
    assert frames == [b"\x01\x01a", b"\x00\x01b", b"\x80\x01c"]
    assert [frame for frame in encode_text_frames(iter(["a"])) if frame] == [b"\x81\x01a"]
