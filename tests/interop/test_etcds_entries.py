"""What a member of etcd's puts into the common log, and no client of ours could."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.pb.wire import delimited
from tests.harness.binaries import Binaries
from tests.harness.cluster import assert_same_state
from tests.harness.cluster_ctl import ClusterSide
from tests.harness.member import MemberFactory
from tests.harness.rpc import PUT, TXN, Client

GROUPS = b"\x7b" * 200 + b"\x7c" * 200
LONG_TAG = b"\xf8" + b"\x80" * 8 + b"\0\1"


def put(key: bytes, extra: bytes = b"") -> bytes:
    return pb.PutRequest(key=key, value=b"v").SerializeToString() + extra


def txn(op: bytes, depth: int = 0) -> bytes:
    """A transaction with one operation, in so many others."""
    found = delimited(2, op)
    for _ in range(depth):
        found = delimited(2, delimited(4, found))
    return found


def odd_order() -> bytes:
    """One that etcd 3.5 takes for none."""
    request = pb.RangeRequest(key=b"\0", range_end=b"\0", sort_order=9)  # type: ignore[arg-type]
    return delimited(2, delimited(1, request.SerializeToString()))


ENTRIES = [
    (PUT.path, put(b"groups", GROUPS)),
    (PUT.path, put(b"long tag", LONG_TAG)),
    (TXN.path, txn(delimited(2, put(b"both", GROUPS + LONG_TAG)), 3)),
    *[(TXN.path, txn(delimited(2, put(b"deep %d" % n)), n)) for n in (30, 49, 50, 120)],
    (TXN.path, txn(delimited(2, put(b"ordered"))) + odd_order()),
    ("/etcdserverpb.Auth/AuthStatus", b""),
    ("/etcdserverpb.Auth/UserList", b""),
    ("/etcdserverpb.Auth/RoleList", b""),
    ("/etcdserverpb.Auth/UserGet", delimited(1, b"nobody")),
    ("/etcdserverpb.Auth/RoleGet", delimited(1, b"nothing")),
    ("/etcdserverpb.Auth/Authenticate", delimited(1, b"nobody")),
]


@pytest.mark.parametrize("leader", ["a", "b"])
def test_our_members_apply_all_that_etcds_log(
    members: MemberFactory, reference: Binaries, kvorum: Path, tmp_path: Path, leader: str
) -> None:
    """Ours is a; at last it makes its database again from the log alone."""
    side = ClusterSide(members, kvorum, reference.etcdctl, tmp_path)
    side.start("ab", b=reference.etcd)
    side.lead(leader)
    with Client(side.members["b"].endpoint).wait_connected() as client:
        for path, message in ENTRIES:
            reply = client.raw(path, message, timeout=20)
            assert reply.ok or "Auth/" in path, (path, reply)
    assert_same_state(side.members.values())
    ours = side.members["a"]
    ours.stop()
    ours.database().unlink()
    ours.spawn()
    side.wait_ready()
    assert_same_state(side.members.values())
