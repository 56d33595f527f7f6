"""An etcd server and a Kvorum server, both with authentication enabled."""

from __future__ import annotations

from pathlib import Path
from typing import Any, Final

from fuzz.pair import ServerPairFixture
from fuzz.servers import Server
from fuzz.world import FixtureConfig
from kvorum.common.pb import authpb
from kvorum.member.api.methods import METHODS
from tests.e2e.auth.cases import PASSWORD, USER_PERMISSIONS, USERS

AUTH_SERVICE: Final = "/etcdserverpb.Auth/"


class AuthServerPairFixture(ServerPairFixture):
    """A server pair with the same users as the permission tests. Each server has its own tokens."""

    def __init__(self, directory: Path, config: FixtureConfig, **settings: object) -> None:
        super().__init__(directory, config, **settings)
        for server in self._servers:
            set_up_auth(server.client)
            log_in_users(server)


def set_up_auth(client: Any) -> None:
    """Create the users and their roles, and enable authentication."""

    def call_admin_rpc(method: str, **fields: Any) -> None:
        _call_auth_rpc(client, method, **fields)

    for name in USERS:
        call_admin_rpc("UserAdd", name=name, password=PASSWORD, options=authpb.UserAddOptions())
    call_admin_rpc("UserGrantRole", user="root", role="root")
    for name, (kind, key, end) in USER_PERMISSIONS.items():
        permission = authpb.Permission(permType=kind, key=key, range_end=end)
        call_admin_rpc("RoleAdd", name=name)
        call_admin_rpc("RoleGrantPermission", name=name, perm=permission)
        call_admin_rpc("UserGrantRole", user=name, role=name)
    call_admin_rpc("AuthEnable")


def log_in_users(server: Server) -> None:
    """Authenticate every user and store the tokens on `server`."""
    for name in USERS:
        reply = _call_auth_rpc(server.client, "Authenticate", name=name, password=PASSWORD)
        server.tokens[name] = reply.token


def _call_auth_rpc(client: Any, method: str, **fields: Any) -> Any:
    rpc = METHODS[AUTH_SERVICE + method]
    reply = client.call_raw(rpc.path, rpc.request(**fields).SerializeToString())
    assert reply.ok, (method, fields, reply)
    return rpc.response.FromString(reply.body)
