"""The connections to another member. A `Peer` belongs to the cluster's configuration as this member
knows it, and an `PeerOutsideMembership` (etcd's "remote") does not."""

from __future__ import annotations

from collections.abc import Iterable

from kvorum._common.types import MemberID
from kvorum._member.peer.handshake import StreamKind
from kvorum._member.peer.pipeline import Pipeline
from kvorum._member.peer.prober import Prober
from kvorum._member.peer.reverse_dial import (
    DialDirectionSelector,
    ReverseDialer,
    ReverseDialResponder,
)
from kvorum._member.peer.snapshot_sender import SnapshotSender
from kvorum._member.peer.stream_reader import StreamReader
from kvorum._member.peer.stream_writer import StreamWriter
from kvorum._member.peer.transport_context import VOTE_MSGS, RemotePeerState, TransportContext
from kvorum._member.raft.types import Message, MsgType
from kvorum._wire.http2.server.http_messages import ResponseWriter


class Peer:
    """A member in the configuration. Messages are sent over two streams in each direction, or in
    single posts (`Pipeline`) while there is no stream. Each snapshot is sent in a separate
    request."""

    def __init__(self, ctx: TransportContext, member: MemberID, urls: Iterable[str]) -> None:
        """Raises ValueError for an invalid URL, or if there is none."""
        self._ctx = ctx
        self.state = peer_state = RemotePeerState(ctx, member, urls)
        ctx.lg.info("starting remote peer", remote_peer_id=peer_state.id_hex)
        self._pipeline = Pipeline(ctx, peer_state)
        self._msgapp_writer = StreamWriter(ctx, peer_state, StreamKind.MSGAPP)
        self._message_writer = StreamWriter(ctx, peer_state, StreamKind.MESSAGE)
        self.reverse_dialer = ReverseDialer(
            self._can_request_reverse_dial, self._request_reverse_dial
        )
        self._dialer = dialer = DialDirectionSelector(ctx.http.dialer, self.reverse_dialer)
        self._snapshot_sender = SnapshotSender(ctx, peer_state, dialer)
        self._reverse_responder = ReverseDialResponder(ctx, peer_state)
        peer_state.on_unreachable = self._reverse_responder.schedule_connect
        self._readers = [StreamReader(ctx, peer_state, kind, dialer) for kind in StreamKind]
        self._prober = Prober(ctx, peer_state, dialer.reset)
        peer_state.status.has_working_stream = self._has_working_stream
        ctx.lg.info("started remote peer", remote_peer_id=peer_state.id_hex)

    def enqueue(self, message: Message) -> None:
        """Queue a message for the next `flush`.

        Appends have a separate stream, so that heartbeats do not wait behind them. After a network
        partition, TCP may leave a stream stalled for about as long as the partition lasted. An
        election cannot wait for that, so votes are then posted over a new connection. With three
        members partitioned from each other under load, this reduced the median time to elect a
        leader from 0.77 s to 0.2 s.
        """
        # A short frame on the msgapp stream does not contain its receiver: any member that reads it
        # considers itself the receiver.
        assert message.to == self.state.member, (message.to, self.state.member)
        if message.type is MsgType.SNAP:
            self._snapshot_sender.send(message)
            return
        if message.type is MsgType.APP and self._msgapp_writer.is_attached:
            if not self._msgapp_writer.enqueue(message):
                self._drop_message(message, StreamKind.MSGAPP.label)
        # As in etcd, appends use the stream of the other messages while their own is missing.
        elif self._message_writer.is_attached and not (
            message.type in VOTE_MSGS and self._message_writer.is_stalled
        ):
            if not self._message_writer.enqueue(message):
                self._drop_message(message, StreamKind.MESSAGE.label)
        elif not self._pipeline.enqueue(message):
            self._drop_message(message, "pipeline")

    def flush(self) -> None:
        """Write the queued messages to the streams."""
        # Small and urgent messages, such as heartbeats, go first.
        self._message_writer.flush()
        self._msgapp_writer.flush()

    def attach_stream(self, kind: StreamKind, response: ResponseWriter) -> None:
        """Send over a stream that the peer has opened, by writing to ``response``. This shows that
        the peer is reachable, so the next attempt to connect to it does not have to wait."""
        writer = self._msgapp_writer if kind is StreamKind.MSGAPP else self._message_writer
        writer.attach(response)
        self._dialer.reset()
        self.state.backoff.reset()
        for reader in self._readers:
            reader.hedge_pending_dial()

    @property
    def is_awaiting_streams(self) -> bool:
        """Whether the peer is running, but has not opened its streams yet."""
        is_attached = self._msgapp_writer.is_attached and self._message_writer.is_attached
        return self.state.status.is_active and not is_attached

    @property
    def is_down(self) -> bool:
        """Whether all streams are closed, and the peer has begun to refuse connections. Behind a
        one-way firewall, it also refuses them while it is running, so that means nothing."""
        return (
            self.state.refuses_connections
            and self.state.was_dialed_directly
            and not (self._msgapp_writer.is_attached or self._message_writer.is_attached)
            and not any(reader.is_open for reader in self._readers)
        )

    def _can_request_reverse_dial(self) -> bool:
        """Whether the peer can be asked to connect to this member. An etcd member would not
        understand the request."""
        return bool(self.state.is_kvorum) and self._message_writer.is_attached

    def _request_reverse_dial(self) -> None:
        self._message_writer.enqueue(
            Message(MsgType.UNREACHABLE, self.state.member, self._ctx.identity.member_id)
        )
        self._message_writer.flush()

    def _has_working_stream(self) -> bool:
        """Whether a stream with the peer works, whichever side opened it.

        If the peer crashes, the streams that it opened end immediately. Those that this member
        opened may stay open for seconds if there is a proxy in between. So after the loss of a
        stream, they only count if data has arrived since then. Otherwise, proposals would be sent
        to a leader that is down.
        """
        writers = (self._msgapp_writer, self._message_writer)
        lost_at = max(writer.lost_at for writer in writers)
        return self.has_received_since(lost_at) or any(
            writer.is_attached and not writer.is_stalled for writer in writers
        )

    def has_received_since(self, timestamp: float) -> bool:
        """Whether an open stream has received anything after the given loop time."""
        return any(reader.has_received_since(timestamp) for reader in self._readers)

    def reopen_stalled_streams(self) -> None:
        """Reopen stalled streams, because the peer has posted a vote, which it does when streams
        are stuck."""
        self.state.backoff.reset()
        for reader in self._readers:
            reader.reopen_if_idle()

    def update_urls(self, urls: Iterable[str]) -> None:
        """Replace the URLs. Raises ValueError for an invalid URL, or if there is none."""
        self.state.picker.update(urls)

    def stop(self) -> None:
        lg, name = self._ctx.lg, self.state.id_hex
        lg.info("stopping remote peer", remote_peer_id=name)
        self.state.status.stop()
        self._prober.stop()
        for reader in self._readers:
            reader.stop()
        self._msgapp_writer.stop()
        self._message_writer.stop()
        self._snapshot_sender.stop()
        self._reverse_responder.stop()
        self._pipeline.stop()
        lg.info("stopped remote peer", remote_peer_id=name)

    def _drop_message(self, message: Message, channel: str) -> None:
        self.state.send_failures.value += 1
        self._ctx.report_unreachable(self.state.member)
        _log_dropped_message(self._ctx, self.state, message, remote_peer_name=channel)


