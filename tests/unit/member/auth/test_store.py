"""Users and roles: the checks in etcd's order, etcd's records, and the auth revision."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from kvorum.common import errors
from kvorum.common.errors import EtcdError
from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.types import ANONYMOUS, NAMELESS, UNRECOGNIZED, Principal
from kvorum.member.auth import ROOT, AuthStore
from kvorum.member.auth.store import NoPasswordUser, check_known
from tests.unit.member.auth.auth_kit import (
    BOTH,
    HASH,
    READ,
    WRITE,
    Buckets,
    add_role,
    add_user,
    enabled_store,
    new_store,
    permission_of,
)

Change = Callable[[AuthStore], object]


def password(name: str, clear: str = "", hashed: str = "") -> pb.AuthUserChangePasswordRequest:
    return pb.AuthUserChangePasswordRequest(name=name, password=clear, hashedPassword=hashed)


@pytest.fixture
def store() -> AuthStore:
    """Users are checked; ann may read a to c, and bob has no role."""
    store = enabled_store()
    add_role(store, "reader", (READ, b"a", b"c"))
    add_user(store, "ann", "reader")
    add_user(store, "bob")
    return store


# Records


def test_records_are_etcds() -> None:
    """The samples of a real database, and the first revision of a new one."""
    buckets = Buckets()
    store = new_store(buckets)
    assert buckets.content == {("auth", b"authRevision"): (1).to_bytes(8, "big")}
    add_role(store, "r1", (WRITE, b"z", b"\0"), (BOTH, b"foo", b"fop"), (READ, b"bar", b""))
    add_user(store, "np", options={"no_password": True})
    add_user(store, "u", "r1")
    content = buckets.content
    assert content["authRoles", b"r1"].hex() == (
        "0a02723112051203626172120c08021203666f6f1a03666f701208080112017a1a0100"
    )
    assert content["authUsers", b"np"].hex() == "0a026e7022020801"
    assert content["authUsers", b"u"] == b"\n\x01u\x12\x07$2a$04$\x1a\x02r1\x22\x00"
    assert content["auth", b"authRevision"] == (8).to_bytes(8, "big")
    assert ("auth", b"authEnabled") not in content


def test_what_is_stored_comes_back(store: AuthStore) -> None:
    buckets = store._backend
    assert isinstance(buckets, Buckets)
    again = new_store(buckets)
    assert (again.enabled, again.revision) == (True, store.revision)
    assert again.users() == ["ann", "bob", "root"]
    assert again.roles_of("ann") == ["reader"]
    assert again.permissions_of("reader") == [permission_of(READ, b"a", b"c")]
    before = dict(buckets.content)
    store.disable()
    again.restore()
    assert not again.enabled
    assert buckets.content.keys() == before.keys()


# Refusals change nothing

REFUSED: list[tuple[Change, type[EtcdError]]] = [
    (lambda s: add_user(s, ""), errors.UserEmpty),
    (lambda s: add_user(s, "ann"), errors.UserAlreadyExist),
    (lambda s: add_user(s, "new", hashedPassword="&"), NoPasswordUser),
    (lambda s: s.delete_user(ROOT), errors.InvalidAuthMgmt),
    (lambda s: s.delete_user("eve"), errors.UserNotFound),
    (lambda s: s.change_password(password("eve")), errors.UserNotFound),
    (lambda s: s.change_password(password("ann", hashed="A")), NoPasswordUser),
    (lambda s: s.grant_role("eve", "nothing"), errors.UserNotFound),
    (lambda s: s.grant_role("ann", "nothing"), errors.RoleNotFound),
    (lambda s: s.revoke_role(ROOT, ROOT), errors.InvalidAuthMgmt),
    (lambda s: s.revoke_role("eve", "reader"), errors.UserNotFound),
    (lambda s: s.revoke_role("bob", "reader"), errors.RoleNotGranted),
    (lambda s: s.roles_of("eve"), errors.UserNotFound),
    (lambda s: s.add_role(""), errors.RoleEmpty),
    (lambda s: s.add_role("reader"), errors.RoleAlreadyExist),
    (lambda s: s.delete_role(ROOT), errors.InvalidAuthMgmt),
    (lambda s: s.delete_role("nothing"), errors.RoleNotFound),
    (lambda s: s.permissions_of("nothing"), errors.RoleNotFound),
    (lambda s: s.grant_permission("nothing", permission_of(READ, b"")), errors.InvalidAuthMgmt),
    (lambda s: s.grant_permission("reader", permission_of(0, b"b", b"b")), errors.InvalidAuthMgmt),
    (lambda s: s.grant_permission("nothing", permission_of(READ, b"a")), errors.RoleNotFound),
    (lambda s: s.revoke_permission("nothing", b"a", b"c"), errors.RoleNotFound),
    (lambda s: s.revoke_permission("reader", b"a", b""), errors.PermissionNotGranted),
]


@pytest.mark.parametrize(("change", "error"), REFUSED)
def test_a_refusal_changes_nothing(
    store: AuthStore, change: Change, error: type[EtcdError]
) -> None:
    buckets = store._backend
    assert isinstance(buckets, Buckets)
    before, revision = dict(buckets.content), store.revision
    with pytest.raises(error):
        change(store)
    assert (buckets.content, store.revision) == (before, revision)


CHANGES: list[Change] = [
    lambda s: add_user(s, "new"),
    lambda s: s.delete_user("ann"),
    lambda s: s.change_password(password("ann", hashed=HASH)),
    lambda s: s.grant_role("bob", "reader"),
    lambda s: s.revoke_role("ann", "reader"),
    lambda s: s.add_role("new"),
    lambda s: s.delete_role("reader"),
    lambda s: s.grant_permission("reader", permission_of(READ, b"x")),
    lambda s: s.revoke_permission("reader", b"a", b"c"),
    lambda s: s.disable(),
]


@pytest.mark.parametrize("change", CHANGES)
def test_a_change_makes_what_was_recognized_before_old(store: AuthStore, change: Change) -> None:
    ann = Principal("ann", store.revision)
    assert store.rights_of(ann).allows(b"a", b"b", write=False)
    revision = store.revision
    change(store)
    assert store.revision == revision + 1
    with pytest.raises(errors.AuthOldRevision):
        store.rights_of(ann)


def test_what_changes_nothing_leaves_the_revision() -> None:
    store = new_store()
    store.disable()
    add_user(store, ROOT, ROOT)
    revision = store.revision
    assert not store.grant_role(ROOT, ROOT)
    store.enable()
    store.enable()
    assert store.revision == revision


# Particular changes


def test_only_with_root_users_can_be_checked() -> None:
    store = new_store()
    with pytest.raises(errors.RootUserNotExist):
        store.enable()
    add_user(store, ROOT)
    with pytest.raises(errors.RootRoleNotExist):
        store.enable()
    store.grant_role(ROOT, ROOT)  # there is no such role, and need not be
    store.enable()
    assert store.enabled
    assert store.own_principal() == Principal(ROOT, store.revision)
    store.disable()
    assert store.own_principal() is ANONYMOUS
    store.delete_user(ROOT)


def test_a_permission_for_the_same_range_is_replaced(store: AuthStore) -> None:
    store.grant_permission("reader", permission_of(WRITE, b"a", b"c"))
    store.grant_permission("reader", permission_of(READ, b"a"))
    assert [(p.permType, p.range_end) for p in store.permissions_of("reader")] == [
        (WRITE, b"c"),
        (READ, b""),
    ]
    store.revoke_permission("reader", b"a", b"c")
    assert store.permissions_of("reader") == [permission_of(READ, b"a")]


def test_the_role_root_may_do_everything_whatever_is_granted_to_it(store: AuthStore) -> None:
    store.add_role(ROOT)
    assert store.permissions_of(ROOT) == [permission_of(BOTH, b"", b"\0")]
    store.grant_role("bob", ROOT)
    bob = Principal("bob", store.revision)
    assert store.rights_of(bob).allows(b"a", b"\0", write=True)
    assert store.has_role("bob", ROOT)
    store.check_root(bob)


# Who asks


def test_who_is_not_known() -> None:
    store = enabled_store()
    refusals = [
        (ANONYMOUS, errors.UserEmpty),
        (NAMELESS, errors.UserEmpty),
        (UNRECOGNIZED, errors.InvalidAuthToken),
        (Principal("root", store.revision - 1), errors.AuthOldRevision),
        (Principal("eve", store.revision), errors.PermissionDenied),
        (Principal("", store.revision), errors.PermissionDenied),  # a certificate without a name
    ]
    for principal, error in refusals:
        with pytest.raises(error):
            store.rights_of(principal)


def test_who_is_not_root(store: AuthStore) -> None:
    refusals = [
        (ANONYMOUS, errors.UserEmpty),
        (NAMELESS, errors.UserEmpty),
        (UNRECOGNIZED, errors.InvalidAuthToken),
        (Principal("", store.revision), errors.UserEmpty),
        (Principal("eve", store.revision), errors.UserNotFound),
        (Principal("ann", store.revision), errors.PermissionDenied),
    ]
    for principal, error in refusals:
        with pytest.raises(error):
            store.check_root(principal)
        assert not store.is_root(principal)
    store.check_root(Principal(ROOT, 1))  # at any revision, as in etcd
    assert store.is_root(Principal(ROOT, 1))


def test_who_is_known() -> None:
    for principal in (ANONYMOUS, Principal("", 5), Principal("x", 0)):
        check_known(principal)
    with pytest.raises(errors.UserEmpty):
        check_known(NAMELESS)
    with pytest.raises(errors.InvalidAuthToken):
        check_known(UNRECOGNIZED)
