"""The common part of client and server streams: they send within the peer's flow-control windows,
and renew the window of the peer."""

from __future__ import annotations

from collections import deque
from struct import Struct
from typing import TYPE_CHECKING, Final

from kvorum._wire.http2.core.frames import (
    FRAME_HEADER,
    ErrorCode,
    Http2StreamError,
    encode_window_update,
)

if TYPE_CHECKING:
    from kvorum._wire.http2.core.endpoint import BaseHttp2Connection

_pack_frame_header: Final = FRAME_HEADER.pack
_pack_prefix: Final = Struct(">BI").pack
# The header of a DATA frame and the prefix of a message.
_pack_data_header: Final = Struct(">IBIBI").pack
_CHUNK_OVERHEAD_BYTES: Final = 48  # the bytes of a Python object in a queue, without its data
PRIORITY_QUANTUM_FRAMES: Final = 8


def _chunk_memory_bytes(chunk: bytes | memoryview) -> int:
    underlying = chunk.obj if isinstance(chunk, memoryview) else chunk
    assert isinstance(underlying, bytes)
    return len(underlying) + _CHUNK_OVERHEAD_BYTES


class Stream:
    """An HTTP/2 stream. Subclasses convert its DATA to messages of a call, or to the body of a
    non-gRPC HTTP request."""

    conn: BaseHttp2Connection
    sid: int
    # Whether the peer has sent END_STREAM.
    peer_done: bool
    # The peer's window for this stream is ``conn.peer_window + window_delta``. The first part is a
    # setting of the peer, which changes for all streams at once (RFC 9113 section 6.9.2). The
    # second is the difference between the bytes credited to this stream and the bytes it has sent.
    window_delta: int
    # Bytes in _queue: DATA that waits for a window or the socket.
    backlog: int
    # The rest of the window granted to the peer.
    recv_window: int
    # Remaining bytes of the body according to content-length, or None without that field.
    remaining_length: int | None
    # Set for a unary call that has received only its headers. The server's fast path checks this.
    awaits_message: bool
    # Bytes of a server's memory budget that this stream keeps until it is closed.
    retained: int
    # Set for streams that must keep up with something, such as watches. They get most of the
    # connection while a large response is being sent.
    has_priority: bool = False
    # When a server first saw the stream hold memory without progress, or None after any progress.
    stalled_since: float | None = None
    # Whether the owner has paused reading.
    _paused: bool
    _queue: deque[bytes | memoryview] | None
    # Frames that end this side of the stream, to be sent after the backlog.
    _final_frames: bytes | None

    def __init__(self, conn: BaseHttp2Connection, sid: int) -> None:
        self.conn = conn
        self.sid = sid
        self.peer_done = False
        self.window_delta = 0
        self.backlog = 0
        self.recv_window = conn.limits.stream_window
        self.remaining_length = None
        self.awaits_message = False
        self.retained = 0
        self._paused = False
        self._queue = None
        self._final_frames = None

    # Events, implemented by subclasses

    def feed(self, data: bytes, end: bool) -> None:
        """Called with received bytes of the body. ``end`` is set for the last ones. Call
        ``renew_window`` at some point, because the peer has to stop sending when its
        window is used up."""
        raise NotImplementedError

    def deliver_messages(self) -> None:
        """Deliver the messages that have arrived. Called when reading resumes after a pause."""

    def on_reset(self, code: int) -> None:
        """Called when the stream was reset by either side, or the connection was lost."""
        raise NotImplementedError

    def on_drained(self) -> None:
        """Called when the backlog has fallen to ``Limits.send_low_water`` bytes or less, so the
        handler may send more."""

    @property
    def unread_bytes(self) -> int:
        """The bytes of a request that a server holds, if it is waiting for the client."""
        return 0

    def evict(self) -> None:
        """End a server's stream, because others need the memory that it holds without progress."""
        self.conn.reset_stream(self.sid, ErrorCode.ENHANCE_YOUR_CALM)

    # Sending.

    def write(self, data: bytes) -> None:
        """Send DATA, immediately if it fits into the windows and one frame, or otherwise as soon as
        possible."""
        conn = self.conn
        size = len(data)
        if (
            not self.backlog
            and size <= conn.send_quota
            and size <= conn.peer_window + self.window_delta
            and size <= conn.peer_max_frame
        ):
            # If data of this stream is waiting (``self.backlog``), these bytes must not overtake
            # it.
            conn.send_quota -= size
            self.window_delta -= size
            conn.out += (_pack_frame_header(size << 8, 0, self.sid), data)
            if conn.needs_wake:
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
            and size <= conn.send_quota
            and size <= conn.peer_window + self.window_delta
            and size <= conn.peer_max_frame
        ):
            conn.send_quota -= size
            self.window_delta -= size
            conn.out += (_pack_data_header(size << 8, 0, self.sid, 0, length), message)
            if conn.needs_wake:
                conn.wake()
            return
        self._enqueue(_pack_prefix(0, length), message)

    def finish_with_frames(self, final_frames: bytes) -> None:
        """End this side of the stream. Once the backlog is sent, send ``final_frames``, which
        consists of complete frames with END_STREAM or RST_STREAM, and forget the stream."""
        if self.backlog:
            self._final_frames = final_frames
        else:
            self._close(final_frames)

    def _enqueue(self, *chunks: bytes) -> None:
        conn = self.conn
        if self._queue is None:
            self._queue = deque()
        for chunk in chunks:
            if chunk:
                self._queue.append(chunk)
                self.backlog += len(chunk)
                conn.backlog += len(chunk)
                conn.backlog_memory += len(chunk) + _CHUNK_OVERHEAD_BYTES
        self.mark_ready_to_send()
        conn.on_backlog_grown()

    def mark_ready_to_send(self) -> None:
        """Add the stream to those that may send when the connection has ``send_quota``, unless its
        own window is closed. This is called again for each WINDOW_UPDATE."""
        if self.backlog and self.conn.peer_window + self.window_delta > 0:
            conn = self.conn
            conn.ready_streams[self] = None
            if conn.needs_wake and conn.send_quota > 0:
                conn.wake()

    def send_next_frames(self) -> None:
        """Take a turn at sending the backlog. The connection calls this while it has quota left."""
        conn = self.conn
        max_frame = conn.peer_max_frame
        frames = PRIORITY_QUANTUM_FRAMES if self.has_priority or not conn.ready_streams else 1
        window = min(conn.send_quota, conn.peer_window + self.window_delta)
        size = min(window, min(frames * max_frame, self.backlog))
        if size <= 0:
            return
        self.stalled_since = None
        conn.send_quota -= size
        self.window_delta -= size
        self.backlog -= size
        conn.backlog -= size
        if size >= max_frame:
            header = _pack_frame_header(max_frame << 8, 0, self.sid)
            for _ in range(size // max_frame):
                conn.out.append(header)
                self._move_to_output(max_frame)
        if rest := size % max_frame:
            conn.out.append(_pack_frame_header(rest << 8, 0, self.sid))
            self._move_to_output(rest)
        if self.backlog:
            self.mark_ready_to_send()
        elif self._final_frames is not None:
            self._close(self._final_frames)
            return
        # Notify the handler only when the threshold is crossed, and not after each frame.
        if self.backlog <= conn.limits.send_low_water < self.backlog + size:
            self.on_drained()

    def _move_to_output(self, size: int) -> None:
        """Pass the first ``size`` bytes of the queue to the connection."""
        queue = self._queue
        assert queue is not None
        out = self.conn.out
        while size:
            first = queue.popleft()
            if len(first) > size:
                # A view, so that a large message is not copied for each frame.
                view = memoryview(first) if isinstance(first, bytes) else first
                queue.appendleft(view[size:])
                first = view[:size]
            else:
                self.conn.backlog_memory -= _chunk_memory_bytes(first)
            out.append(first)
            size -= len(first)

    def _close(self, final_frames: bytes) -> None:
        """Called when the backlog is sent. Send ``final_frames``, and end the stream."""
        conn = self.conn
        conn.out.append(final_frames)
        conn.remove_stream(self)
        if conn.needs_wake:
            conn.wake()

    def drop_backlog(self) -> None:
        """Drop the unsent DATA, and the ``final_frames`` that would follow it."""
        if self.backlog:
            conn = self.conn
            assert conn.backlog >= self.backlog, (conn.backlog, self.backlog)
            conn.backlog -= self.backlog
            conn.backlog_memory -= sum(map(_chunk_memory_bytes, self._queue or ()))
            self.backlog = 0
            conn.ready_streams.pop(self, None)
        self._queue = None
        self._final_frames = None

    # Receiving.

    def check_content_length(self, size: int, end: bool) -> None:
        """Count ``size`` more bytes of the body. Raises Http2StreamError if there are more than
        ``content-length`` specifies, or fewer at the end (section 8.1.1)."""
        if self.remaining_length is None:
            return
        self.remaining_length -= size
        if self.remaining_length < 0 or (end and self.remaining_length):
            raise Http2StreamError(
                self.sid, ErrorCode.PROTOCOL_ERROR, "8.1.1: the body does not match content-length"
            )

    def renew_window(self, size: int) -> None:
        """Let the peer send ``size`` more bytes from now on. It is notified only if that more than
        doubles its window, so that small messages do not need a WINDOW_UPDATE each."""
        credit = size - self.recv_window
        if credit > self.recv_window and not self.peer_done:
            self.recv_window = size
            self.conn.queue_frames(encode_window_update(self.sid, credit))

    def pause_reading(self) -> None:
        """Stop delivering messages until ``resume_reading``. The peer can continue sending until
        the stream's window is used up."""
        self._paused = True

    def resume_reading(self) -> None:
        if self._paused:
            self._paused = False
            self.deliver_messages()
