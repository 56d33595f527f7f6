"""A member in the test's own process that has users."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from kvorum.common.pb import authpb
from kvorum.embed import Member
from kvorum.member.api.methods import METHODS
from tests.e2e.auth.cases import BOTH, GRANTS, PASSWORD
from tests.harness.embedded import Client, config_of, member_on
from tests.harness.rpc import Rpc

SETTINGS = {"bcrypt_cost": 4}


def auth(name: str) -> Rpc:
    """A method of the Auth service."""
    rpc = METHODS[f"/etcdserverpb.Auth/{name}"]
    return Rpc(rpc.path, rpc.request, rpc.response)


@dataclass(slots=True)
class Site:
    """``root`` is a client of root's, ``nobody`` one without a token."""

    member: Member
    nobody: Client
    root: Client
    clients: list[Client] = field(default_factory=list)

    async def add_user(self, name: str, *grants: tuple[Any, bytes, bytes]) -> None:
        """A user with a role of the same name, which has these permissions."""
        await self.root.call(auth("UserAdd"), name=name, password=PASSWORD)
        await self.root.call(auth("RoleAdd"), name=name)
        for grant in grants:
            await self.grant(name, *grant)
        await self.root.call(auth("UserGrantRole"), user=name, role=name)

    async def grant(self, role: str, kind: Any, key: bytes, end: bytes = b"") -> None:
        permission = authpb.Permission(permType=kind, key=key, range_end=end)
        await self.root.call(auth("RoleGrantPermission"), name=role, perm=permission)

    async def token(self, name: str, password: str = PASSWORD) -> str:
        answer = await self.nobody.call(auth("Authenticate"), name=name, password=password)
        return str(answer.token)

    async def client(self, name: str) -> Client:
        """A client of a user, who has logged in."""
        return self.with_token(await self.token(name))

    def with_token(self, token: str) -> Client:
        self.clients.append(self.nobody.another(token))
        return self.clients[-1]


@asynccontextmanager
async def checking_users(folder: Path, **settings: Any) -> AsyncIterator[Site]:
    """A member with the users of `cases`, who are checked."""
    async with member_on(config_of(folder, **SETTINGS | settings)) as (member, client):
        site = Site(member, client, client)
        await site.add_user("root")
        await client.call(auth("UserGrantRole"), user="root", role="root")
        await client.call(auth("AuthEnable"))
        site.root = await site.client("root")
        for name, grant in GRANTS.items():
            await site.add_user(name, grant)
        await site.add_user("roleless")
        try:
            yield site
        finally:
            for each in site.clients:
                await each.close()


ALL = (BOTH, b"\0", b"\0")
"""Everything, by a permission and not by the role root."""
