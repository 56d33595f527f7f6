"""An in-process member with authentication enabled."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from harness.auth_requests import PASSWORD, READWRITE, USER_PERMISSIONS
from harness.embedded_member import MemberClient, make_member_config, run_member_with_config
from harness.grpc_client import RpcMethod
from kvorum._member.api.method_table import METHODS
from kvorum._wire.pb import authpb
from kvorum.embed import Member

FAST_AUTH_SETTINGS = {"bcrypt_cost": 4}


def auth_rpc(name: str) -> RpcMethod:
    """Return the named method of the Auth service."""
    rpc = METHODS[f"/etcdserverpb.Auth/{name}"]
    return RpcMethod(rpc.path, rpc.request, rpc.response)


@dataclass(slots=True)
class AuthEnabledMember:
    """A member and its clients. ``root`` is logged in as root, and ``anonymous`` has no token."""

    member: Member
    anonymous: MemberClient
    root: MemberClient
    clients: list[MemberClient] = field(default_factory=list)

    async def add_user(self, name: str, *grants: tuple[Any, bytes, bytes]) -> None:
        """Add a user, along with a role that has the same name and the permissions in
        ``grants``."""
        await self.root.call(auth_rpc("UserAdd"), name=name, password=PASSWORD)
        await self.root.call(auth_rpc("RoleAdd"), name=name)
        for grant in grants:
            await self.grant_permission(name, *grant)
        await self.root.call(auth_rpc("UserGrantRole"), user=name, role=name)

    async def grant_permission(
        self, role: str, perm_type: Any, key: bytes, end: bytes = b""
    ) -> None:
        permission = authpb.Permission(permType=perm_type, key=key, range_end=end)
        await self.root.call(auth_rpc("RoleGrantPermission"), name=role, perm=permission)

    async def get_token(self, name: str, password: str = PASSWORD) -> str:
        response = await self.anonymous.call(auth_rpc("Authenticate"), name=name, password=password)
        return str(response.token)

    async def login(self, name: str) -> MemberClient:
        """Return a client that is logged in as this user."""
        return self.client_with_token(await self.get_token(name))

    def client_with_token(self, token: str) -> MemberClient:
        self.clients.append(self.anonymous.new_connection(token))
        return self.clients[-1]


@asynccontextmanager
async def run_member_with_auth(
    directory: Path, **settings: Any
) -> AsyncIterator[AuthEnabledMember]:
    """Run a member that has authentication enabled, and create the users in `USER_PERMISSIONS`."""
    async with run_member_with_config(
        make_member_config(directory, **FAST_AUTH_SETTINGS | settings)
    ) as (member, client):
        server = AuthEnabledMember(member, client, client)
        await server.add_user("root")
        await client.call(auth_rpc("UserGrantRole"), user="root", role="root")
        await client.call(auth_rpc("AuthEnable"))
        server.root = await server.login("root")
        for name, grant in USER_PERMISSIONS.items():
            await server.add_user(name, grant)
        await server.add_user("roleless")
        try:
            yield server
        finally:
            for user_client in server.clients:
                await user_client.close()


FULL_ACCESS = (READWRITE, b"\0", b"\0")
"""A permission that lets a non-root user read and write all keys."""
