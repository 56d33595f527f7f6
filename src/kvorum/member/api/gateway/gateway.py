"""Turn an HTTP request into a call of the same handler that gRPC uses, and return its response as
JSON."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final
from urllib.parse import unquote

from kvorum.common.errors import Code, EtcdError, MemoryBudgetExhausted, Report
from kvorum.common.h2.core.frames import StreamFault
from kvorum.common.h2.core.status import TIME_UNITS, decode_binary
from kvorum.common.h2.server import HttpRequest, HttpResponse, Method
from kvorum.common.h2.server.heads import RequestHead, build_head
from kvorum.common.h2.server.http import HttpResult, text_response
from kvorum.common.h2.server.local import LocalCall, Traffic
from kvorum.common.h2.server.paths import redirected
from kvorum.common.net.tls.names import common_name
from kvorum.member.api.gateway.answers import Lines, OneAnswer, SocketLines, error_response
from kvorum.member.api.gateway.feeding import Feeder, FirstFeeder, FirstMessage, SocketFeeder
from kvorum.member.api.gateway.jsonpb import JsonError, TooLarge
from kvorum.member.api.gateway.lazy import PREFIX
from kvorum.member.api.gateway.reading import Largest, Messages, memory_for
from kvorum.member.api.methods import METHODS, MethodKind, Rpc, current_path
from kvorum.member.api.origins import Origins, OwnPages
from kvorum.member.api.shares import Shares
from kvorum.member.api.sizes import largest_json
from kvorum.member.server.kv.refusals import most_steps
from kvorum.member.server.server import Server

METADATA: Final = "grpc-metadata-"
"""Headers with this prefix are passed to the method without the prefix: ``Grpc-Metadata-Token``
becomes ``token``."""
MAX_HEADS: Final = 1024
"""Maximum number of call headers to cache. Clients send the same ones repeatedly."""

_HEAD: Final = [(b":method", b"POST"), (b":scheme", b"http")]
_TYPE: Final = (b"content-type", b"application/grpc")
_OWN: Final = frozenset(("", "connection", "content-length", "content-type", "te", "user-agent"))
"""Headers that are not passed on, because gRPC uses them itself. The same applies to those that
start with ``grpc-``."""
_NO_BASE64: Final = re.compile("[^A-Za-z0-9+/]")
_NAMELESS: Final = (
    "CommonName of client sending a request against gateway will be ignored "
    "and not used as expected"
)
_TIME_LIMIT: Final = re.compile(r"([+-]?[0-9]{1,19})([HMSmun])")
_INSTANT: Final = 1e-6
"""A timeout shorter than this, in seconds, expires before the call can start."""


class _BadHeader(Exception):
    """Raised when a header for gRPC is malformed. The message says which one."""


class Gateway:
    """Serves requests below ``/v3/``, using the same ``methods`` as gRPC, so that the checks of
    `Interceptors` also apply here. ``report`` receives exceptions that were not caused by a
    client."""

    def __init__(self, server: Server, methods: Mapping[str, Method], report: Report) -> None:
        self._auth = server.state.auth
        self._by_certificate = server.config.client_cert_auth
        config = server.config
        self._largest = Largest(
            config.max_message_bytes, largest_json(config), most_steps(config.max_txn_ops)
        )
        self._loop = server.loop
        self._shares = Shares(server.loop)
        self._origins = Origins(OwnPages(config), config.cors)
        self._methods = methods
        self._traffic = Traffic(report)
        self._heads: dict[tuple[tuple[bytes, bytes], ...], RequestHead] = {}
        self._routes = {path: rpc for rpc in METHODS.values() for path in rpc.gateway}

    def message_bytes(self) -> tuple[int, int]:
        """Return the bytes of messages received and sent, counted as for gRPC."""
        return self._traffic.received, self._traffic.sent

    def takes_upgrade(self, request: HttpRequest) -> bool:
        """Whether this is a WebSocket handshake for a stream."""
        path = current_path(request.path)
        rpc = self._routes.get(unquote(path))
        return (
            rpc is not None
            and rpc.kind is not MethodKind.UNARY
            and request.method == "GET"
            and request.header("upgrade").lower() == "websocket"
            and bool(request.header("sec-websocket-key"))
        )

    def handle(self, request: HttpRequest) -> HttpResult:
        """Handle a request whose path starts with `PREFIX`."""
        rpc = self._routes.get(request.path)
        if rpc is None:
            moved = redirected(request, (PREFIX,))
            if moved is not None:
                return moved
            # Tried last, because almost all clients send paths without escapes.
            rpc = self._routes.get(unquote(request.path))
        # As in etcd, this check comes before the response for an unknown path.
        if self._has_name(request):
            return text_response(400, _NAMELESS)
        if rpc is None:
            return error_response(Code.NOT_FOUND, "Not Found")
        # A request with a source is a WebSocket handshake, which always uses GET.
        if request.method != "POST" and request.source is None:
            return error_response(Code.UNIMPLEMENTED, "Method Not Allowed")
        try:
            head = self._head(rpc, request)
            timeout = _timeout(request)
        except _BadHeader as error:
            return error_response(Code.INVALID_ARGUMENT, str(error))
        # Set the timeout only now, because headers are cached for calls with any timeout.
        if timeout:
            head = head.with_timeout(timeout)
        if request.source is not None:
            return self._answer_socket(rpc, head, request)
        if rpc.kind is MethodKind.UNARY:
            return self._answer_one(rpc, head, request)
        return self._answer_stream(rpc, head, request)

    def _has_name(self, request: HttpRequest) -> bool:
        """Whether the client has a certificate with a CommonName, which would log it in as this
        user over gRPC. The gateway cannot do this, and must not let the client think that it
        does."""
        certificate = request.certificate
        return bool(
            self._by_certificate
            and self._auth.enabled
            and certificate is not None
            and common_name(certificate)
        )

    def refuse_size(self, request: HttpRequest) -> HttpResponse:
        """Return the response to a request whose body is too large for any allowed message."""
        return _refusal(TooLarge(request.too_large, self._largest.size))

    # The call

    def _head(self, rpc: Rpc, request: HttpRequest) -> RequestHead:
        """Return the headers of the gRPC call for this request."""
        token = "" if request.source is None else self._origins.token(request)
        fields = (*_HEAD, (b":path", rpc.path.encode()), _TYPE, *_metadata(request, token))
        head = self._heads.get(fields)
        if head is None:
            try:
                head = build_head(1, list(fields), self._methods, http=False)
            except StreamFault as error:
                raise _BadHeader(f"invalid metadata: {error}") from None
            if head.refusal is not None:
                raise _BadHeader(head.refusal.message)
            if len(self._heads) >= MAX_HEADS:
                self._heads.clear()
            self._heads[fields] = head
        return head

    def _messages(self, rpc: Rpc, request: HttpRequest) -> Messages:
        """Raises JsonError, MemoryBudgetExhausted."""
        size, account = memory_for(request.body), request.account
        if size and account is not None:
            if not account.has_room(size):
                account.budget.refused += 1
                raise MemoryBudgetExhausted
            request.buffer(size)
        return Messages(rpc.request, request.body, self._largest)

    def _answer_one(self, rpc: Rpc, head: RequestHead, request: HttpRequest) -> HttpResult:
        """Handle a unary method. The request is the first JSON value in the body. An empty body
        means an empty message."""
        try:
            messages = self._messages(rpc, request)
            message = messages.next()
        except (EtcdError, JsonError) as error:
            return _refusal(error)
        if message is None and not messages.ended:
            return self._answer_slowly(rpc, head, request, messages)
        return self._run(rpc, head, request, message or b"")

    async def _answer_slowly(
        self, rpc: Rpc, head: RequestHead, request: HttpRequest, messages: Messages
    ) -> HttpResponse:
        """Handle a unary method whose request is so long that it is read in steps."""
        try:
            message = await self._first(request, messages)
        except (EtcdError, JsonError) as error:
            return _refusal(error)
        result = self._run(rpc, head, request, message)
        if isinstance(result, HttpResponse):
            return result
        if not result.settled:
            settled = self._loop.create_future()
            result.on_settled = partial(_release, settled)
            try:
                await settled
            except asyncio.CancelledError:
                result.cancel()
                raise
        return result.make()

    async def _first(self, request: HttpRequest, messages: Messages) -> bytes:
        """Return the first message of a body. A long one is read within the client's share of the
        event loop's time."""
        message = messages.next()
        if message is None and not messages.ended:
            reading = FirstMessage(messages, self._loop)
            # Clients on a Unix socket have no address, so each of their requests counts as a
            # separate client.
            self._shares.add(request.peer or reading, reading)
            message = await reading.found
        return message or b""

    def _run(
        self, rpc: Rpc, head: RequestHead, request: HttpRequest, message: bytes
    ) -> HttpResponse | OneAnswer:
        outlet = OneAnswer(rpc.response, self._shares, request, self._traffic.report)
        call = outlet.call = LocalCall(outlet, head, self._traffic, request)
        if head.timeout and head.timeout < _INSTANT:
            call.expire()
            return outlet
        if head.timeout:
            call.stop_timer = self._loop.call_later(head.timeout, call.expire).cancel
        request.on_left = call.leave
        # Run the call even if the client seems to have disconnected: it may have closed only its
        # sending side, and still read (see `HttpRequest.left`).
        call.run(message)
        # The client may have disconnected while its request was read, before ``on_left`` was set.
        if request.left:
            call.leave()
        return outlet

    async def _answer_stream(
        self, rpc: Rpc, head: RequestHead, request: HttpRequest
    ) -> HttpResponse:
        """Handle a method that returns a stream. If it also takes a stream, all JSON values in the
        body are passed on, up to the first one that is not a valid message."""
        outlet = Lines(rpc.response, self._shares, request, self._traffic.report)
        try:
            messages = self._messages(rpc, request)
            is_one = rpc.kind is MethodKind.SERVER_STREAM
            only = await self._first(request, messages) if is_one else b""
        except (EtcdError, JsonError) as error:
            return _refusal(error)

        def begin(call: LocalCall) -> None:
            if is_one:
                call.feed_messages((only,), end=True)
            else:
                Feeder(call, outlet, self._shares).feed(messages)

        return await self._call(head, request, outlet, begin)

    async def _answer_socket(
        self, rpc: Rpc, head: RequestHead, request: HttpRequest
    ) -> HttpResponse:
        outlet = SocketLines(rpc.response, self._shares, request, self._traffic.report)
        feeder = FirstFeeder if rpc.kind is MethodKind.SERVER_STREAM else SocketFeeder

        def begin(call: LocalCall) -> None:
            feeder(call, outlet, self._shares, rpc.request, largest=self._largest)

        return await self._call(head, request, outlet, begin)

    async def _call(
        self,
        head: RequestHead,
        request: HttpRequest,
        outlet: Lines,
        begin: Callable[[LocalCall], None],
    ) -> HttpResponse:
        """Start the call of a stream, and return its response. ``begin`` passes the messages to the
        call. The call is cancelled if the client disconnects."""
        call = outlet.call = LocalCall(outlet, head, self._traffic, request)
        if head.timeout and head.timeout < _INSTANT:
            call.expire()
            return await outlet.response
        if head.timeout:
            call.stop_timer = self._loop.call_later(head.timeout, call.expire).cancel
        request.on_left = call.leave
        try:
            call.open()
            begin(call)
            if request.left:
                call.leave()
            return await outlet.response
        except asyncio.CancelledError:
            call.reset(0)
            raise


