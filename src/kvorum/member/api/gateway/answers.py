"""Convert the responses of handlers to HTTP responses with JSON."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from typing import Final

from google.protobuf.message import Message

from kvorum.common.errors import Code, EtcdError, Report
from kvorum.common.h2.server import HttpRequest, HttpResponse
from kvorum.common.h2.server.http import Headers, LaterResponse, ResponseWriter
from kvorum.common.h2.server.local import LocalCall
from kvorum.common.rounds import client_of
from kvorum.member.api.gateway.jsonpb import JsonError, to_json, to_text
from kvorum.member.api.gateway.output import MOST_UNREAD, Output
from kvorum.member.api.gateway.websocket import NORMAL, accept_key, close_frame, fragments
from kvorum.member.api.gateway.writing import AT_ONCE, parsed, pieces
from kvorum.member.api.shares import Shares

_JSON: Final = ("Content-Type", "application/json")
_FROM_METHOD: Final = ("Grpc-Metadata-Content-Type", "application/grpc")
"""With this header, etcd's gateway marks responses that come from a method, and not from the
gateway itself."""

_STATUS: Final = {
    Code.OK: 200,
    Code.CANCELLED: 499,
    Code.UNKNOWN: 500,
    Code.INVALID_ARGUMENT: 400,
    Code.DEADLINE_EXCEEDED: 504,
    Code.NOT_FOUND: 404,
    Code.ALREADY_EXISTS: 409,
    Code.PERMISSION_DENIED: 403,
    Code.RESOURCE_EXHAUSTED: 429,
    Code.FAILED_PRECONDITION: 400,
    Code.ABORTED: 409,
    Code.OUT_OF_RANGE: 400,
    Code.UNIMPLEMENTED: 501,
    Code.INTERNAL: 500,
    Code.UNAVAILABLE: 503,
    Code.DATA_LOSS: 500,
    Code.UNAUTHENTICATED: 401,
}
"""The HTTP status for each gRPC status code, as in etcd's gateway."""


def error_response(code: int, message: str) -> HttpResponse:
    """Return the response for a failed call. Its HTTP status depends on the gRPC status code."""
    headers: Headers = [_JSON]
    if code == Code.UNAUTHENTICATED:
        # As in etcd's gateway, this header contains the error message.
        headers.append(("WWW-Authenticate", message))
    body = _error_text(code, message).encode("utf-8", "replace")
    return HttpResponse(_STATUS[Code(code)], body, headers)


def _error_text(code: int, message: str) -> str:
    return to_text({"code": int(code), "message": message})


class OneAnswer(LaterResponse):
    """The HTTP response to a unary ``call``, which receives the method's response message."""

    def __init__(
        self, kind: type[Message], shares: Shares, request: HttpRequest, report: Report
    ) -> None:
        super().__init__()
        self._request = request
        self.call: LocalCall | None = None
        self._kind = kind
        self._shares = shares
        self._report = report
        self._message = b""
        self._code = 0
        self._text = ""

    def send(self, message: bytes) -> int:
        self._message = message
        # A large message may wait here for several turns of the event loop.
        if len(message) > AT_ONCE:
            self._request.buffer(len(message))
        return 0

    def end(self, code: int, message: str) -> None:
        # Only keep the message here, and create the JSON when it is sent. This may run while the
        # log is being applied, which must not wait for a client's JSON.
        self._code, self._text = code, message
        self.settle()

    def _respond(self) -> HttpResponse:
        if self._code:
            return error_response(self._code, self._text)
        message, self._message = self._message, b""
        headers = [_JSON, _FROM_METHOD]
        if len(message) <= AT_ONCE:
            return HttpResponse(200, to_json(parsed(self._kind, message)).encode(), headers)
        assert self.call is not None
        self._request.buffer(-len(message))  # from now on, the output counts it
        output = Output(self._shares, client_of(self.call), self.call.account, self._report)
        output.put(len(message), map(_encoded, pieces(self._kind, message)))
        output.end()
        return HttpResponse(200, output.open, headers)

    def cancel(self) -> None:
        if self.call is not None:
            self.call.reset(0)


def _encoded(text: str) -> bytes:
    return text.encode("utf-8", "replace")