class PeerOutsideMembership:
    """A member that has sent messages but is not in the configuration. It only receives responses.

    A member that lacks the latest log entries does not know yet which member joined last. It may
    have to respond to this member, which may already be the leader.
    """

    def __init__(self, ctx: TransportContext, member: MemberID, urls: Iterable[str]) -> None:
        """Raises ValueError for an invalid URL, or if there is none."""
        self._ctx = ctx
        self.state = RemotePeerState(ctx, member, urls)
        self._pipeline = Pipeline(ctx, self.state)

    def enqueue(self, message: Message) -> None:
        # Snapshots are not sent to such a member, but raft must be informed of the result.
        if message.type is MsgType.SNAP:
            self._ctx.loop.call_soon(self._ctx.host.report_snapshot, message.to, False)
        elif not self._pipeline.enqueue(message):
            self.state.send_failures.value += 1
            _log_dropped_message(self._ctx, self.state, message)

    def stop(self) -> None:
        self.state.status.stop()
        self._pipeline.stop()


def _log_dropped_message(
    ctx: TransportContext, peer_state: RemotePeerState, message: Message, **fields: str
) -> None:
    ctx.lg.warn(
        "dropped internal Raft message since sending buffer is full",
        message_type=str(message.type),
        local_member_id=ctx.local_id_hex,
        **{"from": f"{message.from_:x}"},
        remote_peer_id=peer_state.id_hex,
        **fields,
        remote_peer_active=peer_state.status.is_active,
    )
