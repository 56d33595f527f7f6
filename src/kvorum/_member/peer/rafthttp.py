"""The transport between members: etcd's rafthttp, compatible with etcd 3.5 to 3.7.

Each member opens the streams on which it receives: two to each peer, one for appends and one for
all other messages. While there is no stream, messages are posted. See `Transport` for the contract.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from kvorum._common.log import Logger, get_logger
from kvorum._common.metrics.definitions import MemberMetricGroups
from kvorum._common.types import MemberID
from kvorum._member.peer.handshake import LocalIdentity
from kvorum._member.peer.http_client import HttpClient
from kvorum._member.peer.peers import Peer, PeerOutsideMembership
from kvorum._member.peer.transport_context import TransportContext, TransportTiming
from kvorum._member.peer.transport_interface import TransportMemberCallbacks
from kvorum._member.raft.types import NONE, Message, MsgType

MAX_REMOTES: Final = 64
"""Maximum number of members outside the configuration to remember, so that they can receive
responses. Beyond that, the oldest is forgotten, because anyone who knows the cluster's id can claim
to be such a member."""


class RaftHttpTransport:
    """Implements `Transport` over HTTP/1.1. Create it on a running event loop.

    ``urls`` are this member's peer URLs, as advertised to other members. ``http`` is used for posts
    and probes, and its dialer for streams. The caller closes it.
    """

    def __init__(
        self,
        host: TransportMemberCallbacks,
        *,
        local_id: MemberID,
        cluster_id: int,
        urls: Iterable[str],
        http: HttpClient,
        telemetry: MemberMetricGroups,
        timing: TransportTiming | None = None,
        logger: Logger | None = None,
    ) -> None:
        # Id 0 is not a member: a message from 0 to 0 is a link heartbeat.
        assert 0 < local_id < 1 << 64, local_id
        self.ctx = TransportContext(
            host,
            LocalIdentity(local_id, cluster_id, tuple(urls), history=host.history_id),
            http,
            telemetry.peer,
            telemetry.transfer,
            telemetry.snap,
            self._can_throttle_catch_up,
            timing=timing or TransportTiming(),
            lg=logger or get_logger(__name__),
        )
        self._lg = self.ctx.lg.bind(local_member_id=self.ctx.local_id_hex)
        self.peers: dict[MemberID, Peer] = {}
        self.remotes: dict[MemberID, PeerOutsideMembership] = {}
        """Members outside the configuration, none of which is in ``peers``. This member itself is
        in neither."""
        self.closed = False

    # --- messages -------------------------------------------------------------------------------

    def send(self, messages: Sequence[Message]) -> None:
        """Send messages as described in `Transport.send`. All messages for one stream are written
        at once."""
        if self.closed:
            self._discard_messages(messages)
            return
        for message in messages:
            target = self.peers.get(message.to) or self.remotes.get(message.to)
            if target is not None:
                target.enqueue(message)
            elif message.to != NONE:
                self._discard_for_unknown_target(message)
        for peer in self.peers.values():
            peer.flush()
        # All followers have received the entries. Keeping their encoded form any longer would waste
        # memory.
        self.ctx.entry_cache.clear()

    def _discard_messages(self, messages: Sequence[Message]) -> None:
        """Drop messages. A MsgSnap is reported as failed, because raft does not send any entries to
        its receiver until the result is known."""
        for message in messages:
            if message.type is MsgType.SNAP:
                self.ctx.loop.call_soon(self.ctx.host.report_snapshot, message.to, False)

    def _discard_for_unknown_target(self, message: Message) -> None:
        self._discard_messages((message,))
        self.ctx.lg.debug(
            "ignored message send request; unknown remote peer target",
            type=str(message.type),
            unknown_target_peer_id=f"{message.to:x}",
        )

    # --- members --------------------------------------------------------------------------------

    def _can_throttle_catch_up(self) -> bool:
        """Whether clients can do without a lagging peer. They may be waiting for it if another
        voter is down, or if it is about to become the leader."""
        host = self.ctx.host
        return not host.is_transferring_leadership() and all(
            peer.state.status.is_active or host.is_learner(member)
            for member, peer in self.peers.items()
        )

    def add_peer(self, member: MemberID, urls: Iterable[str]) -> None:
        """Start to exchange messages with a member. Raises ValueError for an invalid URL, or if
        there is none."""
        if self.closed or member in self.peers or member == self.ctx.identity.member_id:
            return
        urls = list(urls)
        # Created before the remote is removed, because an invalid URL raises an exception here, and
        # the remote must then remain.
        peer = Peer(self.ctx, member, urls)
        # Deferred, because a stream can fail while the host is inside `send`.
        peer.state.on_stream_failure = lambda: self.ctx.loop.call_soon(self._report_if_down, member)
        self._remove_remote(member)
        self.peers[member] = peer
        self._lg.info("added remote peer", remote_peer_id=peer.state.id_hex, remote_peer_urls=urls)

    def update_peer(self, member: MemberID, urls: Iterable[str]) -> None:
        """Replace the URLs of a peer. Raises ValueError for an invalid URL, or if there is none."""
        peer = self.peers.get(member)
        if peer is None:
            return
        urls = list(urls)
        peer.update_urls(urls)
        self._lg.info(
            "updated remote peer",
            updated_remote_peer_id=peer.state.id_hex,
            updated_remote_peer_urls=urls,
        )

    def remove_peer(self, member: MemberID) -> None:
        self._remove_remote(member)
        peer = self.peers.pop(member, None)
        name = f"{member:x}"
        if peer is None:
            self._lg.warn("skipped removing already removed peer", removed_remote_peer_id=name)
            return
        peer.stop()
        self._lg.info("removed remote peer", removed_remote_peer_id=name)

    def add_remote(self, member: MemberID, urls: Iterable[str]) -> None:
        """Remember a member that is not in the configuration, or no longer, so that it can receive
        responses.

        Raises ValueError for an invalid URL, or if there is none.
        """
        exists = (
            member in self.peers or member in self.remotes or member == self.ctx.identity.member_id
        )
        if self.closed or exists:
            return
        urls = list(urls)
        remote = PeerOutsideMembership(self.ctx, member, urls)
        if len(self.remotes) >= MAX_REMOTES:
            self._remove_remote(next(iter(self.remotes)))
        self.remotes[member] = remote
        assert len(self.remotes) <= MAX_REMOTES, (len(self.remotes), MAX_REMOTES)
        name = remote.state.id_hex
        self._lg.info("added new remote peer", remote_peer_id=name, remote_peer_urls=urls)

    def _remove_remote(self, member: MemberID) -> None:
        remote = self.remotes.pop(member, None)
        if remote is not None:
            remote.stop()

    # --- state ----------------------------------------------------------------------------------

    def _report_if_down(self, member: MemberID) -> None:
        peer = self.peers.get(member)
        if peer is None or not (peer.is_down and peer.state.is_kvorum):
            return
        # An etcd leader's lease renewals are safe only if elections take their usual time.
        if not any(map(self.runs_etcd, self.peers)):
            self.ctx.host.report_down(member)

    def active_since(self, member: MemberID) -> float | None:
        peer = self.peers.get(member)
        return None if peer is None else peer.state.status.active_since

    def was_heard_within(self, member: MemberID, seconds: float) -> bool:
        peer = self.peers.get(member)
        return peer is not None and peer.has_received_since(self.ctx.loop.time() - seconds)

    def runs_etcd(self, member: MemberID) -> bool:
        peer = self.peers.get(member)
        return peer is not None and peer.state.is_kvorum is False

    def runs_kvorum(self, member: MemberID) -> bool:
        peer = self.peers.get(member)
        return peer is not None and peer.state.is_kvorum is True

    async def close(self) -> None:
        """Stop exchanging messages with all members. Streams that peers have opened here are ended
        cleanly, so that the listener, which is closed next, does not have to wait for them."""
        self.closed = True
        for peer in self.peers.values():
            peer.stop()
        for remote in self.remotes.values():
            remote.stop()
        self.peers.clear()
        self.remotes.clear()
        await self.ctx.stop_tasks()
