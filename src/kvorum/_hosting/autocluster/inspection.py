"""Tells from the nodes' statuses what has become of their members."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from kvorum._common.types import MemberID
from kvorum._hosting.autocluster.bootstrap_protocol import (
    KnownMember,
    NodeStatusMessage,
    PeerStatuses,
    PersistentNodeState,
    find_latest_token,
    get_directory_id,
    is_successor,
    list_responses,
)
from kvorum._hosting.autocluster.diagnosis import get_member_presence, get_presence
from kvorum._hosting.autocluster.identity import find_node, make_known_member
from kvorum._hosting.autocluster.node_addresses import MAX_NODES, peer_url_for
from kvorum._hosting.autocluster.node_directory import NodeDirectory
from kvorum._hosting.autocluster.status_exchange import StatusClient
from kvorum._hosting.provisioning.member_dir import MemberDir
from kvorum._hosting.provisioning.wait_reasons import Presence
from kvorum._member.membership import ClusterMember
from kvorum._wire.net.tls.config import TlsConfig
from kvorum._wire.net.tls_credentials import TlsCredentials


class JoinInspection:
    """The statuses of all nodes that can be found, for a command that runs beside one of them.
    ``exchange`` calls nodes."""

    def __init__(
        self,
        member_dir: NodeDirectory,
        state: PersistentNodeState,
        exchange: Callable[[Sequence[str], NodeStatusMessage], PeerStatuses],
    ) -> None:
        # The node may not have run since the last recovery.
        recovered = member_dir.recovery.read_token()
        self.cluster = recovered if is_successor(recovered, state.cluster) else state.cluster
        self.is_outdated = not state.has_member and self.cluster == state.cluster
        """Whether this node has given up its member, and will not start it again."""
        self._state, self._exchange = state, exchange
        self._statuses: dict[str, NodeStatusMessage | str] = {}

    @classmethod
    def open(cls, member_dir: MemberDir) -> JoinInspection | None:
        """Return None if ``embed.join`` does not manage this directory. Raises `SetupError`."""
        directory = NodeDirectory(member_dir.path)
        if (state := directory.load_state()) is None:
            return None
        path = member_dir.cert_file
        credentials = TlsCredentials(TlsConfig(path, path, member_dir.ca_cert_file))
        return cls(directory, state, partial(_exchange_once, credentials))

    def find_members(self, listed: list[ClusterMember]) -> list[ClusterMember]:
        """Return these members at their current addresses, and all other nodes that may have a
        member, because a survivor's own list may be outdated."""
        known = [_to_known_member(member) for member in listed]
        self._query({self._state.address, *(member.address for member in known)})
        candidates = set[KnownMember]()
        for status in list_responses(self._statuses):
            if status.state.cluster == self.cluster:
                candidates.update(status.known_members)
            if get_presence(status, self.cluster) is not Presence.EMPTY:
                candidates.add(KnownMember(status.address, status.directory))
        members = [
            member._replace(peer_urls=(peer_url_for(self._locate(one)),))
            for member, one in zip(listed, known, strict=True)
        ]
        nodes = [find_node(member, self._statuses) or member for member in known]
        seen = {"", get_directory_id(self._state.name), *(node.directory for node in nodes)}
        for other in sorted(candidates):
            if other.directory not in seen:
                seen.add(other.directory)
                address = self._locate(other)
                name, urls = f"{address}-{other.directory}", (peer_url_for(address),)
                # Its ID is unknown, and it has no vote in this member's majority.
                members.append(ClusterMember(MemberID(-len(seen)), urls, name, is_learner=True))
        return members

    def _locate(self, member: KnownMember) -> str:
        return (find_node(member, self._statuses) or member).address

    def _query(self, pending: set[str]) -> None:
        """Query these nodes, and all nodes that they know."""
        self._statuses.clear()
        own = NodeStatusMessage("", PersistentNodeState(""))
        while addresses := sorted(pending - self._statuses.keys()):
            self._statuses.update(self._exchange(addresses, own))
            for status in list_responses(self._statuses):
                pending.update(status.view, (one.address for one in status.known_members))

    def get_presence(self, member: ClusterMember) -> Presence:
        return get_member_presence(_to_known_member(member), self._statuses, self.cluster)

    def get_last_entry(self, member: ClusterMember, cluster_id: int) -> tuple[int, int] | None:
        """Return where the log of a member ends that its node has given up."""
        node = find_node(_to_known_member(member), self._statuses)
        if node is None or not (node.has_data and node.log_end):
            return None
        cluster, term, index = node.log_end
        return (term, index) if cluster == cluster_id else None

    def find_latest_token(self) -> str:
        states = (status.state for status in list_responses(self._statuses))
        return find_latest_token(self.cluster, (self._state, *states))


def _exchange_once(
    credentials: TlsCredentials, addresses: Sequence[str], own: NodeStatusMessage
) -> PeerStatuses:
    client = StatusClient(credentials)
    with ThreadPoolExecutor(MAX_NODES) as pool:
        statuses = list(pool.map(partial(client.exchange, own=own), addresses))
    client.close_unused(0)
    return dict(zip(addresses, statuses, strict=True))


def _to_known_member(member: ClusterMember) -> KnownMember:
    return make_known_member(member.name, member.peer_urls[0], is_learner=member.is_learner)
