"""Logs the remaining time of long leases, so that a new leader does not restart their TTLs.

The gate ``LeaseCheckpoint`` selects etcd's checkpoints, or none. Without it, Kvorum logs its own
(``lease/checkpoint_codec.py``). A leader continues an epoch only if the leader before it has logged
that epoch. Otherwise, it starts a new one, and leases get their full TTL, which is always safe.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from random import Random

from kvorum._common.types import LeaseID, Term
from kvorum._member.lease.checkpoint_codec import EPOCH_LIMIT, CheckpointEpoch, encode_checkpoint
from kvorum._member.lease.lessor import NO_LEASE, Lessor
from kvorum._member.membership import RaftCluster
from kvorum._member.server.apply.applier import Applier
from kvorum._member.server.consensus.applied_feed import AppliedBatch
from kvorum._member.server.consensus.proposer import NullCaller, Proposer
from kvorum._member.server.consensus.raftnode import RaftNode
from kvorum._wire.pb import etcdserverpb as pb


@dataclass(eq=False, repr=False)
class LeaseCheckpointer:
    """Logs checkpoints on the leader, and remembers their epoch on every member.

    ``last_epoch`` is the last epoch that this member has applied, and ``save_epoch`` keeps it for
    the next start. It is not part of the database, because terms start again after a restore.
    ``gate`` is None unless it was set. ``is_persistent`` returns whether the members store
    checkpoints.
    """

    lessor: Lessor
    proposer: Proposer
    raft: RaftNode
    applier: Applier
    cluster: RaftCluster
    rng: Random
    gate: bool | None
    is_persistent: Callable[[], bool]
    is_log_complete: bool
    last_epoch: CheckpointEpoch | None
    save_epoch: Callable[[CheckpointEpoch], object]

    def __post_init__(self) -> None:
        self._own_epoch = CheckpointEpoch(0, 0)

    def on_applied(self, batch: AppliedBatch) -> None:
        logged = self.lessor.logged_epoch
        if logged is not None and logged != self.last_epoch:
            self.last_epoch = logged
            self.save_epoch(logged)
        if self.lessor.has_stray_checkpoint:
            self.lessor.has_stray_checkpoint = False
            self._start_epoch()
            self._propose(self._encode([]))
        # This does not wait for the timer, because the next change of leader may come first.
        if batch.new_terms:
            self._try_choose_epoch()

    def reload_state(self) -> None:
        """Do nothing: every request with checkpoints repeats their epoch."""

    def propose_due_checkpoints(self, now: float) -> None:
        if not (self.gate or self._try_choose_epoch()):
            return
        # A client may know of a revocation that is not applied here yet, and grant that ID again.
        if self.applier.index < self.raft.committed:
            return
        if due := self.lessor.take_due_checkpoints(now):
            self._propose(due if self.gate else self._encode(due))

    def _try_choose_epoch(self) -> bool:
        """Continue the previous leader's epoch or start a new one, once per term. Return whether
        Kvorum's own checkpoints may be logged now."""
        term, last = self.raft.term, self.last_epoch
        if not (self.lessor.primary and self.applier.term == term and self._is_supported()):
            return False
        if self._own_epoch.term == term:
            return True
        if last is not None and last.term == self.applier.previous_term and self.is_log_complete:
            if self._may_have_missed_etcd_leader(Term(last.term)):
                return False
            if self.lessor.resume_checkpoints(last.id):
                self._own_epoch = CheckpointEpoch(last.id, term)
                self._propose(self._encode([]))
                return True
        self._start_epoch()
        return True

    def _start_epoch(self) -> None:
        """Once the new epoch is in the log, all earlier checkpoints are invalid."""
        self._own_epoch = CheckpointEpoch(self.rng.randrange(1, EPOCH_LIMIT), self.raft.term)

    def _is_supported(self) -> bool:
        peers = self.cluster.remote_members()
        are_all_kvorum = all(self.raft.transport.runs_kvorum(peer.id) for peer in peers)
        return self.gate is None and are_all_kvorum and self.is_persistent()

    def _may_have_missed_etcd_leader(self, previous_term: Term) -> bool:
        """etcd can renew leases before its first entry is committed, and so in a term that has left
        no trace in the log. A member that is not connected may have been replaced by etcd."""
        return self.raft.term > previous_term + 1 and any(
            self.raft.transport.active_since(peer.id) is None
            for peer in self.cluster.remote_members()
        )

    def _encode(self, due: list[tuple[LeaseID, int]]) -> list[tuple[LeaseID, int]]:
        """Return Kvorum's own checkpoints for these remaining seconds, preceded by their epoch."""
        epoch, term = self._own_epoch
        return [(id, encode_checkpoint(epoch, value)) for id, value in [(NO_LEASE, term), *due]]

    def _propose(self, checkpoints: list[tuple[LeaseID, int]]) -> None:
        """If the proposal is lost, leases only expire later."""
        request = pb.LeaseCheckpointRequest()
        for id, remaining in checkpoints:
            request.checkpoints.add(ID=id, remaining_TTL=remaining)
        self.proposer.propose("lease_checkpoint", request, NullCaller(), leader_only=True)
