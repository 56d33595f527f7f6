"""The server side of a gRPC call, which receives a request and sends the response on an HTTP/2
stream."""

from __future__ import annotations

from collections.abc import Callable
from struct import Struct
from typing import TYPE_CHECKING, Any, Final

from kvorum.common.errors import Code, MemoryBudgetExhausted
from kvorum.common.h2.core.frames import (
    END_HEADERS,
    END_STREAM,
    HEADERS,
    ErrorCode,
    headers,
    rst_stream,
)
from kvorum.common.h2.core.hpack import encode
from kvorum.common.h2.core.message import Inbox, message_prefix
from kvorum.common.h2.core.status import RpcError, encode_message
from kvorum.common.h2.core.stream import Stream
from kvorum.common.h2.server.budget import Account
from kvorum.common.h2.server.heads import RequestHead, refusal_block
from kvorum.common.h2.server.method import Method
from kvorum.common.types import ANONYMOUS, Certificate

if TYPE_CHECKING:
    from kvorum.common.h2.server.connection import ServerConnection

_HEAD_BLOCK: Final = encode([(b":status", b"200"), (b"content-type", b"application/grpc")])
_OK_BLOCK: Final = encode([(b"grpc-status", b"0")])
_OK_FLAGS: Final = END_HEADERS | END_STREAM

# ``Call.reply`` sends three pieces: the response headers together with the DATA frame's header and
# the message's prefix; the message; and the trailers. Only the stream id and the lengths differ
# between replies, so a single ``pack`` of a prepared ``Struct`` builds each of the small pieces.
_REPLY_HEAD: Final = Struct(f">IBI{len(_HEAD_BLOCK)}sIBIBI")
_HEAD_WORD: Final = len(_HEAD_BLOCK) << 8 | HEADERS
_REPLY_TAIL: Final = Struct(f">IBI{len(_OK_BLOCK)}s")
_TAIL_WORD: Final = len(_OK_BLOCK) << 8 | HEADERS
_pack_head: Final = _REPLY_HEAD.pack
_pack_tail: Final = _REPLY_TAIL.pack

# grpc-go's message for a unary call with no request or with two.
_CARDINALITY: Final = "cardinality violation: "

MAX_ASKED: Final = 1024
"""Maximum bytes to keep of a sampled call's first message, which is enough to see the keys in
it."""

MAX_BACKLOG: Final = 1 << 20
"""Unsent bytes of a stream at which it is no longer `Call.writable`. This is enough for a burst."""
CALL_MEMORY: Final = 4096
"""The bytes that a running call needs, in addition to its request."""
REQUEST_COPIES: Final = 3
"""How often a request is in memory: as received, parsed, and in its entry for the log."""

_STATUS_CACHE: Final = 256
_STATUS_SIZE: Final = 512  # longer messages are not cached
_blocks: dict[tuple[int, str, bool], bytes] = {}


def status_block(code: int, message: str, *, alone: bool) -> bytes:
    """Return the encoded trailers that end a call with this status. ``alone`` means that no
    response headers were sent, so that their fields are included. The blocks are cached, because
    the same errors occur repeatedly."""
    key = (code, message, alone)
    block = _blocks.get(key)
    if block is None:
        if alone:
            block = refusal_block(code, message)
        else:
            fields = [(b"grpc-status", b"%d" % code), (b"grpc-message", encode_message(message))]
            block = encode(fields)
        if len(message) <= _STATUS_SIZE:
            # The most frequent errors change over time. Clearing the cache is simpler than finding
            # old entries, and works as well.
            if len(_blocks) >= _STATUS_CACHE:
                _blocks.clear()
            _blocks[key] = block
    return block


