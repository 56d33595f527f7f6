"""The shared leases of keys that are written with ``ttl=``."""

from __future__ import annotations

from typing import Final

from kvorum.client.arguments import HIGHEST, LOWEST, whole
from kvorum.client.errors import Lost
from kvorum.client.lease import Lease, now
from kvorum.client.methods import GRANT
from kvorum.client.session import Plan, Session
from kvorum.common.pb import etcdserverpb as pb

_MOST_KEYS: Final = 1000
"""Keys per lease, as in Kubernetes, because a member deletes them all at once."""
_KINDS: Final = 1000
"""How many different lifetimes are remembered."""


class SharedLeases:
    """The newest lease for each lifetime. A key shares it if the remaining time is sufficient. A
    key therefore lives for at least its ``ttl``, and up to about a tenth longer."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._leases: dict[int, list[float]] = {}
        """By lifetime: the ID, the time after which it is too old to share, and how many more keys
        it can have."""

    def take(self, ttl: int, timeout: float, until: float | None = None) -> Plan[int]:
        """Return the ID of a lease for one more key, which lives for at least ``ttl`` seconds from
        now."""
        shared = self._leases.get(ttl)
        begun = now()
        if shared is None or begun >= shared[1] or shared[2] <= 0:
            longer = min(ttl + -(-ttl // 10), HIGHEST)
            request = pb.LeaseGrantRequest(TTL=longer)
            answer = yield from self._session.ask(GRANT, request, timeout, until=until)
            if len(self._leases) >= _KINDS:
                self._leases.clear()
            # Counted from before the request, because the server's clock for it started later.
            shared = self._leases[ttl] = [answer.ID, begun + answer.TTL - ttl, _MOST_KEYS]
        shared[2] -= 1
        return int(shared[0])

    def forget(self, ttl: int) -> None:
        """Drop the lease for this lifetime, because it was revoked."""
        self._leases.pop(ttl, None)


def lease_id(lease: Lease | int | None) -> int:
    """Return the lease's ID, or 0 for None. Raises Lost if the lease is no longer held, because the
    key would be deleted immediately."""
    if lease is None:
        return 0
    if isinstance(lease, int):
        return whole("lease", lease, LOWEST)
    if not isinstance(lease, Lease):
        raise TypeError(f"lease= accepts a lease, a lock or a lease ID, not {lease!r}")
    if not lease.held:
        raise Lost(f"lease {lease.id:x} is no longer held")
    return lease.id
