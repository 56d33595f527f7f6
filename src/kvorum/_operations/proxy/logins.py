"""Tells which tokens belong to the same user, so that their watches can be merged."""

from __future__ import annotations

from collections.abc import Hashable
from contextlib import suppress
from typing import Final

from kvorum._operations.proxy.upstream import UpstreamClient
from kvorum._wire.http2.core.grpc_headers import RpcError
from kvorum._wire.pb import etcdserverpb as pb

MAX_LOGINS: Final = 16_384
"""How many logins are remembered. The watches of an older one are merged only with each other."""

_AUTH_STATUS_PATH: Final = "/etcdserverpb.Auth/AuthStatus"


class LoginRegistry:
    """The users of the tokens that clients have received through this proxy.

    A name does not identify a user, because it may have been deleted and given to somebody else.
    But that changes the auth revision, so a name together with that revision does.
    """

    def __init__(self, upstream: UpstreamClient) -> None:
        self._upstream = upstream
        self._users: dict[str | None, tuple[str, int]] = {}

    async def record_login(self, name: str, token: str) -> None:
        """Remember the user of a new token. If the cluster does not tell its auth revision, the
        token counts as a separate user."""
        with suppress(RpcError):
            status = await self._upstream.send_request(
                _AUTH_STATUS_PATH, b"", (("token", token),), is_read=True
            )
            self._users[token] = name, pb.AuthStatusResponse.FromString(status).authRevision
        if len(self._users) > MAX_LOGINS:
            del self._users[next(iter(self._users))]

    def identify_user(self, token: str | None) -> Hashable:
        """Return a value that two valid tokens share only if they belong to the same user."""
        return self._users.get(token, token)
