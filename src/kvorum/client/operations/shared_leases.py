"""The shared leases of keys that are written with ``ttl=``.

A lease stays until it expires, even without keys. So if each process had its own for a long
lifetime, a cron job would leave thousands. For those, all processes of a user derive the same IDs
from the lifetime and the date. Clocks only choose the ID: the server says whether its lease fits.
"""

from __future__ import annotations

from _blake2 import blake2b  # hashlib has the same function, but takes long to load OpenSSL
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from random import SystemRandom
from time import time
from typing import Any, Final, TypeAlias

from kvorum._common.clocks import boottime
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client.errors import InvalidRequest, LeaseLost
from kvorum.client.lease import Lease
from kvorum.client.plan import Plan
from kvorum.client.rpc_methods import LEASE_GRANT, TIME_TO_LIVE
from kvorum.client.session import SharedConnectionState
from kvorum.client.validation import INT64_MAX, INT64_MIN, check_int

_MAX_KEYS_PER_LEASE: Final = 1000
"""Keys per lease, as in Kubernetes, because a member deletes them all at once."""
_KEYS_PER_COUNT: Final = 100
"""How many keys a process adds to a lease that others use too, before it counts them again."""
_MAX_SHORT_TTL: Final = 86_400
_MAX_SEARCH_STEPS: Final = 32
"""After that many requests, a process uses its own lease."""
_MAX_CACHED_TTLS: Final = 1000
"""How many different lifetimes are remembered."""

Call: TypeAlias = Callable[[Any, Any], Plan[Any]]


@dataclass
class _Allowance:
    lease_id: int
    ends_at: float
    """When the lease is too old to share. This counts from before the request, because the server
    has measured the remaining time later."""
    keys: int
    slot: tuple[int, int] = (0, 0)
    """For a long lifetime, the period and the node that the ID was derived from."""


class SharedLeasePool:
    """The newest lease for each lifetime. A key shares it if the remaining time is sufficient. A
    key therefore lives for at least its ``ttl``, and up to about a tenth longer."""

    def __init__(self, session: SharedConnectionState) -> None:
        self._session = session
        self._leases: dict[int, _Allowance] = {}
        self._shares_with_others = True

    def get_or_grant(self, ttl: int, call: Call) -> Plan[int]:
        """Return the ID of a lease for one more key, which lives for at least ``ttl`` seconds from
        now."""
        shared = self._leases.get(rounded := _round_up(ttl))
        if shared is None or boottime() >= shared.ends_at or shared.keys <= 0:
            shared = (yield from self._find(call, rounded)) or (yield from _grant(call, rounded))
            if len(self._leases) >= _MAX_CACHED_TTLS:
                self._leases.clear()
            self._leases[rounded] = shared
        shared.keys -= 1
        return shared.lease_id

    def _find(self, call: Call, ttl: int) -> Plan[_Allowance | None]:
        """Return a lease that other processes find too. The candidates form a binary tree, so that
        few requests get past any number of full ones."""
        if ttl <= _MAX_SHORT_TTL or not self._shares_with_others:
            return None
        period = int(time() // (ttl // 20))  # shorter than the time that `_pad` adds
        previous = self._leases.get(ttl)
        node = previous.slot[1] if previous and previous.slot[0] == period else 1
        for _ in range(_MAX_SEARCH_STEPS):
            lease_id = derive_lease_id(self._session.settings.user, ttl, period, node)
            asked_at, request = boottime(), pb.LeaseTimeToLiveRequest(ID=lease_id, keys=True)
            found = yield from call(TIME_TO_LIVE, request)
            if not found.grantedTTL:
                yield from grant_unless_exists(call, lease_id, _pad(ttl))
            elif ttl < found.TTL and len(found.keys) < _MAX_KEYS_PER_LEASE:
                ends_at = asked_at + found.TTL - ttl
                return _Allowance(lease_id, ends_at, _KEYS_PER_COUNT, (period, node))
            else:
                node = 2 * node + SystemRandom().getrandbits(1)
        return None

    def discard(self, ttl: int) -> None:
        """Drop the lease for this lifetime, because it was revoked."""
        self._leases.pop(_round_up(ttl), None)

    def stop_sharing(self, ttls: Iterable[int]) -> bool:
        """Return whether a request with these lifetimes may have been denied because of somebody
        else's key on a lease. If so, use only this client's own leases from now on."""
        is_shared = max(ttls) > _MAX_SHORT_TTL
        if is_shared and self._shares_with_others:
            self._shares_with_others, self._leases = False, {}
        return is_shared


def _round_up(ttl: int) -> int:
    """Add up to 3% to a long lifetime, so that similar ones share their leases."""
    step = 1 if ttl <= _MAX_SHORT_TTL else 1 << (ttl.bit_length() - 6)
    return -(-ttl // step) * step


def _pad(ttl: int) -> int:
    """Return the TTL of a lease. It can be shared until it has used up the difference."""
    return min(ttl + -(-ttl // (10 if ttl <= _MAX_SHORT_TTL else 16)), INT64_MAX)


def _grant(call: Call, ttl: int) -> Plan[_Allowance]:
    asked_at = boottime()
    response = yield from call(LEASE_GRANT, pb.LeaseGrantRequest(TTL=_pad(ttl)))
    return _Allowance(response.ID, asked_at + response.TTL - ttl, _MAX_KEYS_PER_LEASE)


def derive_lease_id(*names: str | bytes | int) -> int:
    """Return the same ID in every process."""
    return 1 + (int.from_bytes(blake2b(repr(names).encode(), digest_size=8).digest()) >> 2)


def grant_unless_exists(call: Call, lease_id: int, ttl: int) -> Plan[None]:
    """Create a lease. A request that is repeated or arrives late leaves no second one."""
    try:
        yield from call(LEASE_GRANT, pb.LeaseGrantRequest(ID=lease_id, TTL=ttl))
    except InvalidRequest as error:
        if error.message != "etcdserver: lease already exists":
            raise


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
