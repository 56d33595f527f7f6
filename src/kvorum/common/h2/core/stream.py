"""The common part of client and server streams: they send within the peer's flow-control windows,
and renew the window of the peer."""

from __future__ import annotations

from collections import deque
from struct import Struct
from typing import TYPE_CHECKING, Final

from kvorum.common.h2.core.frames import FRAME_HEAD, ErrorCode, StreamFault, window_update

if TYPE_CHECKING:
    from kvorum.common.h2.core.endpoint import Endpoint

_pack: Final = FRAME_HEAD.pack
_pack_prefix: Final = Struct(">BI").pack
_pack_message: Final = Struct(
    ">IBIBI"
).pack  # the header of a DATA frame and the prefix of a message
_PIECE_OVERHEAD: Final = 48  # the bytes of a Python object in a queue, without its data


def _memory_of(piece: bytes | memoryview) -> int:
    whole = piece.obj if isinstance(piece, memoryview) else piece
    assert isinstance(whole, bytes)
    return len(whole) + _PIECE_OVERHEAD


class Stream:
    """An HTTP/2 stream. Subclasses convert its DATA to messages of a call, or to the body of a
    plain HTTP request."""

    conn: Endpoint
    sid: int
    # Whether the peer has sent END_STREAM.
    peer_done: bool
    # The peer's window for this stream is conn.peer_window + delta. The first part is a setting of
    # the peer, which changes for all streams at once (RFC 9113 section 6.9.2). delta is the
    # difference between the bytes credited to this stream and the bytes it has sent.
    delta: int
    # Bytes in _queue: DATA that waits for a window or the socket.
    backlog: int
    # The rest of the window granted to the peer.
    recv_left: int
    # Remaining bytes of the body according to content-length, or None without that field.
    expected: int | None
    # Set for a unary call that has received only its headers. The server's fast path checks this.
    awaits_message: bool
    # Bytes of a server's memory budget that this stream keeps until it is closed.
    retained: int
    # Bytes that were read from the stream, but not yet returned to the peer's window.
    _owed: int
    # Whether the owner has paused reading, and the number of bytes that have arrived since.
    _paused: bool
    _uncredited: int
    _queue: deque[bytes | memoryview] | None
    # Frames that end this side of the stream, to be sent after the backlog.
    _tail: bytes | None

    def __init__(self, conn: Endpoint, sid: int) -> None:
        self.conn = conn
        self.sid = sid
        self.peer_done = False
        self.delta = 0
        self.backlog = 0
        self.recv_left = conn.limits.stream_window
        self.expected = None
        self.awaits_message = False
        self.retained = 0
        self._owed = 0
        self._paused = False
        self._uncredited = 0
        self._queue = None
        self._tail = None

    # Events, implemented by subclasses

    def feed(self, data: bytes, end: bool) -> None:
        """Called with received bytes of the body. ``end`` is set for the last ones. Call ``credit``
        for them at some point, because the peer has to stop sending when its window is used up."""
        raise NotImplementedError

    def deliver(self) -> None:
        """Deliver the messages that have arrived. Called when reading resumes after a pause."""

    def reset(self, code: int) -> None:
        """Called when the stream was reset by either side, or the connection was lost."""
        raise NotImplementedError

    def drained(self) -> None:
        """Called when the backlog has fallen to ``Limits.send_low_water`` bytes or less, so the
        handler may send more."""

    # Sending.

    def write(self, data: bytes) -> None:
        """Send DATA, immediately if it fits into the windows and one frame, or otherwise as soon as
        possible."""
        conn = self.conn
        size = len(data)
        if (
            not self.backlog
            and size <= conn.room
            and size <= conn.peer_window + self.delta
            and size <= conn.peer_frame
        ):
            # If data of this stream is waiting (``self.backlog``), these bytes must not overtake
            # it.
            conn.room -= size
            self.delta -= size
            conn.out += (_pack(size << 8, 0, self.sid), data)
            if conn.asleep:
                conn.wake()
            return
        self._enqueue(data)

    def write_message(self, message: bytes) -> None:
        """Send a gRPC message in the same way as ``write``. Its prefix is added without copying the
        message."""
        conn = self.conn
        length = len(message)
        size = length + 5
        if (
            not self.backlog
            and size <= conn.room
            and size <= conn.peer_window + self.delta
            and size <= conn.peer_frame
        ):
            conn.room -= size
            self.delta -= size
            conn.out += (_pack_message(size << 8, 0, self.sid, 0, length), message)
            if conn.asleep:
                conn.wake()
            return
        self._enqueue(_pack_prefix(0, length), message)

    def finish_with(self, tail: bytes) -> None:
        """End this side of the stream. Once the backlog is sent, send ``tail``, which consists of
        complete frames with END_STREAM or RST_STREAM, and forget the stream."""
        if self.backlog:
            self._tail = tail
        else:
            self._close(tail)

    def _enqueue(self, *pieces: bytes) -> None:
        conn = self.conn
        alone = not conn.backlog
        if self._queue is None:
            self._queue = deque()
        for piece in pieces:
            if piece:
                self._queue.append(piece)
                self.backlog += len(piece)
                conn.backlog += len(piece)
                conn.backlog_memory += len(piece) + _PIECE_OVERHEAD
        self.list_ready()
        conn.check_backlog(alone)

    def list_ready(self) -> None:
        """Add the stream to those that may send when the connection has ``room``, unless its own
        window is closed. This is called again for each WINDOW_UPDATE."""
        if self.backlog and self.conn.peer_window + self.delta > 0:
            conn = self.conn
            conn.ready[self] = None
            if conn.asleep and conn.room > 0:
                conn.wake()

    def push(self) -> None:
        """Send one frame of the backlog. The connection calls this while it has room."""
        conn = self.conn
        size = min(conn.room, conn.peer_window + self.delta, conn.peer_frame, self.backlog)
        if size <= 0:
            return
        conn.room -= size
        self.delta -= size
        self.backlog -= size
        conn.backlog -= size
        conn.out.append(_pack(size << 8, 0, self.sid))
        self._move(size)
        if self.backlog:
            self.list_ready()
        elif self._tail is not None:
            self._close(self._tail)
            return
        # Notify the handler only when the threshold is crossed, and not after each frame.
        if self.backlog <= conn.limits.send_low_water < self.backlog + size:
            self.drained()

    def _move(self, size: int) -> None:
        """Pass the first ``size`` bytes of the queue to the connection."""
        queue = self._queue
        assert queue is not None
        out = self.conn.out
        while size:
            first = queue.popleft()
            if len(first) > size:
                # A view, so that a large message is not copied for each frame.
                view = memoryview(first)
                queue.appendleft(view[size:])
                first = view[:size]
            else:
                self.conn.backlog_memory -= _memory_of(first)
            out.append(first)
            size -= len(first)

    def _close(self, tail: bytes) -> None:
        """Called when the backlog is sent. Send ``tail``, and end the stream."""
        conn = self.conn
        conn.out.append(tail)
        conn.forget(self)
        if conn.asleep:
            conn.wake()

    def drop_backlog(self) -> None:
        """Drop the unsent DATA, and the ``tail`` that would follow it."""
        if self.backlog:
            conn = self.conn
            assert conn.backlog >= self.backlog, (conn.backlog, self.backlog)
            conn.backlog -= self.backlog
            conn.backlog_memory -= sum(map(_memory_of, self._queue or ()))
            self.backlog = 0
            conn.ready.pop(self, None)
        self._queue = None
        self._tail = None

    # Receiving.

    def check_length(self, size: int, end: bool) -> None:
        """Count ``size`` more bytes of the body. Raises StreamFault if there are more than
        ``content-length`` specifies, or fewer at the end (section 8.1.1)."""
        if self.expected is None:
            return
        self.expected -= size
        if self.expected < 0 or (end and self.expected):
            raise StreamFault(
                self.sid, ErrorCode.PROTOCOL_ERROR, "8.1.1: the body does not match content-length"
            )

    def credit(self, size: int) -> None:
        """Return ``size`` bytes to the peer's window, because they were read from the stream. The
        peer is notified when half a window has accumulated, so that small messages do not need a
        WINDOW_UPDATE each."""
        self._owed += size
        if self._owed > self.conn.limits.stream_window >> 1 and not self.peer_done:
            self.recv_left += self._owed
            self.conn.send(window_update(self.sid, self._owed))
            self._owed = 0

    def credit_unless_paused(self, size: int) -> None:
        """Return ``size`` bytes that have just arrived to the peer's window. During a pause, this
        is delayed until reading resumes."""
        if self._paused:
            self._uncredited += size
        else:
            self.credit(size)

    def pause_reading(self) -> None:
        """Stop delivering messages until ``resume_reading``. The peer can continue sending until
        the stream's window is used up."""
        self._paused = True

    def resume_reading(self) -> None:
        if self._paused:
            self._paused = False
            self.credit(self._uncredited)
            self._uncredited = 0
            self.deliver()
