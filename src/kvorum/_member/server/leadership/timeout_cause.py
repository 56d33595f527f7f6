"""Determines the likely cause of a request timeout, and picks one of etcd's four timeout errors."""

from __future__ import annotations

from kvorum._common import errors
from kvorum._common.errors import EtcdError
from kvorum._common.types import MemberID
from kvorum._member.membership import RaftCluster
from kvorum._member.raft.types import NONE
from kvorum._member.server.consensus.raftnode import RaftNode


class TimeoutClassifier:
    """Chooses the error for a proposal that got no response in time.

    ``election_timeout`` is in seconds. All timestamps use the event loop's clock.
    """

    def __init__(self, raft: RaftNode, cluster: RaftCluster, election_timeout: float) -> None:
        self._raft = raft
        self._cluster = cluster
        self._election_timeout = election_timeout
        self._elected_at = float("-inf")  # when this member last became the leader
        self._leader_lost_at = float("-inf")  # when the last leader was lost

    def on_elected(self, now: float) -> None:
        """Record that this member has become the leader."""
        self._elected_at = now

    def on_leader_lost(self, now: float) -> None:
        """Record that there is no longer a leader."""
        self._leader_lost_at = now

    def classify(self, started_at: float, is_unsent: bool) -> type[EtcdError]:
        """Return the error for a proposal that was made at ``started_at``. Clients may repeat the
        request only if it ``is_unsent``, which means that Raft has never received it."""
        if is_unsent and self._raft.leader == NONE and started_at > self._leader_lost_at:
            return errors.ContextDeadlineExceeded
        # The previous leader may have been down for up to two election timeouts before this member
        # was elected.
        leader_lost_at = self._elected_at - 2 * self._election_timeout
        if leader_lost_at < started_at < self._elected_at:
            return errors.TimeoutDueToLeaderFail
        leader = self._raft.leader
        # A leader depends on its followers, and a follower on its connection to the leader.
        if leader == self._cluster.local:
            connected = self._has_quorum_since(started_at)
        else:
            connected = leader == NONE or self._is_connected_since(leader, started_at)
        return errors.Timeout if connected else errors.TimeoutDueToConnectionLost

    def _is_connected_since(self, member: MemberID, timestamp: float) -> bool:
        since = self._raft.transport.active_since(member)
        return since is not None and since < timestamp

    def _has_quorum_since(self, timestamp: float) -> bool:
        """Whether more than half of the members have been connected since then. As in etcd,
        learners are counted like voters here."""
        members = self._cluster.members
        local = self._cluster.local
        count = sum(m == local or self._is_connected_since(m, timestamp) for m in members)
        return count >= len(members) // 2 + 1
