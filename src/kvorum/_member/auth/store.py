"""Users and roles, in memory and in the buckets ``auth``, ``authUsers`` and ``authRoles``.

The records, the order of the checks and the auth revision are the same as in etcd, so that all
members of a mixed cluster agree. Every change increases the auth revision by one. A `Principal`,
which identifies the sender of a request, contains the revision at which it was created, and is
refused if that is out of date.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Callable, Iterable
from typing import Final

from kvorum._common import errors
from kvorum._common.errors import Code, EtcdError
from kvorum._common.types import ANONYMOUS, UNAUTHENTICATED_PRINCIPAL, BucketStore, Principal
from kvorum._member.auth.permission_order import add_permission
from kvorum._member.auth.range_perms import OPEN_RANGE_END, UserPermissions
from kvorum._wire.pb import authpb
from kvorum._wire.pb import etcdserverpb as pb

ROOT: Final = "root"
"""The name of a user and of its role. Both are required while authentication is enabled."""

_ENABLED_KEY: Final = b"authEnabled"
_REVISION_KEY: Final = b"authRevision"
_BASE64: Final = re.compile("[A-Za-z0-9+/]*={0,2}")
"""What Go accepts, in groups of four. What Python's decoder accepts depends on its version."""
_CHANGES_TO_REPLACE_USER: Final = 3
"""It takes this many changes to delete a user, add it again and grant it a role."""
_ROOT_PERMISSION: Final = authpb.Permission(
    permType=authpb.Permission.READWRITE, key=b"", range_end=OPEN_RANGE_END
)


class NoPasswordUserError(
    EtcdError,
    code=Code.UNKNOWN,
    message="auth: authentication failed, password was given for no password user",
):
    """Raised when the hash of a password is not valid base64. etcd uses the same text."""


