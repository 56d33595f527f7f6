"""Forwards requests from clients and other members to the sidecar.

The server checks permissions itself, so that revoking one takes effect immediately. The sidecar
only learns whether the caller is root, and for some methods which keys it may read.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final, ParamSpec

from google.protobuf.message import Message

from kvorum._common.errors import EtcdError, PermissionDenied
from kvorum._common.key_ranges import ALL_KEYS, KeyRange, prefix_range
from kvorum._common.types import Principal
from kvorum._member.ipc import to_sidecar
from kvorum._member.ipc.connection import RemoteFunction
from kvorum._member.ipc.peer_sidecar_requests import INSIGHT_PATH_PREFIX
from kvorum._member.server.components import StateComponents
from kvorum._member.server.job_limiter import JobLimiter
from kvorum._member.server.kv.key_access import NO_LEASE
from kvorum._member.server.sidecar.supervisor import SidecarSupervisor
from kvorum._wire.http2.server.http_messages import (
    HttpHandler,
    HttpRequest,
    HttpResponse,
    text_response,
)

MAX_CONCURRENT_REQUESTS: Final = 4
"""Maximum number of requests that the sidecar handles at the same time for clients. Each keeps its
response in memory."""
MAX_QUEUED_REQUESTS: Final = 100
"""Maximum number of waiting requests per client."""

P = ParamSpec("P")

_REQUIRED_READ_RANGES: Final[Mapping[str, Callable[[Any], KeyRange]]] = {
    "Tree": lambda request: prefix_range(request.prefix),
    "QueueItems": lambda request: prefix_range(request.prefix),
    "Versions": lambda request: (request.key, b""),
}
"""The range of keys that a user must be allowed to read, for the methods that return keys."""
_FILTERED_METHODS: Final = frozenset({"Held", "Queues"})
"""These return only what the user may read, which the server writes into the request."""


class SidecarForwarder:
    """Queues requests for the sidecar, and forwards them round robin by client."""

    def __init__(self, sidecar: SidecarSupervisor, state: StateComponents) -> None:
        self._sidecar = sidecar
        self._state = state
        self._limiter = JobLimiter(MAX_CONCURRENT_REQUESTS, MAX_QUEUED_REQUESTS)
        # Separate, because a client's request holds its slot while it waits for other members.
        self._peer_limiter = JobLimiter(4 * MAX_CONCURRENT_REQUESTS, MAX_QUEUED_REQUESTS)

    async def forward_rpc(
        self, method: str, request: Message, principal: Principal, client: object
    ) -> bytes:
        """Return the response of an Insight service method, encoded and without its header.
        ``client`` identifies the queue. Raises EtcdError."""
        async with self._limiter.acquire_slot(client):
            if method in _REQUIRED_READ_RANGES:
                keys = _REQUIRED_READ_RANGES[method](request)
                self._state.permissions.check_key_accesses(((False, *keys, NO_LEASE),), principal)
            if method in _FILTERED_METHODS:
                self._set_readable_keys(request, principal)
            elif method == "Diagnose":
                self._set_readable_keys_or_none(request, principal)
            data = request.SerializeToString()
            return await self._sidecar.call(
                to_sidecar.CLIENT_REQUEST, method, data, self._is_root(principal)
            )

    def _set_readable_keys(self, request: Any, principal: Principal) -> None:
        """Raises EtcdError if the user is unknown, or may not read any key."""
        request.ClearField("readable")
        if not self._state.auth.enabled:
            return
        permissions = self._state.auth.get_user_permissions(principal)
        if permissions.allows(*ALL_KEYS, write=False):
            return
        for start, end in permissions.read.keys.list_ranges():
            request.readable.spans.add(start=start, end=end)
        if not request.readable.spans:
            raise PermissionDenied

    def _set_readable_keys_or_none(self, request: Any, principal: Principal) -> None:
        """For a method that guests and users without a role may call, too."""
        try:
            self._set_readable_keys(request, principal)
        except EtcdError:
            request.readable.SetInParent()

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

    def get_peer_routes(self) -> dict[str, HttpHandler]:
        """Return the handler for requests from other members, by path."""
        return {INSIGHT_PATH_PREFIX: self._forward_peer_request}

    async def _forward_peer_request(self, request: HttpRequest) -> HttpResponse:
        if request.method != "POST":
            return text_response(405, "Method Not Allowed")
        try:
            async with self._peer_limiter.acquire_slot(request.peer.rpartition(":")[0]):
                return await self._forward_http(
                    to_sidecar.PEER_REQUEST,
                    request.path.removeprefix(INSIGHT_PATH_PREFIX),
                    request.body,
                )
        except EtcdError as error:
            return text_response(503, error.message)

    async def serve_dashboard_file(self, request: HttpRequest) -> HttpResponse:
        """Return a file of the dashboard."""
        headers = request.header("if-none-match"), request.header("accept-encoding")
        try:
            async with self._limiter.acquire_slot(request.peer.rpartition(":")[0]):
                return await self._forward_http(
                    to_sidecar.DASHBOARD_FILE, request.method, request.path, *headers
                )
        except EtcdError as error:
            return text_response(503, error.message)

    async def _forward_http(
        self,
        function: RemoteFunction[P, to_sidecar.HttpResponseTuple],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> HttpResponse:
        status, body, headers = await self._sidecar.call(function, *args, **kwargs)
        return HttpResponse(status, body, headers)
