"""Revokes expired leases.

Only the leader does this. It proposes to revoke a lease, and every member deletes the lease and its
keys when it applies that entry.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from kvorum._common.types import LeaseID, Principal, Term
from kvorum._member.lease.lessor import Lessor
from kvorum._member.server.consensus.applied_feed import AppliedBatch
from kvorum._member.server.consensus.proposer import CallbackCaller, Proposer
from kvorum._member.server.leadership.tracker import LeaderTracker
from kvorum._member.server.task_manager import TaskCoroutine
from kvorum._wire.pb import etcdserverpb as pb

EXPIRY_INTERVAL_SECONDS: Final = 0.5
"""Seconds between two checks for expired leases, as in etcd."""
MAX_IN_FLIGHT: Final = 16
"""Number of revocations that may be proposed but not completed, as in etcd."""
EXPIRY_BATCH_SIZE: Final = 500
"""Number of expired leases that are taken from the lessor at a time."""


@dataclass(eq=False, repr=False)
class LeaseExpiryClockStarter:
    """Subscribes to applied batches, and starts the expiry clock of leases on the leader.

    ``get_leader_term`` returns the term in which this member leads, or None. ``extend_seconds`` is
    the additional time that every lease gets when this member becomes the leader, because no client
    could renew it during the election.
    """

    lessor: Lessor
    get_leader_term: Callable[[], Term | None]
    clock: Callable[[], float]
    extend_seconds: float

    def on_applied(self, batch: AppliedBatch) -> None:
        """Let leases expire once this member has applied the first entry of its own term. At that
        point, all entries of earlier terms have been applied, so it knows all leases and
        renewals."""
        lessor = self.lessor
        if batch.new_terms and not lessor.primary and self.get_leader_term() in batch.new_terms:
            lessor.promote(self.clock(), self.extend_seconds)
        # Entries are applied without reference to a clock, so the leases granted in this batch get
        # their expiry time here.
        lessor.on_batch_applied(self.clock())

    def reload_state(self) -> None:
        """Do nothing: the reloaded leases get their expiry times when this member becomes the
        leader again."""


@dataclass(eq=False, repr=False)
class ExpiredLeaseRevoker:
    """Proposes revocations for the leases that the lessor returns.

    The owner calls `expire_leases` every `EXPIRY_INTERVAL_SECONDS` seconds. ``expired_count``
    counts the revoked leases. ``get_principal`` returns the principal for the revocations, because
    they are authorized like client requests. ``propose_checkpoints`` is called after each check.
    """

    lessor: Lessor
    proposer: Proposer
    propose_checkpoints: Callable[[float], None]
    get_principal: Callable[[], Principal]
    leadership: LeaderTracker
    spawn: Callable[[TaskCoroutine], object]

    def __post_init__(self) -> None:
        self.expired_count = 0
        # Expired leases whose revocation has not been proposed yet, the next one last.
        self._due: list[LeaseID] = []
        self._in_flight = 0  # revocations in progress, from 0 to MAX_IN_FLIGHT
        self._proposing = False
        self._is_awaiting_quorum = False

    def expire_leases(self) -> None:
        """If this member leads, call `revoke_expired`. A quorum must have confirmed the leadership
        recently, because another leader may have renewed the leases."""
        if not self.leadership.raft.is_leader:
            return
        now = self.leadership.loop.time()
        if self.leadership.can_skip_quorum_check(now):
            self.revoke_expired(now)
        elif not self._is_awaiting_quorum:
            self._is_awaiting_quorum = True
            self.spawn(self._confirm_leader_and_revoke())

    async def _confirm_leader_and_revoke(self) -> None:
        try:
            if await self.leadership.ensure_leadership():
                self.revoke_expired(self.leadership.loop.time())
        finally:
            self._is_awaiting_quorum = False

    def revoke_expired(self, now: float) -> None:
        """Propose to revoke the leases that have expired by ``now``, a time on the lessor's
        clock."""
        if not self._due:
            self._due = list(self.lessor.take_expired(now, EXPIRY_BATCH_SIZE))
            self._due.reverse()
        self._propose_revocations()
        self.propose_checkpoints(now)

    def on_demoted(self) -> None:
        """Forget which leases have expired, because this member is no longer the leader, and the
        new leader may renew them."""
        self._due.clear()

    def _on_revoke_done(self, error: str) -> None:
        """Propose the next revocation, now that one has completed."""
        assert 0 < self._in_flight <= MAX_IN_FLIGHT, self._in_flight
        # After an error, either the lease no longer exists, or the lessor will return it again.
        if not error:
            self.expired_count += 1
        self._in_flight -= 1
        self._propose_revocations()

    def _propose_revocations(self) -> None:
        if self._proposing:
            # The proposer may refuse immediately, which calls this from within the loop below. That
            # loop continues with the next lease anyway.
            return
        self._proposing = True
        while self._due and self._in_flight < MAX_IN_FLIGHT:
            self._in_flight += 1
            request = pb.LeaseRevokeRequest(ID=self._due.pop())
            caller = CallbackCaller(self._on_revoke_done, self.get_principal())
            # If another member becomes the leader, this must not be forwarded to it, because it may
            # have renewed the lease. (etcd does forward it.)
            self.proposer.propose("lease_revoke", request, caller, leader_only=True)
        self._proposing = False
