"""Passes on what clients and other members ask the sidecar.

The server checks who is asking, so that a right that is taken away ends at once. The sidecar only
learns whether it is the user root.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final

from google.protobuf.message import Message

from kvorum.common.errors import EtcdError
from kvorum.common.h2.server.http import (
    HttpHandler,
    HttpRequest,
    HttpResponse,
    text_response,
)
from kvorum.common.keyranges import ALL_KEYS, KeyRange, below
from kvorum.common.types import Principal
from kvorum.member.ipc.peers import PATH
from kvorum.member.server.kv.touches import NO_LEASE
from kvorum.member.server.parts import MemberState
from kvorum.member.server.places import Places
from kvorum.member.server.sidecar.process import Sidecar

AT_A_TIME: Final = 4
"""Maximum number of requests that the sidecar handles at the same time for clients. Each keeps its
response in memory."""
MAX_WAITING: Final = 100
"""Maximum number of waiting requests per client."""

_READ: Final[Mapping[str, Callable[[Any], KeyRange]]] = {
    "Tree": lambda request: below(request.prefix),
    "Versions": lambda request: (request.key, b""),
    "Held": lambda request: ALL_KEYS,
}
"""The range of keys that a user must be allowed to read, for the methods that return keys."""


class SidecarRequests:
    """Requests of clients wait in a queue, in which the clients take turns."""

    def __init__(self, sidecar: Sidecar, state: MemberState) -> None:
        self._sidecar = sidecar
        self._state = state
        self._places = Places(AT_A_TIME, MAX_WAITING)
        # Separate, because a client's request holds its place while it waits for other members.
        self._peer_places = Places(4 * AT_A_TIME, MAX_WAITING)

    async def answer(
        self, method: str, request: Message, principal: Principal, client: object
    ) -> bytes:
        """Return the response of a method of the service Insight, encoded and without its header.
        ``client`` identifies the queue. Raises EtcdError."""
        async with self._places.one_for(client):
            if method in _READ:
                keys = _READ[method](request)
                self._state.permissions.check_touches(((False, *keys, NO_LEASE),), principal)
            data = request.SerializeToString()
            found: bytes = await self._sidecar.ask("answer", method, data, self._is_root(principal))
            return found

    def _is_root(self, principal: Principal) -> bool:
        """Whether a user may see everything. Everyone may while authentication is disabled."""
        auth = self._state.auth
        if not auth.enabled:
            return True
        try:
            auth.check_root(principal)
        except EtcdError:
            return False
        return True

    def peer_routes(self) -> dict[str, HttpHandler]:
        """Return the handler for requests from other members, by path."""
        return {PATH: self._tell}

    async def _tell(self, request: HttpRequest) -> HttpResponse:
        if request.method != "POST":
            return text_response(405, "Method Not Allowed")
        try:
            async with self._peer_places.one_for(request.peer.rpartition(":")[0]):
                return await self._page("tell", request.path.removeprefix(PATH), request.body)
        except EtcdError as error:
            return text_response(503, error.message)

    async def show(self, request: HttpRequest) -> HttpResponse:
        """Return a file of the dashboard."""
        headers = request.header("if-none-match"), request.header("accept-encoding")
        try:
            async with self._places.one_for(request.peer.rpartition(":")[0]):
                return await self._page("show", request.method, request.path, *headers)
        except EtcdError as error:
            return text_response(503, error.message)

    async def _page(self, name: str, *arguments: Any) -> HttpResponse:
        status, body, headers = await self._sidecar.ask(name, *arguments)
        return HttpResponse(status, body, headers)