class Call(Stream):
    """A gRPC call. A handler responds with ``reply`` or ``fail``, or with ``send`` and ``finish``,
    immediately or later, from anywhere in the event loop's thread. Once the call has ended, for
    whatever reason, these methods have no effect. They never raise exceptions, because the caller
    may have to respond to other clients. If one of them fails, it is unclear what the client has
    received, so the connection is closed.

    The handler of a streaming method sets callbacks: ``on_message(bytes)``, ``on_end()`` when the
    client has sent its last message, and ``on_writable()`` when ``writable`` may be true again.
    ``on_cancel()`` is called, also for unary calls, when the client has cancelled the call or
    disconnected, or when the deadline has passed.

    ``principal`` is the user whose permissions apply to the call, and is set by the authentication
    check. ``code`` is the status of a completed call, and is guaranteed only for an `ObservedCall`.
    """

    def __init__(self, conn: ServerConnection, sid: int, head: RequestHead, method: Method) -> None:
        # The attributes from Stream.__init__ are repeated here, because calling it would slow down
        # every request.
        self.conn = conn
        self._server = conn
        self.account: Account = conn.account
        self.sid = sid
        self.peer_done = False
        self.expected = head.content_length
        self.awaits_message = True
        self.retained = 0
        self.recv_left = conn.limits.stream_window
        self.delta = 0
        self.backlog = 0
        self._owed = 0
        self._queue = None
        self._tail = None
        self._head = head
        self._head_sent = False
        self._done = False
        self._inbox: Inbox | None = None
        self._paused = False
        self._uncredited = 0
        self._request: bytes | None = None
        # What the call adds to the connection's ``under_way``.
        self.cost = 0
        self._charged = 0  # the part of it that comes from ``charge``
        # The request's bytes in the memory budget: while it runs, and after ``retain_request``.
        self._reserved = 0
        self._settled = 0
        # Set once the call is canceled: see ``MemoryBudget.cancel``.
        self._token: object = None
        self._is_pinned = False
        self._waits_for_room = False
        self.method = method
        self.principal = ANONYMOUS
        self.slot: set[Any] | None = None
        self.on_message: Callable[[bytes], None] | None = None
        self.on_end: Callable[[], None] | None = None
        self.on_cancel: Callable[[], None] | None = None
        self.on_writable: Callable[[], None] | None = None

    def __repr__(self) -> str:
        return f"<Call {self._head.path} stream {self.sid}{' done' if self._done else ''}>"

    @property
    def path(self) -> str:
        return self._head.path

    @property
    def token(self) -> str | None:
        """The authentication token from the client, or None if there is none."""
        return self._head.token

    @property
    def metadata(self) -> list[tuple[str, str]]:
        """The header fields that the client has sent with the call, without gRPC's own (see
        RequestHead). Calls share the list, so do not change it."""
        return self._head.metadata

    @property
    def timeout(self) -> float | None:
        """The seconds that the client has allowed for the whole call, or None without a limit."""
        return self._head.timeout

    @property
    def done(self) -> bool:
        """Whether the call has ended: completed, failed or cancelled."""
        return self._done

    @property
    def is_disconnected(self) -> bool:
        """Whether the connection has closed. If it had many calls, this one may not be ``done`` for
        a few more turns of the event loop."""
        return self._server.closed

    @property
    def peer(self) -> str:
        """The client's address, as text."""
        return self._server.peer

    @property
    def certificate(self) -> Certificate | None:
        """The client's verified TLS certificate, in the form of ``SSLSocket.getpeercert``."""
        return self._server.certificate

    # --- answering ------------------------------------------------------------------------------

    def reply(self, message: bytes) -> None:
        """Respond with this single message and status OK."""
        if self._done:
            return
        try:
            if not self._reply_at_once(message):
                self.send(message)
                self.finish()
        except Exception as error:
            self._server.broken(self, error)

    def _reply_at_once(self, message: bytes) -> bool:
        """Queue the headers, the message and the status in one step, and end the call. Return False
        and do nothing if the message does not fit into one frame now, or if this is not the simple
        case of one complete request and one response."""
        conn = self._server
        size = len(message)
        framed = size + 5
        if (
            framed > conn.room
            or framed > conn.peer_frame
            or framed > conn.peer_window + self.delta
            or self._head_sent
            or self._inbox is not None
            or not self.peer_done
            or self.retained
        ):
            return False
        self._done = True
        conn.room -= framed
        sid = self.sid
        del conn.streams[sid]
        method = self.method
        method.handled[0] += 1
        method.sent += 1
        if self.slot is not None:
            self.slot.discard(self)
        self._release_request()
        conn.out += (
            _pack_head(_HEAD_WORD, END_HEADERS, sid, _HEAD_BLOCK, framed << 8, 0, sid, 0, size),
            message,
            _pack_tail(_TAIL_WORD, _OK_FLAGS, sid, _OK_BLOCK),
        )
        if conn.asleep:
            conn.wake()
        return True

    @property
    def takes_parts(self) -> bool:
        """Whether the call supports ``begin_message``."""
        return True

    def begin_message(self, size: int) -> None:
        """Start a message of ``size`` bytes that is never in memory as a whole. Pass its content to
        ``send_part``, and then end the call."""
        if not self._done:
            self.start()
            self.method.sent += 1
            self.send_part(message_prefix(size))

    def send_part(self, part: bytes) -> None:
        if self._done or not part:
            return
        try:
            self.write(part)
        except Exception as error:
            self._server.broken(self, error)

    def writable(self, size: int) -> bool:
        """Whether to send ``size`` more bytes now. If not, because the client is behind or the
        memory budget has no room, ``on_writable`` will be called."""
        return self.backlog < MAX_BACKLOG and self.has_room(size)

    def has_room(self, size: int) -> bool:
        """Like ``writable``, however far the client is behind."""
        if self._waits_for_room or self._done:
            return False
        if self.account.has_room(size):
            return True
        self._waits_for_room = True
        self.account.wait(size, self._room_made)
        return False

    def _room_made(self) -> None:
        self._waits_for_room = False
        self.drained()

    def start(self) -> None:
        """Send the response headers now. Otherwise, they are sent with the first message."""
        if self._done or self._head_sent:
            return
        self._head_sent = True
        conn = self._server
        conn.send(headers(self.sid, _HEAD_BLOCK, end_stream=False, max_frame=conn.peer_frame))

    def send(self, message: bytes) -> None:
        """Send one message of a stream. Check ``writable`` before sending a lot of data:
        if the memory budget is exceeded, connections are closed."""
        if self._done:
            return
        try:
            if not self._head_sent:
                self.start()
            self.method.sent += 1
            self.write_message(message)
        except Exception as error:
            self._server.broken(self, error)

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
                self._server.broken(self, error)

    def _send_status(self, code: int, message: str) -> None:
        alone = not self._head_sent
        if code == 0 and alone:
            self.start()
            alone = False
        self._record_end(code)
        self._server.answers += 1
        block = _OK_BLOCK if code == 0 else status_block(code, message, alone=alone)
        if len(block) > self._server.peer_header_list:  # the client rejects headers of this size
            self.drop_backlog()
            self._server.reset_stream(self.sid, ErrorCode.INTERNAL_ERROR)
            return
        tail = headers(self.sid, block, end_stream=True, max_frame=self._server.peer_frame)
        if not self.peer_done:
            # RFC 9113 section 8.1: the response is complete, and the rest of the request is not
            # needed.
            tail += rst_stream(self.sid, ErrorCode.NO_ERROR)
        self.finish_with(tail)

    def _record_end(self, code: int) -> None:
        """Count the call by its status, and release its deadline and received data. This runs
        whenever a call ends, except in ``_reply_at_once``."""
        self._done = True
        self.code = code
        self.awaits_message = False
        self.method.handled[code if 0 <= code < 17 else 2] += 1  # 2: UNKNOWN
        if self.slot is not None:
            self.slot.discard(self)
        if not self._is_pinned:
            self._release_request()
        self._drop_inbox()
        if self._waits_for_room:
            self.account.cancel_wait(self._room_made)
        # These usually refer to this call, and a cycle would keep its request in memory.
        self.on_message = self.on_end = self.on_writable = None

    # --- memory ---------------------------------------------------------------------------------

    def reserve_for(self, message: bytes) -> None:
        """Reserve the memory for running a request. Raises MemoryBudgetExhausted."""
        self.reserve(CALL_MEMORY + REQUEST_COPIES * len(message))

    def reserve(self, size: int) -> None:
        """Reserve ``size`` bytes until the request has run. Raises MemoryBudgetExhausted."""
        if self._done:
            return
        budget = self.account.budget
        if not budget.reserve(size):
            raise MemoryBudgetExhausted
        if size and not self._reserved:
            budget.calls += 1
        self._reserved += size

    def retain(self, size: int) -> None:
        """Keep ``size`` bytes until ``release`` or the call's end, which is up to the client.
        Raises MemoryBudgetExhausted."""
        if self._done:
            return
        if not self.account.retain(size):
            raise MemoryBudgetExhausted
        self.retained += size

    def add_memory(self, size: int) -> None:
        """Count ``size`` more bytes for a call that was accepted, in the same way as its request.
        Raises MemoryBudgetExhausted."""
        if self._reserved:
            self.reserve(size)
        elif not self._done:
            self.account.add_retained(size)
            self.retained += size

    def release(self, size: int) -> None:
        size = min(size, self.retained)  # 0 once the call has ended
        self.retained -= size
        self.account.release(size)

    def charge(self, size: int) -> None:
        """Count this unary call as ``size`` bytes larger, because it takes long to execute. Its
        client then cannot queue as many such calls ahead of everybody else's."""
        if self.cost:
            size = min(size, self._server.limits.max_under_way)
            self.cost += size
            self._server.under_way += size
            self._charged += size
            self.account.budget.charged += size

    def retain_request(self, *, may_refuse: bool = True) -> None:
        """Count the request as retained instead of running, because it joins a queue in which it
        may wait for long. Other clients' requests then do not have to wait for its memory. Raises
        MemoryBudgetExhausted, but only if it ``may_refuse``."""
        size = self._reserved
        if may_refuse:
            self.retain(size)
        else:
            self.account.add_retained(size)
            self.retained += size
        self._settled += size
        self._release_reserved()

    def settle(self, *, may_refuse: bool = True) -> None:
        """Like ``retain_request``, and exclude this call from those for which the connection's
        input waits (``Limits.max_under_way``). Handlers that wait for other clients, such as Lock,
        do this, because their client may have to make another call, such as Unlock, before this one
        can end. So must calls that wait for their client's flow-control window."""
        self.retain_request(may_refuse=may_refuse)
        self._resume_input()

    def pin(self) -> None:
        """Count this call as running until ``unpin``, even if it is canceled, because its work can
        no longer be dropped. Otherwise, a client could queue any amount of work by canceling."""
        self._is_pinned = True

    def unpin(self) -> None:
        self._is_pinned = False
        if self._done:
            self._resume_input()

    def _resume_input(self) -> None:
        had_cost = self.cost > 0
        self._release_request()
        if had_cost and self._server.asleep:
            self._server.wake()

    def _release_reserved(self) -> None:
        if self._reserved:
            budget = self.account.budget
            budget.requests -= self._reserved
            budget.calls -= 1
            self._reserved = 0

    def _release_request(self) -> None:
        self._release_reserved()
        if self.cost:
            self._server.under_way -= self.cost
            self._server.running -= 1
            self.account.budget.charged -= self._charged
            self.cost = self._charged = 0

    def _keep_request(self) -> None:
        """Keep counting the request of a call that is being canceled, until the call is freed."""
        budget, size = self.account.budget, self._reserved + self._settled
        if size and not self._is_pinned:
            budget.requests += size
            self._token = budget.cancel(size)

    def discard_input(self) -> None:
        """Free the undelivered messages, without ending the call."""
        if self._inbox is not None:
            self._inbox.discard()

    def _drop_inbox(self) -> None:
        if self._inbox is not None:
            self._server.recv_backlog -= self._inbox.held
            self._inbox = None
        self._take_request()

    def _take_request(self) -> bytes | None:
        """Remove and return the message of a unary call that has not run yet."""
        request, self._request = self._request, None
        if request is not None:
            self._server.recv_backlog -= len(request)
        return request

    def expire(self) -> None:
        """End the call because its deadline has passed. The client receives the status, and the
        handler is notified."""
        if self._done:
            return
        self._keep_request()
        self.fail(Code.DEADLINE_EXCEEDED, "context deadline exceeded")
        self._cancelled()

    def reset(self, code: int) -> None:
        if self._done:
            return
        self._keep_request()
        self._record_end(Code.CANCELLED)
        self._cancelled()

    def _cancelled(self) -> None:
        on_cancel, self.on_cancel = self.on_cancel, None
        if on_cancel is not None:
            self._tell(on_cancel)

    def drained(self) -> None:
        if self.on_writable is not None and not self._done:
            self._tell(self.on_writable)

    def _tell(self, callback: Callable[..., None], *args: Any) -> None:
        """Call a callback of the handler. An exception ends only this call."""
        try:
            callback(*args)
        except Exception as error:
            self._server.handler_failed(self, error)

    # --- receiving ------------------------------------------------------------------------------

    def receive_whole(self, message: bytes) -> None:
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
        inbox = self._inbox
        if inbox is None:
            inbox = self._inbox = Inbox(conn.limits.max_receive_message, self._head.gzip)
        inbox.feed(data)
        conn.recv_backlog += len(data)
        # The window is renewed when bytes arrive, not when they are delivered, because a message
        # may be larger than the window, and could otherwise never be completed. So at most one
        # incomplete message waits in the inbox, unless the call is paused.
        self.credit_unless_paused(len(data))
        self.deliver()
        if conn.recv_backlog > conn.limits.max_receive_backlog and self._inbox is not None:
            self.abandon(Code.RESOURCE_EXHAUSTED, "grpc: too many request bytes are waiting")

    def abandon(self, code: int, message: str) -> None:
        """End a call whose request cannot be accepted. The client receives the status, and the
        handler of a streaming method is notified. A unary handler has not been called yet."""
        self.fail(code, message)
        if self.method.streaming:
            self._cancelled()

    def deliver(self) -> None:
        """Deliver the complete messages, unless the handler has paused the call. Messages that do
        not fit into this turn of the event loop are delivered later."""
        inbox = self._inbox
        try:
            while inbox is not None and not self._paused:
                if not self._is_admitted(inbox):
                    self._server.postpone()
                    self._server.deliver_later(self)
                    break
                before = inbox.held
                message = inbox.next()
                self._server.recv_backlog -= before - inbox.held
                if message is None:
                    if self.peer_done:
                        self._ended(inbox)
                    break
                self.method.received += 1
                self._message(message)
                inbox = self._inbox  # None if the handler has ended the call with ``_end``
                if inbox is not None and inbox.held and self._server.must_stop():
                    self._server.deliver_later(self)
                    break
        except RpcError as error:
            self.abandon(error.code, error.message)

    def _is_admitted(self, inbox: Inbox) -> bool:
        """Whether the next message is small enough to run now."""
        max_bytes = self._server.admitted_bytes
        # A client can send the end of a stream long after its message.
        if self._request is not None and len(self._request) > max_bytes:
            return False
        return not inbox.next_exceeds(max_bytes)

    def _message(self, message: bytes) -> None:
        if self.method.streaming:
            if self.on_message is not None:
                self._tell(self.on_message, message)
        elif self._request is not None:
            raise RpcError(Code.INTERNAL, _CARDINALITY + "received multiple request messages")
        else:
            # It waits for the end of the stream, and may be far larger than its compressed form.
            self._request = message
            self._server.recv_backlog += len(message)

    def _ended(self, inbox: Inbox) -> None:
        """Run the unary handler, or notify the streaming one, because the request is complete."""
        if inbox.held:
            raise RpcError(Code.INTERNAL, "unexpected EOF")
        self._inbox = None
        if self.method.streaming:
            if self.on_end is not None:
                self._tell(self.on_end)
            return
        request = self._take_request()
        if request is None:
            raise RpcError(Code.INTERNAL, _CARDINALITY + "received no request message")
        self._server.run_unary(self, request)


