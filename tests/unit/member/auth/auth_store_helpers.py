"""Helpers that build an `AuthStore` with users and roles on an in-memory backend."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from kvorum._common.types import Principal
from kvorum._member.auth import ROOT, AuthStore
from kvorum._wire.pb import authpb
from kvorum._wire.pb import etcdserverpb as pb

READ, WRITE, READWRITE = 0, 1, 2
PASSWORD_HASH = "JDJhJDA0JA=="  # the bcrypt prefix "$2a$04$", encoded in base64


class FakeBackend:
    """An in-memory backend with only the methods that `AuthStore` uses."""

    def __init__(self) -> None:
        self.content: dict[tuple[str, bytes], bytes] = {}

    def get(self, bucket: str, key: bytes) -> bytes | None:
        return self.content.get((bucket, key))

    def put(self, bucket: str, key: bytes, value: bytes) -> None:
        self.content[bucket, key] = value

    def delete(self, bucket: str, key: bytes) -> None:
        del self.content[bucket, key]

    def range(self, bucket: str, lo: bytes, hi: bytes | None) -> Iterator[tuple[bytes, bytes]]:
        assert (lo, hi) == (b"", None)
        return ((k, v) for (b, k), v in sorted(self.content.items()) if b == bucket)


def make_auth_store(backend: FakeBackend | None = None) -> AuthStore:
    store = AuthStore(backend or FakeBackend(), lambda password: b"hash of " + password.encode())
    store.restore()
    return store


def add_user(store: AuthStore, name: str, *roles: str, **fields: Any) -> Principal:
    """Add a user with the given roles, and return its principal at the current auth revision."""
    store.add_user(pb.AuthUserAddRequest(name=name, **({"hashedPassword": PASSWORD_HASH} | fields)))
    for role in roles:
        store.grant_role(name, role)
    return Principal(name, store.revision)


def add_role(store: AuthStore, name: str, *permissions: tuple[int, bytes, bytes]) -> None:
    store.add_role(name)
    for permission in permissions:
        store.grant_permission(name, make_permission(*permission))


def make_permission(perm_type: int, key: bytes, end: bytes = b"") -> authpb.Permission:
    return authpb.Permission(permType=perm_type, key=key, range_end=end)


def make_enabled_store(backend: FakeBackend | None = None) -> AuthStore:
    store = make_auth_store(backend)
    add_user(store, ROOT, ROOT)
    store.enable()
    return store
