"""Turn an HTTP request into a call of the same handler that gRPC uses, and return its response as
JSON."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final
from urllib.parse import unquote

from kvorum._common.errors import Code, ErrorReporter, EtcdError, MemoryBudgetExhausted
from kvorum._member.api.client_limits import get_max_json_bytes
from kvorum._member.api.gateway.incremental_decode import (
    JsonMessageDecoder,
    RequestLimits,
    estimate_decode_memory,
)
from kvorum._member.api.gateway.jsonpb import JsonError, MessageTooLargeError
from kvorum._member.api.gateway.lazy_gateway import GATEWAY_PREFIX
from kvorum._member.api.gateway.request_stream import (
    FirstJsonMessageReader,
    RequestStreamFeeder,
    WebSocketRequestFeeder,
    WebSocketSingleRequestFeeder,
)
from kvorum._member.api.gateway.responses import (
    JsonLinesSink,
    UnaryResponse,
    WebSocketSink,
    make_error_response,
)
from kvorum._member.api.method_table import METHODS, MethodSpec, StreamingKind, rewrite_v3beta_path
from kvorum._member.api.origin_checks import CookieOriginPolicy, SameOriginChecker
from kvorum._member.server.kv.request_limits import get_max_txn_steps
from kvorum._member.server.server import Server
from kvorum._wire.http2.core.frames import Http2StreamError
from kvorum._wire.http2.core.grpc_headers import TIME_UNITS, decode_binary_metadata
from kvorum._wire.http2.server import GrpcMethod, HttpRequest, HttpResponse
from kvorum._wire.http2.server.http_messages import HttpResult, text_response
from kvorum._wire.http2.server.inprocess_call import InProcessCall, InProcessTrafficCounter
from kvorum._wire.http2.server.path_normalization import redirect_to_clean_path
from kvorum._wire.http2.server.request_headers import RequestHeaders, parse_request_headers
from kvorum._wire.net.tls.san_verification import get_common_name

METADATA_PREFIX: Final = "grpc-metadata-"
"""Headers with this prefix are passed to the method without the prefix: ``Grpc-Metadata-Token``
becomes ``token``."""
MAX_CACHED_HEADERS: Final = 1024
"""Maximum number of call headers to cache. Clients send the same ones repeatedly."""

_PSEUDO_HEADERS: Final = [(b":method", b"POST"), (b":scheme", b"http")]
_GRPC_CONTENT_TYPE: Final = (b"content-type", b"application/grpc")
_RESERVED_HEADERS: Final = frozenset(
    ("", "connection", "content-length", "content-type", "te", "user-agent")
)
"""Headers that are not passed on, because gRPC uses them itself. The same applies to those that
start with ``grpc-``."""
_NON_BASE64_PATTERN: Final = re.compile("[^A-Za-z0-9+/]")
_COMMON_NAME_ERROR: Final = (
    "CommonName of client sending a request against gateway will be ignored "
    "and not used as expected"
)
_TIMEOUT_PATTERN: Final = re.compile(r"([+-]?[0-9]{1,19})([HMSmun])")
_MIN_TIMEOUT_SECONDS: Final = 1e-6
"""A timeout shorter than this, in seconds, expires before the call can start."""


class _InvalidHeaderError(Exception):
    """Raised when a header for gRPC is malformed. The message says which one."""


class JsonGateway:
    """Serves requests below ``/v3/``, using the same ``methods`` as gRPC, so that the checks of
    `InterceptorChain` also apply here. ``report`` receives exceptions that were not caused by a
    client."""

    def __init__(
        self, server: Server, methods: Mapping[str, GrpcMethod], report: ErrorReporter
    ) -> None:
        self._auth = server.state.auth
        self._client_cert_auth = server.config.client_cert_auth
        config = server.config
        self._limits = RequestLimits(
            config.max_message_bytes,
            get_max_json_bytes(config),
            get_max_txn_steps(config.max_txn_ops),
        )
        self._loop = server.loop
        self._scheduler = server.scheduler
        self._cookie_policy = CookieOriginPolicy(SameOriginChecker(config), config.cors)
        self._methods = methods
        self._traffic = InProcessTrafficCounter(report)
        self._header_cache: dict[tuple[tuple[bytes, bytes], ...], RequestHeaders] = {}
        self._routes = {path: rpc for rpc in METHODS.values() for path in rpc.gateway_paths}

    def get_traffic_bytes(self) -> tuple[int, int]:
        """Return the bytes of messages received and sent, counted as for gRPC."""
        return self._traffic.received, self._traffic.sent

    def accepts_upgrade(self, request: HttpRequest) -> bool:
        """Whether this is a WebSocket handshake for a stream."""
        path = rewrite_v3beta_path(request.path)
        rpc = self._routes.get(unquote(path))
        return (
            rpc is not None
            and rpc.kind is not StreamingKind.UNARY
            and request.method == "GET"
            and request.header("upgrade").lower() == "websocket"
            and bool(request.header("sec-websocket-key"))
        )

    def handle(self, request: HttpRequest) -> HttpResult:
        """Handle a request whose path starts with `GATEWAY_PREFIX`."""
        rpc = self._routes.get(request.path)
        if rpc is None:
            redirect = redirect_to_clean_path(request, (GATEWAY_PREFIX,))
            if redirect is not None:
                return redirect
            # Tried last, because almost all clients send paths without escapes.
            rpc = self._routes.get(unquote(request.path))
        # As in etcd, this check comes before the response for an unknown path.
        if self._has_cert_common_name(request):
            return text_response(400, _COMMON_NAME_ERROR)
        if rpc is None:
            return make_error_response(Code.NOT_FOUND, "Not Found")
        # A request with a source is a WebSocket handshake, which always uses GET.
        if request.method != "POST" and request.body_stream is None:
            return make_error_response(Code.UNIMPLEMENTED, "Method Not Allowed")
        try:
            headers = self._get_grpc_headers(rpc, request)
            timeout = _parse_grpc_timeout(request)
        except _InvalidHeaderError as error:
            return make_error_response(Code.INVALID_ARGUMENT, str(error))
        # Set the timeout only now, because headers are cached for calls with any timeout.
        if timeout:
            headers = headers.with_timeout(timeout)
        if request.body_stream is not None:
            return self._handle_websocket(rpc, headers, request)
        if rpc.kind is StreamingKind.UNARY:
            return self._handle_unary(rpc, headers, request)
        return self._handle_stream(rpc, headers, request)

    def _has_cert_common_name(self, request: HttpRequest) -> bool:
        """Whether the client has a certificate with a CommonName, which would log it in as this
        user over gRPC. The gateway cannot do this, and must not let the client think that it
        does."""
        certificate = request.certificate
        return bool(
            self._client_cert_auth
            and self._auth.enabled
            and certificate is not None
            and get_common_name(certificate)
        )

    def reject_oversized_body(self, request: HttpRequest) -> HttpResponse:
        """Return the response to a request whose body is too large for any allowed message."""
        return _error_to_response(
            MessageTooLargeError(request.oversized_body_bytes, self._limits.message_bytes)
        )

    # The call

    def _get_grpc_headers(self, rpc: MethodSpec, request: HttpRequest) -> RequestHeaders:
        """Return the headers of the gRPC call for this request."""
        token = "" if request.body_stream is None else self._cookie_policy.get_cookie_token(request)
        fields = (
            *_PSEUDO_HEADERS,
            (b":path", rpc.path.encode()),
            _GRPC_CONTENT_TYPE,
            *_extract_metadata(request, token),
        )
        headers = self._header_cache.get(fields)
        if headers is None:
            try:
                headers = parse_request_headers(1, list(fields), self._methods, serves_http=False)
            except Http2StreamError as error:
                raise _InvalidHeaderError(f"invalid metadata: {error}") from None
            if headers.rejection is not None:
                raise _InvalidHeaderError(headers.rejection.message)
            if len(self._header_cache) >= MAX_CACHED_HEADERS:
                self._header_cache.clear()
            self._header_cache[fields] = headers
        return headers

    def _make_request_decoder(self, rpc: MethodSpec, request: HttpRequest) -> JsonMessageDecoder:
        """Return a decoder for the request body. Raises JsonError, MemoryBudgetExhausted."""
        size, account = estimate_decode_memory(request.body), request.account
        if size and account is not None:
            is_reserved = request.upload is not None and size <= request.upload.size
            if not (is_reserved or account.can_buffer(size)):
                account.budget.refused += 1
                raise MemoryBudgetExhausted
            request.add_buffered_bytes(size)
        return JsonMessageDecoder(rpc.request, request.body, self._limits)

    def _handle_unary(
        self, rpc: MethodSpec, headers: RequestHeaders, request: HttpRequest
    ) -> HttpResult:
        """Handle a unary method. The request is the first JSON value in the body. An empty body
        means an empty message."""
        try:
            decoder = self._make_request_decoder(rpc, request)
            message = decoder.decode_next()
        except (EtcdError, JsonError) as error:
            return _error_to_response(error)
        if message is None and not decoder.ended:
            return self._handle_large_unary(rpc, headers, request, decoder)
        return self._start_unary_call(rpc, headers, request, message or b"")

    async def _handle_large_unary(
        self,
        rpc: MethodSpec,
        headers: RequestHeaders,
        request: HttpRequest,
        decoder: JsonMessageDecoder,
    ) -> HttpResponse:
        """Handle a unary method whose request is so long that it is read in steps."""
        try:
            message = await self._read_first_message(request, decoder)
        except (EtcdError, JsonError) as error:
            return _error_to_response(error)
        result = self._start_unary_call(rpc, headers, request, message)
        if isinstance(result, HttpResponse):
            return result
        if not result.is_ready:
            done = self._loop.create_future()
            result.on_ready = partial(_resolve_future, done)
            try:
                await done
            except asyncio.CancelledError:
                result.cancel()
                raise
        return result.build()

    async def _read_first_message(self, request: HttpRequest, decoder: JsonMessageDecoder) -> bytes:
        """Return the first message of a body. A long one is read within the client's share of the
        event loop's time."""
        message = decoder.decode_next()
        if message is None and not decoder.ended:
            reader = FirstJsonMessageReader(decoder, self._loop)
            # Clients on a Unix socket have no address, so each of their requests counts as a
            # separate client.
            self._scheduler.add(request.peer or reader, reader)
            message = await reader.future
        return message or b""

    def _start_unary_call(
        self, rpc: MethodSpec, headers: RequestHeaders, request: HttpRequest, message: bytes
    ) -> HttpResponse | UnaryResponse:
        sink = UnaryResponse(rpc.response, self._scheduler, request, self._traffic.report)
        call = sink.call = InProcessCall(sink, headers, self._traffic, request)
        if headers.timeout and headers.timeout < _MIN_TIMEOUT_SECONDS:
            call.expire()
            return sink
        if headers.timeout:
            call.stop_timer = self._loop.call_later(headers.timeout, call.expire).cancel
        request.on_half_close = call.cancel_on_disconnect
        # Run the call even if the client seems to have disconnected: it may have closed only its
        # sending side, and still read (see `HttpRequest.half_closed`).
        call.run_unary(message)
        # The client may have disconnected while its request was read, before ``on_half_close`` was
        # set.
        if request.half_closed:
            call.cancel_on_disconnect()
        return sink

    async def _handle_stream(
        self, rpc: MethodSpec, headers: RequestHeaders, request: HttpRequest
    ) -> HttpResponse:
        """Handle a method that returns a stream. If it also takes a stream, all JSON values in the
        body are passed on, up to the first one that is not a valid message."""
        sink = JsonLinesSink(rpc.response, self._scheduler, request, self._traffic.report)
        try:
            decoder = self._make_request_decoder(rpc, request)
            is_single_request = rpc.kind is StreamingKind.SERVER_STREAM
            message = await self._read_first_message(request, decoder) if is_single_request else b""
        except (EtcdError, JsonError) as error:
            return _error_to_response(error)

        def feed_requests(call: InProcessCall) -> None:
            if is_single_request:
                call.feed_messages((message,), end=True)
            else:
                RequestStreamFeeder(call, sink, self._scheduler).feed(decoder)

        return await self._start_stream_call(headers, request, sink, feed_requests)

    async def _handle_websocket(
        self, rpc: MethodSpec, headers: RequestHeaders, request: HttpRequest
    ) -> HttpResponse:
        sink = WebSocketSink(rpc.response, self._scheduler, request, self._traffic.report)
        feeder_type = (
            WebSocketSingleRequestFeeder
            if rpc.kind is StreamingKind.SERVER_STREAM
            else WebSocketRequestFeeder
        )

        def feed_requests(call: InProcessCall) -> None:
            feeder_type(call, sink, self._scheduler, rpc.request, limits=self._limits)

        return await self._start_stream_call(headers, request, sink, feed_requests)

    async def _start_stream_call(
        self,
        headers: RequestHeaders,
        request: HttpRequest,
        sink: JsonLinesSink,
        feed_requests: Callable[[InProcessCall], None],
    ) -> HttpResponse:
        """Start the call of a stream, and return its response. ``feed_requests`` passes the
        messages to the call. The call is cancelled if the client disconnects."""
        call = sink.call = InProcessCall(sink, headers, self._traffic, request)
        if headers.timeout and headers.timeout < _MIN_TIMEOUT_SECONDS:
            call.expire()
            return await sink.response
        if headers.timeout:
            call.stop_timer = self._loop.call_later(headers.timeout, call.expire).cancel
        request.on_half_close = call.cancel_on_disconnect
        try:
            call.open_stream()
            feed_requests(call)
            if request.half_closed:
                call.cancel_on_disconnect()
            return await sink.response
        except asyncio.CancelledError:
            call.on_reset(0)
            raise


