"""The client side of an HTTP/2 connection and its gRPC calls, without I/O."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, Protocol

from kvorum.common.errors import Code
from kvorum.common.h2.core import frames
from kvorum.common.h2.core.endpoint import Endpoint
from kvorum.common.h2.core.fields import check_fields
from kvorum.common.h2.core.frames import (
    DATA,
    END_STREAM,
    MAX_STREAM_ID,
    PREFACE,
    ConnectionFault,
    ErrorCode,
    SettingsParameter,
    StreamFault,
    frame,
)
from kvorum.common.h2.core.hpack import Field, encode
from kvorum.common.h2.core.limits import Limits
from kvorum.common.h2.core.message import Inbox, frame_message
from kvorum.common.h2.core.rules import StreamState
from kvorum.common.h2.core.status import RpcError, decode_message, encode_timeout, is_grpc
from kvorum.common.h2.core.stream import Stream
from kvorum.common.net.urls import URL
from kvorum.version import VERSION

Metadata = tuple[tuple[str, str], ...]
"""Names in lower case, with their values."""

NO_RESPONSE: Final = "no response in time"

_MOST_BLOCKS: Final = 256

_RESPONSE_PSEUDO: Final = frozenset((b":status",))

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


class ResponseHead:
    """The headers or trailers of a response. ``http`` is the HTTP status, or 0 for trailers.
    ``code`` is the gRPC status, or None if there is none. Raises StreamFault for malformed fields.

    Servers send the same headers repeatedly, so many calls share one object, which never changes.
    """

    def __init__(self, sid: int, fields: list[Field]) -> None:
        pseudo = check_fields(sid, fields, _RESPONSE_PSEUDO)
        status = pseudo.get(b":status", b"0")
        if not status.isdigit() or len(status) > 3:
            raise StreamFault(sid, ErrorCode.PROTOCOL_ERROR, "malformed :status")
        named = dict(fields)
        self.http = int(status)
        self.is_grpc = is_grpc(named.get(b"content-type", b""))
        self.gzip = named.get(b"grpc-encoding") == b"gzip"
        text = named.get(b"grpc-status")
        self.code: int | None = None
        if text is not None:
            known = text.isdigit() and len(text) < 10
            self.code = int(text) if known else int(Code.UNKNOWN)
        self.message = decode_message(named.get(b"grpc-message", b""))


def _ignore(*_: object) -> None:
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
        self._local_end = False
        # The status and message from the server. They are passed to ``on_done`` after the last
        # message.
        self._ending: tuple[int, str] | None = None
        self._inbox: Inbox | None = None

    @property
    def done(self) -> bool:
        return self._done

    @property
    def buffered(self) -> int:
        """The bytes of messages that were not delivered. An incomplete one counts in full."""
        return 0 if self._inbox is None else self._inbox.memory

    # --- sending --------------------------------------------------------------------------------

    def send(self, message: bytes) -> None:
        if not self._done and not self._local_end:
            self.write_message(message)

    def end(self) -> None:
        """Half-close the call: no more messages are sent."""
        if self._done or self._local_end:
            return
        self._local_end = True
        tail = frame(DATA, END_STREAM, self.sid, b"")
        if self.backlog:
            self._tail = tail
        else:
            self.conn.send(tail)

    def send_only(self, message: bytes) -> None:
        """Send the only message of the call and half-close it, in one frame if the windows
        permit."""
        conn = self.conn
        framed = len(message) + 5
        if framed <= min(conn.room, conn.peer_window, conn.peer_frame):
            self._local_end = True
            conn.room -= framed
            self.delta -= framed
            conn.send(frame(DATA, END_STREAM, self.sid, frame_message(message)))
        else:
            self.send(message)
            self.end()

    def _close(self, tail: bytes) -> None:
        """Called when the backlog is sent. ``tail`` half-closes the stream, which stays open for
        the response."""
        self._tail = None
        self.conn.send(tail)

    def cancel(self, code: int = Code.CANCELLED, message: str = "context canceled") -> None:
        """Cancel the call. The server receives RST_STREAM, and ``on_done`` this status."""
        if self._done:
            return
        self._finish(code, message)
        if self.sid in self.conn.streams:
            self.conn.reset_stream(self.sid, ErrorCode.CANCEL)

    def expire(self) -> None:
        self.cancel(Code.DEADLINE_EXCEEDED, "context deadline exceeded")

    def drained(self) -> None:
        if self.on_writable is not None and not self._done:
            self.on_writable()

    # --- receiving ------------------------------------------------------------------------------

    def head(self, head: ResponseHead, end: bool) -> None:
        """Called when the response headers have arrived, or, with ``end``, the trailers."""
        if end:
            self.peer_done = True
            self._ending = _http_status(head) if head.code is None else (head.code, head.message)
            self.deliver()
        elif self._inbox is not None or head.http == 0:
            raise StreamFault(self.sid, ErrorCode.PROTOCOL_ERROR, "trailers without END_STREAM")
        # A status below 200 is an interim response, which the final one follows (RFC 9113 section
        # 8.1).
        elif head.http >= 200:
            if head.http != 200 or not head.is_grpc:
                self.cancel(*_http_status(head))
                return
            self._inbox = Inbox(self.conn.limits.max_receive_message, head.gzip)

    def feed(self, data: bytes, end: bool) -> None:
        if self._done:
            return
        inbox = self._inbox
        if inbox is None:
            raise StreamFault(
                self.sid, ErrorCode.PROTOCOL_ERROR, "DATA before the response headers"
            )
        inbox.feed(data)
        self.credit_unless_paused(len(data))
        if end:
            text = "server closed the stream without sending trailers"
            self._ending = (Code.INTERNAL, text)
        self.deliver()
        if self.on_data is not None and not self._done:
            self.on_data()

    def deliver(self) -> None:
        """Deliver the complete messages, and after the last one, the status."""
        inbox = self._inbox
        try:
            while inbox is not None and not self._paused and not self._done:
                message = inbox.next()
                if message is None:
                    break
                self.on_message(message)
        except RpcError as error:
            self.cancel(error.code, error.message)
            return
        # While the call is paused, trailers wait like the messages before them.
        if self._ending is None or self._done or (self._paused and inbox is not None):
            return
        code, text = self._ending
        # The server has ended its stream in the middle of a message.
        if code == 0 and inbox is not None and inbox.held:
            code, text = Code.INTERNAL, "unexpected EOF"
        self._over(code, text)

    def _over(self, code: int, message: str) -> None:
        """The server has ended the call. Drop all unsent messages."""
        self._finish(code, message)
        conn = self._client
        if self._local_end and not self.backlog:
            conn.forget(self)
        elif self.sid in conn.streams:
            conn.reset_stream(self.sid, ErrorCode.NO_ERROR)

    def reset(self, code: int) -> None:
        if self._done:
            return
        if self._ending is not None:
            # The complete response has arrived, although not all of it was read yet. Such a reset
            # only means that the server does not need the rest of the request (RFC 9113 section
            # 8.1).
            self._local_end = True
            self.drained()
            return
        if code == ErrorCode.REFUSED_STREAM:
            self.unprocessed = True
        name = ErrorCode(code).name if code in _KNOWN_RESETS else str(code)
        status = _RESET_CODES.get(code, Code.INTERNAL)  # type: ignore[call-overload]
        text = f"stream terminated by RST_STREAM with error code: {name}"
        self._finish(status, text)

    def lose(self, message: str, *, unprocessed: bool) -> None:
        """End the call because the connection was lost, or because the server no longer accepts the
        call. A status that has already arrived takes precedence."""
        if not self._done and self._ending is None:
            self.unprocessed = unprocessed
            self._finish(Code.UNAVAILABLE, message)

    def _finish(self, code: int, message: str) -> None:
        self._done = True
        self._inbox = None
        if self.slot is not None:
            self.slot.discard(self)
        # The callbacks usually refer to this call, and a cycle would keep its messages in memory.
        on_done = self.on_done
        self.on_done = self.on_message = _ignore
        self.on_data = None
        on_done(code, message)
        self.on_writable = None


_KNOWN_RESETS: Final = frozenset(int(code) for code in ErrorCode)


def _http_status(head: ResponseHead) -> tuple[int, str]:
    """Return the gRPC status for a response without one, based on the HTTP status."""
    if head.http in (0, 200):
        return Code.UNKNOWN, "the response has no grpc-status"
    code = _HTTP_CODES.get(head.http, Code.UNKNOWN)
    return code, f"unexpected HTTP status code received from server: {head.http}"


class Owner(Protocol):
    """The owner of a connection, which starts calls on it and is notified of changes."""

    def settled(self) -> None:
        """The server's SETTINGS have arrived, so calls can be started."""

    def vacant(self) -> None:
        """A call has ended. If the server's limit was reached, another call can now be started."""

    def changed(self) -> None:
        """No more calls can be started on this connection."""

    def lost(self, core: ClientConnection) -> None:
        """The connection has ended."""


