"""One side of an HTTP/2 connection without I/O: bytes go in, and method calls on streams and bytes
come out.

The owner of the socket must do the following:

1. Pass all input to ``receive(data, now)``, in order, and finally call ``on_connection_lost()``.
2. While ``has_pending_input`` is set, there was no time to run all calls in the input. Stop
   reading, and call ``receive`` with no data in a later event loop iteration, once
   ``should_pause_reading`` is false.
3. After ``receive``, and whenever ``wake`` was called, write what ``take_output()`` returns.
   ``wake`` is called at most once between two calls of ``take_output``, and never from within
   ``receive``.
4. Once ``closed`` is set, close the socket after that write.
5. Call ``pause_writing()`` when the socket is full, and ``resume_writing()`` when it has drained.
6. Call ``check_timeouts(now)`` when ``next_check`` has passed.

Times are in seconds of a monotonic clock, which the caller reads.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import Any, Final

from kvorum._wire.http2.core import frames
from kvorum._wire.http2.core.connection_timeouts import ConnectionTimeouts
from kvorum._wire.http2.core.frames import (
    ACK,
    CONTINUATION,
    DATA,
    DEFAULT_FRAME_SIZE,
    DEFAULT_WINDOW,
    END_STREAM,
    FRAME_HEADER,
    FRAME_NAMES,
    GOAWAY,
    HEADERS,
    MAX_FRAME_SIZE,
    MAX_WINDOW,
    PING,
    PREFACE,
    PRIORITY,
    RST_STREAM,
    SETTINGS,
    WINDOW_UPDATE,
    ErrorCode,
    Http2ConnectionError,
    Http2StreamError,
    SettingsParameter,
)
from kvorum._wire.http2.core.header_block_assembler import HeaderBlockAssembler
from kvorum._wire.http2.core.hpack import (
    TABLE_SIZE,
    ZERO_TABLE_SIZE_UPDATE,
    HeaderField,
    HpackDecoder,
)
from kvorum._wire.http2.core.limits import Limits, TokenBucket
from kvorum._wire.http2.core.stream import Stream
from kvorum._wire.http2.core.stream_states import (
    FIXED_PAYLOAD_SIZES,
    FRAME_RULE_TABLE,
    STATE_BITS,
    FrameAction,
    StreamState,
)

_unpack_frame_header: Final = FRAME_HEADER.unpack_from
_NEVER: Final = float("inf")

WINDOW_CHANGES_PER_TOKEN: Final = 4096
"""One token of ``Limits.overhead_frame_burst`` pays for changing the windows of this many open
streams, which takes 0.2 ms."""


class BaseHttp2Connection(ConnectionTimeouts):
    """The common part of client and server connections: frames, flow control and limits."""

    def __init__(self, limits: Limits, wake: Callable[[], None], now: float) -> None:
        super().__init__(limits, now)
        self.wake: Callable[[], None] = self._wake_once
        """Asks for the output to be sent. On a server, this ends in `GrpcServer.mark_for_flush`,
        and `ServerSocketProtocol.flush` then writes to the socket."""
        self._on_wake = wake
        # When the current input was read. Some of it may have waited for a later iteration. The
        # deadlines of calls are measured from this time.
        self.received_at = now
        # The output for the next ``take_output``.
        self.out: list[bytes | memoryview] = []
        # Set if the owner is not going to call ``take_output``, so that adding output requires a
        # call of ``wake``.
        self.needs_wake = True
        # Set when no more input is read. The socket is closed once ``out`` is written.
        self.closed = False
        # The owner must call ``receive`` again, because complete frames are left in ``_partial``,
        # or complete messages in a stream.
        self.has_pending_input = False
        # The time after which no more calls are started in the current iteration.
        self._yield_at = _NEVER
        self.protocol_error: Http2ConnectionError | None = None
        self.streams: dict[int, Stream] = {}
        # The highest stream id so far. Only clients open streams, because server push is disabled.
        self.last_sid = 0
        # Streams with a backlog and an open window, which wait for ``send_quota``. The first one
        # sends next.
        self.ready_streams: OrderedDict[Stream, None] = OrderedDict()
        # The sum of all streams' backlogs, in bytes.
        self.backlog = 0
        # The memory that they use. A piece counts in full until its last byte is sent.
        self.backlog_memory = 0
        # Bytes of requests that are held in memory. Only servers count them.
        self.recv_backlog = 0
        # The peer's settings, with default values until its SETTINGS frame arrives.
        self.peer_window = DEFAULT_WINDOW
        self.peer_max_frame = DEFAULT_FRAME_SIZE
        self.peer_max_streams = 2**32 - 1
        self.peer_max_header_list = 2**32 - 1
        self.settings_received = False
        # If the peer has reduced its HPACK table: the offset in the output from which the next
        # header block must confirm that. Otherwise, -1.
        self._table_size_update_at = -1
        # The rest of the peer's connection window (RFC 9113 section 6.9) has two parts:
        # ``send_quota`` may be sent in this event loop iteration, and ``_reserved_window`` is the
        # remainder. While writing is paused, all of it is in ``_reserved_window``.
        self.send_quota = DEFAULT_WINDOW
        self._reserved_window = 0
        self._writing_paused = False
        # The total number of DATA bytes that the peer has permitted.
        self._granted = DEFAULT_WINDOW
        # The rest of the connection window granted to the peer, and the sum of all additions to the
        # initial window.
        self.recv_window = limits.connection_window
        self._credited = 0
        self.decoder = HpackDecoder()
        # Decoded headers from the peer, by their encoded blocks. Valid until the HPACK table
        # changes.
        self._header_cache: dict[bytes, Any] = {}
        # The start of an incomplete frame, or complete frames while ``has_pending_input`` is set.
        self._partial = b""
        self._partial_since = now
        self._assembler = HeaderBlockAssembler(limits)
        # Ids of streams that this side ended before the peer did, oldest first.
        self._lingering: dict[int, None] = {}
        self._overhead_limiter = TokenBucket(
            limits.overhead_frame_burst, limits.overhead_frame_rate, now
        )
        # Set when no new streams are sent or accepted. The connection is closed when the last open
        # one has ended.
        self.going_away = False

    # --- socket interface ----------------------------------------------------------------------

    def receive(self, data: bytes, now: float, yield_at: float = _NEVER) -> None:
        """Process a piece of input, of any size, and run the calls that it completes.

        After the time ``yield_at``, as measured by ``SharedServerContext.clock``, no more calls are
        started, but at least one always is. Errors of the peer never raise an exception here: they
        end the stream or the connection.
        """
        if self.closed:
            return
        # The owner calls ``take_output`` after this anyway, so nothing in here has to call
        # ``wake``.
        self.needs_wake = False
        self.has_pending_input = False
        self._yield_at = yield_at
        self.now = self.last_read = now
        if data:
            self.received_at = now
        if self._partial:
            data = self._partial + data
        try:
            consumed = self._process_frames(data)
            # A peer that sends one byte per minute must not keep a frame open forever, so only a
            # complete frame restarts the timeout.
            if consumed or not self._partial:
                self._partial_since = now
            self._partial = data[consumed:] if consumed < len(data) else b""
            if not self.closed:
                self._update_flow_control()
        except Http2ConnectionError as error:
            self.terminate(error)

    def take_output(self) -> bytes:
        """Return the bytes to write to the socket now; empty if there are none."""
        if self.ready_streams:
            self._send_ready_streams()
        data = b"".join(self.out)
        self.out.clear()
        if self._table_size_update_at >= 0:
            data = self._insert_table_size_update(data)
        self.needs_wake = True
        if self.going_away and not self.streams:
            self.closed = True
        self._refill_send_quota()
        # ``send_burst`` is used up for this iteration. The rest is sent in the next one, after
        # other connections have been served.
        if self.ready_streams and self.send_quota > 0 and not self.closed:
            self.wake()
        return data

    def _insert_table_size_update(self, data: bytes) -> bytes:
        """Start the next header block with a table size update (RFC 7541 section 4.2). Only here is
        it known which block that is: blocks are encoded in advance, and trailers wait for DATA."""
        start = self._table_size_update_at
        updated = frames.prefix_first_header_block(data, start, ZERO_TABLE_SIZE_UPDATE)
        self._table_size_update_at = 0 if updated is None else -1
        return data if updated is None else updated

    def pause_writing(self) -> None:
        """Called when the socket accepts no more data. DATA stays in the streams' backlogs."""
        self._writing_paused = True
        self._reserved_window += self.send_quota
        self.send_quota = 0

    def resume_writing(self) -> None:
        """Called when the socket accepts data again."""
        self._writing_paused = False
        self._refill_send_quota()
        if self.ready_streams and self.needs_wake:
            self.wake()

    @property
    def should_pause_reading(self) -> bool:
        """Whether to stop reading from the socket. A peer that does not read its responses must not
        send more requests: at most ``Limits.max_unsent`` bytes may wait for it. The same applies to
        a peer with too many unfinished calls (``has_too_many_requests``)."""
        return self.has_too_many_requests() or (
            self._writing_paused and self.backlog > self.limits.max_unsent
        )

    def on_connection_lost(self) -> None:
        """Called when the socket is closed. Reset every open stream."""
        self.closed = True
        self.has_pending_input = False
        self.out.clear()
        self.ready_streams.clear()
        self._partial = b""
        self._reset_streams()

    def _reset_streams(self) -> None:
        # Copied and cleared first, because handlers that are notified may respond or start other
        # calls.
        streams = list(self.streams.values())
        self.streams.clear()
        for stream in streams:
            stream.drop_backlog()
            stream.on_reset(ErrorCode.CANCEL)

    def on_eof(self) -> bool:
        """Called when the peer has half-closed its socket. Return whether to continue writing.
        HTTP/2 never does, because it needs the peer's frames (such as WINDOW_UPDATE) to send a
        response."""
        return False

    def terminate(self, error: Http2ConnectionError) -> None:
        """Close the connection because the peer has violated the protocol. Frames that are already
        in ``out`` are still sent, followed by GOAWAY. DATA in the streams' backlogs is dropped."""
        if self.closed:
            return
        self.protocol_error = error
        last_sid = self.last_peer_sid()
        # ``on_connection_lost`` clears ``out``.
        pending = self.out[:]
        pending.append(frames.encode_goaway(last_sid, error.code, error.reason.encode()[:256]))
        self.on_connection_lost()
        # A handler may have responded while its stream was reset. This response no longer belongs
        # to any stream.
        self.out = pending
        if self.needs_wake:
            self.wake()

    def queue_frames(self, data: bytes) -> None:
        """Queue complete frames of types without flow control, which are all except DATA."""
        self.out.append(data)
        if self.needs_wake:
            self.wake()

    @property
    def data_sent(self) -> int:
        """The number of DATA bytes sent so far."""
        return self._granted - self.send_quota - self._reserved_window

    @property
    def data_received(self) -> int:
        """The number of DATA bytes received so far."""
        return self._credited + self.limits.connection_window - self.recv_window

    def _wake_once(self) -> None:
        self.needs_wake = False
        self._on_wake()

    def _refill_send_quota(self) -> None:
        """Permit the next ``send_burst`` bytes, by moving them from ``_reserved_window`` to
        ``send_quota``."""
        if not self._writing_paused:
            total = self.send_quota + self._reserved_window
            self.send_quota = min(total, self.limits.send_burst)
            self._reserved_window = total - self.send_quota

    def _send_ready_streams(self) -> None:
        """Send frames from each stream with DATA and an open window, round robin, until
        ``send_quota`` is used up, so that a large response does not delay small ones."""
        ready = self.ready_streams
        while ready and self.send_quota > 0:
            ready.popitem(last=False)[0].send_next_frames()

    def _update_flow_control(self) -> None:
        """Renew the peer's connection window, and send what its new windows permit.

        As in grpc-go, the connection window is renewed when data arrives, even if no stream has
        read it, so that one stalled stream does not block the others. This happens once per piece
        of input, so that many DATA frames cause only one WINDOW_UPDATE.
        """
        window = self.limits.connection_window
        used = window - self.recv_window
        if used > window >> 2:
            self.recv_window = window
            self._credited += used
            self.out.append(frames.encode_window_update(0, used))
        if self._partial:
            self.schedule_timeout_check(self.now + self.limits.header_timeout)
        if self.ready_streams:
            self._refill_send_quota()
            self._send_ready_streams()

    # --- for the subclasses: client and server --------------------------------------------------

    def last_peer_sid(self) -> int:
        """Return the highest id of a stream that the peer has opened and that may have been
        processed, or 0 if there is none. GOAWAY reports it to the peer."""
        raise NotImplementedError

    def get_stream_state(self, sid: int) -> StreamState:
        """Return the state of a stream, as defined in ``stream_states``. Stream 0 is the
        connection, which has no state."""
        stream = self.streams.get(sid)
        if stream is not None:
            return StreamState.ENDED if stream.peer_done else StreamState.OPEN
        # Even ids would be streams pushed by a server. Push is disabled, so none was ever opened.
        if sid > self.last_sid or not sid & 1:
            return StreamState.IDLE
        return StreamState.LINGERING if sid in self._lingering else StreamState.CLOSED

    def on_headers(self, sid: int, block: bytes, end: bool) -> None:
        """Called with a complete header block, if the stream's state permits it. The implementation
        must always decode the block, because it may change the HPACK table, which all later blocks
        depend on."""
        raise NotImplementedError

    def decode_headers(self, block: bytes) -> list[HeaderField] | None:
        """Return the fields of a block, or None if they exceed ``Limits.max_header_list``."""
        generation = self.decoder.generation
        fields = self.decoder.decode(block, self.limits.max_header_list)
        if self.decoder.generation != generation:
            # The blocks of cached headers may now mean other fields.
            self._header_cache.clear()
        return fields

    def cache_headers(self, block: bytes, headers: object, generation: int) -> None:
        """Cache decoded headers, with their block as the key. If decoding changed the HPACK table,
        do not cache them: the same bytes could now decode to different fields. ``generation`` is
        the table's generation before decoding."""
        if (
            self.decoder.generation == generation
            and len(block) <= self.limits.max_cached_header_block
        ):
            if len(self._header_cache) >= self.limits.header_cache_entries:
                self._header_cache.clear()
            self._header_cache[block] = headers

    def has_too_many_requests(self) -> bool:
        """Whether the peer has reached its limit of in-flight calls. Only servers count them."""
        return False

    def on_backlog_grown(self) -> None:
        """Called when a stream has queued DATA that it cannot send yet."""

    def on_first_settings(self) -> None:
        """Called after the peer's first SETTINGS frame was applied, so its limits are known."""

    def on_stream_limit_raised(self) -> None:
        """Called when a later SETTINGS frame has allowed more streams."""

    def on_ping(self, payload: bytes) -> None:
        """Respond to a PING from the peer."""
        self.out.append(frames.encode_ping(payload, ack=True))

    def on_ping_ack(self, payload: bytes) -> None:
        """Called with the response to a PING from this side."""

    def on_goaway(self, last_sid: int, code: int, debug: bytes) -> None:
        """Called when the peer will not process streams above ``last_sid``. ``code`` is an
        ErrorCode, and ``debug`` is a human-readable message."""

    # --- frames ---------------------------------------------------------------------------------

    def _process_frames(self, data: bytes) -> int:
        """Process the complete frames in ``data``, and return their size in bytes."""
        pos = 0
        end = len(data)
        while end - pos >= 9 and not self.closed:
            frame_end = self._process_frame_at(data, pos, end)
            if not frame_end:
                break
            pos = frame_end
        return pos

    def _process_frame_at(self, data: bytes, pos: int, end: int) -> int:
        """Process the frame at ``pos``. Return the position after it, or 0 if it is incomplete."""
        length_and_type: int
        flags: int
        sid: int
        length_and_type, flags, sid = _unpack_frame_header(data, pos)
        length = length_and_type >> 8
        frame_type = length_and_type & 0xFF
        sid &= 0x7FFFFFFF  # RFC 9113 section 4.1: the reserved bit is ignored
        # These checks do not wait for the payload, so that a forbidden one is never held in memory.
        if length > self.limits.max_frame_size:
            raise Http2ConnectionError(ErrorCode.FRAME_SIZE_ERROR, f"frame of {length} bytes")
        incomplete_sid = self._assembler.sid
        if incomplete_sid and (frame_type != CONTINUATION or sid != incomplete_sid):
            raise Http2ConnectionError(ErrorCode.PROTOCOL_ERROR, "6.10: CONTINUATION expected")
        if not self.settings_received and (frame_type != SETTINGS or flags & ACK):
            raise Http2ConnectionError(ErrorCode.PROTOCOL_ERROR, "3.4: SETTINGS must come first")
        frame_end = pos + 9 + length
        if frame_end > end:
            return 0
        try:
            self._dispatch_frame(frame_type, flags, sid, data[pos + 9 : frame_end])
        except Http2StreamError as error:
            self.reset_stream(error.sid, error.code)
        return frame_end

    def _dispatch_frame(self, frame_type: int, flags: int, sid: int, payload: bytes) -> None:
        # Unknown frame types must be ignored (RFC 9113 section 4.1).
        if frame_type >= len(FRAME_NAMES):
            self.count_overhead_frame("unknown frames")
            return
        if frame_type == CONTINUATION and self._assembler.sid:
            self._handle_continuation(flags, payload)
            return
        state = self.get_stream_state(sid) if sid else StreamState.ZERO
        self._check_payload_size(frame_type, sid, payload)
        if FRAME_RULE_TABLE[frame_type << STATE_BITS | state].action is FrameAction.ACCEPT:
            _FRAME_HANDLERS[frame_type](self, flags, sid, payload)
        else:
            self._reject_frame(frame_type, flags, sid, payload, state=state)

    def _check_payload_size(self, frame_type: int, sid: int, payload: bytes) -> None:
        size = FIXED_PAYLOAD_SIZES.get(frame_type)
        if size is None or size == len(payload):
            return
        reason = f"{FRAME_NAMES[frame_type]} of {len(payload)} bytes"
        if frame_type == PRIORITY and sid:
            raise Http2StreamError(sid, ErrorCode.FRAME_SIZE_ERROR, reason)
        raise Http2ConnectionError(ErrorCode.FRAME_SIZE_ERROR, reason)

    def _reject_frame(
        self, frame_type: int, flags: int, sid: int, payload: bytes, *, state: StreamState
    ) -> None:
        """Handle a frame that ``RULES`` does not accept."""
        rule = FRAME_RULE_TABLE[frame_type << STATE_BITS | state]
        if rule.action is FrameAction.CONNECTION_ERROR:
            raise Http2ConnectionError(rule.code, f"{FRAME_NAMES[frame_type]}: {rule.section}")
        # An ignored frame still affects the connection: DATA has used its window, and headers may
        # change its HPACK table. Both sides must agree on these.
        if frame_type == DATA:
            self._consume_recv_window(len(payload))
            # The peer's last frame on this stream, which no longer has to be remembered.
            if flags & END_STREAM:
                self._lingering.pop(sid, None)
            elif not payload:
                self.count_overhead_frame("empty DATA frames")
        elif frame_type == HEADERS:
            self._handle_headers(flags, sid, payload)
            return
        elif frame_type == RST_STREAM:
            self._lingering.pop(sid, None)
        if rule.action is FrameAction.STREAM_ERROR:
            raise Http2StreamError(sid, rule.code, f"{FRAME_NAMES[frame_type]}: {rule.section}")

    def _consume_recv_window(self, size: int) -> None:
        """Subtract a DATA frame from the connection window, including its padding (RFC 9113 section
        6.9.1)."""
        self.recv_window -= size
        if self.recv_window < 0:
            raise Http2ConnectionError(
                ErrorCode.FLOW_CONTROL_ERROR, "connection flow-control window exceeded"
            )

    def _handle_data(self, flags: int, sid: int, payload: bytes) -> None:
        size = len(payload)
        self._consume_recv_window(size)
        stream = self.streams[sid]
        # Only the stream is reset, but the connection window has already counted these bytes. It is
        # shared, and both sides must agree on it.
        stream.recv_window -= size
        if stream.recv_window < 0:
            raise Http2StreamError(
                sid, ErrorCode.FLOW_CONTROL_ERROR, "stream flow-control window exceeded"
            )
        end = flags & END_STREAM != 0
        data = frames.strip_padding(flags, payload)
        stream.check_content_length(len(data), end)
        if not data and not end:
            self.count_overhead_frame("empty DATA frames")
        if end:
            stream.peer_done = True
        if data:
            stream.stalled_since = None
        stream.feed(data, end)

    # --- headers --------------------------------------------------------------------------------

    def _handle_headers(self, flags: int, sid: int, payload: bytes) -> None:
        block = self._assembler.add_headers_frame(flags, sid, payload, self.now)
        if block is not None:
            self._handle_header_block(*block)
        else:
            self.schedule_timeout_check(self.now + self.limits.header_timeout)

    def _handle_continuation(self, flags: int, payload: bytes) -> None:
        block = self._assembler.add_continuation_frame(flags, payload)
        if block is not None:
            self._handle_header_block(*block)

    def _handle_header_block(self, sid: int, block: bytes, end: bool) -> None:
        # Determine the state again, because rejected headers are also passed here, and because a
        # stream may end between the frames of a block.
        state = self.get_stream_state(sid)
        rule = FRAME_RULE_TABLE[HEADERS << STATE_BITS | state]
        if rule.action is FrameAction.ACCEPT:
            self.on_headers(sid, block, end)
            return
        # Rejected, but decoded anyway for the HPACK table.
        self.decode_headers(block)
        if rule.action is FrameAction.STREAM_ERROR:
            raise Http2StreamError(sid, rule.code, rule.section)
        self.on_closed_stream_headers()

    def on_closed_stream_headers(self) -> None:
        self.count_overhead_frame("HEADERS frames on closed streams")

    # --- the other frames -----------------------------------------------------------------------

    def _handle_priority(self, flags: int, sid: int, payload: bytes) -> None:
        self.count_overhead_frame("PRIORITY frames")
        # Priorities are otherwise ignored, because RFC 9113 section 5.3.2 has deprecated them.
        if int.from_bytes(payload[:4], "big") & 0x7FFFFFFF == sid:
            raise Http2StreamError(sid, ErrorCode.PROTOCOL_ERROR, "a stream depends on itself")

    def _handle_rst_stream(self, flags: int, sid: int, payload: bytes) -> None:
        stream = self.streams.get(sid)
        if stream is None:
            return
        # Resets have no rate limit, because ordinary clients cancel a stream after every success.
        # A flood of them (CVE-2023-44487) gets no more time than other input, and the requests that
        # it leaves behind count against its connection until they are freed.
        stream.peer_done = True
        self.remove_stream(stream)
        stream.drop_backlog()
        stream.on_reset(int.from_bytes(payload, "big"))

    def _handle_settings(self, flags: int, sid: int, payload: bytes) -> None:
        if flags & ACK:
            if payload:
                raise Http2ConnectionError(
                    ErrorCode.FRAME_SIZE_ERROR, "SETTINGS acknowledgment with a payload"
                )
            return
        if len(payload) % 6:
            raise Http2ConnectionError(
                ErrorCode.FRAME_SIZE_ERROR, "SETTINGS length is not a multiple of 6"
            )
        if self.settings_received:
            self.count_overhead_frame("SETTINGS frames")
        # If a parameter is repeated, apply only its last value. Each change of the window requires
        # a pass over all streams, and a frame of 16 KB could contain 2,700 of them.
        settings, old_max_streams = frames.parse_settings(payload), self.peer_max_streams
        for key, value in dict(settings).items():
            self._apply_setting(key, value)
        self.out.append(frames.encode_frame(SETTINGS, ACK, 0, b""))
        # Here every value counts, because the peer expects an update for the smallest one.
        if self._table_size_update_at < 0 and any(
            key == SettingsParameter.HEADER_TABLE_SIZE and value < TABLE_SIZE
            for key, value in settings
        ):
            self._table_size_update_at = sum(len(piece) for piece in self.out)
        if not self.settings_received:
            self.settings_received = True
            self.on_first_settings()
        elif self.peer_max_streams > old_max_streams:
            self.on_stream_limit_raised()

    def _apply_setting(self, key: int, value: int) -> None:
        if key == SettingsParameter.INITIAL_WINDOW_SIZE:
            self._apply_initial_window_size(value)
        elif key == SettingsParameter.MAX_FRAME_SIZE:
            if not DEFAULT_FRAME_SIZE <= value <= MAX_FRAME_SIZE:
                raise Http2ConnectionError(ErrorCode.PROTOCOL_ERROR, f"MAX_FRAME_SIZE {value}")
            self.peer_max_frame = min(value, self.limits.max_frame_size)
        elif key == SettingsParameter.ENABLE_PUSH and value > 1:
            raise Http2ConnectionError(ErrorCode.PROTOCOL_ERROR, f"ENABLE_PUSH {value}")
        elif key == SettingsParameter.MAX_CONCURRENT_STREAMS:
            self.peer_max_streams = value
        elif key == SettingsParameter.MAX_HEADER_LIST_SIZE:
            self.peer_max_header_list = value

    def _apply_initial_window_size(self, value: int) -> None:
        """Apply SETTINGS_INITIAL_WINDOW_SIZE, which changes the windows of all open streams
        (section 6.9.2)."""
        streams = self.streams.values()
        for _ in range(len(streams) // WINDOW_CHANGES_PER_TOKEN):
            self.count_overhead_frame("window changes")
        if value > MAX_WINDOW or any(value + s.window_delta > MAX_WINDOW for s in streams):
            raise Http2ConnectionError(ErrorCode.FLOW_CONTROL_ERROR, f"INITIAL_WINDOW_SIZE {value}")
        # A smaller value can make windows negative (section 6.9.2). The streams then wait for
        # enough WINDOW_UPDATE frames.
        grown = value > self.peer_window
        self.peer_window = value
        if grown:
            for stream in streams:
                stream.mark_ready_to_send()

    def _handle_ping(self, flags: int, sid: int, payload: bytes) -> None:
        if flags & ACK:
            self.on_ping_ack(payload)
        else:
            self.on_ping(payload)

    def _handle_goaway(self, flags: int, sid: int, payload: bytes) -> None:
        if len(payload) < 8:
            raise Http2ConnectionError(ErrorCode.FRAME_SIZE_ERROR, "GOAWAY frame too short")
        last_sid = int.from_bytes(payload[:4], "big") & 0x7FFFFFFF
        self.on_goaway(last_sid, int.from_bytes(payload[4:8], "big"), payload[8:])

    def _handle_window_update(self, flags: int, sid: int, payload: bytes) -> None:
        increment = int.from_bytes(payload, "big") & 0x7FFFFFFF
        if not sid:
            if not increment:
                raise Http2ConnectionError(
                    ErrorCode.PROTOCOL_ERROR, "WINDOW_UPDATE with an increment of 0"
                )
            self._reserved_window += increment
            self._granted += increment
            if self.send_quota + self._reserved_window > MAX_WINDOW:
                raise Http2ConnectionError(
                    ErrorCode.FLOW_CONTROL_ERROR, "connection window overflow"
                )
            return  # ``_update_flow_control`` sends what the larger window permits
        stream = self.streams[sid]
        if not increment:
            raise Http2StreamError(
                sid, ErrorCode.PROTOCOL_ERROR, "WINDOW_UPDATE with an increment of 0"
            )
        stream.window_delta += increment
        if self.peer_window + stream.window_delta > MAX_WINDOW:
            raise Http2StreamError(sid, ErrorCode.FLOW_CONTROL_ERROR, "stream window overflow")
        stream.mark_ready_to_send()

    # --- closing streams ------------------------------------------------------------------------

    def remove_stream(self, stream: Stream) -> None:
        """Remove a stream that has ended on this side. If the peer has not ended it yet, remember
        its id, so that frames still in transit are ignored."""
        self.streams.pop(stream.sid, None)
        if not stream.peer_done:
            self._remember_closed_stream(stream.sid)

    def _remember_closed_stream(self, sid: int) -> None:
        """Remember an id. If there are too many, forget the oldest one."""
        self._lingering[sid] = None
        if len(self._lingering) > self.limits.max_lingering:
            del self._lingering[next(iter(self._lingering))]

    def reset_stream(self, sid: int, code: ErrorCode) -> None:
        """Send RST_STREAM. If the stream is still open, remove it and call its ``on_reset``."""
        stream = self.streams.get(sid)
        self.queue_frames(frames.encode_rst_stream(sid, code))
        if stream is None:
            self._remember_closed_stream(sid)
            return
        self.remove_stream(stream)
        stream.drop_backlog()
        stream.on_reset(code)

    # --- rate limits ----------------------------------------------------------------------------

    def count_overhead_frame(self, name: str) -> None:
        """Count a frame that causes work without being useful. Raises Http2ConnectionError if there
        are too many (``Limits.overhead_frame_burst``). ``name`` is the plural name of such frames,
        for the error."""
        if not self._overhead_limiter.try_acquire(self.now):
            raise Http2ConnectionError(ErrorCode.ENHANCE_YOUR_CALM, f"too many {name}")

    # --- timeouts -------------------------------------------------------------------------------

    def check_timeouts(self, now: float) -> None:
        """Enforce the timeouts, and set ``next_check`` to the time of the next one."""
        self.now = now
        self.next_check = _NEVER
        if self.closed:
            return
        limit, code = self.limits.header_timeout, ErrorCode.ENHANCE_YOUR_CALM
        is_held_back = self.has_pending_input or self.has_too_many_requests()
        if is_held_back or self._writing_paused:
            # The socket is not being read, so the rest of a frame may already be in it. But a peer
            # that does not read its own socket is to blame if it misses a keepalive PING.
            if is_held_back:
                self.last_read = now
            self._partial_since = now
            self.schedule_timeout_check(now + limit)
            return
        self.terminate_if_overdue(
            self._assembler.started_at + limit, "headers not completed in time", code
        )
        if self._partial:
            self.terminate_if_overdue(
                self._partial_since + limit, "frame not completed in time", code
            )


_FRAME_HANDLERS: Final[dict[int, Callable[[BaseHttp2Connection, int, int, bytes], None]]] = {
    DATA: BaseHttp2Connection._handle_data,
    HEADERS: BaseHttp2Connection._handle_headers,
    PRIORITY: BaseHttp2Connection._handle_priority,
    RST_STREAM: BaseHttp2Connection._handle_rst_stream,
    SETTINGS: BaseHttp2Connection._handle_settings,
    PING: BaseHttp2Connection._handle_ping,
    GOAWAY: BaseHttp2Connection._handle_goaway,
    WINDOW_UPDATE: BaseHttp2Connection._handle_window_update,
}

assert len(PREFACE) == 24
# ``_dispatch_frame`` needs a handler for every frame that the table accepts.
assert all(
    frame_type in _FRAME_HANDLERS
    or FRAME_RULE_TABLE[frame_type << STATE_BITS | state].action is not FrameAction.ACCEPT
    for frame_type in range(len(FRAME_NAMES))
    for state in StreamState
)
