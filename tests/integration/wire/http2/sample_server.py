"""A real gRPC and HTTP server with sample handlers, for tests that need sockets."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator, Coroutine, Iterator
from contextlib import asynccontextmanager
from typing import Any

from kvorum._wire.http2.core import Limits
from kvorum._wire.http2.server import (
    GrpcMethod,
    GrpcServer,
    HttpRequest,
    HttpResponse,
    ServerCall,
    iter_body_chunks,
)
from kvorum._wire.net.acceptor_interface import ProtocolFactoryWrapper


class SampleServerHandlers:
    """A test server's gRPC and HTTP handlers, and a record of what they received.

    ``Now`` echoes the request immediately, and ``Later`` echoes it in the next event loop
    iteration. ``Hold`` leaves its calls pending. ``Echo`` streams each message back. ``Count``
    streams the requested number of messages, respecting backpressure. ``Sum`` adds up a stream of
    numbers. ``Fail`` returns an error.
    """

    def __init__(self) -> None:
        self.held_calls: list[ServerCall] = []
        self.call_arrived = asyncio.Event()
        self.canceled_calls: list[ServerCall] = []
        self.requests: list[HttpRequest] = []
        self.reported_errors: list[BaseException] = []
        self.largest_backlog = 0
        self.largest_chunk = 0
        self.aborted_uploads = 0
        self.methods = {
            "/t.S/Now": GrpcMethod(lambda call, message: call.reply(message)),
            "/t.S/Later": GrpcMethod(self._reply_later),
            "/t.S/Hold": GrpcMethod(self._hold_call),
            "/t.S/Fail": GrpcMethod(lambda call, message: call.fail(9, "no: " + message.decode())),
            "/t.S/Echo": GrpcMethod(self._echo_stream, streaming=True),
            "/t.S/Count": GrpcMethod(self._stream_countdown, streaming=True),
            "/t.S/Sum": GrpcMethod(self._sum_stream, streaming=True),
        }
        self.server: GrpcServer
        self.port = 0

    def _reply_later(self, call: ServerCall, message: bytes) -> None:
        asyncio.get_running_loop().call_soon(call.reply, message)

    def _hold_call(self, call: ServerCall, message: bytes) -> None:
        self.held_calls.append(call)
        call.on_cancel = lambda: self.canceled_calls.append(call)
        self.call_arrived.set()

    def _echo_stream(self, call: ServerCall) -> None:
        call.on_message = call.send
        call.on_end = call.finish
        call.on_cancel = lambda: self.canceled_calls.append(call)

    def _sum_stream(self, call: ServerCall) -> None:
        numbers: list[int] = []
        call.on_message = lambda message: numbers.append(int(message))
        call.on_end = lambda: call.reply(b"%d" % sum(numbers))

    def _stream_countdown(self, call: ServerCall) -> None:
        remaining = 0
        size = 0

        def send_more() -> None:
            nonlocal remaining
            while remaining and call.backlog < 100_000:
                remaining -= 1
                call.send(b"%d" % remaining + b" " * size)
                self.largest_backlog = max(self.largest_backlog, call.backlog)
            if not remaining:
                call.finish()

        def on_request(message: bytes) -> None:
            nonlocal remaining, size
            remaining, size = map(int, message.split())
            send_more()

        call.on_message = on_request
        call.on_writable = send_more

    def handle_http(self, request: HttpRequest) -> HttpResponse | Coroutine[Any, Any, HttpResponse]:
        self.requests.append(request)
        if request.path == "/wait":
            return self._respond_after_yield(request)
        if request.path == "/grow":
            return HttpResponse(200, self._generate_body_chunks(int(request.query or 3)))
        if request.path == "/break":
            raise RuntimeError("broken handler")
        if request.path == "/inject":
            return HttpResponse(200, b"", [("x-a", "1\r\nx-b: 2")])
        if request.body_stream is not None:
            return self._handle_upload(request)
        text = f"{request.method} {request.path} {request.version} {len(request.body)}\n"
        return HttpResponse(200, text.encode(), [("content-type", "text/plain")])

    async def _respond_after_yield(self, request: HttpRequest) -> HttpResponse:
        await asyncio.sleep(0)
        if request.query == "break":
            raise RuntimeError("broken handler")
        return HttpResponse(200, b"waited\n")

    async def _handle_upload(self, request: HttpRequest) -> HttpResponse:
        assert request.body_stream is not None
        size = 0
        try:
            async for chunk in iter_body_chunks(request.body_stream):
                size += len(chunk)
                self.largest_chunk = max(self.largest_chunk, len(chunk))
                await asyncio.sleep(0)
        except ConnectionResetError:
            self.aborted_uploads += 1
            raise
        return HttpResponse(200, b"%d\n" % size)

    def _generate_body_chunks(self, count: int) -> Iterator[bytes]:
        for number in range(count):
            if count == 13:
                raise RuntimeError("broken body")
            yield b"%d\n" % number


@asynccontextmanager
async def run_sample_server(
    limits: Limits | None = None,
    *,
    sock: socket.socket | None = None,
    accept: ProtocolFactoryWrapper | None = None,
) -> AsyncIterator[SampleServerHandlers]:
    """Start a server with the sample handlers, and yield the handlers. The server is closed on
    exit."""
    sample = SampleServerHandlers()
    sample.server = GrpcServer(
        sample.methods,
        sample.handle_http,
        limits,
        report=lambda _, error: sample.reported_errors.append(error),
        wants_body_stream=lambda request: request.path == "/upload",
    )
    if sock is None:
        sock = socket.create_server(("127.0.0.1", 0))
        sample.port = sock.getsockname()[1]
    await sample.server.listen(sock, accept=accept)
    try:
        yield sample
        sample.server.budget.check_invariants()
    finally:
        sample.server.close()