class ClientConnection(Endpoint):
    """A connection to a server. ``usable`` is set while calls can be started on it."""

    def __init__(self, limits: Limits, wake: Callable[[], None], now: float, owner: Owner) -> None:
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
        widened = frames.widen_connection(limits.connection_window)
        self.out.append(PREFACE + frames.settings(values) + widened)
        self.set_check(now + limits.handshake_timeout)

    @property
    def full(self) -> bool:
        """Whether the maximum number of calls that the server allows is open."""
        return len(self.streams) >= self.peer_max_streams

    def start(
        self,
        block: bytes,
        on_message: Callable[[bytes], None],
        on_done: Callable[[int, str], None],
    ) -> ClientCall:
        """Start a call with these encoded headers. The connection must be ``usable`` and not
        ``full``."""
        sid = self._next_sid
        self._next_sid += 2
        self.last_sid = sid
        call = ClientCall(self, sid, on_message, on_done)
        self.streams[sid] = call
        self.send(frames.headers(sid, block, end_stream=False, max_frame=self.peer_frame))
        # Stream ids are never reused (RFC 9113 section 5.1.1). After the last one, the channel
        # needs a new connection.
        if self._next_sid > MAX_STREAM_ID:
            self.retire()
        return call

    def retire(self) -> None:
        """Start no more calls, and close the connection when the open ones have ended."""
        self.usable = False
        self.went_away = True
        self._owner.changed()
        if self.asleep:
            self.wake()

    # --- what the endpoint calls ----------------------------------------------------------------

    def last_peer_sid(self) -> int:
        return 0

    def state(self, sid: int) -> StreamState:
        """Ignore frames on all closed streams, as grpc-go does. A client can cancel more calls at
        once than it remembers, and their responses may already be on their way."""
        state = super().state(sid)
        return StreamState.LINGERING if state is StreamState.CLOSED else state

    def on_late_head(self) -> None:
        """Do not count these frames as abuse, because this side has asked for them."""

    def on_head(self, sid: int, block: bytes, end: bool) -> None:
        head = self._heads.get(block)
        if head is None:
            head = self._learn(sid, block)
        stream = self.streams.get(sid)
        if stream is None:
            raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "5.1: HEADERS on an idle stream")
        assert isinstance(stream, ClientCall)
        stream.head(head, end)

    def _learn(self, sid: int, block: bytes) -> ResponseHead:
        """Decode and check response headers. They are cached by their encoded block, unless
        decoding it has changed the HPACK table, because the same bytes could then mean other
        fields."""
        before = self.decoder.generation
        fields = self.decode(block)
        if fields is None:
            raise StreamFault(sid, ErrorCode.FRAME_SIZE_ERROR, "headers too large")
        head = ResponseHead(sid, fields)
        self.remember(block, head, before)
        return head

    def on_settled(self) -> None:
        self.set_check(self.now)
        self._owner.settled()

    def on_goaway(self, last_sid: int, code: int, debug: bytes) -> None:
        text = (
            f"the server closed the connection with GOAWAY (code {code}):"
            f" {debug[:256].decode('utf-8', 'replace')}"
        )
        # The server has not processed calls above ``last_sid``, so it is safe to retry them
        # elsewhere.
        refused = [s for sid, s in self.streams.items() if sid > last_sid]
        self.retire()
        for stream in refused:
            assert isinstance(stream, ClientCall)
            self.forget(stream)
            stream.drop_backlog()
            stream.lose(text, unprocessed=True)

    def forget(self, stream: Stream) -> None:
        super().forget(stream)
        self._owner.vacant()
        if self.went_away and self.asleep:
            self.wake()

    def lost(self) -> None:
        """Called when the socket is closed. Calls end with UNAVAILABLE, unless their response is
        complete."""
        self.usable = False
        # grpc-go's message for a lost connection.
        text = str(self.fault) if self.fault is not None else "error reading from server: EOF"
        for stream in list(self.streams.values()):
            assert isinstance(stream, ClientCall)
            stream.lose(text, unprocessed=False)
        was_closed = self.closed
        super().lost()
        if not was_closed:
            self._owner.lost(self)

    def tick(self, now: float) -> None:
        super().tick(now)
        limits = self.limits
        if self.closed:
            return
        if not self.settled:
            self.cut_if_due(self.began + limits.handshake_timeout, "no SETTINGS from the server")
        else:
            # Servers close connections that send pings without an open call.
            self.keep_alive(may_ping=bool(self.streams) or limits.permit_without_stream)