class Lines:
    """Receives the messages of a stream, and writes one line of JSON for each. ``response`` is set
    with the first message, because until then the call may fail, and its error determines the HTTP
    status."""

    def __init__(
        self, kind: type[Message], shares: Shares, request: HttpRequest, report: Report
    ) -> None:
        self.response: asyncio.Future[HttpResponse] = asyncio.get_running_loop().create_future()
        self.call: LocalCall | None = None
        self.on_relieved: Callable[[], None] | None = None
        """Called when ``takes_more`` may have become true."""
        self._kind = kind
        self._line_end = "\n"
        assert request.account is not None
        # The JSON of a line is complete before any of it is written.
        self._output = Output(shares, request.peer or self, request.account, report, copies=3)
        self._output.on_drained = self._relieved

    @property
    def takes_more(self) -> bool:
        """Whether the client reads responses as fast as they arrive."""
        return self._output.backlog <= MOST_UNREAD

    def send(self, message: bytes) -> int:
        self._respond(200, [_JSON, _FROM_METHOD])
        texts = pieces(self._kind, message, '{"result":', "}" + self._line_end)
        self._output.put(len(message), self._encoded(texts))
        return self._output.backlog

    def end(self, code: int, message: str) -> None:
        if code:
            self._respond(_STATUS[Code(code)], [_JSON])
            self._write(f'{{"error":{_error_text(code, message)}}}')
        else:
            # As in etcd, an empty response has no content type.
            self._respond(200, [])
        self._finish()

    def break_off(self) -> None:
        """Close the client's connection (see `Outlet`)."""
        self._output.abort()
        if not self.response.done():
            self.response.set_exception(RuntimeError("the response could not be created"))

    def _finish(self) -> None:
        self._output.end()

    def _encoded(self, texts: Iterator[str]) -> Iterator[bytes]:
        """Encode one line piece by piece, but return it as a whole. As in etcd, each chunk of the
        body is a complete message, because clients such as etcd3gw parse each chunk by itself."""
        parts = []
        for text in texts:
            parts.append(_encoded(text))
            yield b""
        yield b"".join(parts)

    def _write(self, text: str) -> None:
        self._output.put(len(text), self._encoded(iter((text + self._line_end,))))

    def _respond(self, status: int, headers: Headers) -> None:
        if not self.response.done():
            self.response.set_result(HttpResponse(status, self._open, headers))

    def _open(self, answer: ResponseWriter) -> None:
        """Called when the response headers were sent."""
        self._output.open(answer)
        answer.on_cancel = self._leave

    def _leave(self) -> None:
        """The client has disconnected: cancel the call, and discard pending messages."""
        self._output.drop()
        assert self.call is not None, "a response belongs to a call"
        self.call.reset(0)

    def _relieved(self) -> None:
        assert self.call is not None
        self.call.relieved(self._output.backlog)
        if self.on_relieved is not None:
            self.on_relieved()


class SocketLines(Lines):
    """Receives the messages of a stream over WebSocket, and sends each as a text message.
    ``source`` provides the bytes that the client sends."""

    def __init__(
        self, kind: type[Message], shares: Shares, request: HttpRequest, report: Report
    ) -> None:
        super().__init__(kind, shares, request, report)
        assert request.source is not None, "the connection was handed over"
        self.source = request.source
        self._line_end = ""
        headers = [
            ("Upgrade", "websocket"),
            ("Sec-WebSocket-Accept", accept_key(request.header("sec-websocket-key"))),
        ]
        # A browser that offered subprotocols fails the connection unless the server selects one of
        # them.
        if request.header("sec-websocket-protocol").startswith("Bearer"):
            headers.append(("Sec-WebSocket-Protocol", "Bearer"))
        self._respond(101, headers)

    @property
    def takes_more(self) -> bool:
        """As for `Lines`, but always false until the opening handshake is complete."""
        return self._output.answer is not None and self._output.backlog <= MOST_UNREAD

    def send_frame(self, data: bytes) -> None:
        """Send a control frame. Control frames may be sent between the fragments of a message."""
        assert self._output.answer is not None, "nothing is read before the handshake"
        self._output.answer.write(data)

    def refuse(self, error: JsonError | EtcdError) -> None:
        """Send the client an error about its message, and close the WebSocket."""
        self._write(_error_text(error.code, str(error)))
        self._finish()

    def close(self) -> None:
        """End the connection immediately, because the client has closed the WebSocket."""
        self._output.drop()
        self._output.end()

    def _finish(self) -> None:
        self._output.put(0, iter((close_frame(NORMAL),)))
        self._output.end()

    def _encoded(self, texts: Iterator[str]) -> Iterator[bytes]:
        return fragments(texts)
