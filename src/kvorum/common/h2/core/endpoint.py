"""One side of an HTTP/2 connection without I/O: bytes go in, and method calls on streams and bytes
come out.

The owner of the socket must do the following:

1. Give every piece of input to ``receive(data, now)``, in order; report the end with ``lost()``.
   While ``behind`` is set, there was no time to run all calls in the input: read nothing more,
   and call ``receive`` with no data in a later turn, once ``choked`` is not set.
2. Afterwards, and whenever ``wake`` was called, write what ``take()`` returns. ``wake`` is called
   at most once between two calls of ``take``, and never from within ``receive``.
3. Once ``closed`` is set, close the socket after that write.
4. While the socket accepts no more, ``hold()``; when it does again, ``release()``.
5. Call ``tick(now)`` when ``next_check`` has passed.

Times are in seconds of a monotonic clock, which the caller reads.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import Any, Final

from kvorum.common.h2.core import frames
from kvorum.common.h2.core.assembly import HeadAssembly
from kvorum.common.h2.core.frames import (
    ACK,
    CONTINUATION,
    DATA,
    DEFAULT_FRAME_SIZE,
    DEFAULT_WINDOW,
    END_STREAM,
    FRAME_HEAD,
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
    ConnectionFault,
    ErrorCode,
    SettingsParameter,
    StreamFault,
)
from kvorum.common.h2.core.hpack import Field, HpackDecoder
from kvorum.common.h2.core.limits import Limits, TokenBucket
from kvorum.common.h2.core.rules import SIZES, STATE_BITS, VERDICTS, Action, StreamState
from kvorum.common.h2.core.stream import Stream
from kvorum.common.h2.core.timelimits import TimeLimits

_unpack: Final = FRAME_HEAD.unpack_from
_NEVER: Final = float("inf")

WINDOWS_A_TOKEN: Final = 4096
"""One token of ``Limits.nuisance_burst`` pays for changing the windows of this many open streams,
which takes 0.2 ms."""


class Endpoint(TimeLimits):
    """The common part of client and server connections: frames, flow control and limits."""

    def __init__(self, limits: Limits, wake: Callable[[], None], now: float) -> None:
        super().__init__(limits, now)
        self.wake: Callable[[], None] = self._wake_once
        self._on_wake = wake
        # When the current input was read. Some of it may have waited for a later turn. The
        # deadlines of calls are measured from this time.
        self.arrived = now
        # The output for the next ``take``.
        self.out: list[bytes | memoryview] = []
        # Set if the owner is not going to call ``take``, so that adding output requires a call of
        # ``wake``.
        self.asleep = True
        # Set when no more input is read. The socket is closed once ``out`` is written.
        self.closed = False
        # The owner must call ``receive`` again, because complete frames are left in ``_partial``,
        # or complete messages in a stream.
        self.behind = False
        # The time after which no more calls are started in the current turn.
        self._until = _NEVER
        self.fault: ConnectionFault | None = None
        self.streams: dict[int, Stream] = {}
        # The highest stream id so far. Only clients open streams, because server push is disabled.
        self.last_sid = 0
        # Streams with a backlog and an open window, which wait for ``room``. The first one sends
        # next.
        self.ready: OrderedDict[Stream, None] = OrderedDict()
        # Bytes of requests that are held in memory. Only servers count them.
        self.recv_backlog = 0
        # The peer's settings, with default values until its SETTINGS frame arrives.
        self.peer_window = DEFAULT_WINDOW
        self.peer_frame = DEFAULT_FRAME_SIZE
        self.peer_max_streams = 2**32 - 1
        self.peer_header_list = 2**32 - 1
        self.settled = False
        # room + _reserve is the rest of the peer's connection window (RFC 9113 section 6.9):
        # ``room`` is what may be sent in this turn of the event loop, and ``_reserve`` is the
        # remainder. While the socket accepts no data (_held), all of it is in ``_reserve``.
        self.room = DEFAULT_WINDOW
        self._reserve = 0
        self._held = False
        # The total number of DATA bytes that the peer has permitted.
        self._granted = DEFAULT_WINDOW
        # The rest of the connection window granted to the peer, and the sum of all additions to the
        # initial window.
        self.recv_left = limits.connection_window
        self._credited = 0
        self.decoder = HpackDecoder()
        # Decoded headers from the peer, by their encoded blocks. Valid until the HPACK table
        # changes.
        self._heads: dict[bytes, Any] = {}
        # The start of an incomplete frame, or complete frames while ``behind`` is set.
        self._partial = b""
        self._partial_since = now
        self._assembly = HeadAssembly(limits)
        # Ids of streams that this side ended before the peer did, oldest first.
        self._lingering: dict[int, None] = {}
        self._resets = TokenBucket(limits.reset_burst, limits.reset_rate, now)
        self._nuisance = TokenBucket(limits.nuisance_burst, limits.nuisance_rate, now)
        # Set when no new streams are sent or accepted. The connection is closed when the last open
        # one has ended.
        self.went_away = False

    # --- the socket's side ----------------------------------------------------------------------

    def receive(self, data: bytes, now: float, until: float = _NEVER) -> None:
        """Process a piece of input, of any size, and run the calls that it completes.

        After the time ``until``, as measured by ``Service.clock``, no more calls are started, but
        at least one always is. Errors of the peer never raise an exception here: they end the
        stream or the connection.
        """
        if self.closed:
            return
        # The owner calls ``take`` after this anyway, so nothing in here has to call ``wake``.
        self.asleep = False
        self.behind = False
        self._until = until
        self.now = self.last_read = now
        if data:
            self.arrived = now
        if self._partial:
            data = self._partial + data
        try:
            used = self._frames(data)
            # A peer that sends one byte per minute must not keep a frame open forever, so only a
            # complete frame restarts the timeout.
            if used or not self._partial:
                self._partial_since = now
            self._partial = data[used:] if used < len(data) else b""
            if not self.closed:
                self._after_frames()
        except ConnectionFault as fault:
            self.terminate(fault)

    def take(self) -> bytes:
        """Return the bytes to write to the socket now; empty if there are none."""
        if self.ready:
            self._pump()
        data = b"".join(self.out)
        self.out.clear()
        self.asleep = True
        if self.went_away and not self.streams:
            self.closed = True
        self._refill()
        # ``send_burst`` is used up for this turn. The rest is sent in the next one, after other
        # connections had their turn.
        if self.ready and self.room > 0 and not self.closed:
            self.wake()
        return data

    def hold(self) -> None:
        """Called when the socket accepts no more data. DATA stays in the streams' backlogs, which
        ``Limits`` restricts."""
        self._held = True
        self._reserve += self.room
        self.room = 0

    def release(self) -> None:
        """Called when the socket accepts data again."""
        self._held = False
        self._refill()
        if self.ready and self.asleep:
            self.wake()

    @property
    def choked(self) -> bool:
        """Whether to stop reading from the socket. A peer that does not read its responses must not
        send more requests: at most ``Limits.max_unsent`` bytes may wait for it. The same applies to
        a peer with too many unfinished calls (``crowded``)."""
        return self.crowded() or (self._held and self.backlog > self.limits.max_unsent)

    def lost(self) -> None:
        """Called when the socket is closed. Reset every open stream."""
        self.closed = True
        self.behind = False
        self.out.clear()
        self.ready.clear()
        self._partial = b""
        self._reset_streams()

    def _reset_streams(self) -> None:
        # Copied and cleared first, because handlers that are notified may respond or start other
        # calls.
        streams = list(self.streams.values())
        self.streams.clear()
        for stream in streams:
            stream.drop_backlog()
            stream.reset(ErrorCode.CANCEL)

    def finish(self) -> bool:
        """Called when the peer has half-closed its socket. Return whether to continue writing.
        HTTP/2 never does, because it needs the peer's frames (such as WINDOW_UPDATE) to send a
        response."""
        return False

    def terminate(self, fault: ConnectionFault) -> None:
        """Close the connection because the peer has violated the protocol. Frames that are already
        in ``out`` are still sent, followed by GOAWAY. DATA in the streams' backlogs is dropped."""
        if self.closed:
            return
        self.fault = fault
        last = self.last_peer_sid()
        # ``lost`` clears ``out``.
        pending = self.out[:]
        pending.append(frames.goaway(last, fault.code, fault.reason.encode()[:256]))
        self.lost()
        # A handler may have responded while its stream was reset. This response no longer belongs
        # to any stream.
        self.out = pending
        if self.asleep:
            self.wake()

    def send(self, data: bytes) -> None:
        """Queue complete frames of types without flow control, which are all except DATA."""
        self.out.append(data)
        if self.asleep:
            self.wake()

    @property
    def data_sent(self) -> int:
        """The number of DATA bytes sent so far."""
        return self._granted - self.room - self._reserve

    @property
    def data_received(self) -> int:
        """The number of DATA bytes received so far."""
        return self._credited + self.limits.connection_window - self.recv_left

    def _wake_once(self) -> None:
        self.asleep = False
        self._on_wake()

    def _refill(self) -> None:
        """Permit the next ``send_burst`` bytes, by moving them from ``_reserve`` to ``room``."""
        if not self._held:
            total = self.room + self._reserve
            self.room = min(total, self.limits.send_burst)
            self._reserve = total - self.room

    def _pump(self) -> None:
        """Let the streams with DATA and an open window send one frame each, in turn, until ``room``
        is used up, so that a large response does not delay small ones."""
        ready = self.ready
        while ready and self.room > 0:
            ready.popitem(last=False)[0].push()

    def _after_frames(self) -> None:
        """Renew the peer's connection window, and send what its new windows permit.

        As in grpc-go, the connection window is renewed when data arrives, even if no stream has
        read it, so that one stalled stream does not block the others. This happens once per piece
        of input, so that many DATA frames cause only one WINDOW_UPDATE.
        """
        window = self.limits.connection_window
        used = window - self.recv_left
        if used > window >> 2:
            self.recv_left = window
            self._credited += used
            self.out.append(frames.window_update(0, used))
        if self._partial:
            self.set_check(self.now + self.limits.header_timeout)
        if self.ready:
            self._refill()
            self._pump()

    # --- for the subclasses: client and server --------------------------------------------------

    def last_peer_sid(self) -> int:
        """Return the highest id of a stream that the peer has opened and that may have been
        processed, or 0 if there is none. GOAWAY reports it to the peer."""
        raise NotImplementedError

    def state(self, sid: int) -> StreamState:
        """Return the state of a stream, as needed by ``rules``. Stream 0 is the connection, which
        has no state."""
        stream = self.streams.get(sid)
        if stream is not None:
            return StreamState.ENDED if stream.peer_done else StreamState.OPEN
        # Even ids would be streams pushed by a server. Push is disabled, so none was ever opened.
        if sid > self.last_sid or not sid & 1:
            return StreamState.IDLE
        return StreamState.LINGERING if sid in self._lingering else StreamState.CLOSED

    def on_head(self, sid: int, block: bytes, end: bool) -> None:
        """Called with a complete header block, if the stream's state permits it. The implementation
        must always decode the block, because it may change the HPACK table, which all later blocks
        depend on."""
        raise NotImplementedError

    def decode(self, block: bytes) -> list[Field] | None:
        """Return the fields of a block, or None if they exceed ``Limits.max_header_list``."""
        before = self.decoder.generation
        fields = self.decoder.decode(block, self.limits.max_header_list)
        if self.decoder.generation != before:
            # The blocks of cached headers may now mean other fields.
            self._heads.clear()
        return fields

    def remember(self, block: bytes, head: object, generation: int) -> None:
        """Cache decoded headers, with their block as the key. If decoding changed the HPACK table,
        do not cache them: the same bytes could now decode to different fields. ``generation`` is
        the table's generation before decoding."""
        if self.decoder.generation == generation and len(block) <= self.limits.head_cache_block:
            if len(self._heads) >= self.limits.head_cache_entries:
                self._heads.clear()
            self._heads[block] = head

    def crowded(self) -> bool:
        """Whether the peer has reached its limit of unanswered calls. Only servers count them."""
        return False

    def on_settled(self) -> None:
        """Called after the peer's first SETTINGS frame was applied, so its limits are known."""

    def on_ping(self) -> None:
        """Called when the peer has sent a PING, after the response was queued."""

    def on_ping_ack(self, payload: bytes) -> None:
        """Called with the response to a PING from this side."""

    def on_goaway(self, last_sid: int, code: int, debug: bytes) -> None:
        """Called when the peer will not process streams above ``last_sid``. ``code`` is an
        ErrorCode, and ``debug`` is a message for people."""

    # --- frames ---------------------------------------------------------------------------------

    def _frames(self, data: bytes) -> int:
        """Process the complete frames in ``data``, and return their size in bytes."""
        pos = 0
        end = len(data)
        while end - pos >= 9 and not self.closed:
            stop = self._frame_at(data, pos, end)
            if not stop:
                break
            pos = stop
        return pos

    def _frame_at(self, data: bytes, pos: int, end: int) -> int:
        """Process the frame at ``pos``. Return the position after it, or 0 if it is incomplete."""
        word: int
        flags: int
        sid: int
        word, flags, sid = _unpack(data, pos)
        length = word >> 8
        kind = word & 0xFF
        sid &= 0x7FFFFFFF  # RFC 9113 section 4.1: the reserved bit is ignored
        # These checks do not wait for the payload, so that a forbidden one is never held in memory.
        if length > self.limits.max_frame_size:
            raise ConnectionFault(ErrorCode.FRAME_SIZE_ERROR, f"frame of {length} bytes")
        incomplete = self._assembly.sid
        if incomplete and (kind != CONTINUATION or sid != incomplete):
            raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "6.10: CONTINUATION expected")
        if not self.settled and (kind != SETTINGS or flags & ACK):
            raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "3.4: SETTINGS must come first")
        stop = pos + 9 + length
        if stop > end:
            return 0
        try:
            self._frame(kind, flags, sid, data[pos + 9 : stop])
        except StreamFault as fault:
            self.stream_fault(fault)
        return stop

    def _frame(self, kind: int, flags: int, sid: int, payload: bytes) -> None:
        # Unknown frame types must be ignored (RFC 9113 section 4.1).
        if kind >= len(FRAME_NAMES):
            self.count_nuisance("unknown frames")
            return
        if kind == CONTINUATION and self._assembly.sid:
            self._continuation(flags, payload)
            return
        state = self.state(sid) if sid else StreamState.ZERO
        self._check_size(kind, sid, payload)
        if VERDICTS[kind << STATE_BITS | state].action is Action.ACCEPT:
            _HANDLERS[kind](self, flags, sid, payload)
        else:
            self._refuse(kind, flags, sid, payload, state=state)

    def _check_size(self, kind: int, sid: int, payload: bytes) -> None:
        size = SIZES.get(kind)
        if size is None or size == len(payload):
            return
        reason = f"{FRAME_NAMES[kind]} of {len(payload)} bytes"
        if kind == PRIORITY and sid:
            raise StreamFault(sid, ErrorCode.FRAME_SIZE_ERROR, reason)
        raise ConnectionFault(ErrorCode.FRAME_SIZE_ERROR, reason)

    def _refuse(
        self, kind: int, flags: int, sid: int, payload: bytes, *, state: StreamState
    ) -> None:
        """Handle a frame that ``RULES`` does not accept."""
        verdict = VERDICTS[kind << STATE_BITS | state]
        if verdict.action is Action.CONNECTION_ERROR:
            raise ConnectionFault(verdict.code, f"{FRAME_NAMES[kind]}: {verdict.section}")
        # An ignored frame still affects the connection: DATA has used its window, and headers may
        # change its HPACK table. Both sides must agree on these.
        if kind == DATA:
            self._take_window(len(payload))
            if not payload:
                self.count_nuisance("empty DATA frames")
            # The peer's last frame on this stream, which no longer has to be remembered.
            if flags & END_STREAM:
                self._lingering.pop(sid, None)
        elif kind == HEADERS:
            self._head(flags, sid, payload)
            return
        elif kind == RST_STREAM:
            self.count_reset()
            self._lingering.pop(sid, None)
        if verdict.action is Action.STREAM_ERROR:
            raise StreamFault(sid, verdict.code, f"{FRAME_NAMES[kind]}: {verdict.section}")

    def _take_window(self, size: int) -> None:
        """Subtract a DATA frame from the connection window, including its padding (RFC 9113 section
        6.9.1)."""
        self.recv_left -= size
        if self.recv_left < 0:
            raise ConnectionFault(
                ErrorCode.FLOW_CONTROL_ERROR, "connection flow-control window exceeded"
            )

    def _data(self, flags: int, sid: int, payload: bytes) -> None:
        size = len(payload)
        self._take_window(size)
        stream = self.streams[sid]
        # Only the stream is reset, but the connection window has already counted these bytes. It is
        # shared, and both sides must agree on it.
        stream.recv_left -= size
        if stream.recv_left < 0:
            raise StreamFault(
                sid, ErrorCode.FLOW_CONTROL_ERROR, "stream flow-control window exceeded"
            )
        end = flags & END_STREAM != 0
        data = frames.unpad(flags, payload)
        stream.check_length(len(data), end)
        if not data and not end:
            self.count_nuisance("empty DATA frames")
        if end:
            stream.peer_done = True
        elif size > len(data):
            # Padding also uses the window, but ``feed`` does not see it.
            stream.credit(size - len(data))
        stream.feed(data, end)

    # --- heads ----------------------------------------------------------------------------------

    def _head(self, flags: int, sid: int, payload: bytes) -> None:
        block = self._assembly.begin(flags, sid, payload, self.now)
        if block is not None:
            self._head_block(*block)
        else:
            self.set_check(self.now + self.limits.header_timeout)

    def _continuation(self, flags: int, payload: bytes) -> None:
        block = self._assembly.add(flags, payload)
        if block is not None:
            self._head_block(*block)

    def _head_block(self, sid: int, block: bytes, end: bool) -> None:
        # Determine the state again, because rejected headers are also passed here, and because a
        # stream may end between the frames of a block.
        state = self.state(sid)
        verdict = VERDICTS[HEADERS << STATE_BITS | state]
        if verdict.action is Action.ACCEPT:
            self.on_head(sid, block, end)
            return
        # Rejected, but decoded anyway for the HPACK table.
        self.decode(block)
        if verdict.action is Action.STREAM_ERROR:
            raise StreamFault(sid, verdict.code, verdict.section)
        self.on_late_head()

    def on_late_head(self) -> None:
        self.count_nuisance("HEADERS frames on closed streams")

    # --- the other frames -----------------------------------------------------------------------

    def _priority(self, flags: int, sid: int, payload: bytes) -> None:
        self.count_nuisance("PRIORITY frames")
        # Priorities are otherwise ignored, because RFC 9113 section 5.3.2 has deprecated them.
        if int.from_bytes(payload[:4], "big") & 0x7FFFFFFF == sid:
            raise StreamFault(sid, ErrorCode.PROTOCOL_ERROR, "a stream depends on itself")

    def _rst_stream(self, flags: int, sid: int, payload: bytes) -> None:
        stream = self.streams.get(sid)
        if stream is None:
            return
        self.count_reset()
        stream.peer_done = True
        self.forget(stream)
        stream.drop_backlog()
        stream.reset(int.from_bytes(payload, "big"))

    def _settings(self, flags: int, sid: int, payload: bytes) -> None:
        if flags & ACK:
            if payload:
                raise ConnectionFault(
                    ErrorCode.FRAME_SIZE_ERROR, "SETTINGS acknowledgment with a payload"
                )
            return
        if len(payload) % 6:
            raise ConnectionFault(
                ErrorCode.FRAME_SIZE_ERROR, "SETTINGS length is not a multiple of 6"
            )
        if self.settled:
            self.count_nuisance("SETTINGS frames")
        # If a parameter is repeated, apply only its last value. Each change of the window requires
        # a pass over all streams, and a frame of 16 KB could contain 2,700 of them.
        for key, value in dict(frames.parse_settings(payload)).items():
            self._apply_setting(key, value)
        self.out.append(frames.frame(SETTINGS, ACK, 0, b""))
        if not self.settled:
            self.settled = True
            self.on_settled()

    def _apply_setting(self, key: int, value: int) -> None:
        if key == SettingsParameter.INITIAL_WINDOW_SIZE:
            self._change_window(value)
        elif key == SettingsParameter.MAX_FRAME_SIZE:
            if not DEFAULT_FRAME_SIZE <= value <= MAX_FRAME_SIZE:
                raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, f"MAX_FRAME_SIZE {value}")
            self.peer_frame = min(value, self.limits.max_frame_size)
        elif key == SettingsParameter.ENABLE_PUSH and value > 1:
            raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, f"ENABLE_PUSH {value}")
        elif key == SettingsParameter.MAX_CONCURRENT_STREAMS:
            self.peer_max_streams = value
        elif key == SettingsParameter.MAX_HEADER_LIST_SIZE:
            self.peer_header_list = value

    def _change_window(self, value: int) -> None:
        """Apply SETTINGS_INITIAL_WINDOW_SIZE, which changes the windows of all open streams
        (section 6.9.2)."""
        streams = self.streams.values()
        for _ in range(len(streams) // WINDOWS_A_TOKEN):
            self.count_nuisance("window changes")
        if value > MAX_WINDOW or any(value + s.delta > MAX_WINDOW for s in streams):
            raise ConnectionFault(ErrorCode.FLOW_CONTROL_ERROR, f"INITIAL_WINDOW_SIZE {value}")
        # A smaller value can make windows negative (section 6.9.2). The streams then wait for
        # enough WINDOW_UPDATE frames.
        grown = value > self.peer_window
        self.peer_window = value
        if grown:
            for stream in streams:
                stream.list_ready()

    def _ping(self, flags: int, sid: int, payload: bytes) -> None:
        if flags & ACK:
            self.on_ping_ack(payload)
            return
        self.out.append(frames.ping(payload, ack=True))
        self.on_ping()

    def _goaway(self, flags: int, sid: int, payload: bytes) -> None:
        if len(payload) < 8:
            raise ConnectionFault(ErrorCode.FRAME_SIZE_ERROR, "GOAWAY frame too short")
        last = int.from_bytes(payload[:4], "big") & 0x7FFFFFFF
        self.on_goaway(last, int.from_bytes(payload[4:8], "big"), payload[8:])

    def _window_update(self, flags: int, sid: int, payload: bytes) -> None:
        increment = int.from_bytes(payload, "big") & 0x7FFFFFFF
        if not sid:
            if not increment:
                raise ConnectionFault(
                    ErrorCode.PROTOCOL_ERROR, "WINDOW_UPDATE with an increment of 0"
                )
            self._reserve += increment
            self._granted += increment
            if self.room + self._reserve > MAX_WINDOW:
                raise ConnectionFault(ErrorCode.FLOW_CONTROL_ERROR, "connection window overflow")
            return  # ``_after_frames`` sends what the larger window permits
        stream = self.streams[sid]
        if not increment:
            raise StreamFault(sid, ErrorCode.PROTOCOL_ERROR, "WINDOW_UPDATE with an increment of 0")
        stream.delta += increment
        if self.peer_window + stream.delta > MAX_WINDOW:
            raise StreamFault(sid, ErrorCode.FLOW_CONTROL_ERROR, "stream window overflow")
        stream.list_ready()

    # --- ends of streams ------------------------------------------------------------------------

    def forget(self, stream: Stream) -> None:
        """Remove a stream that has ended on this side. If the peer has not ended it yet, remember
        its id, so that frames still in transit are ignored."""
        self.streams.pop(stream.sid, None)
        if not stream.peer_done:
            self._linger(stream.sid)

    def _linger(self, sid: int) -> None:
        """Remember an id. If there are too many, forget the oldest one."""
        self._lingering[sid] = None
        if len(self._lingering) > self.limits.max_lingering:
            del self._lingering[next(iter(self._lingering))]

    def reset_stream(self, sid: int, code: ErrorCode) -> None:
        """Send RST_STREAM. If the stream is still open, remove it and call its ``reset``."""
        stream = self.streams.get(sid)
        self.send(frames.rst_stream(sid, code))
        if stream is None:
            self._linger(sid)
            return
        self.forget(stream)
        stream.drop_backlog()
        stream.reset(code)

    def stream_fault(self, fault: StreamFault) -> None:
        """Reset a stream because the peer has violated the protocol. This counts as a reset by the
        peer. Otherwise, the peer could cause an unlimited number of resets (CVE-2025-8671)."""
        self.count_reset()
        self.reset_stream(fault.sid, fault.code)

    # --- bounds ---------------------------------------------------------------------------------

    def count_reset(self) -> None:
        """Count a reset. Raises ConnectionFault if there are too many (``Limits.reset_burst``)."""
        if not self._resets.take(self.now):
            raise ConnectionFault(ErrorCode.ENHANCE_YOUR_CALM, "too many resets")

    def count_nuisance(self, name: str) -> None:
        """Count a frame that causes work without being useful. Raises ConnectionFault if there are
        too many (``Limits.nuisance_burst``). ``name`` is the plural name of such frames, for the
        error."""
        if not self._nuisance.take(self.now):
            raise ConnectionFault(ErrorCode.ENHANCE_YOUR_CALM, f"too many {name}")

    # --- time -----------------------------------------------------------------------------------

    def tick(self, now: float) -> None:
        """Enforce the timeouts, and set ``next_check`` to the time of the next one."""
        self.now = now
        self.next_check = _NEVER
        if self.closed:
            return
        if self.behind:
            # Nothing was read while ``behind`` was set, so the peer is not to blame for the
            # silence. Its data may already be in the socket.
            self.last_read = now
            self.set_check(now + self.limits.header_timeout)
        else:
            limit, code = self.limits.header_timeout, ErrorCode.ENHANCE_YOUR_CALM
            self.cut_if_due(self._assembly.since + limit, "headers not completed in time", code)
            if self._partial:
                self.cut_if_due(self._partial_since + limit, "frame not completed in time", code)
        self.check_unread()


_HANDLERS: Final[dict[int, Callable[[Endpoint, int, int, bytes], None]]] = {
    DATA: Endpoint._data,
    HEADERS: Endpoint._head,
    PRIORITY: Endpoint._priority,
    RST_STREAM: Endpoint._rst_stream,
    SETTINGS: Endpoint._settings,
    PING: Endpoint._ping,
    GOAWAY: Endpoint._goaway,
    WINDOW_UPDATE: Endpoint._window_update,
}

assert len(PREFACE) == 24
# ``_frame`` needs a handler for every frame that the table accepts.
assert all(
    kind in _HANDLERS or VERDICTS[kind << STATE_BITS | state].action is not Action.ACCEPT
    for kind in range(len(FRAME_NAMES))
    for state in StreamState
)
