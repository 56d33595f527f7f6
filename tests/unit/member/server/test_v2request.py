"""The v2 requests in a log that etcd 3.5 wrote."""

from __future__ import annotations

import json

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.pb.wire import delimited, int64_field, varint
from kvorum.common.types import MemberID
from kvorum.member.membership import ClusterMember, RaftCluster
from kvorum.member.server.apply.v2request import apply_v2_request, is_v2_request
from kvorum.member.server.consensus.request import TAGS, encode_request
from tests.harness.buckets import DictBuckets
from tests.unit.member.server.applier_kit import v2


@pytest.fixture
def cluster() -> RaftCluster:
    cluster = RaftCluster(7, MemberID(0xAB), DictBuckets())
    cluster.add(ClusterMember(MemberID(0xAB), ("http://127.0.0.1:1",)))
    return cluster


def test_the_cluster_version(cluster: RaftCluster) -> None:
    data = v2("/0/version", "3.5.0")
    assert is_v2_request(data)
    apply_v2_request(data, cluster)
    assert cluster.version == "3.5.0"


def test_attributes_of_a_member(cluster: RaftCluster) -> None:
    value = json.dumps({"name": "é1", "clientURLs": ["http://a:1", "http://b:2"]})
    apply_v2_request(v2("/0/members/ab/attributes", value), cluster)
    member = cluster.members[MemberID(0xAB)]
    assert (member.name, member.client_urls) == ("é1", ("http://a:1", "http://b:2"))
    assert member.peer_urls == ("http://127.0.0.1:1",)


@pytest.mark.parametrize(
    ("data", "why"),
    [
        (b"\x08\x01\x12\x05PUT", "ends within field 2"),
        (b"\x08\x01\x12", "broken varint"),
        (b"\x08\x01\x12" + b"\xff" * 11, "broken varint"),
        (b"\x08\x01\x12\x00\x1d\x00\x00\x00\x00", "wire type 5"),
        (b"\x08", "broken varint"),
    ],
)
def test_damage(cluster: RaftCluster, data: bytes, why: str) -> None:
    with pytest.raises(ValueError, match=why):
        apply_v2_request(data, cluster)


@given(st.sampled_from(sorted(TAGS)), st.integers(1, 2**64 - 1))
def test_no_request_of_v3_is_taken_for_one(kind: str, request_id: int) -> None:
    assert not is_v2_request(encode_request(kind, b"\x12\x00", varint(request_id)))
    old = pb.InternalRaftRequest(ID=request_id, **{kind: {}})
    assert not is_v2_request(old.SerializeToString())


@given(st.integers(0, 2**64 - 1))
@example(0)
def test_every_request_of_v2_is(request_id: int) -> None:
    assert is_v2_request(v2("/0/version", "x", request_id=request_id))


def test_an_id_alone_is_none() -> None:
    assert not is_v2_request(b"\x08\x01")
    assert not is_v2_request(b"")
    assert not is_v2_request(int64_field(1, 5) + delimited(3, b"x"))
