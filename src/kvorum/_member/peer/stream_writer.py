"""The sending end of a stream: the peer has opened it with a request, and this member writes its
messages to the response."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Final

from kvorum._member.peer import message_codec, msgapp_codec
from kvorum._member.peer.handshake import StreamKind
from kvorum._member.peer.message_codec import MessageEncoder
from kvorum._member.peer.msgapp_codec import MsgAppEncoder
from kvorum._member.peer.transport_context import RemotePeerState, TransportContext
from kvorum._member.raft.types import Message
from kvorum._wire.http2.server.http_messages import ResponseWriter

MAX_QUEUED_MESSAGES: Final = 4096
"""Maximum number of waiting messages, as in etcd."""

BURST_BYTES: Final = 64 * 1024
"""Bytes to encode in one event loop iteration. It takes another iteration or two to find out
whether the socket accepts them. Until a message is encoded, it uses no memory, because it shares
its entries with the log."""

URGENT_BURST_FACTOR: Final = 16
"""Bursts are this much larger if clients may be waiting. A busy member has few iterations per
second, so small bursts would limit the rate of large writes."""

CATCH_UP_DELAY_FACTOR: Final = 48.0
"""The pause after a burst for a follower that is catching up, as a multiple of the burst's
duration. Its entries are already committed, so no clients wait for them, and the event loop is free
for other clients."""
MAX_CATCH_UP_DELAY_SECONDS: Final = 0.05
"""A burst can seem long just because the process was not running."""
MIN_CATCH_UP_RATIO: Final = 2
"""Minimum number of entries that a follower must receive for each new one. Otherwise, there are no
pauses, because the follower would never catch up."""

MAX_BACKLOG_BYTES: Final = 256 * 1024
"""While this many bytes wait for the socket, no more messages are encoded."""

_LINK_HEARTBEATS: Final = {
    StreamKind.MESSAGE: message_codec.LINK_HEARTBEAT,
    StreamKind.MSGAPP: msgapp_codec.LINK_HEARTBEAT,
}


class StreamWriter:
    """Sends messages while a stream is attached. If the stream is lost, waiting messages are
    dropped, and the peer is reported as unreachable."""

    def __init__(
        self, ctx: TransportContext, peer_state: RemotePeerState, kind: StreamKind
    ) -> None:
        self._ctx = ctx
        self._peer_state = peer_state
        self._kind = kind
        self._response: ResponseWriter | None = None
        self._encoder: MessageEncoder | MsgAppEncoder = MessageEncoder()
        self._queue: list[Message] = []
        self._paused = False
        """Set after a burst that has left messages for a later event loop iteration. Nothing is
        written until `_resume_writing`."""
        self._next_index = self._last_commit = 0
        """The next entry for the peer, and the commit index, both at the last pause."""
        self._heartbeat_timer: asyncio.TimerHandle | None = None
        self.lost_at = 0.0
        """The loop time at which the connection of a stream was last lost."""
        self._lg = ctx.lg.bind(
            stream_writer_type=kind.label,
            local_member_id=ctx.local_id_hex,
            remote_peer_id=peer_state.id_hex,
        )

    @property
    def is_attached(self) -> bool:
        return self._response is not None

    @property
    def is_stalled(self) -> bool:
        """Whether TCP waits for an acknowledgment before it sends anything else. New messages would
        also wait, even if the network works again."""
        return self._response is not None and self._response.is_retransmitting

    def attach(self, response: ResponseWriter) -> None:
        """Send over a new stream from now on. An existing stream is ended."""
        if self._detach(end=True):
            self._lg.warn("closed TCP streaming connection with remote peer")
        self._response = response
        response.on_cancel = partial(self._on_connection_lost, response)
        response.on_writable = self._resume_writing
        # A new stream needs a new encoder, because the old one omits data that the peer knows from
        # the previous stream, and the peer's decoder has also started from scratch.
        is_msgapp = self._kind is StreamKind.MSGAPP
        self._encoder = MsgAppEncoder(self._ctx.entry_cache) if is_msgapp else MessageEncoder()
        self._schedule_heartbeat()
        self._peer_state.status.activate()
        fields = {"from": self._ctx.local_id_hex, "to": self._peer_state.id_hex}
        self._ctx.lg.info("set message encoder", **fields, stream_type=self._kind.label)
        self._lg.info("established TCP streaming connection with remote peer")

    def enqueue(self, message: Message) -> bool:
        """Queue a message for the next `flush`. Return False if the queue is full."""
        if len(self._queue) >= MAX_QUEUED_MESSAGES:
            return False
        self._queue.append(message)
        return True

    def flush(self) -> None:
        """Write waiting messages at once, up to `BURST_BYTES` bytes. Nothing is written while the
        peer reads too slowly, or during a pause (`CATCH_UP_DELAY_FACTOR`)."""
        response = self._response
        if (
            not self._queue
            or response is None
            or self._paused
            or response.backlog > MAX_BACKLOG_BYTES
        ):
            return
        started_at = self._ctx.perf_counter()
        out: list[bytes] = []
        encode = self._encoder.encode
        size = count = 0
        for message in self._queue:
            size += encode(message, out)
            count += 1
            if size >= BURST_BYTES * (1 if self._is_catch_up(message) else URGENT_BURST_FACTOR):
                break
        del self._queue[:count]
        self._peer_state.sent_bytes.value += size
        # Write immediately, so that the peer's disk works at the same time as this member's, and
        # because clients may be waiting for the peer's response.
        response.write_now(b"".join(out))
        if self._queue:
            self._paused = True
            delay = 0.0
            if self._can_pause():
                delay = CATCH_UP_DELAY_FACTOR * (self._ctx.perf_counter() - started_at)
            self._ctx.loop.call_later(min(delay, MAX_CATCH_UP_DELAY_SECONDS), self._resume_writing)
        else:
            self._next_index = 0

    def stop(self) -> None:
        if self._detach(end=True):
            self._lg.warn("closed TCP streaming connection with remote peer")

    def _is_catch_up(self, message: Message) -> bool:
        """Whether a message only has entries that were committed without this peer.

        Only the stream of appends qualifies. On the other one, heartbeats and their responses would
        wait behind the message.
        """
        entries = message.entries
        is_append = self._kind is StreamKind.MSGAPP and len(entries) > 0
        return is_append and entries[-1].index <= message.commit

    def _can_pause(self) -> bool:
        """Whether the next message can wait, because the peer catches up anyway.

        Example: since the last pause, the peer has received 100 entries, and 30 new ones were
        committed. It is catching up, because 100 >= MIN_CATCH_UP_RATIO * 30.
        """
        if not (self._is_catch_up(self._queue[0]) and self._ctx.can_throttle_catch_up()):
            return False
        next_index, commit = self._queue[0].entries[0].index, self._queue[-1].commit
        sent, committed = next_index - self._next_index, commit - self._last_commit
        if self._next_index and sent < MIN_CATCH_UP_RATIO * committed:
            return False
        self._next_index, self._last_commit = next_index, commit
        return True

    def _resume_writing(self) -> None:
        self._paused = False
        self.flush()
        # `RaftHttpTransport.send` clears the encoded runs after its own flushes. This flush can
        # happen at any time.
        self._ctx.entry_cache.clear()

    def _schedule_heartbeat(self) -> None:
        self._heartbeat_timer = self._ctx.loop.call_later(
            self._ctx.timing.heartbeat, self._send_heartbeat
        )

    def _send_heartbeat(self) -> None:
        response = self._response
        assert response is not None
        # To the peer, bytes that wait for the socket are as good as a heartbeat.
        if response.backlog <= MAX_BACKLOG_BYTES:
            heartbeat = _LINK_HEARTBEATS[self._kind]
            response.write(heartbeat)
            self._peer_state.sent_bytes.value += len(heartbeat)
        self._schedule_heartbeat()

    def _on_connection_lost(self, response: ResponseWriter) -> None:
        """Called when the connection of a stream is lost."""
        if response is not self._response:
            return
        if self._queue:
            self._peer_state.send_failures.value += 1
        self._detach(end=False)
        self.lost_at = self._ctx.loop.time()
        self._peer_state.status.deactivate("write", self._kind.label, "connection closed by peer")
        self._lg.warn("lost TCP streaming connection with remote peer")
        self._peer_state.on_stream_failure()

    def _detach(self, *, end: bool) -> bool:
        """Detach the stream, and drop waiting messages. With ``end``, the stream ends cleanly for
        the peer. Return whether there was a stream."""
        response, self._response = self._response, None
        if response is None:
            return False
        response.on_cancel = response.on_writable = None
        self._next_index = 0
        if self._heartbeat_timer is not None:
            self._heartbeat_timer.cancel()
        if end:
            response.end()
        if self._queue:
            self._queue.clear()
            self._ctx.report_unreachable(self._peer_state.member)
        return True
