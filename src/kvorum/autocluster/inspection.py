"""Tells from the nodes' statuses what has become of their members."""

from __future__ import annotations

from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from kvorum.autocluster.bootstrap_protocol import (
    NodeLifecycleStage,
    NodeStatusMessage,
    PersistentNodeState,
    is_successor,
)
from kvorum.autocluster.node_addresses import MAX_NODES, address_from_peer_url, peer_url_for
from kvorum.autocluster.node_state import load_state
from kvorum.autocluster.status_exchange import OTHER_SECRET, StatusClient
from kvorum.net.tls.config import TlsConfig
from kvorum.net.tls_credentials import TlsCredentials
from kvorum.provisioning.member_dir import MemberDir
from kvorum.provisioning.recovery_files import RecoveryFiles
from kvorum.provisioning.wait_reasons import Presence


def get_presence(status: NodeStatusMessage | str, cluster: str) -> Presence:
    """Return the presence of a member of ``cluster``, according to the node at its address."""
    if isinstance(status, str):
        return Presence.OTHER_SECRET if status.startswith(OTHER_SECRET) else Presence.DOWN
    state = status.state
    is_member = state.stage in (NodeLifecycleStage.MEMBER, NodeLifecycleStage.BOOTSTRAPPING)
    # Nodes without a member may know of more or fewer recoveries than this one.
    is_related = is_successor(cluster, state.cluster) or is_successor(state.cluster, cluster)
    if state.cluster not in ("", cluster) and (is_member or not is_related):
        return Presence.OTHER_CLUSTER
    if not is_member:
        return Presence.OUTDATED if status.has_data else Presence.EMPTY
    return Presence.REFUSING if status.cannot_start else Presence.RUNNING


class JoinInspection:
    """The statuses of all nodes that can be found, for a command that runs beside one of them."""

    def __init__(self, member_dir: MemberDir, state: PersistentNodeState) -> None:
        # The node may not have run since the last recovery.
        recovered = RecoveryFiles(member_dir).read_token()
        self.cluster = recovered if is_successor(recovered, state.cluster) else state.cluster
        self._known_successor = state.successor
        path = member_dir.cert_file
        self._credentials = TlsCredentials(TlsConfig(path, path, member_dir.ca_cert_file))
        self._statuses: dict[str, NodeStatusMessage | str] = {}

    @classmethod
    def open(cls, member_dir: MemberDir) -> JoinInspection | None:
        """Return None if ``embed.join`` does not manage this directory. Raises `SetupError`."""
        state = load_state(member_dir)
        return None if state is None else cls(member_dir, state)

    def find_members(self, peer_urls: Iterable[str]) -> dict[str, str]:
        """Query the nodes of these members, and all nodes that those know. Return the addresses of
        all that may have a member, by peer URL. A survivor's own list may be outdated."""
        self._statuses.clear()
        own = NodeStatusMessage("", PersistentNodeState(""))
        pending, members = set(map(address_from_peer_url, peer_urls)), set[str]()
        client = StatusClient(self._credentials)
        with ThreadPoolExecutor(MAX_NODES) as pool:
            while addresses := sorted(pending - self._statuses.keys()):
                statuses = pool.map(partial(client.exchange, own=own), addresses)
                self._statuses.update(zip(addresses, statuses, strict=True))
                client.close_unused(0)
                for status in self._list_responses():
                    pending.update(status.view, status.member_addresses)
                    members.update(status.member_addresses)
                    if get_presence(status, self.cluster) is not Presence.EMPTY:
                        members.add(status.address)
        return {peer_url_for(address): address for address in sorted(members)}

    def _list_responses(self) -> list[NodeStatusMessage]:
        return [status for status in self._statuses.values() if not isinstance(status, str)]

    def get_presence(self, peer_url: str) -> Presence:
        return get_presence(self._statuses[address_from_peer_url(peer_url)], self.cluster)

    def find_latest_token(self) -> str:
        """Return the cluster's token after all recoveries that any node knows of. Their results may
        have been lost again."""
        tokens = [self._known_successor]
        for status in self._list_responses():
            tokens += status.state.cluster, status.state.successor
        successors = (token for token in tokens if is_successor(token, self.cluster))
        return max(successors, key=len, default=self.cluster)
