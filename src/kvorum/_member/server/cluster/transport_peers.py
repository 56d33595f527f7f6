"""Keeps the transport connected to exactly the members on the member list."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping

from kvorum._common.log import get_logger
from kvorum._common.types import MemberID
from kvorum._member.membership import ClusterMember, RaftCluster
from kvorum._member.membership.conf_change_codec import MemberChangeResult
from kvorum._member.peer.transport_interface import Transport
from kvorum._member.server.consensus.applied_feed import AppliedBatch

lg = get_logger()


class TransportPeerUpdater:
    """Notifies the transport of every change to the member list. It is a subscriber of applied
    batches."""

    def __init__(self, cluster: RaftCluster, transport: Transport) -> None:
        self._peers: set[MemberID] = set()
        self._overrides: dict[MemberID, str] = {}
        self._cluster = cluster
        self._transport = transport

    def add_peers(self, members: Iterable[ClusterMember]) -> None:
        """Connect to these members, skipping the local one."""
        for member in members:
            if member.id != self._cluster.local:
                self._add_peer(member.id, member.peer_urls)

    def override_urls(self, urls: Mapping[MemberID, str]) -> None:
        """Connect to these members at other URLs than the listed ones, until the next call. A wrong
        URL does no harm, because members reject messages that are meant for another ID."""
        for other in self._cluster.remote_members():
            if (url := urls.get(other.id)) != self._overrides.get(other.id):
                new = other.peer_urls if url is None else (url,)
                _try_set_peer_urls(self._transport.update_peer, other.id, new)
        self._overrides = dict(urls)

    def on_applied(self, batch: AppliedBatch) -> None:
        for change in batch.member_changes:
            self.on_member_change(change)

    def on_member_change(self, change: MemberChangeResult) -> None:
        """Handle a member that was added, removed, promoted or updated."""
        if change.member == self._cluster.local:
            return
        if change.kind == "add":
            self._add_peer(change.member, change.urls)
        elif change.kind == "update":
            self._overrides.pop(change.member, None)
            _try_set_peer_urls(self._transport.update_peer, change.member, change.urls)
        elif change.kind == "remove":
            self._remove_peer(change.member)

    def reload_state(self) -> None:
        """Update the connections after a leader's snapshot has replaced the member list."""
        self._overrides.clear()
        # Members may have been removed by entries that this member has skipped.
        for member in tuple(self._peers):
            if member not in self._cluster.members:
                self._remove_peer(member)
        for other in self._cluster.remote_members():
            self._add_peer(other.id, other.peer_urls)
            # Adding a member that is already known does not change its URLs.
            _try_set_peer_urls(self._transport.update_peer, other.id, other.peer_urls)

    def _remove_peer(self, member: MemberID) -> None:
        self._peers.discard(member)
        self._transport.remove_peer(member)

    def _add_peer(self, member: MemberID, urls: tuple[str, ...]) -> None:
        # Add the member even if its URLs are invalid, because an update may correct them.
        self._peers.add(member)
        _try_set_peer_urls(self._transport.add_peer, member, urls)


def _try_set_peer_urls(
    set_urls: Callable[[MemberID, tuple[str, ...]], None], member: MemberID, urls: tuple[str, ...]
) -> None:
    """Pass the peer URLs of a member to the transport, and log an error if they cannot be used.
    Kvorum refuses such URLs, but an etcd member may have accepted them into the log. This member
    continues without the connection until they are changed."""
    try:
        set_urls(member, urls)
    except ValueError as error:
        lg.error(
            "cannot connect to a member because of its peer URLs",
            remote_peer_id=f"{member:x}",
            remote_peer_urls=list(urls),
            error=str(error),
        )
