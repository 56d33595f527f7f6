"""Checks whether a user may make a request.

For writes, every member checks this when it applies the log entry. For reads, watches and leases,
the member that serves the request checks it. `key_access` determines which keys a request reads and
writes.

All writes except simple puts are also checked before they are proposed. If that check denies one,
it is repeated after a ReadIndex, because this member's permissions may be out of date.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from kvorum._common import errors
from kvorum._common.key_ranges import KeyRangeSet
from kvorum._common.types import LeaseID, Principal
from kvorum._member.auth import AuthStore
from kvorum._member.mvcc.store_reader import StoreReader
from kvorum._member.server.kv.key_access import (
    KV_REQUEST_KINDS,
    NO_LEASE,
    KeyAccess,
    get_key_accesses,
)


class PermissionChecker:
    """Checks requests against users and roles. While authentication is disabled, everything is
    allowed.

    A user who attaches a key to a lease, or revokes the lease, must be allowed to write all of its
    keys. That check skips the ranges that the user may write, however many keys they contain.
    """

    def __init__(
        self, auth: AuthStore, store: StoreReader, has_lease: Callable[[LeaseID], bool]
    ) -> None:
        self._auth = auth
        self._store = store
        self._has_lease = has_lease

    def check(self, kind: str, request: Any, principal: Principal) -> None:
        """Raise an `EtcdError` if the principal may not make a request of this kind."""
        auth = self._auth
        if not auth.enabled:
            return
        if kind in KV_REQUEST_KINDS:
            self.check_key_accesses(get_key_accesses(request), principal)
        elif kind == "auth_user_get":
            # All users may query their own user and roles.
            if request.name != principal.user:
                auth.check_root(principal)
        elif kind == "auth_role_get":
            if not auth.has_role(principal.user, request.role):
                auth.check_root(principal)
        elif kind == "lease_revoke":
            self.check_lease(LeaseID(request.ID), principal)
        # Anyone may ask whether authentication is enabled. Everything else about users and roles is
        # reserved for root.
        elif kind.startswith("auth_") and kind != "auth_status":
            auth.check_root(principal)

    def check_key_accesses(self, accesses: Iterable[KeyAccess], principal: Principal) -> None:
        """Raise an `EtcdError` unless the principal may read and write all these keys."""
        if not self._auth.enabled:
            return
        checked: set[LeaseID] = set()
        for is_write, key, range_end, lease in accesses:
            permissions = self._auth.get_user_permissions(principal)
            if not lease:
                if not permissions.allows(key, range_end, write=is_write):
                    raise errors.PermissionDenied
            elif not (permissions.is_root or lease in checked):
                checked.add(lease)
                if self._has_keys(lease, permissions.write.keys):
                    raise errors.PermissionDenied

    def _has_keys(self, lease: LeaseID, excluded: KeyRangeSet | None) -> bool:
        return self._has_lease(lease) and any(self._store.index.iter_lease_keys(lease, excluded))

    def check_lease(self, lease: LeaseID, principal: Principal, *, write: bool = True) -> None:
        """Raise an `EtcdError` unless the principal may write (or read) every key attached to a
        lease. Revoking or renewing a lease determines when its keys are deleted."""
        auth = self._auth
        if not auth.enabled or auth.is_root(principal):
            return
        try:
            permissions = auth.get_user_permissions(principal)
        except errors.EtcdError:
            # As in etcd, anyone may revoke a lease without keys.
            if self._has_keys(lease, None):
                raise
        else:
            if self._has_keys(lease, (permissions.write if write else permissions.read).keys):
                raise errors.PermissionDenied

    def check_keys_readable(self, keys: Iterable[bytes], principal: Principal) -> None:
        """Raise an `EtcdError` unless the principal may read each of these keys."""
        if self._auth.enabled and not self._auth.is_root(principal):
            for key in keys:
                self.check_key_accesses(((False, key, b"", NO_LEASE),), principal)
