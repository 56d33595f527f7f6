"""Test Raft log entries that an etcd member can propose but a Kvorum member never would."""

from __future__ import annotations

from pathlib import Path

import pytest

from harness.etcdctl_cluster_runner import ClusterEtcdctlRunner
from harness.grpc_client import PUT, TXN, GrpcClient
from harness.member_process import MemberFactory
from harness.polling import HANG_SECONDS
from harness.process_cluster import assert_same_state
from harness.server_binaries import EtcdBinaries
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb.wire_encoding import encode_delimited

NESTED_GROUPS = b"\x7b" * 200 + b"\x7c" * 200
LONG_TAG = b"\xf8" + b"\x80" * 8 + b"\0\1"


def encode_put(key: bytes, extra: bytes = b"") -> bytes:
    return pb.PutRequest(key=key, value=b"v").SerializeToString() + extra


def encode_txn(op: bytes, depth: int = 0) -> bytes:
    """Encode a transaction with one operation, nested to the given depth."""
    encoded = encode_delimited(2, op)
    for _ in range(depth):
        encoded = encode_delimited(2, encode_delimited(4, encoded))
    return encoded


def encode_invalid_sort_order_txn() -> bytes:
    """Encode a range operation with an invalid sort order, which etcd 3.5 treats as NONE."""
    request = pb.RangeRequest(key=b"\0", range_end=b"\0", sort_order=9)
    return encode_delimited(2, encode_delimited(1, request.SerializeToString()))


ENTRIES = [
    (PUT.path, encode_put(b"groups", NESTED_GROUPS)),
    (PUT.path, encode_put(b"long tag", LONG_TAG)),
    (TXN.path, encode_txn(encode_delimited(2, encode_put(b"both", NESTED_GROUPS + LONG_TAG)), 3)),
    *[
        (TXN.path, encode_txn(encode_delimited(2, encode_put(b"deep %d" % n)), n))
        for n in (30, 49, 50, 120)
    ],
    (
        TXN.path,
        encode_txn(encode_delimited(2, encode_put(b"ordered"))) + encode_invalid_sort_order_txn(),
    ),
    ("/etcdserverpb.Auth/AuthStatus", b""),
    ("/etcdserverpb.Auth/UserList", b""),
    ("/etcdserverpb.Auth/RoleList", b""),
    ("/etcdserverpb.Auth/UserGet", encode_delimited(1, b"nobody")),
    ("/etcdserverpb.Auth/RoleGet", encode_delimited(1, b"nothing")),
    ("/etcdserverpb.Auth/Authenticate", encode_delimited(1, b"nobody")),
]


@pytest.mark.parametrize("leader", ["a", "b"])
def test_kvorum_applies_every_entry_that_etcd_proposes(
    members: MemberFactory, etcd35: EtcdBinaries, kvorum: Path, tmp_path: Path, leader: str
) -> None:
    """Member "a" runs Kvorum. At the end of the test, it applies the same entries from its log."""
    side = ClusterEtcdctlRunner(members, kvorum, etcd35.etcdctl, tmp_path)
    side.start("ab", b=etcd35.etcd)
    kvorum_member = side.members["a"]
    kvorum_member.stop()
    initial_database = kvorum_member.database_path().read_bytes()
    kvorum_member.spawn()
    side.wait_ready()
    side.make_leader(leader)
    with GrpcClient(side.members["b"].endpoint).wait_connected() as client:
        for path, message in ENTRIES:
            reply = client.call_raw(path, message, timeout=HANG_SECONDS)
            assert reply.ok or "Auth/" in path, (path, reply)
    assert_same_state(side.members.values())
    kvorum_member.stop()
    kvorum_member.database_path().write_bytes(initial_database)
    kvorum_member.spawn()
    side.wait_ready()
    assert_same_state(side.members.values())