class AuthStore:
    """All users and roles of a cluster.

    The methods that make changes are for log entries, and raise an `EtcdError` if nothing was
    changed. ``enabled`` means that authentication is enabled. ``revision`` counts the changes.
    """

    def __init__(self, backend: BucketStore, hash_password: Callable[[str], bytes]) -> None:
        """``hash_password`` is for logs from etcd before 3.5, which contain passwords in clear
        text."""
        self.enabled = False
        self.revision = 0
        self._backend = backend
        self._hash_password = hash_password
        self._users: dict[str, authpb.User] = {}
        self._roles: dict[str, authpb.Role] = {}
        self._permission_cache: dict[str, UserPermissions] = {}
        """The merged permissions of the users that have made a request since the last change."""
        self._added_at: dict[str, int] = {}
        """The auth revision at which each user was added, or a later one if that is unknown."""

    def restore(self) -> None:
        """Replace everything with the content of the backend.

        A new backend gets its first auth revision.
        """
        backend = self._backend
        old_users, old_revision = self._users, self.revision
        self.enabled = backend.get("auth", _ENABLED_KEY) == b"\x01"
        self.revision = int.from_bytes(backend.get("auth", _REVISION_KEY) or b"", "big")
        self._users = {
            _decode_name(key): authpb.User.FromString(value)
            for key, value in backend.range("authUsers", b"", None)
        }
        self._roles = {
            _decode_name(key): authpb.Role.FromString(value)
            for key, value in backend.range("authRoles", b"", None)
        }
        self._permission_cache.clear()
        self._infer_added_users(old_users, old_revision)
        # As in etcd, a new store starts at revision 1.
        if not self.revision:
            self._bump_revision()

    def _infer_added_users(self, old_users: dict[str, authpb.User], old_revision: int) -> None:
        """Update `_added_at` after a snapshot has skipped changes. A user who was replaced looks
        like one with a new password, so in doubt, it counts as a new user."""
        may_be_replaced = self.revision - old_revision >= _CHANGES_TO_REPLACE_USER
        added_at = dict.fromkeys(self._users, self.revision)
        for name in old_users.keys() & self._users.keys():
            if not may_be_replaced or old_users[name].password == self._users[name].password:
                added_at[name] = self._added_at[name]
        self._added_at = added_at

    # Permissions

    def get_user_permissions(self, principal: Principal) -> UserPermissions:
        """Return what a principal can do with keys.

        Raises:
            errors.UserEmpty, errors.InvalidAuthToken: the client was not identified.
            errors.AuthOldRevision: users or roles have changed since the client was identified.
            errors.PermissionDenied: there is no such user.
        """
        if principal.auth_revision < self.revision:
            check_authenticated(principal)
            raise errors.AuthOldRevision if principal.auth_revision else errors.UserEmpty
        return self._permission_cache.get(principal.user) or self._merge_role_permissions(
            principal.user
        )

    def renew_principal(self, principal: Principal) -> Principal:
        """Return the current form of a principal that was accepted at an earlier auth revision.

        Raises:
            errors.UserEmpty: it was accepted while authentication was disabled.
            errors.InvalidAuthToken: the name may belong to another user by now.
        """
        name = principal.user
        if not name:
            raise errors.UserEmpty
        if self._added_at.get(name, 0) > principal.auth_revision:
            raise errors.InvalidAuthToken
        return Principal(name, self.revision)

    def _merge_role_permissions(self, name: str) -> UserPermissions:
        """Merge the permissions of all roles of a user, and cache them."""
        user = self._users.get(name)
        if user is None:
            raise errors.PermissionDenied
        permissions = self._permission_cache[name] = UserPermissions(is_root=ROOT in user.roles)
        for role in user.roles:
            if role in self._roles:  # the root role may not exist
                for permission in self._roles[role].keyPermission:
                    permissions.grant(permission)
        return permissions

    def check_root(self, principal: Principal) -> None:
        """Raise an error unless the principal's user has the root role.

        This ignores the auth revision, so that a client that changes several users in a row does
        not have to log in again each time. Raises errors.UserEmpty, errors.InvalidAuthToken,
        errors.UserNotFound or errors.PermissionDenied.
        """
        if not principal.user:
            check_authenticated(principal)
            raise errors.UserEmpty
        user = self._users.get(principal.user)
        if user is None:
            raise errors.UserNotFound
        if ROOT not in user.roles:
            raise errors.PermissionDenied

    def is_root(self, principal: Principal) -> bool:
        """Whether the principal's user has the root role."""
        return self.has_role(principal.user, ROOT)

    def has_role(self, name: str, role: str) -> bool:
        """Whether the user exists and has the role."""
        user = self._users.get(name)
        return user is not None and role in user.roles

    def get_internal_principal(self) -> Principal:
        """Return the principal for the member's own requests that require permissions."""
        return Principal(ROOT, self.revision) if self.enabled else ANONYMOUS

    def get_password_hash(self, name: str) -> bytes | None:
        """Return the hash of a user's password, or None if the user does not exist or has no
        password."""
        user = self._users.get(name)
        return None if user is None or user.options.no_password else user.password

    # Enabling and disabling authentication

    def enable(self) -> None:
        """Enable authentication. Does nothing if it is already enabled.

        Raises errors.RootUserNotExist or errors.RootRoleNotExist.
        """
        if self.enabled:
            return
        root = self._users.get(ROOT)
        if root is None:
            raise errors.RootUserNotExist
        if ROOT not in root.roles:
            raise errors.RootRoleNotExist
        # As in etcd, this does not change the auth revision; only `disable` does.
        self.enabled = True
        self._backend.put("auth", _ENABLED_KEY, b"\x01")

    def disable(self) -> None:
        """Disable authentication, so that every client can do everything."""
        if self.enabled:
            self.enabled = False
            self._backend.put("auth", _ENABLED_KEY, b"\x00")
            self._bump_revision()

    # Users

    def list_users(self) -> list[str]:
        """Return the names of all users, sorted."""
        return sorted(self._users)

    def get_user_roles(self, name: str) -> list[str]:
        """Return the roles of a user. Raises errors.UserNotFound."""
        return list(self._get_user(name).roles)

    def add_user(self, request: pb.AuthUserAddRequest) -> None:
        """Add a user. Raises errors.UserEmpty, errors.UserAlreadyExist or NoPasswordUserError."""
        name = request.name
        if not name:
            raise errors.UserEmpty
        if name in self._users:
            raise errors.UserAlreadyExist
        user = authpb.User(name=name.encode(), options=request.options)
        if not request.options.no_password:
            user.password = self._resolve_password_hash(request.password, request.hashedPassword)
        # The hash must come from the log, because each member would compute a different one.
        self._put_user(name, user)
        self._bump_revision()
        self._added_at[name] = self.revision

    def delete_user(self, name: str) -> None:
        """Delete a user.

        Raises errors.UserNotFound, or errors.InvalidAuthMgmt for root while authentication is
        enabled.
        """
        if self.enabled and name == ROOT:
            raise errors.InvalidAuthMgmt
        # Raises an error if the user does not exist.
        self._get_user(name)
        del self._users[name], self._added_at[name]
        self._backend.delete("authUsers", name.encode())
        self._bump_revision()

    def change_password(self, request: pb.AuthUserChangePasswordRequest) -> None:
        """Change the password of a user. Raises errors.UserNotFound or NoPasswordUserError.

        A user that was added without a password does not get one.
        """
        user = self._get_user(request.name)
        if user.options.no_password:
            user.password = b""
        else:
            user.password = self._resolve_password_hash(request.password, request.hashedPassword)
        self._put_user(request.name, user)
        self._bump_revision()

    def _resolve_password_hash(self, plaintext: str, hashed: str) -> bytes:
        """Return the hash to store for a password, which is passed either in clear text or as a
        base64 hash."""
        if plaintext and not hashed:  # from the log of etcd before 3.5
            return self._hash_password(plaintext)
        hashed = hashed.replace("\n", "").replace("\r", "")
        if len(hashed) % 4 or not _BASE64.fullmatch(hashed):
            raise NoPasswordUserError
        return base64.b64decode(hashed)

    def grant_role(self, name: str, role: str) -> bool:
        """Grant a role to a user. Return false if the user already had it.

        The root role does not have to exist. Raises errors.UserNotFound or errors.RoleNotFound.
        """
        user = self._get_user(name)
        if role != ROOT and role not in self._roles:
            raise errors.RoleNotFound
        if role in user.roles:
            return False
        # Sort the roles like etcd, because the records of all members must be identical.
        self._set_roles(name, sorted([*user.roles, role]))
        self._bump_revision()
        return True

    def revoke_role(self, name: str, role: str) -> None:
        """Revoke a role from a user.

        Raises errors.UserNotFound or errors.RoleNotGranted, and errors.InvalidAuthMgmt for the root
        role of the root user while authentication is enabled.
        """
        if self.enabled and name == role == ROOT:
            raise errors.InvalidAuthMgmt
        user = self._get_user(name)
        if role not in user.roles:
            raise errors.RoleNotGranted
        self._set_roles(name, [other for other in user.roles if other != role])
        self._bump_revision()

    def _get_user(self, name: str) -> authpb.User:
        """Return the user with this name. Raises errors.UserNotFound."""
        user = self._users.get(name)
        if user is None:
            raise errors.UserNotFound
        return user

    def _set_roles(self, name: str, roles: list[str]) -> None:
        user = self._users[name]
        user.roles[:] = roles
        self._put_user(name, user)

    def _put_user(self, name: str, user: authpb.User) -> None:
        self._users[name] = user
        self._backend.put("authUsers", name.encode(), user.SerializeToString())

    # Roles

    @property
    def role_names(self) -> Iterable[str]:
        """The names of all roles, in no particular order."""
        return self._roles.keys()

    def list_roles(self) -> list[str]:
        """Return the names of all roles, sorted."""
        return sorted(self._roles)

    def get_role_permissions(self, name: str) -> list[authpb.Permission]:
        """Return the permissions of a role. Raises errors.RoleNotFound."""
        role = self._get_role(name)
        return [_ROOT_PERMISSION] if name == ROOT else list(role.keyPermission)

    def add_role(self, name: str) -> None:
        """Add a role without permissions. Raises errors.RoleEmpty or errors.RoleAlreadyExist."""
        if not name:
            raise errors.RoleEmpty
        if name in self._roles:
            raise errors.RoleAlreadyExist
        self._put_role(name, authpb.Role(name=name.encode()))

    def delete_role(self, name: str) -> None:
        """Delete a role, and revoke it from all users.

        Raises errors.RoleNotFound, or errors.InvalidAuthMgmt for root while authentication is
        enabled.
        """
        if self.enabled and name == ROOT:
            raise errors.InvalidAuthMgmt
        self._get_role(name)
        del self._roles[name]
        self._backend.delete("authRoles", name.encode())
        # As in etcd, if the role is added again later, its former users do not have it.
        for user, record in self._users.items():
            if name in record.roles:
                self._set_roles(user, [other for other in record.roles if other != name])
        self._bump_revision()

    def grant_permission(self, name: str, permission: authpb.Permission) -> None:
        """Grant a permission to a role, or change the type of its permission for the same range.

        Raises errors.RoleNotFound, and errors.InvalidAuthMgmt if the range has no key, or if its
        end is not after the key.
        """
        key, end = permission.key, permission.range_end
        if not key or (end and end != OPEN_RANGE_END and end <= key):
            raise errors.InvalidAuthMgmt
        granted = list(self._get_role(name).keyPermission)
        # As in etcd, this compares only the first permission with this key. A permission with a
        # different end is added separately.
        index = next((i for i, other in enumerate(granted) if other.key >= key), len(granted))
        if index < len(granted) and (granted[index].key, granted[index].range_end) == (key, end):
            granted[index].permType = permission.permType
        else:
            # A copy, because etcd does not store the request's unknown fields.
            new = authpb.Permission(permType=permission.permType, key=key, range_end=end)
            add_permission(granted, new)
        self._put_role(name, authpb.Role(name=name.encode(), keyPermission=granted))

    def revoke_permission(self, name: str, key: bytes, range_end: bytes) -> None:
        """Revoke the permission for a range from a role.

        Raises errors.RoleNotFound or errors.PermissionNotGranted.
        """
        granted = self._get_role(name).keyPermission
        remaining = [other for other in granted if (other.key, other.range_end) != (key, range_end)]
        if len(remaining) == len(granted):
            raise errors.PermissionNotGranted
        self._put_role(name, authpb.Role(name=name.encode(), keyPermission=remaining))

    def _get_role(self, name: str) -> authpb.Role:
        """Return the role with this name. Raises errors.RoleNotFound."""
        role = self._roles.get(name)
        if role is None:
            raise errors.RoleNotFound
        return role

    def _put_role(self, name: str, role: authpb.Role) -> None:
        self._roles[name] = role
        self._backend.put("authRoles", name.encode(), role.SerializeToString())
        self._bump_revision()

    def _bump_revision(self) -> None:
        """Increment the auth revision, and clear the permission cache."""
        self.revision += 1
        self._permission_cache.clear()
        self._backend.put("auth", _REVISION_KEY, self.revision.to_bytes(8, "big"))


def check_authenticated(principal: Principal) -> None:
    """Raise errors.UserEmpty or errors.InvalidAuthToken if the client was not identified."""
    if principal.auth_revision < 0:
        raise (
            errors.UserEmpty if principal == UNAUTHENTICATED_PRINCIPAL else errors.InvalidAuthToken
        )


def _decode_name(key: bytes) -> str:
    return key.decode(errors="replace")
