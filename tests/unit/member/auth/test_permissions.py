"""What requests touch, and who may make them."""

from __future__ import annotations

from typing import Any

import pytest

from kvorum.common import errors
from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.types import NAMELESS, UNRECOGNIZED, LeaseID, Principal
from kvorum.member.auth import AuthStore
from kvorum.member.lease.lessor import Lessor
from kvorum.member.server.consensus.request import TAGS
from kvorum.member.server.kv.operations import take_apart
from kvorum.member.server.kv.permissions import Permissions
from kvorum.member.server.kv.touches import KINDS_ON_KEYS, touches
from tests.unit.member.auth.auth_kit import (
    BOTH,
    READ,
    WRITE,
    add_role,
    add_user,
    enabled_store,
    permission_of,
)

MINE, OTHERS = LeaseID(7), LeaseID(8)
ON_KEYS = {
    "RangeRequest": "range",
    "PutRequest": "put",
    "DeleteRangeRequest": "delete_range",
    "TxnRequest": "txn",
}


def put(key: bytes, **fields: Any) -> pb.RequestOp:
    return pb.RequestOp(request_put=pb.PutRequest(key=key, **fields))


def txn(*failure: pb.RequestOp, **fields: Any) -> pb.RequestOp:
    return pb.RequestOp(request_txn=pb.TxnRequest(failure=failure, **fields))


NESTED = txn(
    txn(put(b"deep", prev_kv=True), compare=[pb.Compare(key=b"c", range_end=b"d")]),
    success=[pb.RequestOp(request_range=pb.RangeRequest(key=b"r")), pb.RequestOp()],
).request_txn


@pytest.mark.parametrize(
    ("request_", "found"),
    [
        (pb.RangeRequest(key=b"a", range_end=b"\0"), [(False, b"a", b"\0", 0)]),
        (pb.PutRequest(key=b"a"), [(True, b"a", b"", 0)]),
        (
            pb.PutRequest(key=b"a", lease=7, prev_kv=True),
            [(True, b"a", b"", 0), (True, b"", b"", 7), (False, b"a", b"", 0)],
        ),
        (pb.DeleteRangeRequest(key=b"a", range_end=b"b"), [(True, b"a", b"b", 0)]),
        (
            pb.DeleteRangeRequest(key=b"a", range_end=b"b", prev_kv=True),
            [(True, b"a", b"b", 0), (False, b"a", b"b", 0)],
        ),
        (
            NESTED,
            [
                (False, b"r", b"", 0),
                (False, b"c", b"d", 0),
                (True, b"deep", b"", 0),
                (False, b"deep", b"", 0),
            ],
        ),
    ],
)
def test_what_a_request_touches(request_: Any, found: list[Any]) -> None:
    kind = ON_KEYS[type(request_).__name__]
    made = take_apart(request_) if kind == "txn" else request_
    assert list(touches(kind, made)) == found


def test_no_kind_of_the_log_that_has_keys_is_forgotten() -> None:
    kinds = pb.InternalRaftRequest.DESCRIPTOR.fields_by_name
    found = {name for name in TAGS if kinds[name].message_type.name in ON_KEYS}
    assert found == KINDS_ON_KEYS


class Bench:
    """Users, and the leases whose keys count. Ann may read a to m and write b to m."""

    def __init__(self) -> None:
        self.auth: AuthStore = enabled_store()
        add_role(self.auth, "r", (READ, b"a", b"b"), (BOTH, b"b", b"m"), (WRITE, b"x", b""))
        add_user(self.auth, "ann", "r")
        add_user(self.auth, "bob")
        self.lessor = Lessor(lambda key, value: None, lambda key: None)
        for lease in (MINE, OTHERS):
            self.lessor.grant(lease, 100)
        self.lessor.attach(MINE, b"b")
        self.lessor.attach(OTHERS, b"z")
        self.permissions = Permissions(self.auth, self.lessor)

    def who(self, name: str) -> Principal:
        return Principal(name, self.auth.revision)

    def may(self, kind: str, request: Any, name: str = "ann") -> bool:
        try:
            self.permissions.check(kind, request, self.who(name))
        except errors.PermissionDenied:
            return False
        return True


@pytest.fixture
def bench() -> Bench:
    return Bench()


