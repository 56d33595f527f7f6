"""Tests that the auth store validates requests in the same order as etcd, and produces the same
records and auth revisions."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from kvorum._common import errors
from kvorum._common.errors import EtcdError
from kvorum._common.types import (
    ANONYMOUS,
    INVALID_TOKEN_PRINCIPAL,
    UNAUTHENTICATED_PRINCIPAL,
    Principal,
)
from kvorum._member.auth import ROOT, AuthStore
from kvorum._member.auth.store import NoPasswordUserError, check_authenticated
from kvorum._wire.pb import etcdserverpb as pb
from tests.unit.member.auth.auth_store_helpers import (
    PASSWORD_HASH,
    READ,
    READWRITE,
    WRITE,
    FakeBackend,
    add_role,
    add_user,
    make_auth_store,
    make_enabled_store,
    make_permission,
)

StoreChange = Callable[[AuthStore], object]


def make_password_request(
    name: str, plaintext: str = "", hashed: str = ""
) -> pb.AuthUserChangePasswordRequest:
    return pb.AuthUserChangePasswordRequest(name=name, password=plaintext, hashedPassword=hashed)


@pytest.fixture
def store() -> AuthStore:
    """Return a store with auth enabled and two ordinary users: "ann" can read the range [a, c), and
    "bob" has no role."""
    store = make_enabled_store()
    add_role(store, "reader", (READ, b"a", b"c"))
    add_user(store, "ann", "reader")
    add_user(store, "bob")
    return store


# Records


def test_record_format_matches_etcd() -> None:
    """Compare records with samples from an etcd database, and check the initial auth revision."""
    backend = FakeBackend()
    store = make_auth_store(backend)
    assert backend.content == {("auth", b"authRevision"): (1).to_bytes(8, "big")}
    add_role(store, "r1", (WRITE, b"z", b"\0"), (READWRITE, b"foo", b"fop"), (READ, b"bar", b""))
    add_user(store, "np", options={"no_password": True})
    add_user(store, "u", "r1")
    content = backend.content
    assert content["authRoles", b"r1"].hex() == (
        "0a02723112051203626172120c08021203666f6f1a03666f701208080112017a1a0100"
    )
    assert content["authUsers", b"np"].hex() == "0a026e7022020801"
    assert content["authUsers", b"u"] == b"\n\x01u\x12\x07$2a$04$\x1a\x02r1\x22\x00"
    assert content["auth", b"authRevision"] == (8).to_bytes(8, "big")
    assert ("auth", b"authEnabled") not in content


def test_restore_loads_users_and_roles(store: AuthStore) -> None:
    backend = store._backend
    assert isinstance(backend, FakeBackend)
    restored = make_auth_store(backend)
    assert (restored.enabled, restored.revision) == (True, store.revision)
    assert restored.list_users() == ["ann", "bob", "root"]
    assert restored.get_user_roles("ann") == ["reader"]
    assert restored.get_role_permissions("reader") == [make_permission(READ, b"a", b"c")]
    before = dict(backend.content)
    store.disable()
    restored.restore()
    assert not restored.enabled
    assert backend.content.keys() == before.keys()


# Rejected changes

REJECTED_CHANGES: list[tuple[StoreChange, type[EtcdError]]] = [
    (lambda s: add_user(s, ""), errors.UserEmpty),
    (lambda s: add_user(s, "ann"), errors.UserAlreadyExist),
    (lambda s: add_user(s, "new", hashedPassword="&"), NoPasswordUserError),
    (lambda s: s.delete_user(ROOT), errors.InvalidAuthMgmt),
    (lambda s: s.delete_user("eve"), errors.UserNotFound),
    (lambda s: s.change_password(make_password_request("eve")), errors.UserNotFound),
    (lambda s: s.change_password(make_password_request("ann", hashed="A")), NoPasswordUserError),
    (lambda s: s.grant_role("eve", "nothing"), errors.UserNotFound),
    (lambda s: s.grant_role("ann", "nothing"), errors.RoleNotFound),
    (lambda s: s.revoke_role(ROOT, ROOT), errors.InvalidAuthMgmt),
    (lambda s: s.revoke_role("eve", "reader"), errors.UserNotFound),
    (lambda s: s.revoke_role("bob", "reader"), errors.RoleNotGranted),
    (lambda s: s.get_user_roles("eve"), errors.UserNotFound),
    (lambda s: s.add_role(""), errors.RoleEmpty),
    (lambda s: s.add_role("reader"), errors.RoleAlreadyExist),
    (lambda s: s.delete_role(ROOT), errors.InvalidAuthMgmt),
    (lambda s: s.delete_role("nothing"), errors.RoleNotFound),
    (lambda s: s.get_role_permissions("nothing"), errors.RoleNotFound),
    (lambda s: s.grant_permission("nothing", make_permission(READ, b"")), errors.InvalidAuthMgmt),
    (
        lambda s: s.grant_permission("reader", make_permission(0, b"b", b"b")),
        errors.InvalidAuthMgmt,
    ),
    (lambda s: s.grant_permission("nothing", make_permission(READ, b"a")), errors.RoleNotFound),
    (lambda s: s.revoke_permission("nothing", b"a", b"c"), errors.RoleNotFound),
    (lambda s: s.revoke_permission("reader", b"a", b""), errors.PermissionNotGranted),
]


@pytest.mark.parametrize(("change", "error"), REJECTED_CHANGES)
def test_rejected_change_leaves_store_unchanged(
    store: AuthStore, change: StoreChange, error: type[EtcdError]
) -> None:
    backend = store._backend
    assert isinstance(backend, FakeBackend)
    before, revision = dict(backend.content), store.revision
    with pytest.raises(error):
        change(store)
    assert (backend.content, store.revision) == (before, revision)


VALID_CHANGES: list[StoreChange] = [
    lambda s: add_user(s, "new"),
    lambda s: s.delete_user("ann"),
    lambda s: s.change_password(make_password_request("ann", hashed=PASSWORD_HASH)),
    lambda s: s.grant_role("bob", "reader"),
    lambda s: s.revoke_role("ann", "reader"),
    lambda s: s.add_role("new"),
    lambda s: s.delete_role("reader"),
    lambda s: s.grant_permission("reader", make_permission(READ, b"x")),
    lambda s: s.revoke_permission("reader", b"a", b"c"),
    lambda s: s.disable(),
]


@pytest.mark.parametrize("change", VALID_CHANGES)
def test_change_bumps_revision_and_invalidates_principals(
    store: AuthStore, change: StoreChange
) -> None:
    ann = Principal("ann", store.revision)
    assert store.get_user_permissions(ann).allows(b"a", b"b", write=False)
    revision = store.revision
    change(store)
    assert store.revision == revision + 1
    with pytest.raises(errors.AuthOldRevision):
        store.get_user_permissions(ann)


def test_enable_and_noop_changes_keep_revision() -> None:
    store = make_auth_store()
    store.disable()
    add_user(store, ROOT, ROOT)
    revision = store.revision
    assert not store.grant_role(ROOT, ROOT)
    store.enable()
    store.enable()
    assert store.revision == revision


# Individual operations


def test_enabling_auth_requires_root_user_with_root_role() -> None:
    store = make_auth_store()
    with pytest.raises(errors.RootUserNotExist):
        store.enable()
    add_user(store, ROOT)
    with pytest.raises(errors.RootRoleNotExist):
        store.enable()
    store.grant_role(ROOT, ROOT)  # the root role does not have to exist
    store.enable()
    assert store.enabled
    assert store.get_internal_principal() == Principal(ROOT, store.revision)
    store.disable()
    assert store.get_internal_principal() is ANONYMOUS
    store.delete_user(ROOT)


def test_grant_replaces_permission_for_same_range(store: AuthStore) -> None:
    store.grant_permission("reader", make_permission(WRITE, b"a", b"c"))
    store.grant_permission("reader", make_permission(READ, b"a"))
    assert [(p.permType, p.range_end) for p in store.get_role_permissions("reader")] == [
        (WRITE, b"c"),
        (READ, b""),
    ]
    store.revoke_permission("reader", b"a", b"c")
    assert store.get_role_permissions("reader") == [make_permission(READ, b"a")]


def test_root_role_has_full_access_regardless_of_grants(store: AuthStore) -> None:
    store.add_role(ROOT)
    assert store.get_role_permissions(ROOT) == [make_permission(READWRITE, b"", b"\0")]
    store.grant_role("bob", ROOT)
    bob = Principal("bob", store.revision)
    assert store.get_user_permissions(bob).allows(b"a", b"\0", write=True)
    assert store.has_role("bob", ROOT)
    store.check_root(bob)


# Caller identity


def test_permission_lookup_rejects_invalid_principals() -> None:
    store = make_enabled_store()
    cases = [
        (ANONYMOUS, errors.UserEmpty),
        (UNAUTHENTICATED_PRINCIPAL, errors.UserEmpty),
        (INVALID_TOKEN_PRINCIPAL, errors.InvalidAuthToken),
        (Principal("root", store.revision - 1), errors.AuthOldRevision),
        (Principal("eve", store.revision), errors.PermissionDenied),
        (Principal("", store.revision), errors.PermissionDenied),  # a certificate without a name
    ]
    for principal, error in cases:
        with pytest.raises(error):
            store.get_user_permissions(principal)


def test_root_check_rejects_non_root_principals(store: AuthStore) -> None:
    cases = [
        (ANONYMOUS, errors.UserEmpty),
        (UNAUTHENTICATED_PRINCIPAL, errors.UserEmpty),
        (INVALID_TOKEN_PRINCIPAL, errors.InvalidAuthToken),
        (Principal("", store.revision), errors.UserEmpty),
        (Principal("eve", store.revision), errors.UserNotFound),
        (Principal("ann", store.revision), errors.PermissionDenied),
    ]
    for principal, error in cases:
        with pytest.raises(error):
            store.check_root(principal)
        assert not store.is_root(principal)
    store.check_root(Principal(ROOT, 1))  # the auth revision is ignored, as in etcd
    assert store.is_root(Principal(ROOT, 1))


def test_authentication_check_rejects_missing_or_invalid_token() -> None:
    for principal in (ANONYMOUS, Principal("", 5), Principal("x", 0)):
        check_authenticated(principal)
    with pytest.raises(errors.UserEmpty):
        check_authenticated(UNAUTHENTICATED_PRINCIPAL)
    with pytest.raises(errors.InvalidAuthToken):
        check_authenticated(INVALID_TOKEN_PRINCIPAL)
