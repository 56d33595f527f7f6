"""Test which keys each request accesses, and which users are allowed to send it."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from kvorum._common import errors
from kvorum._common.types import (
    INVALID_TOKEN_PRINCIPAL,
    UNAUTHENTICATED_PRINCIPAL,
    LeaseID,
    Principal,
)
from kvorum._member.auth import AuthStore
from kvorum._member.backend import Backend
from kvorum._member.mvcc.revision import encode_rev_key
from kvorum._member.mvcc.store_reader import StoreReader
from kvorum._member.server.consensus.request_codec import REQUEST_TAGS
from kvorum._member.server.kv.key_access import KV_REQUEST_KINDS, get_key_accesses
from kvorum._member.server.kv.permissions import PermissionChecker
from kvorum._member.server.kv.request_parser import from_message
from kvorum._wire.pb import etcdserverpb as pb
from tests.unit.member.auth.auth_store_helpers import (
    READ,
    READWRITE,
    WRITE,
    add_role,
    add_user,
    make_enabled_store,
    make_permission,
)

OWN_LEASE, OTHER_LEASE = LeaseID(7), LeaseID(8)
KEY_REQUEST_KINDS = {
    "RangeRequest": "range",
    "PutRequest": "put",
    "DeleteRangeRequest": "delete_range",
    "TxnRequest": "txn",
}


def make_put_op(key: bytes, **fields: Any) -> pb.RequestOp:
    return pb.RequestOp(request_put=pb.PutRequest(key=key, **fields))


def make_txn_op(*failure: pb.RequestOp, **fields: Any) -> pb.RequestOp:
    return pb.RequestOp(request_txn=pb.TxnRequest(failure=failure, **fields))


NESTED_TXN = make_txn_op(
    make_txn_op(make_put_op(b"deep", prev_kv=True), compare=[pb.Compare(key=b"c", range_end=b"d")]),
    success=[pb.RequestOp(request_range=pb.RangeRequest(key=b"r")), pb.RequestOp()],
).request_txn


@pytest.mark.parametrize(
    ("request_", "expected"),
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
            NESTED_TXN,
            [
                (False, b"r", b"", 0),
                (False, b"c", b"d", 0),
                (True, b"deep", b"", 0),
                (False, b"deep", b"", 0),
            ],
        ),
    ],
)
def test_request_reports_accessed_key_ranges(request_: Any, expected: list[Any]) -> None:
    kind = KEY_REQUEST_KINDS[type(request_).__name__]
    parsed = request_ if kind == "range" else from_message(request_)
    assert get_key_accesses(parsed) == expected


def test_key_access_covers_all_kv_request_kinds() -> None:
    kinds = pb.InternalRaftRequest.DESCRIPTOR.fields_by_name
    kv_kinds = {name for name in REQUEST_TAGS if kinds[name].message_type.name in KEY_REQUEST_KINDS}
    assert kv_kinds == KV_REQUEST_KINDS


class PermissionHarness:
    """A permission checker with two users and two leases. The user "ann" can read the range [a, m),
    and can write to the range [b, m) and to the key "x"."""

    def __init__(self, store: StoreReader) -> None:
        self.auth: AuthStore = make_enabled_store()
        add_role(self.auth, "r", (READ, b"a", b"b"), (READWRITE, b"b", b"m"), (WRITE, b"x", b""))
        add_user(self.auth, "ann", "r")
        add_user(self.auth, "bob")
        self.index, self._main = store.index, 1
        self.put(b"b", OWN_LEASE)
        self.put(b"z", OTHER_LEASE)
        self.permissions = PermissionChecker(
            self.auth, store, (OWN_LEASE, OTHER_LEASE).__contains__
        )

    def put(self, key: bytes, lease: int) -> None:
        self._main += 1
        self.index.put(key, encode_rev_key(self._main), self._main, lease)

    def get_principal(self, name: str) -> Principal:
        return Principal(name, self.auth.revision)

    def is_allowed(self, kind: str, request: Any, name: str = "ann") -> bool:
        if isinstance(request, (pb.PutRequest, pb.DeleteRangeRequest)):
            request = from_message(request)
        try:
            self.permissions.check(kind, request, self.get_principal(name))
        except errors.PermissionDenied:
            return False
        return True


@pytest.fixture
def harness(tmp_path: Path) -> Iterator[PermissionHarness]:
    with closing(Backend(tmp_path / "kvorum.mdb")) as backend:
        yield PermissionHarness(StoreReader(backend))


def test_kv_requests_require_key_permissions(harness: PermissionHarness) -> None:
    assert harness.is_allowed("range", pb.RangeRequest(key=b"a", range_end=b"m"))
    assert not harness.is_allowed("range", pb.RangeRequest(key=b"a", range_end=b"m\0"))
    assert not harness.is_allowed("put", pb.PutRequest(key=b"a"))
    assert harness.is_allowed("put", pb.PutRequest(key=b"b", prev_kv=True))
    assert harness.is_allowed("put", pb.PutRequest(key=b"x"))
    assert not harness.is_allowed("put", pb.PutRequest(key=b"x", prev_kv=True))
    assert not harness.is_allowed("delete_range", pb.DeleteRangeRequest(key=b"l", range_end=b"n"))
    assert not harness.is_allowed("txn", from_message(NESTED_TXN))
    for name, allowed in (("root", True), ("bob", False)):
        assert harness.is_allowed("txn", from_message(NESTED_TXN), name) is allowed
        assert harness.is_allowed("put", pb.PutRequest(key=b"b"), name) is allowed


@pytest.mark.parametrize("kind", ["range", "put", "delete_range"])
def test_invalid_principal_gets_specific_error(harness: PermissionHarness, kind: str) -> None:
    request = pb.PutRequest(key=b"b")
    if kind != "put":
        request = pb.RangeRequest(key=b"b") if kind == "range" else pb.DeleteRangeRequest(key=b"b")
    if kind != "range":
        request = from_message(request)
    for principal, error in (
        (UNAUTHENTICATED_PRINCIPAL, errors.UserEmpty),
        (INVALID_TOKEN_PRINCIPAL, errors.InvalidAuthToken),
        (Principal("ann", harness.auth.revision - 1), errors.AuthOldRevision),
        (Principal("eve", harness.auth.revision), errors.PermissionDenied),
    ):
        with pytest.raises(error):
            harness.permissions.check(kind, request, principal)
    harness.auth.disable()
    harness.permissions.check(kind, request, UNAUTHENTICATED_PRINCIPAL)


def test_auth_management_requires_root_except_for_own_account(harness: PermissionHarness) -> None:
    """Users can read their own account and roles. All other auth management requires root."""
    assert harness.is_allowed("auth_user_get", pb.AuthUserGetRequest(name="ann"))
    assert not harness.is_allowed("auth_user_get", pb.AuthUserGetRequest(name="bob"))
    assert harness.is_allowed("auth_role_get", pb.AuthRoleGetRequest(role="r"))
    assert not harness.is_allowed("auth_role_get", pb.AuthRoleGetRequest(role="r"), "bob")
    non_admin_kinds = {"auth_status", "auth_user_get", "auth_role_get"}
    kinds = {
        kind
        for kind in pb.InternalRaftRequest.DESCRIPTOR.fields_by_name
        if kind.startswith("auth_")
    }
    assert len(kinds - non_admin_kinds) == 13
    for kind in sorted(kinds - non_admin_kinds):
        assert harness.is_allowed(kind, None, "root"), kind
        assert not harness.is_allowed(kind, None), kind


def test_lease_use_requires_write_access_to_all_attached_keys(harness: PermissionHarness) -> None:
    revoke_own, revoke_other = (
        pb.LeaseRevokeRequest(ID=lease) for lease in (OWN_LEASE, OTHER_LEASE)
    )
    assert harness.is_allowed("lease_revoke", revoke_own)
    assert not harness.is_allowed("lease_revoke", revoke_other)
    assert harness.is_allowed("lease_revoke", pb.LeaseRevokeRequest(ID=99))  # nonexistent lease
    assert harness.is_allowed("put", pb.PutRequest(key=b"c", lease=OWN_LEASE))
    assert not harness.is_allowed("put", pb.PutRequest(key=b"c", lease=OTHER_LEASE))


def test_lease_permission_follows_keys_and_roles(harness: PermissionHarness) -> None:
    attach = pb.PutRequest(key=b"c", lease=OWN_LEASE)
    assert harness.is_allowed("put", attach)
    # Root attaches a key to the lease, and ann has no permission to write to that key.
    assert harness.is_allowed("put", pb.PutRequest(key=b"z", lease=OWN_LEASE), "root")
    # The write takes many steps, and ann renews the lease in between.
    harness.permissions.check_lease(OWN_LEASE, harness.get_principal("ann"))
    harness.put(b"z", OWN_LEASE)
    assert not harness.is_allowed("put", attach)
    harness.put(b"z", 0)
    assert harness.is_allowed("put", attach)
    # Ann's role loses access to the attached key.
    harness.auth.revoke_permission("r", b"b", b"m")
    harness.auth.grant_permission("r", make_permission(READWRITE, b"c"))
    assert not harness.is_allowed("put", attach)


@pytest.mark.interpreted_only
def test_lease_checks_read_only_what_they_must(harness: PermissionHarness) -> None:
    """Keys that were deleted since the last flush are slow to pass over, unless they are
    excluded."""
    puts = [
        pb.RequestOp(request_put=pb.PutRequest(key=b"c%d" % number, lease=lease))
        for number, lease in enumerate([OWN_LEASE, 99] * 10)
    ]
    index = harness.index
    with patch.object(index, "iter_lease_keys", wraps=index.iter_lease_keys) as iter_keys:
        assert harness.is_allowed("txn", from_message(pb.TxnRequest(success=puts)))
        assert harness.is_allowed("lease_revoke", pb.LeaseRevokeRequest(ID=OWN_LEASE))
    writable = harness.auth.get_user_permissions(harness.get_principal("ann")).write.keys
    assert [call.args for call in iter_keys.call_args_list] == [(OWN_LEASE, writable)] * 2
