"""Non-gRPC HTTP on the client port. The service checks the host name and the origin of each
request, and passes it to the handler of its path.

The JSON gateway is added with `HttpService.mount`, so that this module does not depend on gRPC.
"""

from __future__ import annotations

from collections.abc import Awaitable, Collection
from typing import Final

from kvorum._common.log import get_logger
from kvorum._common.metrics.definitions import MemberMetricGroups
from kvorum._member.api.http.debug import build_debug_routes
from kvorum._member.api.http.handler_utils import require_get_method
from kvorum._member.api.http.health import HealthCheckHandler
from kvorum._member.api.http.prometheus_exposition import MetricsHandler
from kvorum._member.api.http.server_gauges import bind_server_metrics
from kvorum._member.api.method_table import rewrite_v3beta_path
from kvorum._member.api.origin_checks import (
    SameOriginChecker,
    strip_default_port,
    to_cors_flag_value,
)
from kvorum._member.config import ServerConfig
from kvorum._member.server.server import Server
from kvorum._member.server.versions.cluster_version import encode_version_response
from kvorum._wire.http2.server.http_messages import (
    DeferredHttpResponse,
    Headers,
    HttpHandler,
    HttpRequest,
    HttpResponse,
    HttpResult,
    not_found_response,
    text_response,
)
from kvorum._wire.http2.server.path_normalization import (
    decode_path_for_routing,
    normalize_escapes,
    redirect_to_clean_path,
)

DASHBOARD_PREFIX: Final = "/ui/"

lg = get_logger(__name__)


class HttpService:
    """Serves HTTP requests: `handle` for client listeners, and `handle_metrics` for metrics
    listeners. The latter serve fewer paths, and check the host only for those with keys."""

    def __init__(self, server: Server, telemetry: MemberMetricGroups) -> None:
        self._server = server
        self._access = HostOriginPolicy(server.config)
        bind_server_metrics(telemetry, server)
        health = HealthCheckHandler(server, telemetry.health)
        metrics = MetricsHandler(telemetry)
        self._monitoring_routes: dict[str, HttpHandler] = {
            "/metrics": metrics.handle,
            "/metrics/queues": require_get_method(self._handle_queue_metrics),
            **health.build_routes(),
        }
        self._routes: dict[str, HttpHandler] = {
            **self._monitoring_routes,
            "/version": require_get_method(self._handle_version),
            **build_debug_routes(server),
        }
        self._mounted: list[tuple[str, HttpHandler]] = []
        # Without the gateway, the page could not load any data.
        if server.config.ui != "off" and server.config.enable_grpc_gateway:
            self.mount(DASHBOARD_PREFIX, server.insight.serve_dashboard_file)

    def mount(self, prefix: str, handler: HttpHandler) -> None:
        """Use `handler` for all paths below `prefix` that have no handler yet. The prefix must end
        with a slash."""
        assert prefix.endswith("/"), prefix
        self._mounted.append((prefix, handler))

    def handle(self, request: HttpRequest) -> HttpResult:
        """Handle a request on a client listener."""
        # An attacker can load a page from a host name, and then let this name point to this member,
        # so that the browser allows the page to send requests here (DNS rebinding). These requests
        # still contain the attacker's host name. TLS prevents this attack by itself.
        if self._access.checks_hosts and not request.secure:
            host = parse_host_header(request.header("host"))
            if not self._access.is_host_allowed(host):
                lg.warn("rejecting HTTP request to prevent DNS rebinding attacks", host=host)
                return text_response(421, _UNKNOWN_HOST_MESSAGE.format(host=host))
        origin = request.header("origin")
        if origin and not self._access.is_origin_allowed(request):
            return text_response(403, self._access.format_origin_error(request))
        cors = self._access.get_cors_headers(origin)
        # A CORS preflight request. As in etcd, the response is the same for all paths.
        if request.method == "OPTIONS":
            return HttpResponse(200, headers=cors)
        path = rewrite_v3beta_path(request.path)
        if path != request.path:
            request.path = normalize_escapes(path)
        return _add_response_headers(self._route_path(request.path)(request), cors)

    def handle_metrics(self, request: HttpRequest) -> HttpResult:
        """Handle a request on a metrics listener."""
        return self._monitoring_routes.get(request.path, self._handle_unknown_path)(request)

    def _route_path(self, path: str) -> HttpHandler:
        # Almost all paths are already normalized.
        return (
            self._find_handler(path)
            or self._find_handler(decode_path_for_routing(path))
            or self._handle_unknown_path
        )

    def _find_handler(self, path: str) -> HttpHandler | None:
        handler = self._routes.get(path)
        if handler is not None:
            return handler
        for prefix, mounted in self._mounted:
            if path.startswith(prefix):
                return mounted
        return None

    def _handle_unknown_path(self, request: HttpRequest) -> HttpResult:
        """Handle a path without a handler: redirect if its normalized form has one, or else return
        404."""
        prefixes = [prefix for prefix, _ in self._mounted]
        return redirect_to_clean_path(request, prefixes) or not_found_response()

    def _handle_queue_metrics(self, request: HttpRequest) -> HttpResult:
        # Imported at the first scrape, for a faster start.
        from kvorum._member.api.http.queue_metrics import serve_queue_metrics

        # The names of queues are keys, and browsers send no origin with a page's own GET requests.
        if not (self._server.state.auth.enabled or self._access.is_trusted_host(request)):
            host = parse_host_header(request.header("host"))
            return text_response(421, _UNKNOWN_HOST_MESSAGE.format(host=host))
        return serve_queue_metrics(self._server, request)

    def _handle_version(self, request: HttpRequest) -> HttpResponse:
        server = self._server
        body = encode_version_response(
            server.state.cluster.version, server.versions.storage_version()
        )
        return HttpResponse(200, body, [("Content-Type", "application/json")])


