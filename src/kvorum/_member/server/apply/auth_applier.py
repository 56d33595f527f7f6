"""Applies the log entries about users, roles and logins."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from kvorum._common import errors
from kvorum._common.log import get_logger
from kvorum._common.types import Index
from kvorum._member.auth import AuthStore, TokenProvider
from kvorum._wire.pb import authpb
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb.wire_encoding import encode_delimited

lg = get_logger()


@dataclass(eq=False, repr=False)
class AuthApplier:
    """The handlers for auth entries. Each returns the body of the response, without the header.

    ``get_applied_index`` returns the index of the last applied entry, which is the one before the
    entry being applied. ``clock`` returns the time for ``tokens``. ``on_auth_toggled`` is called
    when authentication was enabled or disabled. ``accepts_token`` receives a user and a token's
    prefix, and returns whether that token is valid on this member.
    """

    auth: AuthStore
    tokens: TokenProvider
    get_applied_index: Callable[[], Index]
    clock: Callable[[], float]
    on_auth_toggled: Callable[[], None]
    accepts_token: Callable[[str, str], bool]

    @contextmanager
    def _log_auth_change(self, message: str, **fields: str) -> Iterator[None]:
        """Log a change to users or roles. The change must increase the auth revision by one,
        because permissions are cached until that revision changes."""
        old_revision = self.auth.revision
        yield
        assert self.auth.revision == old_revision + 1, (old_revision, self.auth.revision)
        lg.info(message, **fields)

    def authenticate(self, request: pb.InternalAuthenticateRequest) -> bytes:
        """Log a user in. The member that received the request has already checked the password; the
        entry only distributes the new token to all members."""
        if not self.auth.enabled:
            raise errors.AuthNotEnabled
        # The user may have been deleted since the entry was proposed.
        if self.auth.get_password_hash(request.name) is None:
            raise errors.AuthFailed
        # The index in the token tells a member that lags behind which entry to wait for.
        prefix, index = request.simple_token, self.get_applied_index()
        if not self.accepts_token(request.name, prefix):
            return b""  # tokens are not part of the replicated state, so members may differ
        token = self.tokens.assign(request.name, prefix, index, self.clock())
        return encode_delimited(2, token.encode()) if token else b""

    def enable(self, request: Any) -> bytes:
        if not self.auth.enabled:
            self.auth.enable()
            assert self.auth.enabled, "authentication is still disabled"
            self.on_auth_toggled()
            lg.info("enabled authentication")
        return b""

    def disable(self, request: Any) -> bytes:
        if self.auth.enabled:
            with self._log_auth_change("disabled authentication"):
                self.auth.disable()
            # As in etcd, disabling authentication invalidates all tokens.
            self.tokens.invalidate()
            self.on_auth_toggled()
        return b""

    def add_user(self, request: pb.AuthUserAddRequest) -> bytes:
        with self._log_auth_change("added a user", user_name=request.name):
            self.auth.add_user(request)
        return b""

    def delete_user(self, request: pb.AuthUserDeleteRequest) -> bytes:
        with self._log_auth_change("deleted a user", user_name=request.name):
            self.auth.delete_user(request.name)
        assert self.auth.get_password_hash(request.name) is None, "a deleted user can still log in"
        self.tokens.invalidate(request.name)
        return b""

    def change_password(self, request: pb.AuthUserChangePasswordRequest) -> bytes:
        with self._log_auth_change("changed a password of a user", user_name=request.name):
            self.auth.change_password(request)
        # Anyone who knew the old password may still have a token.
        self.tokens.invalidate(request.name)
        return b""

    def grant_role(self, request: pb.AuthUserGrantRoleRequest) -> bytes:
        fields = {"user_name": request.user, "role_name": request.role}
        if self.auth.grant_role(request.user, request.role):
            lg.info("granted a role to a user", **fields)
        else:
            # The user already has the role. As in etcd, this is not an error, and the auth revision
            # stays the same.
            lg.warn("ignored grant role request to a user", **fields)
        return b""

    def revoke_role(self, request: pb.AuthUserRevokeRoleRequest) -> bytes:
        with self._log_auth_change(
            "revoked a role from a user", user_name=request.name, role_name=request.role
        ):
            self.auth.revoke_role(request.name, request.role)
        return b""

    def add_role(self, request: pb.AuthRoleAddRequest) -> bytes:
        with self._log_auth_change("created a role", role_name=request.name):
            self.auth.add_role(request.name)
        return b""

    def delete_role(self, request: pb.AuthRoleDeleteRequest) -> bytes:
        with self._log_auth_change("deleted a role", role_name=request.role):
            self.auth.delete_role(request.role)
        return b""

    def grant_permission(self, request: pb.AuthRoleGrantPermissionRequest) -> bytes:
        if not request.HasField("perm"):
            raise errors.PermissionNotGiven
        kind = request.perm.permType
        # A client may send a number that is not a valid type.
        name = _PERMISSION_TYPE_NAMES.get(kind, str(kind))
        message = "granted/updated a permission to a role"
        with self._log_auth_change(message, role_name=request.name, permission_name=name):
            self.auth.grant_permission(request.name, request.perm)
        return b""

    def revoke_permission(self, request: pb.AuthRoleRevokePermissionRequest) -> bytes:
        with self._log_auth_change("revoked a permission on range", role_name=request.role):
            self.auth.revoke_permission(request.role, request.key, request.range_end)
        return b""


_PERMISSION_TYPE_NAMES = {number: name for name, number in authpb.Permission.Type.items()}
