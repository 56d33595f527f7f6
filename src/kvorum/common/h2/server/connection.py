"""The server side of an HTTP/2 connection, without I/O.

Nearly all requests are unary calls that arrive as one HEADERS frame and one DATA frame. These use
the *short path*: a single loop does the same for them as ``Endpoint`` does for any frame, but
faster. All other frames are handled by the general path in ``Endpoint``. For the peer, both paths
are equivalent, which tests/integration/common/h2/test_chunks.py verifies.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from struct import Struct
from typing import Final, cast

from kvorum.common.errors import EtcdError, MemoryBudgetExhausted, status_for_exception
from kvorum.common.h2.core import frames
from kvorum.common.h2.core.endpoint import Endpoint
from kvorum.common.h2.core.frames import (
    DATA,
    END_HEADERS,
    END_STREAM,
    FRAME_HEAD,
    HEADERS,
    MAX_STREAM_ID,
    PREFACE,
    ConnectionFault,
    ErrorCode,
    SettingsParameter,
    StreamFault,
)
from kvorum.common.h2.core.hpack import Field
from kvorum.common.h2.core.limits import (
    CALL_COST,
    IDLE_PING_INTERVAL,
    MAX_PING_STRIKES,
    STREAM_CEILING,
    Limits,
)
from kvorum.common.h2.core.message import PREFIX_SIZE
from kvorum.common.h2.core.stream import Stream
from kvorum.common.h2.server.budget import Account, MemoryBudget
from kvorum.common.h2.server.call import Call, ObservedCall
from kvorum.common.h2.server.exchange import Exchange
from kvorum.common.h2.server.heads import RequestHead, check_trailers, refusal_block
from kvorum.common.h2.server.http import UNKNOWN_END, HttpRequest, OtherEnd
from kvorum.common.h2.server.method import Method
from kvorum.common.h2.server.scheduler import ANY_MESSAGE_BYTES
from kvorum.common.h2.server.service import Service

_unpack: Final = FRAME_HEAD.unpack_from
_unpack_prefix: Final = Struct(">BI").unpack_from  # the prefix of a gRPC message: flag, length
_DRAIN_PING: Final = b"kvorum\0d"
_DRAIN_PATIENCE: Final = 5.0  # seconds to wait for the response to _DRAIN_PING, as in grpc-go

STREAM_MEMORY: Final = 2048
"""The bytes that an open stream needs, with the objects of its handler."""
_RESETS_PER_STEP: Final = 16
"""How many calls of a lost connection are canceled at once. Hundreds of connections can be lost in
one turn of the event loop."""
_NO_MEMORY: Final = refusal_block(MemoryBudgetExhausted.code, MemoryBudgetExhausted.message)

_FAULTY: Final = RequestHead((), "")
"""Passed to the short path instead of malformed headers, after their stream was reset."""


class ServerConnection(Endpoint):
    """Accepts calls. The first bytes that it receives are the client's connection preface."""

    def __init__(
        self,
        service: Service,
        limits: Limits,
        wake: Callable[[], None],
        now: float,
        *,
        end: OtherEnd = UNKNOWN_END,
        account: Account | None = None,
    ) -> None:
        super().__init__(limits, wake, now)
        self.account = account or Account(MemoryBudget())
        self.service = service
        self._clock = service.clock
        self.peer, self.secure, self.certificate = end
        self.max_streams = min(limits.max_concurrent_streams or STREAM_CEILING, STREAM_CEILING)
        self.accepting = True
        self._preface_left = PREFACE
        # Whether the short path may be used, which requires the client's SETTINGS. Tests disable it
        # to compare both paths.
        self.short = False
        self._max_size = min(limits.max_receive_message + 5, limits.max_frame_size)
        self._strikes = 0
        self._last_ping = -IDLE_PING_INTERVAL
        self._sent_at_ping = 0
        # Number of responses so far. Together with ``data_sent``, it shows whether anything was
        # sent since the last PING, because some responses have no DATA.
        self.answers = 0
        # Body bytes of plain HTTP requests and responses on this connection, which
        # ``message_bytes`` excludes.
        self.http_received = 0
        self.http_sent = 0
        # The total cost of all unanswered unary calls. See ``Limits.max_under_way``.
        self.under_way = 0
        # Their number. The memory of their streams is a part of what they have reserved.
        self.running = 0
        # The memory of output that the socket has not accepted, as last reported.
        self._unsent = 0
        # Calls with messages that were not delivered for lack of time, in the order in which they
        # continue.
        self._undelivered: OrderedDict[Call, None] = OrderedDict()
        # The size of the largest message that may run now. If the input has stopped before a larger
        # one, ``postponed_bytes`` is a lower bound for its size.
        self.admitted_bytes = ANY_MESSAGE_BYTES
        self.postponed_bytes = 0
        self._draining = False
        self._go_away_at = 0.0
        self.set_check(now + limits.handshake_timeout)
        self.out.append(self._greeting())

    def _greeting(self) -> bytes:
        limits = self.limits
        values = {
            SettingsParameter.MAX_FRAME_SIZE: limits.max_frame_size,
            SettingsParameter.INITIAL_WINDOW_SIZE: limits.stream_window,
            SettingsParameter.MAX_HEADER_LIST_SIZE: limits.max_header_list,
        }
        # If there is no limit, the setting is omitted, as in grpc-go. ``STREAM_CEILING`` applies
        # without being announced.
        if self.max_streams < STREAM_CEILING:
            values[SettingsParameter.MAX_CONCURRENT_STREAMS] = self.max_streams
        return frames.settings(values) + frames.widen_connection(limits.connection_window)

    # --- frames ---------------------------------------------------------------------------------

    def _frames(self, data: bytes) -> int:
        if self._preface_left:
            return self._check_preface(data)
        done_some = bool(self._undelivered)
        if done_some and not self._deliver_rest():
            return 0
        pos = 0
        end = len(data)
        # Frames that end before ``short_end`` may use the short path. This path does not check the
        # connection window, which must have room for all of ``data`` (section 6.9.1).
        short_end = end if self.short and self.recv_left >= end and not self._assembly.sid else 0
        heads: dict[bytes, RequestHead] = self._heads
        streams = self.streams
        max_size = min(self._max_size, self.admitted_bytes + PREFIX_SIZE)
        room = self.max_streams
        while end - pos >= 9:
            if done_some and self.must_stop():
                break
            done_some = True
            word, flags, sid = _unpack(data, pos)
            body = pos + 9
            size = word >> 8
            stop = body + size
            # The short path: headers in one frame that start a unary call, and a DATA frame that
            # contains the complete message and ends the request.
            if stop <= short_end:
                kind = word & 0xFF
                if (
                    kind == HEADERS
                    and flags == END_HEADERS
                    and sid & 1
                    and self.last_sid < sid <= MAX_STREAM_ID
                    and len(streams) < room
                    and self.accepting
                ):
                    # Headers are checked when they are first received.
                    head = heads.get(data[body:stop]) or self._learn_short(sid, data[body:stop])
                    method = head.short_method
                    pos = stop
                    if method is None:
                        self._open_slow(sid, head)
                        continue
                    self.last_sid = sid
                    self._start_call(sid, head, method)
                    done_some = False  # its message is next, and belongs to the same call
                    continue
                if kind == DATA and flags == END_STREAM and 5 <= size <= max_size:
                    stream = streams.get(sid)
                    if (
                        stream is not None
                        and stream.awaits_message
                        and _unpack_prefix(data, body) == (0, size - 5)
                        and (stream.expected is None or stream.expected == size)
                    ):
                        self.recv_left -= size
                        cast(Call, stream).receive_whole(data[body + PREFIX_SIZE : stop])
                        pos = stop
                        continue
            if self.closed:
                break
            used = self._frame_at(data, pos, end)
            if not used:
                break
            pos = used
            if self._assembly.sid:
                # CONTINUATION frames follow, which only the general path supports.
                short_end = 0
        return pos

    def must_stop(self) -> bool:
        """Whether to leave the rest of the input for a later turn, because the connection's time is
        used up, or because its client has too many unanswered calls."""
        if self._clock() < self._until and not self.crowded():
            return False
        self.behind = not self.closed
        return True

    def admit(self, max_bytes: int) -> None:
        """Let the next ``receive`` run messages of up to this size, after decompression."""
        self.admitted_bytes = max_bytes
        self.postponed_bytes = 0

    def postpone(self) -> None:
        """Stop processing input, because the next message is larger than ``admitted_bytes``."""
        self.postponed_bytes = self.admitted_bytes + 1
        self._until = 0.0
        self.behind = not self.closed

    def crowded(self) -> bool:
        limits = self.limits
        if self.under_way > limits.max_under_way:
            return True
        budget = self.account.budget
        if self.under_way > limits.small_share and budget.is_congested:
            return True
        return self.recv_backlog > limits.max_frame_size and budget.delays_large_requests

    def report_memory(self, unsent: int, transferred: int) -> None:
        """Update the account. The owner of the socket has ``unsent`` bytes in memory, and has just
        sent or received ``transferred`` bytes."""
        self._unsent = unsent
        # A quarter more, for the holes that the pieces of large requests leave in the heap.
        buffers = self.recv_backlog * 5 // 4 + len(self._partial) + self.backlog_memory + unsent
        streams = max(0, len(self.streams) - self.running) * STREAM_MEMORY
        self.account.report(buffers, streams, transferred)

    def check_backlog(self, alone: bool) -> None:
        super().check_backlog(alone)
        self.report_memory(self._unsent, 0)

    def forget(self, stream: Stream) -> None:
        super().forget(stream)
        self.account.release(stream.retained)
        stream.retained = 0

    def deliver_later(self, call: Call) -> None:
        """Remember a call with complete messages that do not fit into this turn of the event
        loop."""
        self._undelivered[call] = None
        if self.asleep:
            self.wake()

    def _deliver_rest(self) -> bool:
        """Deliver messages left over from earlier turns. Return False if there is not enough time
        in this turn, either."""
        calls = self._undelivered
        while calls:
            call, _none = calls.popitem(last=False)
            call.deliver()
            if calls and self.must_stop():
                return False
        return True

    @property
    def message_bytes(self) -> tuple[int, int]:
        """The bytes of gRPC messages received and sent, including their prefixes of five bytes.

        Flow control counts all DATA anyway, so counting messages adds no overhead to calls. Only
        the bodies of plain HTTP have to be subtracted.
        """
        return self.data_received - self.http_received, self.data_sent - self.http_sent

    def _check_preface(self, data: bytes) -> int:
        """Check data that belongs to the client's connection preface, and continue with the frames
        after it. Like ``_frames``, return how much was processed."""
        size = min(len(data), len(self._preface_left))
        if data[:size] != self._preface_left[:size]:
            raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, "3.4: invalid connection preface")
        self._preface_left = self._preface_left[size:]
        return size + self._frames(data[size:]) if not self._preface_left else size

    def last_peer_sid(self) -> int:
        return self.last_sid

    # --- heads ----------------------------------------------------------------------------------

    def on_head(self, sid: int, block: bytes, end: bool) -> None:
        # A second HEADERS frame on an open stream contains its trailers (section 8.1).
        stream = self.streams.get(sid)
        if stream is not None:
            self._trailers(stream, self.decode(block), end)
            return
        head = self._heads.get(block)
        if head is None:
            head = self._learn(sid, block)
        self._accept_sid(sid)
        self._open(sid, head, end)

    def _learn(self, sid: int, block: bytes) -> RequestHead:
        """Decode and check request headers. They are cached by their encoded block, unless decoding
        it has changed the HPACK table, because the same bytes could then mean other fields.

        A stream whose headers are rejected counts as opened, so that the DATA frames that follow
        are treated as late frames of a closed stream, and not as a connection error.
        """
        before = self.decoder.generation
        fields = self.decode(block)
        if fields is None:
            self._accept_sid(sid)
            raise StreamFault(sid, ErrorCode.FRAME_SIZE_ERROR, "headers too large")
        try:
            head = self.service.head(sid, fields)
        except StreamFault:
            self._accept_sid(sid)
            raise
        self.remember(block, head, before)
        return head

    def _learn_short(self, sid: int, block: bytes) -> RequestHead:
        """Process new headers like ``_learn``, for the short path. An exception for a single stream
        must not interrupt this path. So if the headers are malformed, the stream is reset here, and
        ``_FAULTY`` is returned."""
        limits = self.limits
        if len(block) > min(limits.max_frame_size, limits.max_header_block):
            raise ConnectionFault(ErrorCode.FRAME_SIZE_ERROR, f"headers of {len(block)} bytes")
        try:
            return self._learn(sid, block)
        except StreamFault as fault:
            self.stream_fault(fault)
            return _FAULTY

    def _open_slow(self, sid: int, head: RequestHead) -> None:
        """Open a stream whose headers were decoded by the short path, but need the general one.
        They must not be decoded again, because that would change the HPACK table twice."""
        if head is not _FAULTY:
            self._accept_sid(sid)
            self._open(sid, head, False)

    def _accept_sid(self, sid: int) -> None:
        if not sid & 1:
            raise ConnectionFault(ErrorCode.PROTOCOL_ERROR, f"5.1.1: stream {sid} from a client")
        self.last_sid = sid

    def _trailers(self, stream: Stream, fields: list[Field] | None, end: bool) -> None:
        check_trailers(stream.sid, fields, end)
        stream.check_length(0, True)
        stream.peer_done = True
        stream.feed(b"", True)

    def _open(self, sid: int, head: RequestHead, end: bool) -> None:
        if not self.accepting or len(self.streams) >= self.max_streams:
            # REFUSED_STREAM tells the client that the request was not processed, so it can be
            # retried (section 8.7).
            self.reset_stream(sid, ErrorCode.REFUSED_STREAM)
        elif head.refusal is not None:
            self._refuse_call(sid, head.refusal.block, end)
        else:
            if end and head.content_length:
                raise StreamFault(
                    sid, ErrorCode.PROTOCOL_ERROR, "8.1.1: the body does not match content-length"
                )
            # A client that has its share must still be able to unlock, or to revoke a lease.
            is_lasting = head.extra_memory or (head.method is not None and head.method.streaming)
            if is_lasting and not self.account.retain(head.extra_memory):
                self._refuse_call(sid, _NO_MEMORY, end)
            elif head.method is None:
                self._open_exchange(sid, head, end)
            else:
                self._open_call(sid, head, head.method, end)

    def _refuse_call(self, sid: int, block: bytes, end: bool) -> None:
        tail = frames.headers(sid, block, end_stream=True, max_frame=self.peer_frame)
        if not end:
            # The client is still sending its request. NO_ERROR asks it to stop (section 8.1).
            tail += frames.rst_stream(sid, ErrorCode.NO_ERROR)
            self._linger(sid)
        self.answers += 1
        self.send(tail)

    def _open_exchange(self, sid: int, head: RequestHead, end: bool) -> None:
        exchange = Exchange(self, sid, head)
        exchange.retained = head.extra_memory
        self.streams[sid] = exchange
        if end:
            exchange.peer_done = True
            exchange.feed(b"", True)

    def _start_call(self, sid: int, head: RequestHead, method: Method) -> Call:
        """Create a call, count it, and start its deadline."""
        tally = head.tally
        if tally.started == tally.due or method.watch is not None:
            call: Call = ObservedCall(self, sid, head, method)
        else:
            call = Call(self, sid, head, method)
        tally.started += 1
        self.streams[sid] = call
        if head.timeout is not None:
            self.service.deadlines.add(call, self.arrived, head.timeout)
        return call

    def _open_call(self, sid: int, head: RequestHead, method: Method, end: bool) -> None:
        call = self._start_call(sid, head, method)
        call.retained = head.extra_memory
        call.awaits_message = not (method.streaming or end)
        call.peer_done = end
        if method.streaming:
            try:
                method.handler(call)
            except Exception as error:
                self.handler_failed(call, error)
        if end:
            call.feed(b"", True)

    # --- handlers -------------------------------------------------------------------------------

    def handler_failed(self, call: Stream, error: Exception) -> None:
        """End a call whose handler has raised an exception. An EtcdError is a regular response.
        Anything else is reported, and the client learns only its type."""
        assert isinstance(call, Call)
        if isinstance(error, EtcdError):
            call.fail(error.code, error.message)
            return
        self.service.report(call.path, error)
        call.fail(*status_for_exception(error))

    def broken(self, call: Call, error: Exception) -> None:
        """Close the connection because sending the response to a call has failed, so it is unclear
        what the client would receive. This also ends the other calls of the connection."""
        self.service.report(call.path, error)
        # The failure may have happened in ``wake``, so ``terminate`` must call it again.
        self.asleep = True
        self.terminate(ConnectionFault(ErrorCode.INTERNAL_ERROR, "internal error"))

    def run_unary(self, call: Call, message: bytes) -> None:
        """Run the handler of a unary call, which counts as unanswered until it ends."""
        call.cost = cost = len(message) + CALL_COST
        self.under_way += cost
        self.running += 1
        try:
            call.reserve_for(message)
            call.method.handler(call, message)
        except Exception as error:
            self.handler_failed(call, error)

    def run_http(self, exchange: Exchange, request: HttpRequest) -> None:
        assert self.service.http is not None
        self.service.http(exchange, request)

    # --- the connection's life ------------------------------------------------------------------

    def on_settled(self) -> None:
        self.set_check(self.now)  # so that ``tick`` starts the keepalive
        # The short path does not check the stream window, so any frame must fit into a new one.
        self.short = self.limits.stream_window >= self.limits.max_frame_size

    def on_ping(self) -> None:
        """Enforce grpc-go's rule for pings, which limits their rate while nothing is sent to the
        client. Raises ConnectionFault at the third early ping."""
        sent = self.data_sent + self.answers
        last, self._last_ping = self._last_ping, self.now
        if sent != self._sent_at_ping:
            self._sent_at_ping = sent
            self._strikes = 0
            return
        self.count_nuisance("PING frames")
        limits = self.limits
        idle = not self.streams and not limits.permit_without_stream
        if last + (IDLE_PING_INTERVAL if idle else limits.keepalive_min_time) > self.now:
            self._strikes += 1
        if self._strikes > MAX_PING_STRIKES:
            raise ConnectionFault(ErrorCode.ENHANCE_YOUR_CALM, "too_many_pings")

    def drop_buffers(self) -> None:
        """Free the buffers of a connection that is being aborted, without running a handler."""
        self.out.clear()
        for stream in self.streams.values():
            stream.drop_backlog()
            if isinstance(stream, Call):
                stream.discard_input()

    def lost(self) -> None:
        self.accepting = False
        self._undelivered.clear()
        self.hold()  # calls that are not canceled yet must not send DATA
        super().lost()

    def _reset_streams(self) -> None:
        # Unary calls come first, because one of them may be about to get a lock.
        streaming: list[int] = []
        others: list[int] = []
        for sid, stream in self.streams.items():
            is_streaming = isinstance(stream, Call) and stream.method.streaming
            (streaming if is_streaming else others).append(sid)
        self._reset_some((others + streaming)[::-1])

    def _reset_some(self, sids: list[int]) -> None:
        """Cancel the calls on these streams, last first, and in steps if there are many."""
        defer = self.service.defer
        for _ in range(len(sids) if defer is None else min(len(sids), _RESETS_PER_STEP)):
            stream = self.streams.pop(sids.pop(), None)
            if stream is not None:
                stream.drop_backlog()
                stream.reset(ErrorCode.CANCEL)
        if sids and defer is not None:
            defer(partial(self._reset_some, sids))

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
        if not self.settled:
            self._go_away()
            return
        self.send(frames.goaway(MAX_STREAM_ID, ErrorCode.NO_ERROR) + frames.ping(_DRAIN_PING))
        self._go_away_at = self.now + _DRAIN_PATIENCE
        self.set_check(self._go_away_at)

    def on_ping_ack(self, payload: bytes) -> None:
        if payload == _DRAIN_PING and self._draining and not self.went_away:
            self._go_away()

    def _go_away(self) -> None:
        """Announce the last call that will be processed, and accept no more. The connection closes
        after it."""
        self.accepting = False
        self.went_away = True
        self.send(frames.goaway(self.last_sid, ErrorCode.NO_ERROR))

    def tick(self, now: float) -> None:
        super().tick(now)
        if self.closed:
            return
        limits = self.limits
        if not self.settled:
            self.cut_if_due(
                self.began + limits.handshake_timeout, "no connection preface and SETTINGS in time"
            )
            return
        if self._draining and not self.went_away:
            if now >= self._go_away_at:
                self._go_away()
            else:
                self.set_check(self._go_away_at)
        self.keep_alive(may_ping=True)
