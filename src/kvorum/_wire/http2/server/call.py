"""The server side of a gRPC call, which receives a request and sends the response on an HTTP/2
stream."""

from __future__ import annotations

from collections.abc import Callable
from struct import Struct
from typing import TYPE_CHECKING, Any, Final

from kvorum._common.errors import Code, MemoryBudgetExhausted, StalledCallEnded, Timeout
from kvorum._common.types import ANONYMOUS, Certificate
from kvorum._wire.http2.core.frames import (
    END_HEADERS,
    END_STREAM,
    HEADERS,
    ErrorCode,
    encode_headers_frames,
    encode_rst_stream,
)
from kvorum._wire.http2.core.grpc_framing import GrpcMessageDecoder, encode_message_prefix
from kvorum._wire.http2.core.grpc_headers import RpcError, encode_status_message
from kvorum._wire.http2.core.hpack import encode_header_block
from kvorum._wire.http2.core.stream import Stream
from kvorum._wire.http2.server.call_memory import CallMemory
from kvorum._wire.http2.server.grpc_method import GrpcMethod
from kvorum._wire.http2.server.memory_budget import GUARANTEED_BYTES, MemoryAccount
from kvorum._wire.http2.server.request_headers import RequestHeaders, encode_trailers_only
from kvorum._wire.http2.server.upload_admission import Upload

if TYPE_CHECKING:
    from kvorum._wire.http2.server.connection import ServerConnection

_HEADER_BLOCK: Final = encode_header_block(
    [(b":status", b"200"), (b"content-type", b"application/grpc")]
)
_OK_BLOCK: Final = encode_header_block([(b"grpc-status", b"0")])
_OK_FLAGS: Final = END_HEADERS | END_STREAM

# ``ServerCall.reply`` sends three pieces: the response headers together with the DATA frame's
# header and the message's prefix; the message; and the trailers. Only the stream id and the lengths
# differ between replies, so a single ``pack`` of a prepared ``Struct`` builds each of the small
# pieces.
_REPLY_HEADERS: Final = Struct(f">IBI{len(_HEADER_BLOCK)}sIBIBI")
_HEADERS_WORD: Final = len(_HEADER_BLOCK) << 8 | HEADERS
_REPLY_TRAILERS: Final = Struct(f">IBI{len(_OK_BLOCK)}s")
_TRAILERS_WORD: Final = len(_OK_BLOCK) << 8 | HEADERS
_pack_headers: Final = _REPLY_HEADERS.pack
_pack_trailers: Final = _REPLY_TRAILERS.pack

# grpc-go's message for a unary call with no request or with two.
_CARDINALITY_ERROR: Final = "cardinality violation: "

MAX_REQUEST_PREFIX_BYTES: Final = 1024
"""Maximum bytes to keep of a sampled call's first message, which is enough to see the keys in
it."""

MAX_BACKLOG_BYTES: Final = 1 << 20
"""Unsent bytes of a stream at which it is no longer `ServerCall.can_write`. This is enough for a
burst."""
MAX_PRIORITY_BACKLOG_BYTES: Final = 3 << 20
"""The same for `Stream.has_priority`. A watch that has to stop must read its events again later."""

_STATUS_CACHE_ENTRIES: Final = 256
_MAX_CACHED_STATUS_LENGTH: Final = 512  # longer messages are not cached
_status_cache: dict[tuple[int, str, bool], bytes] = {}


def encode_status_trailers(code: int, message: str, *, trailers_only: bool) -> bytes:
    """Return the encoded trailers that end a call with this status. ``trailers_only`` means that no
    response headers were sent, so that their fields are included. The blocks are cached, because
    the same errors occur repeatedly."""
    key = (code, message, trailers_only)
    block = _status_cache.get(key)
    if block is None:
        if trailers_only:
            block = encode_trailers_only(code, message)
        else:
            fields = [
                (b"grpc-status", b"%d" % code),
                (b"grpc-message", encode_status_message(message)),
            ]
            block = encode_header_block(fields)
        if len(message) <= _MAX_CACHED_STATUS_LENGTH:
            # The most frequent errors change over time. Clearing the cache is simpler than finding
            # old entries, and works as well.
            if len(_status_cache) >= _STATUS_CACHE_ENTRIES:
                _status_cache.clear()
            _status_cache[key] = block
    return block