def _add_response_headers(result: HttpResult, headers: Headers) -> HttpResult:
    if isinstance(result, HttpResponse):
        result.headers = [*result.headers, *headers]
        return result
    if isinstance(result, DeferredHttpResponse):
        result.add_headers(headers)
        return result
    return _await_and_add_headers(result, headers)


async def _await_and_add_headers(result: Awaitable[HttpResponse], headers: Headers) -> HttpResponse:
    response = await result
    response.headers = [*response.headers, *headers]
    return response


_UNKNOWN_HOST_MESSAGE: Final = """\
This server does not recognize the host name in this request's Host header: {host}

Either
- enable TLS, which allows any host name, or
- allow this name: --host-whitelist "{host}"

This check protects the server from DNS rebinding attacks (CVE-2018-5702)."""


_FORBIDDEN_ORIGIN_MESSAGE: Final = """\
This request came from a web page at {origin}, which is not allowed to access this server.

To allow it, start the member with --cors="{named}"

This check prevents websites that you visit from reading and changing keys."""

_UNKNOWN_ORIGIN_HOST_MESSAGE: Final = """\
This page was loaded from {origin}, but the member does not recognize that name.

If the name is yours, start the member with --cors="{named}"
or open the page by IP address.

Otherwise, any website could point its own name at the member, and read and change keys
(DNS rebinding)."""


class HostOriginPolicy:
    """Decides which web pages and host names may send requests (``--cors``, ``--host-whitelist``).
    ``*`` allows all, and so does an empty list of hosts. The member's own pages are always
    allowed."""

    def __init__(self, config: ServerConfig) -> None:
        origins, hosts = config.cors, config.host_whitelist
        self._same_origin = SameOriginChecker(config)
        # etcd compares origins including the port, but browsers omit the default port.
        self._listed_origins = frozenset((*origins, *map(strip_default_port, origins)))
        self._origins = _make_allowlist(self._listed_origins)
        self._hosts = _make_allowlist(hosts)
        self.checks_hosts = self._hosts is not None

    def is_host_allowed(self, host: str) -> bool:
        return self._hosts is None or host in self._hosts

    def is_trusted_host(self, request: HttpRequest) -> bool:
        return self._same_origin.is_trusted_host(request)

    def is_origin_allowed(self, request: HttpRequest) -> bool:
        """Whether the origin of a request may access this member."""
        is_listed = request.header("origin") in self._listed_origins or "*" in self._listed_origins
        return is_listed or self._same_origin.is_trusted_same_origin(request)

    def format_origin_error(self, request: HttpRequest) -> str:
        """Return the error for a page that is not allowed, with the flag that would allow it."""
        template = (
            _UNKNOWN_ORIGIN_HOST_MESSAGE
            if self._same_origin.is_same_origin(request)
            else _FORBIDDEN_ORIGIN_MESSAGE
        )
        origin = request.header("origin")
        return template.format(origin=origin, named=to_cors_flag_value(origin))

    def get_cors_headers(self, origin: str) -> Headers:
        """Return the CORS headers for a request from `origin`, which is empty if the request has no
        Origin header."""
        # As in etcd, these are also sent without --cors. This does not allow anything more, because
        # `is_origin_allowed` has already rejected requests from other pages.
        if self._origins is None:
            origin = "*"
        elif origin not in self._origins:
            return []
        return [
            ("Access-Control-Allow-Methods", "POST, GET, OPTIONS, PUT, DELETE"),
            ("Access-Control-Allow-Origin", origin),
            ("Access-Control-Allow-Headers", "accept, content-type, authorization"),
        ]


def _make_allowlist(names: Collection[str]) -> frozenset[str] | None:
    """Return the names as a set, or None if all are allowed."""
    allowed = frozenset(filter(None, names))
    return None if not allowed or "*" in allowed else allowed


def parse_host_header(host: str) -> str:
    """Return the host name in a Host header, without the port and without the brackets of an IPv6
    address."""
    name, colon, port = host.rpartition(":")
    if name.startswith("[") and name.endswith("]") and colon:
        return name[1:-1]
    if colon and ":" not in name and (port == "" or port.isdecimal()):
        return name
    return host
