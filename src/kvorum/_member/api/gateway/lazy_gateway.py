"""Load the JSON gateway when its first request arrives, because most members receive none."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

from kvorum._common.errors import ErrorReporter
from kvorum._member.server.server import Server
from kvorum._wire.http2.server import GrpcMethod, HttpRequest
from kvorum._wire.http2.server.http_messages import HttpResponse, HttpResult, too_large_response

if TYPE_CHECKING:
    from kvorum._member.api.gateway.gateway import JsonGateway

GATEWAY_PREFIX: Final = "/v3/"


class LazyGateway:
    """Creates a `JsonGateway` for its first request, and forwards all requests to it."""

    def __init__(
        self, server: Server, methods: Mapping[str, GrpcMethod], report: ErrorReporter
    ) -> None:
        self._gateway_args = server, methods, report
        self._gateway: JsonGateway | None = None

    def handle(self, request: HttpRequest) -> HttpResult:
        """Handle a request whose path starts with `GATEWAY_PREFIX`."""
        return self._get_gateway().handle(request)

    def accepts_upgrade(self, request: HttpRequest) -> bool:
        """Whether this is a WebSocket handshake for a stream."""
        return bool(request.header("upgrade")) and self._get_gateway().accepts_upgrade(request)

    def reject_oversized_body(self, request: HttpRequest) -> HttpResponse:
        """Return the response to a request whose body is too large."""
        if request.path.startswith(GATEWAY_PREFIX):
            return self._get_gateway().reject_oversized_body(request)
        return too_large_response(request)

    def get_traffic_bytes(self) -> tuple[int, int]:
        """Return the bytes of messages received and sent, counted as for gRPC."""
        return (0, 0) if self._gateway is None else self._gateway.get_traffic_bytes()

    def _get_gateway(self) -> JsonGateway:
        if self._gateway is None:
            from kvorum._member.api.gateway.gateway import JsonGateway

            self._gateway = JsonGateway(*self._gateway_args)
        return self._gateway