class ServerCall(Stream):
    """A gRPC call. A handler responds with ``reply`` or ``fail``, or with ``send`` and ``finish``,
    immediately or later, from anywhere in the event loop's thread. Once the call has ended, for
    whatever reason, these methods have no effect. They never raise exceptions, because the caller
    may have to respond to other clients. If one of them fails, it is unclear what the client has
    received, so the connection is closed.

    The handler of a streaming method sets callbacks: ``on_message(bytes)``, ``on_end()`` when the
    client has sent its last message, and ``on_writable()`` when ``can_write`` may be true again.
    ``on_cancel()`` is called, also for unary calls, when the client has canceled the call or
    disconnected, or when the deadline has passed.

    ``principal`` is the user whose permissions apply to the call, and is set by the authentication
    check. ``code`` is the status of a completed call, and is guaranteed only for an
    `InstrumentedServerCall`.
    """

    # Set while a message that is larger than the window is being received.
    _upload: Upload | None = None

    def __init__(
        self, conn: ServerConnection, sid: int, request_headers: RequestHeaders, method: GrpcMethod
    ) -> None:
        # The attributes from Stream.__init__ are repeated here, because calling it would slow down
        # every request.
        self.conn = conn
        self._server = conn
        self.account: MemoryAccount = conn.account
        self.sid = sid
        self.peer_done = False
        self.remaining_length = request_headers.content_length
        self.awaits_message = True
        self.retained = 0
        self.recv_window = conn.limits.request_window
        self.window_delta = 0
        self.backlog = 0
        self._queue = None
        self._final_frames = None
        self._headers = request_headers
        self._headers_sent = False
        self._done = False
        self._decoder: GrpcMessageDecoder | None = None
        self._paused = False
        self._request: bytes | None = None
        self.memory = CallMemory(conn.account)
        self._waits_for_memory = False
        self.method = method
        self.principal = ANONYMOUS
        self.slot: set[Any] | None = None
        self.on_message: Callable[[bytes], None] | None = None
        self.on_end: Callable[[], None] | None = None
        self.on_cancel: Callable[[], None] | None = None
        self.on_writable: Callable[[], None] | None = None

    def __repr__(self) -> str:
        return f"<Call {self._headers.path} stream {self.sid}{' done' if self._done else ''}>"

    @property
    def path(self) -> str:
        return self._headers.path

    @property
    def token(self) -> str | None:
        """The authentication token from the client, or None if there is none."""
        return self._headers.token

    @property
    def metadata(self) -> list[tuple[str, str]]:
        """The header fields that the client has sent with the call, without gRPC's own (see
        RequestHeaders). Calls share the list, so do not change it."""
        return self._headers.metadata

    @property
    def timeout(self) -> float | None:
        """The seconds that the client has allowed for the whole call, or None without a limit."""
        return self._headers.timeout

    @property
    def done(self) -> bool:
        """Whether the call has ended: completed, failed or canceled."""
        return self._done

    @property
    def is_disconnected(self) -> bool:
        """Whether the connection has closed. If it had many calls, this one may not be ``done`` for
        a few more event loop iterations."""
        return self._server.closed

    @property
    def peer(self) -> str:
        """The client's address, as text."""
        return self._server.peer

    @property
    def certificate(self) -> Certificate | None:
        """The client's verified TLS certificate, in the form of ``SSLSocket.getpeercert``."""
        return self._server.certificate

    # --- responding -----------------------------------------------------------------------------

    def reply(self, message: bytes) -> None:
        """Respond with this single message and status OK."""
        if self._done:
            return
        try:
            if not self._try_fast_reply(message):
                self.send(message)
                self.finish()
        except Exception as error:
            self._server.on_send_error(self, error)

    def _try_fast_reply(self, message: bytes) -> bool:
        """Queue the headers, the message and the status in one step, and end the call. Return False
        and do nothing if the message does not fit into one frame now, or if this is not the simple
        case of one complete request and one response."""
        conn = self._server
        size = len(message)
        framed_size = size + 5
        if (
            framed_size > conn.send_quota
            or framed_size > conn.peer_max_frame
            or framed_size > conn.peer_window + self.window_delta
            or self._headers_sent
            or self._decoder is not None
            or not self.peer_done
            or self.retained
        ):
            return False
        self._done = True
        conn.send_quota -= framed_size
        sid = self.sid
        del conn.streams[sid]
        method = self.method
        method.handled[0] += 1
        method.sent += 1
        if self.slot is not None:
            self.slot.discard(self)
        self.memory.end()
        conn.out += (
            _pack_headers(
                _HEADERS_WORD, END_HEADERS, sid, _HEADER_BLOCK, framed_size << 8, 0, sid, 0, size
            ),
            message,
            _pack_trailers(_TRAILERS_WORD, _OK_FLAGS, sid, _OK_BLOCK),
        )
        if conn.needs_wake:
            conn.wake()
        return True

    @property
    def supports_partial_messages(self) -> bool:
        """Whether the call supports ``begin_message``."""
        return True

    def begin_message(self, size: int) -> None:
        """Start a message of ``size`` bytes that is never in memory as a whole. Pass its content to
        ``send_message_part``, and then end the call."""
        if not self._done:
            self.send_headers()
            self.method.sent += 1
            self.send_message_part(encode_message_prefix(size))

    def send_message_part(self, part: bytes) -> None:
        if self._done or not part:
            return
        try:
            self.write(part)
        except Exception as error:
            self._server.on_send_error(self, error)

    def can_write(self, size: int) -> bool:
        """Whether to send ``size`` more bytes now. If not, because the client is behind or the
        memory budget is used up, ``on_writable`` will be called."""
        return not self._is_backlog_full() and self.can_buffer(size)

    def _is_backlog_full(self) -> bool:
        limit = MAX_PRIORITY_BACKLOG_BYTES if self.has_priority else MAX_BACKLOG_BYTES
        return self.backlog >= limit

    def can_buffer(self, size: int) -> bool:
        """Like ``can_write``, but check only the memory budget, not the stream's backlog."""
        if self._waits_for_memory or self._done:
            return False
        if self.account.can_buffer(size):
            return True
        # A call whose client is behind tries again when it has drained. If it waited for memory, a
        # paused stream could get other paused streams ended.
        if self.backlog <= GUARANTEED_BYTES:
            self._waits_for_memory = True
            self.account.wait_for_memory(size, self._on_memory_available)
        return False

    def _on_memory_available(self) -> None:
        self._waits_for_memory = False
        self.on_drained()

    def send_headers(self) -> None:
        """Send the response headers now. Otherwise, they are sent with the first message."""
        if self._done or self._headers_sent:
            return
        self._headers_sent = True
        conn = self._server
        conn.queue_frames(
            encode_headers_frames(
                self.sid, _HEADER_BLOCK, end_stream=False, max_frame=conn.peer_max_frame
            )
        )

    def send(self, message: bytes) -> None:
        """Send one message of a stream. Check ``can_write`` before sending a lot of data:
        if the memory budget is exceeded, connections are closed."""
        if self._done:
            return
        try:
            if not self._headers_sent:
                self.send_headers()
            self.method.sent += 1
            self.write_message(message)
        except Exception as error:
            self._server.on_send_error(self, error)

    def finish(self) -> None:
        """End the call with status OK."""
        self._end(0, "")

    def fail(self, code: int, message: str) -> None:
        """End the call with this status."""
        self._end(code, message)

    def _end(self, code: int, message: str) -> None:
        if not self._done:
            try:
                self._send_status(code, message)
            except Exception as error:
                self._server.on_send_error(self, error)

    def _send_status(self, code: int, message: str) -> None:
        if code == 0:
            self.send_headers()
        self._record_end(code)
        self._send_trailers(code, message)

    def _send_trailers(self, code: int, message: str) -> None:
        self._server.response_count += 1
        block = (
            _OK_BLOCK
            if code == 0
            else encode_status_trailers(code, message, trailers_only=not self._headers_sent)
        )
        # The client rejects headers of this size.
        if len(block) > self._server.peer_max_header_list:
            self.drop_backlog()
            self._server.reset_stream(self.sid, ErrorCode.INTERNAL_ERROR)
            return
        final_frames = encode_headers_frames(
            self.sid, block, end_stream=True, max_frame=self._server.peer_max_frame
        )
        if not self.peer_done:
            # RFC 9113 section 8.1: the response is complete, and the rest of the request is not
            # needed.
            final_frames += encode_rst_stream(self.sid, ErrorCode.NO_ERROR)
        self.finish_with_frames(final_frames)

    def _record_end(self, code: int) -> None:
        """Count the call by its status, and release its deadline and received data. This runs
        whenever a call ends, except in ``_try_fast_reply``."""
        self._done = True
        self.code = code
        self.awaits_message = False
        self.method.handled[code if 0 <= code < 17 else 2] += 1  # 2: UNKNOWN
        if self.slot is not None:
            self.slot.discard(self)
        self.memory.end()
        self._drop_buffered_input()
        if self._waits_for_memory:
            self.account.cancel_wait(self._on_memory_available)
        # These usually refer to this call, and a cycle would keep its request in memory.
        self.on_message = self.on_end = self.on_writable = None

    def discard_input(self) -> None:
        """Free the undelivered messages, without ending the call."""
        if self._decoder is not None:
            self._decoder.discard()

    def _drop_buffered_input(self) -> None:
        if self._decoder is not None:
            self._server.recv_backlog -= self._decoder.buffered_bytes
            self._decoder = None
        self._take_request()

    def _take_request(self) -> bytes | None:
        """Remove and return the message of a unary call that has not run yet."""
        self._close_upload()
        request, self._request = self._request, None
        if request is not None:
            self._server.recv_backlog -= len(request)
        return request

    def expire(self) -> None:
        """End the call because its deadline has passed on this side's clock.

        A unary call may be a write that is already in the log. It must not get DEADLINE_EXCEEDED or
        CANCELLED, because etcd's Go client repeats any such call until its own timer fires.
        """
        if self.method.streaming:
            self._cancel(Code.DEADLINE_EXCEEDED, "context deadline exceeded")
        else:
            self._cancel(Timeout.code, Timeout.message)

    def evict(self) -> None:
        self.drop_backlog()
        if self._done:  # its own status was behind the backlog
            self._send_trailers(StalledCallEnded.code, StalledCallEnded.message)
        else:
            self._cancel(StalledCallEnded.code, StalledCallEnded.message)

    def _cancel(self, code: int, message: str) -> None:
        """Send this status to the client, and notify the handler."""
        if not self._done:
            self.memory.cancel()
            self.fail(code, message)
            self._notify_canceled()

    def on_reset(self, code: int) -> None:
        if self._done:
            return
        self.memory.cancel()
        self._record_end(Code.CANCELLED)
        self._notify_canceled()

    def _notify_canceled(self) -> None:
        on_cancel, self.on_cancel = self.on_cancel, None
        if on_cancel is not None:
            self._run_callback(on_cancel)

    def on_drained(self) -> None:
        self._renew_request_window()  # first, because the handler may fill the backlog again
        if self.on_writable is not None and not self._done:
            self._run_callback(self.on_writable)

    def _run_callback(self, callback: Callable[..., None], *args: Any) -> None:
        """Call a callback of the handler. An exception ends only this call."""
        try:
            callback(*args)
        except Exception as error:
            self._server.on_handler_error(self, error)

    # --- receiving ------------------------------------------------------------------------------

    def receive_complete_request(self, message: bytes) -> None:
        """Run a unary call whose message arrived in one frame, uncompressed."""
        self.awaits_message = False
        self.peer_done = True
        self.method.received += 1
        self._server.run_unary(self, message)

    def feed(self, data: bytes, end: bool) -> None:
        if self._done:
            return
        conn = self._server
        self.awaits_message = False
        decoder = self._decoder
        if decoder is None:
            decoder = self._decoder = GrpcMessageDecoder(
                conn.limits.max_receive_message, self._headers.gzip
            )
        decoder.feed(data)
        conn.recv_backlog += len(data)
        if self._upload is not None:
            self._upload.on_data(len(data), is_last=end)
        self.deliver_messages()
        # Uploads within the queue's limits continue, because they free memory by finishing.
        if (
            self._decoder is not None
            and decoder.buffered_bytes
            and conn.has_too_many_incomplete_requests()
            and not (self._upload is not None and self._upload.is_guaranteed)
        ):
            self.account.budget.refused += 1
            self.reject_request(MemoryBudgetExhausted.code, MemoryBudgetExhausted.message)

    def reject_request(self, code: int, message: str) -> None:
        """End a call whose request cannot be accepted. The client receives the status, and the
        handler of a streaming method is notified. A unary handler has not been called yet."""
        self.fail(code, message)
        if self.method.streaming:
            self._notify_canceled()

    def deliver_messages(self) -> None:
        """Deliver the complete messages, unless the handler has paused the call. Messages that do
        not fit into this event loop iteration are delivered later."""
        decoder = self._decoder
        try:
            while decoder is not None and not self._paused:
                if not self._can_run_next_message(decoder):
                    self._server.postpone_large_message()
                    self._server.deliver_later(self)
                    break
                before = decoder.buffered_bytes
                message = decoder.next_message()
                self._server.recv_backlog -= before - decoder.buffered_bytes
                if message is None:
                    if self.peer_done:
                        self._handle_request_end(decoder)
                    break
                self.method.received += 1
                self._handle_message(message)
                decoder = self._decoder  # None if the handler has ended the call with ``_end``
                if decoder is not None and decoder.buffered_bytes and self._server.should_yield():
                    self._server.deliver_later(self)
                    break
        except RpcError as error:
            self.reject_request(error.code, error.message)
        self._renew_request_window()

    @property
    def unread_bytes(self) -> int:
        is_queued = self._upload is not None and self._upload.is_excused
        return 0 if self._paused or is_queued else self._buffered_bytes()

    def _buffered_bytes(self) -> int:
        decoder, request = self._decoder, self._request
        return (0 if decoder is None else decoder.buffered_bytes) + len(request or b"")

    def _renew_request_window(self) -> None:
        """Let the client fill its window again, or send a whole upload. It has to wait while the
        handler is busy, or while it has many responses to read. Otherwise, it could request any
        number of responses without reading one."""
        decoder, upload = self._decoder, self._upload
        if decoder is None or self.peer_done:
            return
        window = self._server.limits.request_window
        if not decoder.buffered_bytes and self.recv_window > window >> 1:
            return  # the usual case for a stream of small messages
        if upload is not None:
            if upload.is_admitted:
                self.renew_window(upload.size + window - self._buffered_bytes())
        elif not self._paused and not self._is_backlog_full():
            # A length prefix alone reserves nothing, because it costs a client only five bytes.
            if decoder.memory_bytes > window and decoder.buffered_bytes >= window // 4:
                uploads = self.account.uploads
                self._upload = Upload(uploads, decoder.memory_bytes, self._renew_request_window)
                self._upload.start()
            else:
                self.renew_window(window - self._buffered_bytes())

    def _close_upload(self) -> None:
        if self._upload is not None:
            upload, self._upload = self._upload, None
            upload.close()

    def _can_run_next_message(self, decoder: GrpcMessageDecoder) -> bool:
        """Whether the next message is small enough to run now."""
        if not decoder.buffered_bytes and self._request is None:
            return True
        max_bytes = self._server.get_runnable_size()
        # A client can send the end of a stream long after its message.
        if self._request is not None and len(self._request) > max_bytes:
            return False
        return not decoder.is_next_larger_than(max_bytes)

    def _handle_message(self, message: bytes) -> None:
        if self.method.streaming:
            if self._upload is not None:
                self._close_upload()
            if self.on_message is not None:
                self._run_callback(self.on_message, message)
        elif self._request is not None:
            raise RpcError(Code.INTERNAL, _CARDINALITY_ERROR + "received multiple request messages")
        else:
            # It waits for the end of the stream, and may be far larger than its compressed form.
            self._request = message
            self._server.recv_backlog += len(message)

    def _handle_request_end(self, decoder: GrpcMessageDecoder) -> None:
        """Run the unary handler, or notify the streaming one, because the request is complete."""
        if decoder.buffered_bytes:
            raise RpcError(Code.INTERNAL, "unexpected EOF")
        self._decoder = None
        if self.method.streaming:
            if self.on_end is not None:
                self._run_callback(self.on_end)
            return
        request = self._take_request()
        if request is None:
            raise RpcError(Code.INTERNAL, _CARDINALITY_ERROR + "received no request message")
        self._server.run_unary(self, request)


