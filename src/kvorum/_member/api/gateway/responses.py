"""Convert the responses of handlers to HTTP responses with JSON."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from typing import Final

from google.protobuf.message import Message

from kvorum._common.errors import Code, ErrorReporter, EtcdError
from kvorum._common.fair_queue import identify_client
from kvorum._common.scheduler import FairScheduler
from kvorum._member.api.gateway.body_writer import MAX_BACKLOG_BYTES, ResponseBodyWriter
from kvorum._member.api.gateway.incremental_encode import (
    BYTES_PER_STEP,
    iter_json_chunks,
    parse_protobuf,
)
from kvorum._member.api.gateway.jsonpb import JsonError, dump_json, message_to_json
from kvorum._member.api.gateway.websocket import (
    CLOSE_NORMAL,
    compute_websocket_accept,
    encode_close_frame,
    encode_text_frames,
)
from kvorum._wire.http2.server import HttpRequest, HttpResponse
from kvorum._wire.http2.server.http_messages import DeferredHttpResponse, Headers, ResponseWriter
from kvorum._wire.http2.server.inprocess_call import InProcessCall

_JSON_HEADER: Final = ("Content-Type", "application/json")
_GRPC_METADATA_HEADER: Final = ("Grpc-Metadata-Content-Type", "application/grpc")
"""With this header, etcd's gateway marks responses that come from a method, and not from the
gateway itself."""

_HTTP_STATUS_BY_CODE: Final = {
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


def make_error_response(code: int, message: str) -> HttpResponse:
    """Return the response for a failed call. Its HTTP status depends on the gRPC status code."""
    headers: Headers = [_JSON_HEADER]
    if code == Code.UNAUTHENTICATED:
        # As in etcd's gateway, this header contains the error message.
        headers.append(("WWW-Authenticate", message))
    body = _format_error_json(code, message).encode("utf-8", "replace")
    return HttpResponse(_HTTP_STATUS_BY_CODE[Code(code)], body, headers)


def _format_error_json(code: int, message: str) -> str:
    return dump_json({"code": int(code), "message": message})


class UnaryResponse(DeferredHttpResponse):
    """The HTTP response to a unary ``call``, which receives the method's response message."""

    def __init__(
        self,
        message_type: type[Message],
        scheduler: FairScheduler,
        request: HttpRequest,
        report: ErrorReporter,
    ) -> None:
        super().__init__()
        self._request = request
        self.call: InProcessCall | None = None
        self._message_type = message_type
        self._scheduler = scheduler
        self._report_error = report
        self._message = b""
        self._code = 0
        self._error_message = ""

    def send(self, message: bytes) -> int:
        self._message = message
        # A large message may wait here for several event loop iterations.
        if len(message) > BYTES_PER_STEP:
            self._request.add_buffered_bytes(len(message))
        return 0

    def end(self, code: int, message: str) -> None:
        # Only keep the message here, and create the JSON when it is sent. This may run while the
        # log is being applied, which must not wait for a client's JSON.
        self._code, self._error_message = code, message
        self.mark_ready()

    def _create_response(self) -> HttpResponse:
        if self._code:
            return make_error_response(self._code, self._error_message)
        message, self._message = self._message, b""
        headers = [_JSON_HEADER, _GRPC_METADATA_HEADER]
        if len(message) <= BYTES_PER_STEP:
            return HttpResponse(
                200, message_to_json(parse_protobuf(self._message_type, message)).encode(), headers
            )
        assert self.call is not None
        self._request.add_buffered_bytes(-len(message))  # from now on, the output counts it
        output = ResponseBodyWriter(
            self._scheduler, identify_client(self.call), self.call.account, self._report_error
        )
        output.enqueue(
            len(message), map(_encode_utf8, iter_json_chunks(self._message_type, message))
        )
        output.end()
        return HttpResponse(200, output.open, headers)

    def cancel(self) -> None:
        if self.call is not None:
            self.call.on_reset(0)


def _encode_utf8(text: str) -> bytes:
    return text.encode("utf-8", "replace")