class ObservedCall(Call):
    """A call that is reported to its method's ``watch`` function, to its ``sample`` function, or to
    both. It takes the same path as any other call, so that it is representative.

    ``messages`` were received, with a total of ``received`` bytes. ``asked`` is the start of the
    first message. ``sent`` is the size of the responses in bytes, and ``answer`` is the response
    message of a unary call, unless it was sent in parts.
    """

    def __init__(self, conn: ServerConnection, sid: int, head: RequestHead, method: Method) -> None:
        super().__init__(conn, sid, head, method)
        self.asked = self.answer = b""
        self.messages = self.received = self.sent = 0
        watch, sample, tally = method.watch, method.sample, head.tally
        self._tell_end = None if watch is None else watch(self)
        is_due = tally.started == tally.due
        self._tell_sample = sample(self, tally) if sample is not None and is_due else None

    def receive_whole(self, message: bytes) -> None:
        self._count(message)
        super().receive_whole(message)

    def _message(self, message: bytes) -> None:
        self._count(message)
        super()._message(message)

    def _count(self, message: bytes) -> None:
        if not self.messages:
            self.asked = message[:MAX_ASKED]
        self.messages += 1
        self.received += len(message)

    def _reply_at_once(self, message: bytes) -> bool:
        self.answer = message
        if not super()._reply_at_once(message):
            return False
        self.sent += len(message)
        self.code = 0
        self._tell_observers()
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
        self._tell_observers()

    def _tell_observers(self) -> None:
        # The functions refer to this call, and a cycle would keep it in memory.
        tell_end, self._tell_end = self._tell_end, None
        tell_sample, self._tell_sample = self._tell_sample, None
        if tell_end is not None:
            self._tell(tell_end)
        if tell_sample is not None:
            self._tell(tell_sample, self)
        self.answer = b""
