"""How one thread of a node talks to the cluster."""

from __future__ import annotations

from contextlib import suppress

from kvorum._hosting.autocluster.bootstrap_protocol import PeerStatuses
from kvorum._hosting.autocluster.local_node import LocalNode
from kvorum._hosting.autocluster.node_io import NodeClient
from kvorum.client.errors import AccessDenied, Error
from kvorum.client.results import Member


class ClusterConnection:
    """Owns a client, and reuses it if possible, because each login is a write to the cluster. Only
    one thread may use it."""

    def __init__(self, node: LocalNode) -> None:
        self._node = node
        self._client: NodeClient | None = None
        self._rejection = ""
        """Why the cluster has rejected the last request of `fetch_members`."""
        self._is_password_stored = not node.options.fallback_secrets

    def connect(self, targets: list[str]) -> NodeClient:
        """Return a client for these addresses, which is valid until the next call."""
        if self._client is None or self._client.targets != targets:
            self.close()
            self._client = self._node.io.connect(self._node.access, targets)
        return self._client

    def close(self) -> None:
        if self._client is not None:
            self._client.close()
            self._client = None

    def fetch_members(self, targets: list[str]) -> list[Member]:
        """Fetch the current members from these nodes; empty if no majority confirms them."""
        self._rejection = ""
        if not targets:
            return []
        try:
            members = self.connect(targets).list_members()
        except Error as error:
            self._rejection = error.message if isinstance(error, AccessDenied) else ""
            return []
        self._node.remember_members(members, targets)
        return members

    def store_password(self) -> None:
        """While the secret is changing, store its password in the cluster. Members check logins
        against a file instead, but the stored one would apply to a copy of the data."""
        if not self._is_password_stored and self._client is not None:
            with suppress(Error):
                self._client.store_password()
                self._is_password_stored = True

    def explain_unavailable(self, others: PeerStatuses, restore_problem: str = "") -> str:
        """Return why no member serves this node, and the next step."""
        node = self._node
        if conflict := node.find_conflict(others):
            return conflict
        if self._rejection:
            return (
                f"the cluster rejects this instance's credentials ({self._rejection}). Check that"
                f" all instances accept its secret, and that the user {node.access.user} has the"
                " role root"
            )
        return node.explain_no_majority(others, restore_problem)
