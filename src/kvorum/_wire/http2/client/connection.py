"""The client side of an HTTP/2 connection and its gRPC calls, without I/O."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, Protocol

from kvorum._common.status_codes import Code
from kvorum._wire.http2.core import frames
from kvorum._wire.http2.core.endpoint import BaseHttp2Connection
from kvorum._wire.http2.core.frames import (
    DATA,
    END_STREAM,
    MAX_STREAM_ID,
    PREFACE,
    ErrorCode,
    Http2ConnectionError,
    Http2StreamError,
    SettingsParameter,
    encode_frame,
)
from kvorum._wire.http2.core.grpc_framing import GrpcMessageDecoder, frame_message
from kvorum._wire.http2.core.grpc_headers import (
    RpcError,
    decode_status_message,
    encode_timeout,
    is_grpc_content_type,
)
from kvorum._wire.http2.core.header_validation import validate_header_fields
from kvorum._wire.http2.core.hpack import HeaderField, encode_header_block
from kvorum._wire.http2.core.limits import Limits
from kvorum._wire.http2.core.stream import Stream
from kvorum._wire.http2.core.stream_states import StreamState
from kvorum._wire.net.urls import URL
from kvorum.version import VERSION

Metadata = tuple[tuple[str, str], ...]
"""Names in lower case, with their values."""

NO_RESPONSE_MESSAGE: Final = "no response in time"

_MAX_CACHED_BLOCKS: Final = 256
_TIMEOUT_STEP_SECONDS: Final = 1 / 64

_RESPONSE_PSEUDO_HEADERS: Final = frozenset((b":status",))

# The gRPC status for an HTTP/2 error code or an HTTP status, if the server has not sent a gRPC
# status. Both tables are from gRPC's protocol documents, and the same as in grpc-go.
_RESET_CODES: Final = {
    ErrorCode.FLOW_CONTROL_ERROR: Code.RESOURCE_EXHAUSTED,
    ErrorCode.REFUSED_STREAM: Code.UNAVAILABLE,
    ErrorCode.CANCEL: Code.CANCELLED,
    ErrorCode.ENHANCE_YOUR_CALM: Code.RESOURCE_EXHAUSTED,
    ErrorCode.INADEQUATE_SECURITY: Code.PERMISSION_DENIED,
}
_HTTP_CODES: Final = {
    400: Code.INTERNAL,
    401: Code.UNAUTHENTICATED,
    403: Code.PERMISSION_DENIED,
    404: Code.UNIMPLEMENTED,
    429: Code.UNAVAILABLE,
    502: Code.UNAVAILABLE,
    503: Code.UNAVAILABLE,
    504: Code.UNAVAILABLE,
}


class ResponseHeaders:
    """The headers or trailers of a response. ``http_status`` is the HTTP status, or 0 for trailers.
    ``code`` is the gRPC status, or None if there is none. Raises Http2StreamError for malformed
    fields.

    Servers send the same headers repeatedly, so many calls share one object, which never changes.
    """

    def __init__(self, sid: int, fields: list[HeaderField]) -> None:
        pseudo = validate_header_fields(sid, fields, _RESPONSE_PSEUDO_HEADERS)
        status = pseudo.get(b":status", b"0")
        if not status.isdigit() or len(status) > 3:
            raise Http2StreamError(sid, ErrorCode.PROTOCOL_ERROR, "malformed :status")
        by_name = dict(fields)
        self.http_status = int(status)
        self.is_grpc = is_grpc_content_type(by_name.get(b"content-type", b""))
        self.gzip = by_name.get(b"grpc-encoding") == b"gzip"
        text = by_name.get(b"grpc-status")
        self.code: int | None = None
        if text is not None:
            is_valid = text.isdigit() and len(text) < 10
            self.code = int(text) if is_valid else int(Code.UNKNOWN)
        self.message = decode_status_message(by_name.get(b"grpc-message", b""))


def _noop(*_: object) -> None:
    pass


class ClientCall(Stream):
    """A client call. Its owner receives ``on_message(bytes)`` for each message, and finally
    ``on_done(code, message)``, exactly once. If ``unprocessed`` is set by then, the server is
    guaranteed not to have processed the call, so it can be retried."""

    def __init__(
        self,
        conn: ClientConnection,
        sid: int,
        on_message: Callable[[bytes], None],
        on_done: Callable[[int, str], None],
    ) -> None:
        super().__init__(conn, sid)
        self._client = conn
        self.on_message = on_message
        self.on_done = on_done
        self.on_writable: Callable[[], None] | None = None
        self.on_data: Callable[[], None] | None = None
        """Called when ``buffered`` may have grown."""
        self.slot: set[Any] | None = None
        self.unprocessed = False
        self._done = False
        # Whether the last message was sent or queued.
        self._half_closed = False
        # The status and message from the server. They are passed to ``on_done`` after the last
        # message.
        self._final_status: tuple[int, str] | None = None
        self._inbox: GrpcMessageDecoder | None = None

    @property
    def done(self) -> bool:
        return self._done

    @property
    def buffered(self) -> int:
        """The bytes of messages that were not delivered. An incomplete one counts in full."""
        return 0 if self._inbox is None else self._inbox.memory_bytes

    # --- sending --------------------------------------------------------------------------------

    def send(self, message: bytes) -> None:
        if not self._done and not self._half_closed:
            self.write_message(message)

    def close_send(self) -> None:
        """Half-close the call: no more messages are sent."""
        if self._done or self._half_closed:
            return
        self._half_closed = True
        tail = encode_frame(DATA, END_STREAM, self.sid, b"")
        if self.backlog:
            self._final_frames = tail
        else:
            self.conn.queue_frames(tail)

    def send_and_half_close(self, message: bytes) -> None:
        """Send the only message of the call and half-close it, in one frame if the windows
        permit."""
        conn = self.conn
        framed_size = len(message) + 5
        if framed_size <= min(conn.send_quota, conn.peer_window, conn.peer_max_frame):
            self._half_closed = True
            conn.send_quota -= framed_size
            self.window_delta -= framed_size
            conn.queue_frames(encode_frame(DATA, END_STREAM, self.sid, frame_message(message)))
        else:
            self.send(message)
            self.close_send()

    def _close(self, final_frames: bytes) -> None:
        """Called when the backlog is sent. ``final_frames`` half-closes the stream, which stays
        open for the response."""
        self._final_frames = None
        self.conn.queue_frames(final_frames)

    def cancel(self, code: int = Code.CANCELLED, message: str = "context canceled") -> None:
        """Cancel the call. The server receives RST_STREAM, and ``on_done`` this status."""
        if self._done:
            return
        self._finish(code, message)
        if self.sid in self.conn.streams:
            self.conn.reset_stream(self.sid, ErrorCode.CANCEL)

    def expire(self) -> None:
        self.cancel(Code.DEADLINE_EXCEEDED, "context deadline exceeded")

    def on_drained(self) -> None:
        if self.on_writable is not None and not self._done:
            self.on_writable()

    # --- receiving ------------------------------------------------------------------------------

    def on_headers(self, headers: ResponseHeaders, end_stream: bool) -> None:
        """Called when the response headers have arrived, or, with ``end_stream``, the trailers."""
        if end_stream:
            self.peer_done = True
            self._final_status = (
                _http_to_grpc_status(headers)
                if headers.code is None
                else (headers.code, headers.message)
            )
            self.deliver_messages()
        elif self._inbox is not None or headers.http_status == 0:
            raise Http2StreamError(
                self.sid, ErrorCode.PROTOCOL_ERROR, "trailers without END_STREAM"
            )
        # A status below 200 is an interim response, which the final one follows (RFC 9113 section
        # 8.1).
        elif headers.http_status >= 200:
            if headers.http_status != 200 or not headers.is_grpc:
                self.cancel(*_http_to_grpc_status(headers))
                return
            self._inbox = GrpcMessageDecoder(self.conn.limits.max_receive_message, headers.gzip)

    def feed(self, data: bytes, end: bool) -> None:
        if self._done:
            return
        inbox = self._inbox
        if inbox is None:
            raise Http2StreamError(
                self.sid, ErrorCode.PROTOCOL_ERROR, "DATA before the response headers"
            )
        inbox.feed(data)
        if not self._paused:
            self.renew_window(self.conn.limits.stream_window)
        if end:
            text = "server closed the stream without sending trailers"
            self._final_status = (Code.INTERNAL, text)
        self.deliver_messages()
        if self.on_data is not None and not self._done:
            self.on_data()

    def resume_reading(self) -> None:
        was_paused = self._paused
        super().resume_reading()
        # The buffered messages may have paused the call again. If each resumption granted a new
        # window, a slow reader would end up with the whole stream in memory.
        if was_paused and not self._paused and not self._done:
            self.renew_window(self.conn.limits.stream_window)

    def deliver_messages(self) -> None:
        """Deliver the complete messages, and after the last one, the status."""
        inbox = self._inbox
        try:
            while inbox is not None and not self._paused and not self._done:
                message = inbox.next_message()
                if message is None:
                    break
                self.on_message(message)
        except RpcError as error:
            self.cancel(error.code, error.message)
            return
        # While the call is paused, trailers wait like the messages before them.
        if self._final_status is None or self._done or (self._paused and inbox is not None):
            return
        code, text = self._final_status
        # The server has ended its stream in the middle of a message.
        if code == 0 and inbox is not None and inbox.buffered_bytes:
            code, text = Code.INTERNAL, "unexpected EOF"
        self._on_server_finished(code, text)

    def _on_server_finished(self, code: int, message: str) -> None:
        """The server has ended the call. Drop all unsent messages."""
        self._finish(code, message)
        conn = self._client
        if self._half_closed and not self.backlog:
            conn.remove_stream(self)
        elif self.sid in conn.streams:
            conn.reset_stream(self.sid, ErrorCode.NO_ERROR)

    def on_reset(self, code: int) -> None:
        if self._done:
            return
        if self._final_status is not None:
            # The complete response has arrived, although not all of it was read yet. Such a reset
            # only means that the server does not need the rest of the request (RFC 9113 section
            # 8.1).
            self._half_closed = True
            self.on_drained()
            return
        if code == ErrorCode.REFUSED_STREAM:
            self.unprocessed = True
        name = ErrorCode(code).name if code in _DEFINED_RESET_CODES else str(code)
        status = _RESET_CODES.get(code, Code.INTERNAL)  # type: ignore[call-overload]
        text = f"stream terminated by RST_STREAM with error code: {name}"
        self._finish(status, text)

    def fail_unavailable(self, message: str, *, unprocessed: bool) -> None:
        """End the call because the connection was lost, or because the server no longer accepts the
        call. A status that has already arrived takes precedence."""
        if not self._done and self._final_status is None:
            self.unprocessed = unprocessed
            self._finish(Code.UNAVAILABLE, message)

    def _finish(self, code: int, message: str) -> None:
        self._done = True
        self._inbox = None
        if self.slot is not None:
            self.slot.discard(self)
        # The callbacks usually refer to this call, and a cycle would keep its messages in memory.
        on_done = self.on_done
        self.on_done = self.on_message = _noop
        self.on_data = None
        on_done(code, message)
        self.on_writable = None


_DEFINED_RESET_CODES: Final = frozenset(int(code) for code in ErrorCode)


def _http_to_grpc_status(headers: ResponseHeaders) -> tuple[int, str]:
    """Return the gRPC status for a response without one, based on the HTTP status."""
    if headers.http_status in (0, 200):
        return Code.UNKNOWN, "the response has no grpc-status"
    code = _HTTP_CODES.get(headers.http_status, Code.UNKNOWN)
    return code, f"unexpected HTTP status code received from server: {headers.http_status}"


class ConnectionEventListener(Protocol):
    """The owner of a connection, which starts calls on it and is notified of changes."""

    def on_ready(self) -> None:
        """The server's SETTINGS have arrived, so calls can be started."""

    def on_stream_available(self) -> None:
        """A call has ended. If the server's limit was reached, another call can now be started."""

    def on_state_change(self) -> None:
        """The connection accepts no more calls, or the server has raised its limit."""

    def on_connection_lost(self, conn: ClientConnection) -> None:
        """The connection has ended."""