def unreachable(url: URL, why: str) -> str:
    """Return the error message for a connection that could not be established."""
    return f"cannot connect to {url}: {why}"


def diagnosis(url: URL, fault: ConnectionFault | None, broken_by: str) -> str:
    """Return why a connection ended before the server's SETTINGS arrived. ``broken_by`` is the
    system or TLS error, if any. The details of the fault would only mislead, because they come from
    reading another protocol as HTTP/2."""
    if fault is None:
        closed = broken_by or "the server closed the connection"
        return closed if url.is_tls else f"{closed} (if it requires TLS, use https://)"
    if fault.code == ErrorCode.SETTINGS_TIMEOUT:
        return NO_RESPONSE
    check = "check the port" if url.is_tls else "check the port, and whether it requires https://"
    return f"not an etcd server, because the response is not gRPC ({check})"


class RequestBlocks:
    """Encodes the headers of requests to the server at ``url``. They are cached, because identical
    calls send identical bytes, which also lets the server use its cache."""

    def __init__(self, url: URL) -> None:
        self._authority = (url.netloc or "localhost").encode()
        self._scheme = b"https" if url.is_tls else b"http"
        self._known: dict[tuple[str, Metadata, float | None], bytes] = {}

    def get(self, path: str, metadata: Metadata, timeout: float | None) -> bytes:
        """Return the encoded headers of a call. If ``timeout`` is None, the call has no time
        limit."""
        key = (path, metadata, timeout)
        block = self._known.get(key)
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
            block = encode(fields)
            if len(self._known) >= _MOST_BLOCKS:
                self._known.clear()
            self._known[key] = block
        return block
