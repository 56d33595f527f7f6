"""The server side of an HTTP/2 connection, without I/O.

Nearly all requests are unary calls that arrive as one HEADERS frame and one DATA frame. These use
the *fast path*: a single loop does the same for them as ``BaseHttp2Connection`` does for any frame,
but faster. All other frames are handled by the general path in ``BaseHttp2Connection``. For the
peer, both paths are equivalent, which tests/integration/wire/http2/test_input_fragmentation.py
verifies.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from struct import Struct
from typing import Final, cast

from kvorum._common.errors import EtcdError, MemoryBudgetExhausted, status_for_exception
from kvorum._wire.http2.core import frames
from kvorum._wire.http2.core.frames import (
    DATA,
    END_HEADERS,
    END_STREAM,
    FRAME_HEADER,
    HEADERS,
    MAX_STREAM_ID,
    PREFACE,
    ErrorCode,
    Http2ConnectionError,
    Http2StreamError,
    SettingsParameter,
)
from kvorum._wire.http2.core.grpc_framing import PREFIX_SIZE
from kvorum._wire.http2.core.hpack import HeaderField
from kvorum._wire.http2.core.limits import (
    IDLE_PING_INTERVAL_SECONDS,
    MAX_PING_STRIKES,
    Limits,
)
from kvorum._wire.http2.core.stream import Stream
from kvorum._wire.http2.server.call import InstrumentedServerCall, ServerCall
from kvorum._wire.http2.server.call_memory import MeteredConnection
from kvorum._wire.http2.server.grpc_method import GrpcMethod
from kvorum._wire.http2.server.http_messages import UNKNOWN_REMOTE, HttpRequest, RemotePeerInfo
from kvorum._wire.http2.server.http_stream import HttpRequestStream
from kvorum._wire.http2.server.input_scheduler import UNLIMITED_MESSAGE_BYTES
from kvorum._wire.http2.server.memory_budget import (
    GUARANTEED_BYTES,
    MemoryAccount,
    MemoryBudget,
)
from kvorum._wire.http2.server.request_headers import (
    RequestHeaders,
    check_trailers,
    encode_trailers_only,
)
from kvorum._wire.http2.server.server_context import SharedServerContext
from kvorum._wire.http2.server.upload_admission import estimate_buffer_memory

_unpack_frame_header: Final = FRAME_HEADER.unpack_from
_unpack_prefix: Final = Struct(">BI").unpack_from  # the prefix of a gRPC message: flag, length
_UPLOAD_PING: Final = b"kvorum\0u"
_DRAIN_PING: Final = b"kvorum\0d"
_DRAIN_TIMEOUT_SECONDS: Final = 5.0  # how long to wait for the ack of _DRAIN_PING, as in grpc-go

BDP_PING: Final = bytes((2, 4, 16, 16, 9, 14, 7, 7))
"""The payload of the PING with which grpc-go estimates the bandwidth-delay product. It counts the
bytes that arrive before the ack, and enlarges its windows only if their rate is the highest ever.
An immediate ack from an idle server sets a record that a busy one never breaks. The windows then
stay at 64 KiB, and watches fall behind. So this ack waits until the sample is representative."""
BDP_SAMPLE_SECONDS: Final = 0.1
"""How long the ack waits. This exceeds the round-trip time of a busy event loop."""
BDP_SAMPLE_BYTES: Final = 1 << 20
"""The ack is sent earlier after this much DATA, so that a large response gets its window soon."""

DEADLINE_GRACE_SECONDS: Final = 0.25
"""How long a call outlives its deadline, so that the client's own timer normally ends it, with the
error that the application expects. Safety does not depend on this: see `ServerCall.expire`."""

STREAM_MEMORY_BYTES: Final = 2048
"""The bytes that an open stream needs. The handler of a streaming call needs as much again."""
_RESET_BATCH_SIZE: Final = 16
"""How many calls of a lost connection are canceled at once. Hundreds of connections can be lost in
one event loop iteration."""
_NO_MEMORY_BLOCK: Final = encode_trailers_only(
    MemoryBudgetExhausted.code, MemoryBudgetExhausted.message
)

_MALFORMED_HEADERS: Final = RequestHeaders((), "")
"""Passed to the fast path instead of malformed headers, after their stream was reset."""


class ServerConnection(MeteredConnection):
    """Accepts calls. The first bytes that it receives are the client's connection preface."""

    def __init__(
        self,
        context: SharedServerContext,
        limits: Limits,
        wake: Callable[[], None],
        now: float,
        *,
        remote: RemotePeerInfo = UNKNOWN_REMOTE,
        account: MemoryAccount | None = None,
    ) -> None:
        super().__init__(limits, wake, now)
        self.account = account or MemoryAccount(MemoryBudget())
        self.account.find_stalled = self._find_stalled
        self.account.uploads.send_ping = self._send_upload_ping
        self.context = context
        self._clock = context.clock
        self.peer, self.secure, self.certificate = remote
        self.max_streams = limits.max_concurrent_streams or MAX_STREAM_ID
        self.accepting = True
        self._preface_left = PREFACE
        # Whether the fast path may be used, which requires the client's SETTINGS. Tests disable it
        # to compare both paths.
        self.fast_path_enabled = False
        self._max_size = min(limits.max_receive_message + 5, limits.max_frame_size)
        self._ping_strikes = 0
        self._last_ping = -IDLE_PING_INTERVAL_SECONDS
        self._sent_at_ping = 0
        # Whether a `BDP_PING` waits for its ack, and until which time or value of ``data_sent``.
        self._has_bdp_ping = False
        self._bdp_ack_at = 0.0
        self._bdp_ack_at_bytes = 0
        # Number of responses so far. Together with ``data_sent``, it shows whether anything was
        # sent since the last PING, because some responses have no DATA.
        self.response_count = 0
        # Body bytes of non-gRPC HTTP requests and responses on this connection, which
        # ``message_bytes`` excludes.
        self.http_received = 0
        self.http_sent = 0
        # The memory of output that the socket has not accepted, as last reported.
        self._unsent = 0
        # Calls with messages that were not delivered for lack of time, in the order in which they
        # continue.
        self._undelivered: OrderedDict[ServerCall, None] = OrderedDict()
        # The size of the largest message that may run now. If the input has stopped before a larger
        # one, ``postponed_bytes`` is a lower bound for its size.
        self.message_size_limit = UNLIMITED_MESSAGE_BYTES
        self.postponed_bytes = 0
        self._draining = False
        self._go_away_at = 0.0
        self.schedule_timeout_check(now + limits.handshake_timeout)
        self.out.append(self._encode_server_preface())

    def _encode_server_preface(self) -> bytes:
        limits = self.limits
        values = {
            SettingsParameter.MAX_FRAME_SIZE: limits.max_frame_size,
            SettingsParameter.INITIAL_WINDOW_SIZE: limits.request_window,
            SettingsParameter.MAX_HEADER_LIST_SIZE: limits.max_header_list,
        }
        # If there is no limit, the setting is omitted, as in grpc-go.
        if self.max_streams < MAX_STREAM_ID:
            values[SettingsParameter.MAX_CONCURRENT_STREAMS] = self.max_streams
        return frames.encode_settings(values) + frames.encode_initial_window_update(
            limits.connection_window
        )

    # --- frames ---------------------------------------------------------------------------------

    def _process_frames(self, data: bytes) -> int:
        if self._preface_left:
            return self._check_preface(data)
        may_yield = bool(self._undelivered)
        if may_yield and not self._deliver_pending_messages():
            return 0
        pos = 0
        end = len(data)
        # Frames that end before ``fast_path_end`` may use the fast path. This path does not check
        # the connection window, which must be large enough for all of ``data`` (section 6.9.1).
        fast_path_end = (
            end
            if self.fast_path_enabled and self.recv_window >= end and not self._assembler.sid
            else 0
        )
        cache: dict[bytes, RequestHeaders] = self._header_cache
        streams = self.streams
        max_size = min(self._max_size, self.message_size_limit + PREFIX_SIZE)
        max_streams = self.max_streams
        while end - pos >= 9:
            if may_yield and self.should_yield():
                break
            may_yield = True
            length_and_type, flags, sid = _unpack_frame_header(data, pos)
            start = pos + 9
            size = length_and_type >> 8
            stop = start + size
            # The fast path: headers in one frame that start a unary call, and a DATA frame that
            # contains the complete message and ends the request.
            if stop <= fast_path_end:
                frame_type = length_and_type & 0xFF
                if (
                    frame_type == HEADERS
                    and flags == END_HEADERS
                    and sid & 1
                    and self.last_sid < sid <= MAX_STREAM_ID
                    and len(streams) < max_streams
                    and self.accepting
                ):
                    # Headers are checked when they are first received.
                    headers = cache.get(data[start:stop]) or self._parse_fast_path_headers(
                        sid, data[start:stop]
                    )
                    method = headers.fast_path_method
                    pos = stop
                    if method is None:
                        self._open_stream_slow_path(sid, headers)
                        continue
                    self.last_sid = sid
                    self._start_call(sid, headers, method)
                    may_yield = False  # its message is next, and belongs to the same call
                    continue
                if frame_type == DATA and flags == END_STREAM and 5 <= size <= max_size:
                    stream = streams.get(sid)
                    if (
                        stream is not None
                        and stream.awaits_message
                        and _unpack_prefix(data, start) == (0, size - 5)
                        and (stream.remaining_length is None or stream.remaining_length == size)
                    ):
                        self.recv_window -= size
                        cast(ServerCall, stream).receive_complete_request(
                            data[start + PREFIX_SIZE : stop]
                        )
                        pos = stop
                        continue
            if self.closed:
                break
            next_pos = self._process_frame_at(data, pos, end)
            if not next_pos:
                break
            pos = next_pos
            if self._assembler.sid:
                # CONTINUATION frames follow, which only the general path supports.
                fast_path_end = 0
        return pos

    def should_yield(self) -> bool:
        """Whether to leave the rest of the input for a later iteration, because the connection's
        time is used up, or because its client has too many in-flight calls."""
        if self._clock() < self._yield_at and not self.has_too_many_requests():
            return False
        self.has_pending_input = not self.closed
        return True

    def set_message_size_limit(self, max_bytes: int) -> None:
        """Let the next ``receive`` run messages of up to this size, after decompression."""
        self.message_size_limit = max_bytes
        self.postponed_bytes = 0

    def get_runnable_size(self) -> int:
        """Return the size of the largest message that may run now, after decompression."""
        budget = self.account.budget
        if budget.requests and budget.delays_large_requests:
            return min(self.message_size_limit, self.limits.max_frame_size)
        return self.message_size_limit

    def postpone_large_message(self) -> None:
        """Stop processing input, because the next message is larger than ``get_runnable_size``."""
        self.postponed_bytes = self.get_runnable_size() + 1
        self._yield_at = 0.0
        self.has_pending_input = not self.closed

    def has_too_many_requests(self) -> bool:
        limits = self.limits
        if self.inflight_bytes > limits.max_inflight_bytes:
            return True
        budget = self.account.budget
        if self.inflight_bytes > limits.congested_inflight_bytes and budget.is_congested:
            return True
        return (
            self.postponed_bytes > limits.max_frame_size or self.account.canceled > GUARANTEED_BYTES
        ) and budget.delays_large_requests

    def report_memory(self, unsent: int, transferred: int) -> None:
        """Update the account. The owner of the socket has ``unsent`` bytes in memory, and has just
        sent or received ``transferred`` bytes."""
        self._unsent = unsent
        incoming = estimate_buffer_memory(self.recv_backlog) + len(self._partial)
        buffers = incoming + self.backlog_memory + unsent
        streams = max(0, len(self.streams) - self.inflight_calls) * STREAM_MEMORY_BYTES
        self.account.report_usage(buffers, streams, transferred, incoming)

    def has_too_many_incomplete_requests(self) -> bool:
        """Whether the budget is about to close connections, and this one is a major cause. Even a
        request that waits for its turn holds one window."""
        budget, shares = self.account.budget, self.account.budget.shares
        return self.recv_backlog > shares.incomplete_requests and budget.used > shares.soft_limit

    def _send_upload_ping(self) -> None:
        if not self.closed:
            self.queue_frames(frames.encode_ping(_UPLOAD_PING))

    def on_backlog_grown(self) -> None:
        self.report_memory(self._unsent, 0)

    def _find_stalled(self, now: float) -> list[Callable[[], None]]:
        """See `MemoryAccount.find_stalled`. The largest streams come first. The whole
        connection comes last, and only if the client does not read its socket."""
        account = self.account
        is_connection_stalled = account.is_stalled(now)
        stalled: list[Stream] = []
        for stream in self.streams.values():
            if not (stream.backlog or stream.unread_bytes):
                continue
            if stream.stalled_since is None:
                stream.stalled_since = now
            # A stream with an open window only waits for its turn on a busy connection.
            if is_connection_stalled or (
                stream not in self.ready_streams
                and account.has_waited_too_long(stream.stalled_since, now)
            ):
                stalled.append(stream)
        stalled.sort(key=lambda stream: stream.backlog + stream.unread_bytes, reverse=True)
        evictions: list[Callable[[], None]] = [partial(self.evict_stream, s) for s in stalled]
        if is_connection_stalled and self._unsent:
            evictions.append(account.evict)
        return evictions

    def evict_stream(self, stream: Stream) -> None:
        if stream.sid in self.streams:  # the handler of an evicted stream may have ended it
            self.account.budget.evicted += 1
            stream.evict()
            self.report_memory(self._unsent, 0)

    def remove_stream(self, stream: Stream) -> None:
        super().remove_stream(stream)
        self.account.release(stream.retained)
        stream.retained = 0

    def deliver_later(self, call: ServerCall) -> None:
        """Remember a call with complete messages that do not fit into this iteration of the event
        loop."""
        self._undelivered[call] = None
        if self.needs_wake:
            self.wake()

    def _deliver_pending_messages(self) -> bool:
        """Deliver messages left over from earlier iterations. Return False if there is not enough
        time in this iteration, either."""
        calls = self._undelivered
        while calls:
            call, _ = calls.popitem(last=False)
            call.deliver_messages()
            if calls and self.should_yield():
                return False
        return True

    @property
    def message_bytes(self) -> tuple[int, int]:
        """The bytes of gRPC messages received and sent, including their prefixes of five bytes.

        Flow control counts all DATA anyway, so counting messages adds no overhead to calls. Only
        the bodies of non-gRPC HTTP have to be subtracted.
        """
        return self.data_received - self.http_received, self.data_sent - self.http_sent

    def _check_preface(self, data: bytes) -> int:
        """Check data that belongs to the client's connection preface, and continue with the frames
        after it. Like ``_process_frames``, return how much was processed."""
        size = min(len(data), len(self._preface_left))
        if data[:size] != self._preface_left[:size]:
            raise Http2ConnectionError(ErrorCode.PROTOCOL_ERROR, "3.4: invalid connection preface")
        self._preface_left = self._preface_left[size:]
        return size + self._process_frames(data[size:]) if not self._preface_left else size

    def last_peer_sid(self) -> int:
        return self.last_sid

    # --- headers --------------------------------------------------------------------------------

    def on_headers(self, sid: int, block: bytes, end: bool) -> None:
        # A second HEADERS frame on an open stream contains its trailers (section 8.1).
        stream = self.streams.get(sid)
        if stream is not None:
            self._handle_trailers(stream, self.decode_headers(block), end)
            return
        headers = self._header_cache.get(block)
        if headers is None:
            headers = self._parse_and_cache_headers(sid, block)
        self._accept_sid(sid)
        self._open_stream(sid, headers, end)

    def _parse_and_cache_headers(self, sid: int, block: bytes) -> RequestHeaders:
        """Decode and check request headers. They are cached by their encoded block, unless decoding
        it has changed the HPACK table, because the same bytes could then mean other fields.

        A stream whose headers are rejected counts as opened, so that the DATA frames that follow
        are treated as late frames of a closed stream, and not as a connection error.
        """
        generation = self.decoder.generation
        fields = self.decode_headers(block)
        if fields is None:
            self._accept_sid(sid)
            raise Http2StreamError(sid, ErrorCode.FRAME_SIZE_ERROR, "headers too large")
        try:
            headers = self.context.get_request_headers(sid, fields)
        except Http2StreamError:
            self._accept_sid(sid)
            raise
        self.cache_headers(block, headers, generation)
        return headers

    def _parse_fast_path_headers(self, sid: int, block: bytes) -> RequestHeaders:
        """Process new headers like ``_parse_and_cache_headers``, for the fast path. An exception
        for a single stream must not interrupt this path. So if the headers are malformed, the
        stream is reset here, and ``_MALFORMED_HEADERS`` is returned."""
        limits = self.limits
        if len(block) > min(limits.max_frame_size, limits.max_header_block):
            raise Http2ConnectionError(ErrorCode.FRAME_SIZE_ERROR, f"headers of {len(block)} bytes")
        try:
            return self._parse_and_cache_headers(sid, block)
        except Http2StreamError as error:
            self.reset_stream(error.sid, error.code)
            return _MALFORMED_HEADERS

    def _open_stream_slow_path(self, sid: int, headers: RequestHeaders) -> None:
        """Open a stream whose headers were decoded by the fast path, but need the general one.
        They must not be decoded again, because that would change the HPACK table twice."""
        if headers is not _MALFORMED_HEADERS:
            self._accept_sid(sid)
            self._open_stream(sid, headers, False)

    def _accept_sid(self, sid: int) -> None:
        if not sid & 1:
            raise Http2ConnectionError(
                ErrorCode.PROTOCOL_ERROR, f"5.1.1: stream {sid} from a client"
            )
        self.last_sid = sid

    def _handle_trailers(self, stream: Stream, fields: list[HeaderField] | None, end: bool) -> None:
        check_trailers(stream.sid, fields, end)
        stream.check_content_length(0, True)
        stream.peer_done = True
        stream.feed(b"", True)

    def _open_stream(self, sid: int, headers: RequestHeaders, end: bool) -> None:
        if not self.accepting or len(self.streams) >= self.max_streams:
            # REFUSED_STREAM tells the client that the request was not processed, so it can be
            # retried (section 8.7).
            self.reset_stream(sid, ErrorCode.REFUSED_STREAM)
        elif headers.rejection is not None:
            self._reject_call(sid, headers.rejection.block, end)
        else:
            if end and headers.content_length:
                raise Http2StreamError(
                    sid, ErrorCode.PROTOCOL_ERROR, "8.1.1: the body does not match content-length"
                )
            # A client at its memory limit must still be able to unlock, or to revoke a lease.
            is_streaming = headers.method is not None and headers.method.streaming
            retained = headers.extra_memory + (STREAM_MEMORY_BYTES if is_streaming else 0)
            if retained and not self.account.retain(retained):
                self._reject_call(sid, _NO_MEMORY_BLOCK, end)
            elif headers.method is None:
                self._open_http_stream(sid, headers, end)
            else:
                self._open_call(sid, headers, headers.method, retained, end)

    def _reject_call(self, sid: int, block: bytes, end: bool) -> None:
        final_frames = frames.encode_headers_frames(
            sid, block, end_stream=True, max_frame=self.peer_max_frame
        )
        if not end:
            # The client is still sending its request. NO_ERROR asks it to stop (section 8.1).
            final_frames += frames.encode_rst_stream(sid, ErrorCode.NO_ERROR)
            self._remember_closed_stream(sid)
        self.response_count += 1
        self.queue_frames(final_frames)

    def _open_http_stream(self, sid: int, headers: RequestHeaders, end: bool) -> None:
        stream = HttpRequestStream(self, sid, headers)
        stream.retained = headers.extra_memory
        self.streams[sid] = stream
        if end:
            stream.peer_done = True
            stream.feed(b"", True)

    def _start_call(self, sid: int, headers: RequestHeaders, method: GrpcMethod) -> ServerCall:
        """Create a call, count it, and start its deadline."""
        counter = headers.counter
        if counter.started == counter.next_sample or method.observer is not None:
            call: ServerCall = InstrumentedServerCall(self, sid, headers, method)
        else:
            call = ServerCall(self, sid, headers, method)
        counter.started += 1
        self.streams[sid] = call
        if headers.timeout is not None:
            self.context.deadlines.add(
                call, self.received_at + DEADLINE_GRACE_SECONDS, headers.timeout
            )
        return call

    def _open_call(
        self, sid: int, headers: RequestHeaders, method: GrpcMethod, retained: int, end: bool
    ) -> None:
        call = self._start_call(sid, headers, method)
        call.retained = retained
        call.awaits_message = not (method.streaming or end)
        call.peer_done = end
        if method.streaming:
            try:
                method.handler(call)
            except Exception as error:
                self.on_handler_error(call, error)
        if end:
            call.feed(b"", True)

    # --- handlers -------------------------------------------------------------------------------

    def on_handler_error(self, call: Stream, error: Exception) -> None:
        """End a call whose handler has raised an exception. An EtcdError is a regular response.
        Anything else is reported, and the client learns only its type."""
        assert isinstance(call, ServerCall)
        if isinstance(error, EtcdError):
            call.fail(error.code, error.message)
            return
        self.context.report(call.path, error)
        call.fail(*status_for_exception(error))

    def on_send_error(self, call: ServerCall, error: Exception) -> None:
        """Close the connection because sending the response to a call has failed, so it is unclear
        what the client would receive. This also ends the other calls of the connection."""
        self.context.report(call.path, error)
        # The failure may have happened in ``wake``, so ``terminate`` must call it again.
        self.needs_wake = True
        self.terminate(Http2ConnectionError(ErrorCode.INTERNAL_ERROR, "internal error"))

    def run_unary(self, call: ServerCall, message: bytes) -> None:
        """Run the handler of a unary call, which counts as in-flight until it ends."""
        try:
            call.memory.start(len(message), self)
            call.method.handler(call, message)
        except Exception as error:
            self.on_handler_error(call, error)

    def run_http(self, stream: HttpRequestStream, request: HttpRequest) -> None:
        assert self.context.http is not None
        self.context.http(stream, request)

    # --- connection lifecycle ------------------------------------------------------------------

    def on_first_settings(self) -> None:
        self.schedule_timeout_check(self.now)  # so that ``check_timeouts`` starts the keepalive
        # The fast path does not check the stream window, so any frame must fit into a new one.
        self.fast_path_enabled = self.limits.request_window >= self.limits.max_frame_size

    def on_ping(self, payload: bytes) -> None:
        if payload == BDP_PING and not self._has_bdp_ping:
            self._has_bdp_ping = True
            self._bdp_ack_at = self.now + BDP_SAMPLE_SECONDS
            self._bdp_ack_at_bytes = self.data_sent + BDP_SAMPLE_BYTES
        else:
            super().on_ping(payload)
        self._limit_ping_rate()

    def _update_flow_control(self) -> None:
        super()._update_flow_control()
        self._ack_bdp_ping_if_due()

    def _ack_bdp_ping_if_due(self) -> None:
        """A client that receives much keeps sending WINDOW_UPDATE frames, so checking after input
        is precise enough. Other clients get their ack from `check_timeouts`."""
        if not self._has_bdp_ping or self.closed:
            return
        if self.now >= self._bdp_ack_at or self.data_sent >= self._bdp_ack_at_bytes:
            self._has_bdp_ping = False
            self.queue_frames(frames.encode_ping(BDP_PING, ack=True))
        else:
            self.schedule_timeout_check(self._bdp_ack_at)

    def _limit_ping_rate(self) -> None:
        """Enforce grpc-go's rule for pings, which limits their rate while nothing is sent to the
        client. Raises Http2ConnectionError at the third early ping."""
        sent = self.data_sent + self.response_count
        last_ping, self._last_ping = self._last_ping, self.now
        if sent != self._sent_at_ping:
            self._sent_at_ping = sent
            self._ping_strikes = 0
            return
        self.count_overhead_frame("PING frames")
        limits = self.limits
        idle = not self.streams and not limits.permit_without_stream
        if (
            last_ping + (IDLE_PING_INTERVAL_SECONDS if idle else limits.keepalive_min_time)
            > self.now
        ):
            self._ping_strikes += 1
        if self._ping_strikes > MAX_PING_STRIKES:
            raise Http2ConnectionError(ErrorCode.ENHANCE_YOUR_CALM, "too_many_pings")

    def drop_buffers(self) -> None:
        """Free the buffers of a connection that is being aborted, without running a handler."""
        self.out.clear()
        for stream in self.streams.values():
            stream.drop_backlog()
            if isinstance(stream, ServerCall):
                stream.discard_input()

    def on_connection_lost(self) -> None:
        self.accepting = False
        self._undelivered.clear()
        self.pause_writing()  # calls that are not canceled yet must not send DATA
        super().on_connection_lost()

    def _reset_streams(self) -> None:
        # Unary calls come first, because one of them may be about to get a lock.
        streaming: list[int] = []
        others: list[int] = []
        for sid, stream in self.streams.items():
            is_streaming = isinstance(stream, ServerCall) and stream.method.streaming
            (streaming if is_streaming else others).append(sid)
        self._reset_stream_batch((others + streaming)[::-1])

    def _reset_stream_batch(self, sids: list[int]) -> None:
        """Cancel the calls on these streams, last first, and in steps if there are many."""
        defer = self.context.defer
        for _ in range(len(sids) if defer is None else min(len(sids), _RESET_BATCH_SIZE)):
            stream = self.streams.pop(sids.pop(), None)
            if stream is not None:
                stream.drop_backlog()
                stream.on_reset(ErrorCode.CANCEL)
        if sids and defer is not None:
            defer(partial(self._reset_stream_batch, sids))

    def drain(self, now: float) -> None:
        """Ask the client to use another connection (RFC 9113 section 6.8).

        This takes two GOAWAY frames, so that no call is lost. After the first, calls that the
        client has already sent are still accepted. The client's response to a PING shows that it
        has received the first frame. The second frame then contains the id of the last call.
        ``closed`` is set when all calls have ended.
        """
        if self._draining or self.closed:
            return
        self._draining = True
        self.now = now
        if not self.settings_received:
            self._send_final_goaway()
            return
        self.queue_frames(
            frames.encode_goaway(MAX_STREAM_ID, ErrorCode.NO_ERROR)
            + frames.encode_ping(_DRAIN_PING)
        )
        self._go_away_at = self.now + _DRAIN_TIMEOUT_SECONDS
        self.schedule_timeout_check(self._go_away_at)

    def on_ping_ack(self, payload: bytes) -> None:
        if payload == _UPLOAD_PING:
            self.account.uploads.on_ping_ack()
        elif payload == _DRAIN_PING and self._draining and not self.going_away:
            self._send_final_goaway()

    def _send_final_goaway(self) -> None:
        """Announce the last call that will be processed, and accept no more. The connection closes
        after it."""
        self.accepting = False
        self.going_away = True
        self.queue_frames(frames.encode_goaway(self.last_sid, ErrorCode.NO_ERROR))

    def check_timeouts(self, now: float) -> None:
        super().check_timeouts(now)
        if self.closed:
            return
        limits = self.limits
        if not self.settings_received:
            self.terminate_if_overdue(
                self.started_at + limits.handshake_timeout,
                "no connection preface and SETTINGS in time",
            )
            return
        if self._draining and not self.going_away:
            if now >= self._go_away_at:
                self._send_final_goaway()
            else:
                self.schedule_timeout_check(self._go_away_at)
        self._ack_bdp_ping_if_due()
        self.check_keepalive(may_ping=True)
