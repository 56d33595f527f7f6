"""Announces this member's name and client URLs to the cluster in a log entry, as in etcd. The
member is considered ready and started only once that entry has been applied."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from kvorum._common import failpoint
from kvorum._common.log import get_logger
from kvorum._member.membership import RaftCluster
from kvorum._member.server.consensus.proposer import CallbackCaller, Proposer
from kvorum._wire.pb import membershippb

lg = get_logger()


@dataclass(eq=False, repr=False, kw_only=True)
class AttributePublisher:
    """Proposes the entry until it has been applied, then calls ``on_ready`` once."""

    name: str
    client_urls: tuple[str, ...]
    cluster: RaftCluster
    proposer: Proposer
    on_ready: Callable[[], None]

    def __post_init__(self) -> None:
        self.published = False
        self._publishing = self._is_outdated = False
        self._failpoint_delay = failpoint.FailpointDelay()

    def publish_if_needed(self) -> None:
        """Propose the entry, unless it has been applied or is being proposed. This must be called
        when a leader is elected, and periodically, because a proposal may be lost."""
        if (self.published and not self._is_outdated) or self._publishing:
            return
        if not (
            failpoint.active
            and self._failpoint_delay.should_wait(self.publish_if_needed, "beforePublishing")
        ):
            self._propose_attributes()

    def republish(self) -> None:
        """Propose the entry once more, because other members may have lost its result."""
        self._is_outdated = True
        self.publish_if_needed()

    def on_snapshot_restored(self) -> None:
        """Check whether a leader's snapshot, which has replaced the state, contains this member's
        name and URLs. If it does, the entry with them was applied before the snapshot was taken. It
        will not be applied here, so this is the only sign that the member is ready."""
        member = self.cluster.members.get(self.cluster.local)
        # If they differ, the flags have changed since, and the new values must still be published.
        expected = (self.name, self.client_urls)
        if not self.published and member and (member.name, member.client_urls) == expected:
            self._on_publish_done("")

    def _propose_attributes(self) -> None:
        self._publishing = True
        attributes = membershippb.Attributes(name=self.name, client_urls=self.client_urls)
        request = membershippb.ClusterMemberAttrSetRequest(
            member_ID=self.cluster.local, member_attributes=attributes
        )
        self.proposer.propose(
            "cluster_member_attr_set", request, CallbackCaller(self._on_publish_done)
        )

    def _on_publish_done(self, error: str) -> None:
        self._publishing = False
        if self.published:  # republished, or already found in a snapshot
            self._is_outdated &= bool(error)
            return
        if error:
            # The next call of `publish_if_needed` tries again.
            lg.warn("failed to publish local member to cluster through raft", error=error)
            return
        self.published = True
        lg.info(
            "published local member to cluster through raft",
            local_member_id=f"{self.cluster.local:x}",
            local_member_attributes={"Name": self.name, "ClientURLs": list(self.client_urls)},
            cluster_id=f"{self.cluster.id:x}",
        )
        # Like etcd, the member serves clients only after this.
        self.on_ready()
