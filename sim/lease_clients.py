"""Simulated lease clients, and a check that no lease expires early."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

from kvorum._wire.pb import etcdserverpb as pb
from kvorum.testing.history import Operation, Put, Revoke
from sim import history_proto_conversion
from sim.grpc_calls import CallResult, SimClientCall
from sim.kv_clients import RpcClient
from sim.member import SimMember

KEYS_PER_LEASE: Final = 3
RAPID_RENEWAL_SECONDS: Final = 0.06
RENEWAL_TIMEOUT_SECONDS: Final = 5.0
"""How long to wait for a keep-alive response."""


@dataclass(slots=True)
class LeaseHistory:
    """A lease as seen by its client. ``renewals`` holds a (request time, response time, TTL) tuple
    for the grant and for each renewal. All values are in simulated seconds."""

    id: int
    renewals: list[tuple[float, float, int]] = field(default_factory=list)
    revoke_requested_at: float | None = None
    """The time at which the client first tried to revoke the lease."""


class LeaseClient:
    """Repeatedly grants a lease, attaches keys, renews it a few times, and then revokes it or lets
    it expire."""

    def __init__(self, rpc: RpcClient, number: int) -> None:
        self.stopped = False
        self.leases: list[LeaseHistory] = []
        self._rpc = rpc
        self._random = rpc.random
        self._number = number
        self._renewals_left = 0

    def start(self) -> None:
        self._rpc.scheduler.call_later(self._random.expovariate(1 / 0.3), self._grant_lease)

    def _grant_lease(self) -> None:
        if self.stopped:
            return
        lease_id = (self._number << 20) + len(self.leases) + 1
        lease = LeaseHistory(lease_id)
        self.leases.append(lease)
        ttl = self._random.randint(1, 3)
        request = pb.LeaseGrantRequest(ID=lease_id, TTL=ttl).SerializeToString()
        sent_at = self._rpc.scheduler.now

        def on_done(outcome: CallResult) -> None:
            if outcome.code:
                self._abandon_lease(lease, sent_at)
                return
            granted_ttl = pb.LeaseGrantResponse.FromString(outcome.message).TTL
            lease.renewals.append((sent_at, self._rpc.scheduler.now, granted_ttl))
            # Record in the history that the lease can expire at any time after it is granted.
            self._record_possible_expiry(lease, sent_at)
            self._renewals_left = self._random.randint(0, 6)
            self._attach_keys(lease, KEYS_PER_LEASE)

        if not self._rpc.call_unary(history_proto_conversion.GRANT, request, on_done):
            self._abandon_lease(lease, sent_at)

    def _abandon_lease(self, lease: LeaseHistory, sent_at: float) -> None:
        """Give up on a lease that may or may not have been granted. It does not have any keys
        attached yet."""
        self._record_possible_expiry(lease, sent_at)
        self.start()

    def _record_possible_expiry(self, lease: LeaseHistory, sent_at: float) -> None:
        self._rpc.history.operations.append(Operation("expiry", Revoke(lease.id), sent_at))

    def _attach_keys(self, lease: LeaseHistory, keys_left: int) -> None:
        if self.stopped or not keys_left:
            self._schedule_renewal(lease)
            return
        key = b"lease%d.%d" % (self._number, keys_left)
        value = b"%d.%d" % (lease.id, keys_left)
        put = Put(key, value, lease=lease.id)
        self._rpc.send_request(put, lambda operation: self._attach_keys(lease, keys_left - 1))

    def _schedule_renewal(self, lease: LeaseHistory) -> None:
        if self.stopped:
            return
        if self._renewals_left <= 0:
            self._revoke_or_let_expire(lease)
            return
        self._renewals_left -= 1
        ttl = lease.renewals[-1][2]
        self._rpc.scheduler.call_later(
            self._random.uniform(0.05, 0.6) * ttl, self._renew_lease, lease
        )

    def _renew_lease(self, lease: LeaseHistory) -> None:
        if self.stopped:
            return
        sent_at = self._rpc.scheduler.now
        calls: list[SimClientCall] = []

        def on_response(message: bytes) -> None:
            ttl = pb.LeaseKeepAliveResponse.FromString(message).TTL
            if ttl > 0:
                lease.renewals.append((sent_at, self._rpc.scheduler.now, ttl))
            else:
                self._renewals_left = 0
            calls[0].end(CallResult(0))

        def on_end(outcome: CallResult) -> None:
            self._schedule_renewal(lease)

        call = self._rpc.open_stream(history_proto_conversion.KEEP_ALIVE, on_response, on_end)
        if call is None:
            self._schedule_renewal(lease)
            return
        calls.append(call)
        call.send(pb.LeaseKeepAliveRequest(ID=lease.id).SerializeToString())
        self._rpc.scheduler.call_later(
            RENEWAL_TIMEOUT_SECONDS, call.end, CallResult(1, error="deadline", from_server=False)
        )

    def _revoke_or_let_expire(self, lease: LeaseHistory) -> None:
        if self._random.random() < 0.4:
            lease.revoke_requested_at = self._rpc.scheduler.now
            self._rpc.send_request(Revoke(lease.id), lambda operation: self.start())
        else:
            self._rpc.scheduler.call_later(self._random.uniform(0, 3), self.start)


class LeaderLeaseClient(LeaseClient):
    """Renews a lease at the leader for as long as that member responds promptly, and then lets it
    expire. So the last renewal is often one by a leader that has already been replaced."""

    def _schedule_renewal(self, lease: LeaseHistory) -> None:
        self._renew_at(self._rpc.cluster.find_leader(), lease)

    def _renew_at(self, member: SimMember | None, lease: LeaseHistory) -> None:
        if self.stopped or member is None or member.process is None or not member.is_serving:
            self.start()
            return
        scheduler = self._rpc.scheduler
        sent_at = scheduler.now

        def on_response(message: bytes) -> None:
            if ttl := pb.LeaseKeepAliveResponse.FromString(message).TTL:
                lease.renewals.append((sent_at, scheduler.now, ttl))

        def renew_again_or_give_up() -> None:
            call.end(CallResult(1, error="deadline", from_server=False))
            was_renewed = lease.renewals[-1][0] == sent_at
            self._renew_at(member if was_renewed else None, lease)

        method = member.methods[history_proto_conversion.KEEP_ALIVE]
        network = self._rpc.cluster.client_network
        call = network.open_stream(member.process, method, on_response, lambda outcome: None)
        call.send(pb.LeaseKeepAliveRequest(ID=lease.id).SerializeToString())
        scheduler.call_later(RAPID_RENEWAL_SECONDS, renew_again_or_give_up)


def check_no_early_lease_expiry(
    leases: list[LeaseHistory], revoked: dict[int, float], drift: float
) -> list[str]:
    """Check that each lease lasts for the TTL that the server returned, unless its client revokes
    it. The TTL is measured from the time the request was sent, with an allowance for clock drift.
    """
    violations = []
    for lease in leases:
        revoked_at = revoked.get(lease.id)
        if revoked_at is None or (
            lease.revoke_requested_at is not None and lease.revoke_requested_at <= revoked_at
        ):
            continue
        for sent_at, acked_at, ttl in lease.renewals:
            if revoked_at < sent_at + ttl / (1 + drift):
                violations.append(
                    f"lease {lease.id} ended at {revoked_at:.6f},"
                    f" but a renewal sent at {sent_at:.6f} and acked"
                    f" at {acked_at:.6f} guaranteed {ttl} s"
                )
    return violations