def _metadata(request: HttpRequest, token: str) -> list[tuple[bytes, bytes]]:
    """Return the headers to pass to the method as metadata. A ``token`` from a cookie comes first,
    so that it takes precedence over tokens in headers."""
    fields = [(b"authorization", b"Bearer " + token.encode("latin-1"))] if token else []
    for name, value in request.headers:
        if name.startswith(METADATA):
            name = name.removeprefix(METADATA)
            if name in _OWN or name.startswith("grpc-"):
                continue
            if name.endswith("-bin"):
                _check_binary(name, value)
        elif name == "sec-websocket-protocol" and value.startswith("Bearer,"):
            # This is the only header that scripts in a browser can set for a WebSocket.
            name, value = "authorization", "Bearer " + value.removeprefix("Bearer,").strip()
        elif name != "authorization":
            continue
        fields.append((name.encode("latin-1"), value.encode("latin-1")))
    return fields


def _check_binary(name: str, value: str) -> None:
    try:
        decode_binary(value.encode("latin-1"))
    except ValueError:
        wrong = _NO_BASE64.search(value)
        place = wrong.start() if wrong else len(value)
        header = (METADATA + name).title()
        text = f"invalid binary header {header}: illegal base64 data at input byte {place}"
        raise _BadHeader(text) from None


def _refusal(error: EtcdError | JsonError) -> HttpResponse:
    """Return the response to a message that is invalid or too large."""
    return error_response(error.code, str(error))


def _timeout(request: HttpRequest) -> float:
    """Return the client's timeout in seconds, or 0 if there is none. Unlike gRPC itself, etcd's
    gateway accepts any integer. A negative timeout has already expired."""
    text = request.header("grpc-timeout")
    if not text:
        return 0.0
    found = _TIME_LIMIT.fullmatch(text)
    if found is None:
        raise _BadHeader(f"invalid grpc-timeout: {text}")
    seconds = int(found[1]) * TIME_UNITS[found[2].encode()]
    return seconds if seconds >= 0 else _INSTANT / 2


def _release(waiting: asyncio.Future[None]) -> None:
    if not waiting.done():
        waiting.set_result(None)
