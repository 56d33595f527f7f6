"""Encoded messages as JSON in pieces: the same text, and never much work in one step."""

from __future__ import annotations

import json
from typing import Any

import pytest

from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.pb import mvccpb
from kvorum.common.pb.wire import delimited
from kvorum.member.api.gateway import writing
from kvorum.member.api.gateway.jsonpb import to_json
from kvorum.member.api.gateway.websocket import fragments
from kvorum.member.api.gateway.writing import AT_ONCE, pieces
from tests.integration.member.api.gateway.test_jsonpb import KINDS, samples

KVS = [mvccpb.KeyValue(key=b"%d" % n, value=b"v" * (n % 50), version=n) for n in range(5000)]


def nested(response: Any, depth: int) -> Any:
    """The answer to a transaction that has this range in as many others."""
    for _ in range(depth):
        outer = pb.TxnResponse(succeeded=True)
        outer.responses.add().CopyFrom(response)
        response = pb.ResponseOp(response_txn=outer)
    return response.response_txn


LONG = {
    "a range": pb.RangeResponse(kvs=KVS, count=5000),
    "a transaction": nested(pb.ResponseOp(response_range=pb.RangeResponse(kvs=KVS)), 1),
    "nested ones": nested(pb.ResponseOp(response_range=pb.RangeResponse(kvs=KVS)), 30),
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
@pytest.mark.parametrize("kind", sorted(KINDS, key=str), ids=lambda kind: kind.DESCRIPTOR.name)
def test_pieces_are_the_same_json(kind: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """Also of a message that has each field at every place where one can be long."""
    encoded = samples(kind).SerializeToString()
    expected = to_json(kind.FromString(encoded))
    assert "".join(pieces(kind, encoded)) == expected
    for size in (0, 1, 20):
        monkeypatch.setattr(writing, "AT_ONCE", size)
        assert "".join(pieces(kind, encoded)) == expected


@pytest.mark.interpreted_only
@pytest.mark.parametrize("what", LONG)
def test_a_long_message_comes_in_small_pieces(what: str, monkeypatch: pytest.MonkeyPatch) -> None:
    message = LONG[what]
    sizes = []

    def parsed(kind: Any, data: bytes) -> Any:
        sizes.append(len(data))
        return kind.FromString(data)

    monkeypatch.setattr(writing, "parsed", parsed)
    texts = list(pieces(type(message), message.SerializeToString()))
    assert "".join(texts) == to_json(message)
    assert max(map(len, texts)) < 20 * AT_ONCE
    assert max(sizes, default=0) < 2 * AT_ONCE


def test_fields_in_any_order_and_number() -> None:
    """As protobuf allows: the parts of a message are merged, and the last number counts."""
    kv = delimited(2, mvccpb.KeyValue(key=b"k", value=b"v" * 9000).SerializeToString())
    early, late = (pb.ResponseHeader(**{name: 5}) for name in ("cluster_id", "revision"))
    parts = [kv, delimited(1, early.SerializeToString()), b"\x20\x07", kv, b"\x20\x00\x18\x00"]
    encoded = b"".join([*parts, delimited(1, late.SerializeToString()), delimited(99, b"unknown")])
    text = "".join(pieces(pb.RangeResponse, encoded))
    assert json.loads(text) == json.loads(to_json(pb.RangeResponse.FromString(encoded)))


def test_a_message_over_websocket_comes_in_fragments() -> None:
    frames = [frame for frame in fragments(iter(["", "a", "", "b", "c"])) if frame]
    assert frames == [b"\x01\x01a", b"\x00\x01b", b"\x80\x01c"]
    assert [frame for frame in fragments(iter(["a"])) if frame] == [b"\x81\x01a"]