def _extract_metadata(request: HttpRequest, token: str) -> list[tuple[bytes, bytes]]:
    """Return the headers to pass to the method as metadata. A ``token`` from a cookie comes first,
    so that it takes precedence over tokens in headers."""
    fields = [(b"authorization", b"Bearer " + token.encode("latin-1"))] if token else []
    for name, value in request.headers:
        if name.startswith(METADATA_PREFIX):
            name = name.removeprefix(METADATA_PREFIX)
            if name in _RESERVED_HEADERS or name.startswith("grpc-"):
                continue
            if name.endswith("-bin"):
                _check_binary_header(name, value)
        elif name == "sec-websocket-protocol" and value.startswith("Bearer,"):
            # This is the only header that scripts in a browser can set for a WebSocket.
            name, value = "authorization", "Bearer " + value.removeprefix("Bearer,").strip()
        elif name != "authorization":
            continue
        fields.append((name.encode("latin-1"), value.encode("latin-1")))
    return fields


def _check_binary_header(name: str, value: str) -> None:
    try:
        decode_binary_metadata(value.encode("latin-1"))
    except ValueError:
        match = _NON_BASE64_PATTERN.search(value)
        offset = match.start() if match else len(value)
        header = (METADATA_PREFIX + name).title()
        text = f"invalid binary header {header}: illegal base64 data at input byte {offset}"
        raise _InvalidHeaderError(text) from None


def _error_to_response(error: EtcdError | JsonError) -> HttpResponse:
    """Return the response to a message that is invalid or too large."""
    return make_error_response(error.code, str(error))


def _parse_grpc_timeout(request: HttpRequest) -> float:
    """Return the client's timeout in seconds, or 0 if there is none. Unlike gRPC itself, etcd's
    gateway accepts any integer. A negative timeout has already expired."""
    text = request.header("grpc-timeout")
    if not text:
        return 0.0
    match = _TIMEOUT_PATTERN.fullmatch(text)
    if match is None:
        raise _InvalidHeaderError(f"invalid grpc-timeout: {text}")
    seconds = int(match[1]) * TIME_UNITS[match[2].encode()]
    return seconds if seconds >= 0 else _MIN_TIMEOUT_SECONDS / 2


def _resolve_future(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)
