"""Changes to users and roles, and whether they take away the permission of the user "ada"."""

from __future__ import annotations

import asyncio
import base64
from typing import Any, Final, NamedTuple

import bcrypt

from harness.auth_requests import PASSWORD, READWRITE, WRITE
from harness.inprocess_cluster import FutureBackedCaller
from kvorum._member.server.server import Server
from kvorum._wire.pb import etcdserverpb as pb

Request = tuple[str, Any]
"""The kind of a log entry, and its request."""

PREFIX, PREFIX_END, KEY = b"team/", b"team0", b"team/1"
OTHER_KEY: Final = b"notice"
"""A key that "ada" may read through another role."""
SECRET: Final = b"written after the change"
ENABLE: Final = "auth_enable", pb.AuthEnableRequest()


def hash_password(password: str) -> str:
    return base64.b64encode(bcrypt.hashpw(password.encode(), bcrypt.gensalt(4))).decode()


def add_user(name: str, *roles: str, password: str = PASSWORD) -> list[Request]:
    add = pb.AuthUserAddRequest(name=name, hashedPassword=hash_password(password))
    return [("auth_user_add", add), *(grant_role(name, role) for role in roles)]


def grant_role(user: str, role: str) -> Request:
    return "auth_user_grant_role", pb.AuthUserGrantRoleRequest(user=user, role=role)


def revoke_role(user: str, role: str) -> Request:
    return "auth_user_revoke_role", pb.AuthUserRevokeRoleRequest(name=user, role=role)


def grant(role: str, kind: Any, key: bytes, end: bytes = b"") -> Request:
    permission: Any = {"permType": kind, "key": key, "range_end": end}
    request = pb.AuthRoleGrantPermissionRequest(name=role, perm=permission)
    return "auth_role_grant_permission", request


def delete_user(name: str) -> Request:
    return "auth_user_delete", pb.AuthUserDeleteRequest(name=name)


def put(key: bytes, value: bytes) -> Request:
    return "put", pb.PutRequest(key=key, value=value)


SETUP: Final = [
    *(("auth_role_add", pb.AuthRoleAddRequest(name=name)) for name in ("team", "all", "notice")),
    grant("team", READWRITE, PREFIX, PREFIX_END),
    grant("all", READWRITE, b"\0", b"\0"),
    grant("notice", READWRITE, OTHER_KEY),
    *add_user("root", "root"),
    *add_user("ada", "team", "notice"),
    *add_user("bob", "all"),
]

_REVOKE_PERMISSION: Final = (
    "auth_role_revoke_permission",
    pb.AuthRoleRevokePermissionRequest(role="team", key=PREFIX, range_end=PREFIX_END),
)
_NEW_PASSWORD: Final = (
    "auth_user_change_password",
    pb.AuthUserChangePasswordRequest(name="ada", hashedPassword=hash_password("new")),
)
_DISABLE: Final = "auth_disable", pb.AuthDisableRequest()


class Change(NamedTuple):
    requests: list[Request]
    error: str = ""
    """Why "ada" can no longer read `PREFIX`; empty if she still can."""
    keeps_other_key: bool = True


DENIED: Final = "etcdserver: permission denied"
CHANGES: Final = {
    "user deleted": Change([delete_user("ada")], DENIED, keeps_other_key=False),
    "user replaced": Change(
        [delete_user("ada"), *add_user("ada", "all", password="another")],
        "etcdserver: invalid auth token",
        keeps_other_key=False,
    ),
    "role revoked": Change([revoke_role("ada", "team")], DENIED),
    "role deleted": Change([("auth_role_delete", pb.AuthRoleDeleteRequest(role="team"))], DENIED),
    "permission revoked": Change([_REVOKE_PERMISSION], DENIED),
    "permission narrowed": Change([grant("team", READWRITE, KEY), _REVOKE_PERMISSION], DENIED),
    "only writes allowed": Change([grant("team", WRITE, PREFIX, PREFIX_END)], DENIED),
    "revoked while auth is off": Change([_DISABLE, _REVOKE_PERMISSION, ENABLE], DENIED),
    "other users changed": Change([*add_user("cy", "team"), delete_user("cy")]),
    "new password": Change([_NEW_PASSWORD]),
    "role added": Change([grant_role("ada", "all")]),
    "role swapped": Change([grant_role("ada", "root"), revoke_role("ada", "team")]),
    "auth disabled": Change([_DISABLE, delete_user("ada")]),
    "auth disabled and enabled": Change([_DISABLE, ENABLE]),
}


async def apply_as_root(server: Server, *requests: Request) -> None:
    """Propose the requests together, so that members apply them in one batch."""
    callers = []
    for kind, request in requests:
        caller = FutureBackedCaller()
        # With this revision, a write stays valid after the changes that precede it.
        caller.principal = caller.principal._replace(user="root", auth_revision=1 << 40)
        server.consensus.proposer.propose(kind, request, caller)
        callers.append(caller)
    await asyncio.gather(*(caller.future for caller in callers))