class ClientConnection(BaseHttp2Connection):
    """A connection to a server. ``usable`` is set while calls can be started on it."""

    def __init__(
        self, limits: Limits, wake: Callable[[], None], now: float, owner: ConnectionEventListener
    ) -> None:
        super().__init__(limits, wake, now)
        self.usable = True
        self._owner = owner
        self._next_sid = 1
        values = {
            SettingsParameter.ENABLE_PUSH: 0,
            SettingsParameter.INITIAL_WINDOW_SIZE: limits.stream_window,
            SettingsParameter.MAX_FRAME_SIZE: limits.max_frame_size,
            SettingsParameter.MAX_HEADER_LIST_SIZE: limits.max_header_list,
        }
        window_update = frames.encode_initial_window_update(limits.connection_window)
        self.out.append(PREFACE + frames.encode_settings(values) + window_update)
        self.schedule_timeout_check(now + limits.handshake_timeout)

    @property
    def at_stream_limit(self) -> bool:
        """Whether the maximum number of calls that the server allows is open."""
        return len(self.streams) >= self.peer_max_streams

    @property
    def has_unary_calls(self) -> bool:
        return any(isinstance(s, ClientCall) and s._half_closed for s in self.streams.values())

    def start_call(
        self,
        block: bytes,
        on_message: Callable[[bytes], None],
        on_done: Callable[[int, str], None],
    ) -> ClientCall:
        """Start a call with these encoded headers. The connection must be ``usable`` and not
        ``at_stream_limit``."""
        sid = self._next_sid
        self._next_sid += 2
        self.last_sid = sid
        call = ClientCall(self, sid, on_message, on_done)
        self.streams[sid] = call
        self.queue_frames(
            frames.encode_headers_frames(
                sid, block, end_stream=False, max_frame=self.peer_max_frame
            )
        )
        # Stream ids are never reused (RFC 9113 section 5.1.1). After the last one, the channel
        # needs a new connection.
        if self._next_sid > MAX_STREAM_ID:
            self.start_draining()
        return call

    def send_probe(self) -> None:
        """Ask the server for a sign of life. It must acknowledge even empty settings, whereas etcd
        closes connections that send too many pings."""
        self.queue_frames(frames.encode_settings({}))

    def start_draining(self) -> None:
        """Start no more calls, and close the connection when the open ones have ended."""
        self.usable = False
        self.going_away = True
        self._owner.on_state_change()
        if self.needs_wake:
            self.wake()

    # --- what the endpoint calls ----------------------------------------------------------------

    def last_peer_sid(self) -> int:
        return 0

    def get_stream_state(self, sid: int) -> StreamState:
        """Ignore frames on all closed streams, as grpc-go does. A client can cancel more calls at
        once than it remembers, and their responses may already be on their way."""
        state = super().get_stream_state(sid)
        return StreamState.LINGERING if state is StreamState.CLOSED else state

    def on_closed_stream_headers(self) -> None:
        """Do not count these frames as abuse, because this side requested them."""

    def on_headers(self, sid: int, block: bytes, end: bool) -> None:
        headers = self._header_cache.get(block)
        if headers is None:
            headers = self._decode_and_cache_headers(sid, block)
        stream = self.streams.get(sid)
        if stream is None:
            raise Http2ConnectionError(ErrorCode.PROTOCOL_ERROR, "5.1: HEADERS on an idle stream")
        assert isinstance(stream, ClientCall)
        stream.on_headers(headers, end)

    def _decode_and_cache_headers(self, sid: int, block: bytes) -> ResponseHeaders:
        """Decode and check response headers. They are cached by their encoded block, unless
        decoding it has changed the HPACK table, because the same bytes could then mean other
        fields."""
        generation = self.decoder.generation
        fields = self.decode_headers(block)
        if fields is None:
            raise Http2StreamError(sid, ErrorCode.FRAME_SIZE_ERROR, "headers too large")
        headers = ResponseHeaders(sid, fields)
        self.cache_headers(block, headers, generation)
        return headers

    def on_first_settings(self) -> None:
        self.schedule_timeout_check(self.now)
        self._owner.on_ready()

    def on_stream_limit_raised(self) -> None:
        self._owner.on_state_change()

    def on_goaway(self, last_sid: int, code: int, debug: bytes) -> None:
        text = (
            f"the server closed the connection with GOAWAY (code {code}):"
            f" {debug[:256].decode('utf-8', 'replace')}"
        )
        # The server has not processed calls above ``last_sid``, so it is safe to retry them
        # elsewhere.
        refused = [s for sid, s in self.streams.items() if sid > last_sid]
        self.start_draining()
        for stream in refused:
            assert isinstance(stream, ClientCall)
            self.remove_stream(stream)
            stream.drop_backlog()
            stream.fail_unavailable(text, unprocessed=True)

    def remove_stream(self, stream: Stream) -> None:
        super().remove_stream(stream)
        self._owner.on_stream_available()
        if self.going_away and self.needs_wake:
            self.wake()

    def on_connection_lost(self) -> None:
        """Called when the socket is closed. Calls end with UNAVAILABLE, unless their response is
        complete."""
        self.usable = False
        # grpc-go's message for a lost connection.
        text = (
            str(self.protocol_error)
            if self.protocol_error is not None
            else "error reading from server: EOF"
        )
        for stream in list(self.streams.values()):
            assert isinstance(stream, ClientCall)
            stream.fail_unavailable(text, unprocessed=False)
        was_closed = self.closed
        super().on_connection_lost()
        if not was_closed:
            self._owner.on_connection_lost(self)

    def check_timeouts(self, now: float) -> None:
        super().check_timeouts(now)
        limits = self.limits
        if self.closed:
            return
        if not self.settings_received:
            self.terminate_if_overdue(
                self.started_at + limits.handshake_timeout, "no SETTINGS from the server"
            )
        else:
            # Servers close connections that send pings without an open call.
            self.check_keepalive(may_ping=bool(self.streams) or limits.permit_without_stream)