class JsonLinesSink:
    """Receives the messages of a stream, and writes one line of JSON for each. ``response`` is set
    with the first message, because until then the call may fail, and its error determines the HTTP
    status."""

    def __init__(
        self,
        message_type: type[Message],
        scheduler: FairScheduler,
        request: HttpRequest,
        report: ErrorReporter,
    ) -> None:
        self.response: asyncio.Future[HttpResponse] = asyncio.get_running_loop().create_future()
        self.call: InProcessCall | None = None
        self.on_drained: Callable[[], None] | None = None
        """Called when ``is_writable`` may have become true."""
        self._message_type = message_type
        self._line_end = "\n"
        assert request.account is not None
        # The JSON of a line is complete before any of it is written.
        self._output = ResponseBodyWriter(
            scheduler, request.peer or self, request.account, report, memory_factor=3
        )
        self._output.on_drained = self._on_output_drained

    @property
    def is_writable(self) -> bool:
        """Whether the client reads responses as fast as they arrive."""
        return self._output.backlog <= MAX_BACKLOG_BYTES

    def send(self, message: bytes) -> int:
        self._start_response(200, [_JSON_HEADER, _GRPC_METADATA_HEADER])
        chunks = iter_json_chunks(self._message_type, message, '{"result":', "}" + self._line_end)
        self._output.enqueue(len(message), self._encode_message(chunks))
        return self._output.backlog

    def end(self, code: int, message: str) -> None:
        if code:
            self._start_response(_HTTP_STATUS_BY_CODE[Code(code)], [_JSON_HEADER])
            self._write_message(f'{{"error":{_format_error_json(code, message)}}}')
        else:
            # As in etcd, an empty response has no content type.
            self._start_response(200, [])
        self._end_response()

    def abort(self) -> None:
        """Close the client's connection (see `InProcessResponseSink`)."""
        self._output.abort()
        if not self.response.done():
            self.response.set_exception(RuntimeError("the response could not be created"))

    def _end_response(self) -> None:
        self._output.end()

    def _encode_message(self, chunks: Iterator[str]) -> Iterator[bytes]:
        """Encode one line piece by piece, but return it as a whole. As in etcd, each chunk of the
        body is a complete message, because clients such as etcd3gw parse each chunk by itself."""
        parts = []
        for text in chunks:
            parts.append(_encode_utf8(text))
            yield b""
        yield b"".join(parts)

    def _write_message(self, text: str) -> None:
        self._output.enqueue(len(text), self._encode_message(iter((text + self._line_end,))))

    def _start_response(self, status: int, headers: Headers) -> None:
        if not self.response.done():
            self.response.set_result(HttpResponse(status, self._on_headers_sent, headers))

    def _on_headers_sent(self, writer: ResponseWriter) -> None:
        """Called when the response headers were sent."""
        self._output.open(writer)
        writer.on_cancel = self._on_disconnect

    def _on_disconnect(self) -> None:
        """The client has disconnected: cancel the call, and discard pending messages."""
        self._output.discard_pending()
        assert self.call is not None, "a response belongs to a call"
        self.call.on_reset(0)

    def _on_output_drained(self) -> None:
        assert self.call is not None
        self.call.on_backlog_reduced(self._output.backlog)
        if self.on_drained is not None:
            self.on_drained()


class WebSocketSink(JsonLinesSink):
    """Receives the messages of a stream over WebSocket, and sends each as a text message.
    ``source`` provides the bytes that the client sends."""

    def __init__(
        self,
        message_type: type[Message],
        scheduler: FairScheduler,
        request: HttpRequest,
        report: ErrorReporter,
    ) -> None:
        super().__init__(message_type, scheduler, request, report)
        assert request.body_stream is not None, "the connection was handed over"
        self.source = request.body_stream
        self._line_end = ""
        headers = [
            ("Upgrade", "websocket"),
            ("Sec-WebSocket-Accept", compute_websocket_accept(request.header("sec-websocket-key"))),
        ]
        # A browser that offered subprotocols fails the connection unless the server selects one of
        # them.
        if request.header("sec-websocket-protocol").startswith("Bearer"):
            headers.append(("Sec-WebSocket-Protocol", "Bearer"))
        self._start_response(101, headers)

    @property
    def is_writable(self) -> bool:
        """As for `JsonLinesSink`, but always false until the opening handshake is complete."""
        return self._output.writer is not None and self._output.backlog <= MAX_BACKLOG_BYTES

    def send_control_frame(self, data: bytes) -> None:
        """Send a control frame. Control frames may be sent between the fragments of a message."""
        assert self._output.writer is not None, "nothing is read before the handshake"
        self._output.writer.write(data)

    def close_with_error(self, error: JsonError | EtcdError) -> None:
        """Send the client an error about its message, and close the WebSocket."""
        self._write_message(_format_error_json(error.code, str(error)))
        self._end_response()

    def close(self) -> None:
        """End the connection immediately, because the client has closed the WebSocket."""
        self._output.discard_pending()
        self._output.end()

    def _end_response(self) -> None:
        self._output.enqueue(0, iter((encode_close_frame(CLOSE_NORMAL),)))
        self._output.end()

    def _encode_message(self, chunks: Iterator[str]) -> Iterator[bytes]:
        return encode_text_frames(chunks)
