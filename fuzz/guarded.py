"""A pair whose members have users, and ask who is calling."""

from __future__ import annotations

from pathlib import Path
from typing import Any, Final

from fuzz.pair import Pair
from fuzz.servers import Server
from fuzz.world import Means
from kvorum.common.pb import authpb
from kvorum.member.api.methods import METHODS
from tests.e2e.auth.cases import GRANTS, PASSWORD, USERS

AUTH: Final = "/etcdserverpb.Auth/"


class Guarded(Pair):
    """The users are those of the tests for permissions; each server knows its own tokens."""

    def __init__(self, folder: Path, means: Means, **settings: object) -> None:
        super().__init__(folder, means, **settings)
        for server in self._both:
            set_up(server.client)
            log_in(server)


def set_up(client: Any) -> None:
    """Create the users and what they may do."""

    def admin(method: str, **fields: Any) -> None:
        _auth(client, method, **fields)

    for name in USERS:
        admin("UserAdd", name=name, password=PASSWORD, options=authpb.UserAddOptions())
    admin("UserGrantRole", user="root", role="root")
    for name, (kind, key, end) in GRANTS.items():
        permission = authpb.Permission(permType=kind, key=key, range_end=end)
        admin("RoleAdd", name=name)
        admin("RoleGrantPermission", name=name, perm=permission)
        admin("UserGrantRole", user=name, role=name)
    admin("AuthEnable")


def log_in(server: Server) -> None:
    """Get the tokens of the users."""
    for name in USERS:
        reply = _auth(server.client, "Authenticate", name=name, password=PASSWORD)
        server.tokens[name] = reply.token


def _auth(client: Any, method: str, **fields: Any) -> Any:
    rpc = METHODS[AUTH + method]
    reply = client.raw(rpc.path, rpc.request(**fields).SerializeToString())
    assert reply.ok, (method, fields, reply)
    return rpc.response.FromString(reply.body)