def format_connect_error(url: URL, reason: str) -> str:
    """Return the error message for a connection that could not be established."""
    return f"cannot connect to {url}: {reason}"


def explain_handshake_failure(
    url: URL, fault: Http2ConnectionError | None, transport_error: str
) -> str:
    """Return why a connection ended before the server's SETTINGS arrived. ``transport_error`` is
    the system or TLS error, if any. The details of the fault would only mislead, because they come
    from reading another protocol as HTTP/2."""
    if fault is None:
        closed = transport_error or "the server closed the connection"
        return closed if url.is_tls else f"{closed} (if it requires TLS, use https://)"
    if fault.code == ErrorCode.SETTINGS_TIMEOUT:
        return NO_RESPONSE_MESSAGE
    hint = "check the port" if url.is_tls else "check the port, and whether it requires https://"
    return f"not an etcd server, because the response is not gRPC ({hint})"


class RequestHeaderCache:
    """Encodes the headers of requests to the server at ``url``. They are cached, because identical
    calls send identical bytes, which also lets the server use its cache."""

    def __init__(self, url: URL) -> None:
        self._authority = (url.netloc or "localhost").encode()
        self._scheme = b"https" if url.is_tls else b"http"
        self._blocks: dict[tuple[str, Metadata, float | None], bytes] = {}

    def get(self, path: str, metadata: Metadata, timeout: float | None) -> bytes:
        """Return the encoded headers of a call. If ``timeout`` is None, the call has no time
        limit."""
        # What is left of a time limit differs in each call, which would defeat both caches. The
        # caller enforces the exact time, so the server may get a little more.
        if timeout is not None:
            timeout = -(-timeout // _TIMEOUT_STEP_SECONDS) * _TIMEOUT_STEP_SECONDS
        key = (path, metadata, timeout)
        block = self._blocks.get(key)
        if block is None:
            fields = [
                (b":method", b"POST"),
                (b":scheme", self._scheme),
                (b":path", path.encode()),
                (b":authority", self._authority),
                (b"content-type", b"application/grpc"),
                (b"user-agent", f"kvorum-client/{VERSION}".encode()),
                (b"te", b"trailers"),
                (b"grpc-accept-encoding", b"gzip"),
            ]
            fields += [(name.encode(), value.encode()) for name, value in metadata]
            if timeout is not None:
                fields.append((b"grpc-timeout", encode_timeout(timeout)))
            block = encode_header_block(fields)
            if len(self._blocks) >= _MAX_CACHED_BLOCKS:
                self._blocks.clear()
            self._blocks[key] = block
        return block