class InstrumentedServerCall(ServerCall):
    """A call that is reported to its method's ``observer``, to its ``sampler``, or to both. It
    takes the same path as any other call, so that it is representative.

    ``messages`` is the number of messages received, and ``received`` their total size in bytes.
    ``request_prefix`` is the start of the first message. ``sent`` is the size of the responses in
    bytes, and ``response`` is the response message of a unary call, unless it was sent in parts.
    """

    def __init__(
        self, conn: ServerConnection, sid: int, request_headers: RequestHeaders, method: GrpcMethod
    ) -> None:
        super().__init__(conn, sid, request_headers, method)
        self.request_prefix = self.response = b""
        self.messages = self.received = self.sent = 0
        observer, sampler, counter = method.observer, method.sampler, request_headers.counter
        self._end_callback = None if observer is None else observer(self)
        is_due = counter.started == counter.next_sample
        self._sample_callback = sampler(self, counter) if sampler is not None and is_due else None

    def receive_complete_request(self, message: bytes) -> None:
        self._count_received(message)
        super().receive_complete_request(message)

    def _handle_message(self, message: bytes) -> None:
        self._count_received(message)
        super()._handle_message(message)

    def _count_received(self, message: bytes) -> None:
        if not self.messages:
            self.request_prefix = message[:MAX_REQUEST_PREFIX_BYTES]
        self.messages += 1
        self.received += len(message)

    def _try_fast_reply(self, message: bytes) -> bool:
        self.response = message
        if not super()._try_fast_reply(message):
            return False
        self.sent += len(message)
        self.code = 0
        self._notify_observers()
        return True

    def begin_message(self, size: int) -> None:
        if not self._done:
            self.sent += size
        super().begin_message(size)

    def send(self, message: bytes) -> None:
        if not self._done:
            self.sent += len(message)
        super().send(message)

    def _record_end(self, code: int) -> None:
        super()._record_end(code)
        self._notify_observers()

    def _notify_observers(self) -> None:
        # The functions refer to this call, and a cycle would keep it in memory.
        end_callback, self._end_callback = self._end_callback, None
        sample_callback, self._sample_callback = self._sample_callback, None
        if end_callback is not None:
            self._run_callback(end_callback)
        if sample_callback is not None:
            self._run_callback(sample_callback, self)
        self.response = b""