def test_keys(bench: Bench) -> None:
    assert bench.may("range", pb.RangeRequest(key=b"a", range_end=b"m"))
    assert not bench.may("range", pb.RangeRequest(key=b"a", range_end=b"m\0"))
    assert not bench.may("put", pb.PutRequest(key=b"a"))
    assert bench.may("put", pb.PutRequest(key=b"b", prev_kv=True))
    assert bench.may("put", pb.PutRequest(key=b"x"))
    assert not bench.may("put", pb.PutRequest(key=b"x", prev_kv=True))
    assert not bench.may("delete_range", pb.DeleteRangeRequest(key=b"l", range_end=b"n"))
    assert not bench.may("txn", take_apart(NESTED))
    for name, allowed in (("root", True), ("bob", False)):
        assert bench.may("txn", take_apart(NESTED), name) is allowed
        assert bench.may("put", pb.PutRequest(key=b"b"), name) is allowed


@pytest.mark.parametrize("kind", ["range", "put", "delete_range"])
def test_who_is_not_known_is_told_so(bench: Bench, kind: str) -> None:
    request = pb.PutRequest(key=b"b")
    if kind != "put":
        request = pb.RangeRequest(key=b"b") if kind == "range" else pb.DeleteRangeRequest(key=b"b")
    for principal, error in (
        (NAMELESS, errors.UserEmpty),
        (UNRECOGNIZED, errors.InvalidAuthToken),
        (Principal("ann", bench.auth.revision - 1), errors.AuthOldRevision),
        (Principal("eve", bench.auth.revision), errors.PermissionDenied),
    ):
        with pytest.raises(error):
            bench.permissions.check(kind, request, principal)
    bench.auth.disable()
    bench.permissions.check(kind, request, NAMELESS)


def test_users_and_roles(bench: Bench) -> None:
    """Everybody may look at himself and at his roles, and root at all."""
    assert bench.may("auth_user_get", pb.AuthUserGetRequest(name="ann"))
    assert not bench.may("auth_user_get", pb.AuthUserGetRequest(name="bob"))
    assert bench.may("auth_role_get", pb.AuthRoleGetRequest(role="r"))
    assert not bench.may("auth_role_get", pb.AuthRoleGetRequest(role="r"), "bob")
    others = {"auth_status", "auth_user_get", "auth_role_get"}
    kinds = {
        kind
        for kind in pb.InternalRaftRequest.DESCRIPTOR.fields_by_name
        if kind.startswith("auth_")
    }
    assert len(kinds - others) == 13
    for kind in sorted(kinds - others):
        assert bench.may(kind, None, "root"), kind
        assert not bench.may(kind, None), kind


def test_a_lease_belongs_to_who_may_write_all_its_keys(bench: Bench) -> None:
    mine, others = (pb.LeaseRevokeRequest(ID=lease) for lease in (MINE, OTHERS))
    assert bench.may("lease_revoke", mine)
    assert not bench.may("lease_revoke", others)
    assert bench.may("lease_revoke", pb.LeaseRevokeRequest(ID=99))  # there is none
    assert bench.may("put", pb.PutRequest(key=b"c", lease=MINE))
    assert not bench.may("put", pb.PutRequest(key=b"c", lease=OTHERS))


@pytest.mark.interpreted_only
def test_who_may_write_a_lease_s_keys_is_remembered_as_long_as_it_is_true(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked: list[LeaseID] = []
    keys_of = bench.permissions.keys_of
    monkeypatch.setattr(bench.permissions, "keys_of", lambda id: asked.append(id) or keys_of(id))
    attach = pb.PutRequest(key=b"c", lease=MINE)
    assert bench.may("put", attach)
    assert bench.may("put", attach)
    assert asked == [MINE]
    # Root attaches a key that ann may not write.
    assert bench.may("put", pb.PutRequest(key=b"z", lease=MINE), "root")
    bench.lessor.attach(MINE, b"z")
    assert not bench.may("put", attach)
    bench.lessor.detach(b"z")
    assert bench.may("put", attach)
    # Her role changes.
    bench.auth.revoke_permission("r", b"b", b"m")
    bench.auth.grant_permission("r", permission_of(BOTH, b"c"))
    assert not bench.may("put", attach)


def test_keys_that_were_attached_without_a_question(bench: Bench) -> None:
    attach = pb.PutRequest(key=b"c", lease=MINE)
    assert bench.may("put", attach)
    bench.lessor.attach(MINE, b"z")  # while users were not checked, say
    bench.permissions.forget()
    assert not bench.may("put", attach)
