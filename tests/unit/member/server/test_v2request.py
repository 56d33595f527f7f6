"""Tests for the v2 requests found in logs written by etcd 3.5."""

from __future__ import annotations

import json

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from harness.fake_backend import InMemoryBackend
from kvorum._common.types import MemberID
from kvorum._member.membership import ClusterMember, RaftCluster
from kvorum._member.server.apply.v2request import apply_v2_request, is_v2_request
from kvorum._member.server.consensus.request_codec import REQUEST_TAGS, encode_request
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb.varint import encode_varint
from kvorum._wire.pb.wire_encoding import encode_delimited, encode_int64_field
from tests.unit.member.server.applier_harness import encode_v2_request


@pytest.fixture
def cluster() -> RaftCluster:
    cluster = RaftCluster(7, MemberID(0xAB), InMemoryBackend())
    cluster.add(ClusterMember(MemberID(0xAB), ("http://127.0.0.1:1",)))
    return cluster


def test_v2_request_sets_cluster_version(cluster: RaftCluster) -> None:
    data = encode_v2_request("/0/version", "3.5.0")
    assert is_v2_request(data)
    apply_v2_request(data, cluster)
    assert cluster.version == "3.5.0"


def test_v2_request_sets_member_attributes(cluster: RaftCluster) -> None:
    value = json.dumps({"name": "é1", "clientURLs": ["http://a:1", "http://b:2"]})
    apply_v2_request(encode_v2_request("/0/members/ab/attributes", value), cluster)
    member = cluster.members[MemberID(0xAB)]
    assert (member.name, member.client_urls) == ("é1", ("http://a:1", "http://b:2"))
    assert member.peer_urls == ("http://127.0.0.1:1",)


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (b"\x08\x01\x12\x05PUT", "ends within field 2"),
        (b"\x08\x01\x12", "broken varint"),
        (b"\x08\x01\x12" + b"\xff" * 11, "broken varint"),
        (b"\x08\x01\x12\x00\x1d\x00\x00\x00\x00", "wire type 5"),
        (b"\x08", "broken varint"),
    ],
)
def test_corrupt_v2_request_is_rejected(cluster: RaftCluster, data: bytes, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        apply_v2_request(data, cluster)


@given(st.sampled_from(sorted(REQUEST_TAGS)), st.integers(1, 2**64 - 1))
def test_v3_request_is_never_detected_as_v2(kind: str, request_id: int) -> None:
    assert not is_v2_request(encode_request(kind, b"\x12\x00", encode_varint(request_id)))
    old = pb.InternalRaftRequest(ID=request_id, **{kind: {}})
    assert not is_v2_request(old.SerializeToString())


@given(st.integers(0, 2**64 - 1))
@example(0)
def test_v2_request_is_detected_for_any_id(request_id: int) -> None:
    assert is_v2_request(encode_v2_request("/0/version", "x", request_id=request_id))


def test_request_without_method_is_not_v2() -> None:
    assert not is_v2_request(b"\x08\x01")
    assert not is_v2_request(b"")
    assert not is_v2_request(encode_int64_field(1, 5) + encode_delimited(3, b"x"))
