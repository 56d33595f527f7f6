"""The shared leases of keys that are written with ``ttl=``."""

from __future__ import annotations

from typing import Final

from kvorum.client.errors import LeaseLost
from kvorum.client.lease import Lease
from kvorum.client.plan import Plan
from kvorum.client.rpc_methods import LEASE_GRANT
from kvorum.client.session import SharedConnectionState
from kvorum.client.validation import INT64_MAX, INT64_MIN, check_int
from kvorum.common.clocks import boottime
from kvorum.pb import etcdserverpb as pb

_MAX_KEYS_PER_LEASE: Final = 1000
"""Keys per lease, as in Kubernetes, because a member deletes them all at once."""
_MAX_CACHED_TTLS: Final = 1000
"""How many different lifetimes are remembered."""


class SharedLeasePool:
    """The newest lease for each lifetime. A key shares it if the remaining time is sufficient. A
    key therefore lives for at least its ``ttl``, and up to about a tenth longer."""

    def __init__(self, session: SharedConnectionState) -> None:
        self._session = session
        self._leases: dict[int, list[float]] = {}
        """By lifetime: the ID, the time after which it is too old to share, and how many more keys
        it can have."""

    def get_or_grant(self, ttl: int, timeout: float, deadline: float | None = None) -> Plan[int]:
        """Return the ID of a lease for one more key, which lives for at least ``ttl`` seconds from
        now."""
        shared = self._leases.get(ttl)
        requested_at = boottime()
        if shared is None or requested_at >= shared[1] or shared[2] <= 0:
            padded_ttl = min(ttl + -(-ttl // 10), INT64_MAX)
            request = pb.LeaseGrantRequest(TTL=padded_ttl)
            response = yield from self._session.call(
                LEASE_GRANT, request, timeout, deadline=deadline
            )
            if len(self._leases) >= _MAX_CACHED_TTLS:
                self._leases.clear()
            # Counted from before the request, because the server's clock for it started later.
            shared = self._leases[ttl] = [
                response.ID,
                requested_at + response.TTL - ttl,
                _MAX_KEYS_PER_LEASE,
            ]
        shared[2] -= 1
        return int(shared[0])

    def discard(self, ttl: int) -> None:
        """Drop the lease for this lifetime, because it was revoked."""
        self._leases.pop(ttl, None)


def resolve_lease_id(lease: Lease | int | None) -> int:
    """Return the lease's ID, or 0 for None. Raises LeaseLost if the lease is no longer held,
    because the key would be deleted immediately."""
    if lease is None:
        return 0
    if isinstance(lease, int):
        return check_int("lease", lease, INT64_MIN)
    if not isinstance(lease, Lease):
        raise TypeError(f"lease= accepts a lease, a lock or a lease ID, not {lease!r}")
    if not lease.held:
        raise LeaseLost(f"lease {lease.id:x} is no longer held")
    return lease.id


def note_reported_loss(*leases: Lease | int | None) -> None:
    """Record that the application gets the server's LeaseLost for a write with these leases."""
    for lease in leases:
        if isinstance(lease, Lease):
            lease._has_reported_loss = True
