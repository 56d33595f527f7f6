"""Checks whether a user may make a request.

For writes, every member checks this when it applies the log entry. For reads, watches and leases,
the member that serves the request checks it. `key_access` determines which keys a request reads and
writes.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from kvorum.common import errors
from kvorum.common.types import LeaseID, Principal
from kvorum.member.auth import AuthStore, UserPermissions
from kvorum.member.lease.lessor import Lessor
from kvorum.member.server.kv.key_access import (
    KV_REQUEST_KINDS,
    NO_LEASE,
    KeyAccess,
    get_key_accesses,
)

MAX_CACHED_LEASES: Final = 100_000
"""Number of leases for which `PermissionChecker` caches a user who may write all their keys."""


class PermissionChecker:
    """Checks requests against users and roles. While authentication is disabled, everything is
    allowed.

    A user who attaches a key to a lease, or revokes the lease, must be allowed to write all of its
    keys. There may be very many, so the last user who passed this check is cached for each lease.
    The result remains valid when another key is attached, because the user who attaches it is
    checked first.
    """

    def __init__(self, auth: AuthStore, lessor: Lessor) -> None:
        self._auth = auth
        self._lessor = lessor
        self._lease_writers: dict[LeaseID, tuple[str, int]] = {}
        """For each lease, the user who may write all its keys, and the auth revision at which this
        was checked."""

    def clear_cache(self) -> None:
        """Clear the cache, because a leader's snapshot has replaced the leases."""
        self._lease_writers.clear()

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
        for is_write, key, range_end, lease in accesses:
            permissions = self._auth.get_user_permissions(principal)
            if lease:
                self._check_lease_keys_writable(lease, permissions, principal.user)
            elif not permissions.allows(key, range_end, write=is_write):
                raise errors.PermissionDenied

    def _check_lease_keys_writable(
        self, lease: LeaseID, permissions: UserPermissions, user: str
    ) -> None:
        writers, writer = self._lease_writers, (user, self._auth.revision)
        if permissions.is_root:
            # Root may attach keys that the cached user must not write, so that user must be checked
            # again.
            writers.pop(lease, None)
        elif writers.get(lease) != writer:
            if not all(key in permissions.write.keys for key in self._lessor.get_keys(lease)):
                raise errors.PermissionDenied
            # Clearing the cache is simpler than finding the oldest entry, and costs one more check
            # per lease.
            if len(writers) >= MAX_CACHED_LEASES:
                writers.clear()
            writers[lease] = writer

    def check_lease(self, lease: LeaseID, principal: Principal) -> None:
        """Raise an `EtcdError` unless the principal may write every key attached to a lease. This
        is required because revoking or renewing a lease determines when its keys are deleted."""
        # As in etcd, anyone may revoke a lease without keys.
        if (
            self._auth.enabled
            and not self._auth.is_root(principal)
            and self._lessor.get_keys(lease)
        ):
            self.check_key_accesses(((True, b"", b"", lease),), principal)

    def check_keys_readable(self, keys: Iterable[bytes], principal: Principal) -> None:
        """Raise an `EtcdError` unless the principal may read each of these keys."""
        if self._auth.enabled and not self._auth.is_root(principal):
            for key in keys:
                self.check_key_accesses(((False, key, b"", NO_LEASE),), principal)
