"""Leases that no application has seen, and that the next lock or job can use without a request.

If leases are needed in quick succession, the request that revokes one also carries the grant of the
next, so both share a sync. A queue passes a job's lease on to the next job, unless the application
has read its ID. A spare lease is revoked if nobody takes it within 100 ms. A lock never gets the
lease, and so the key, of an earlier lock.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from time import monotonic
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from kvorum.client.aio.lease_resource import SpareLease

_MAX_AGE_SECONDS: Final = 0.1
"""How much of its lifetime a lease may have used up when its holder gets it."""
_MAX_SPARES: Final = 32


class SpareLeases:
    """Any thread may use this. Whoever removes a lease from it owns that lease."""

    def __init__(self) -> None:
        self._spares: deque[SpareLease] = deque()
        self._last_demand = 0, 0.0
        """The lifetime that was last asked for, and when."""

    def __bool__(self) -> bool:
        return bool(self._spares)

    @property
    def has_room(self) -> bool:
        return len(self._spares) < _MAX_SPARES

    def record_demand(self, ttl: int) -> bool:
        """Return whether such leases are needed so often that a spare one would be used."""
        now = monotonic()
        (last_ttl, last_at), self._last_demand = self._last_demand, (ttl, now)
        return ttl == last_ttl and now - last_at < _MAX_AGE_SECONDS

    def add(self, spare: SpareLease) -> None:
        self._spares.append(spare)

    def take(self, ttl: int) -> SpareLease | None:
        for spare in self._spares.copy():
            if spare.is_granted and spare.requested_ttl == ttl and is_fresh(spare.age):
                with suppress(ValueError):  # another thread took it first
                    self._spares.remove(spare)
                    return spare
        return None

    def remove_unusable(self, *, is_closing: bool) -> Iterator[SpareLease]:
        for spare in self._spares.copy():
            if is_closing or not is_fresh(spare.age):
                with suppress(ValueError):
                    self._spares.remove(spare)
                    yield spare


def is_fresh(age: float) -> bool:
    return age < _MAX_AGE_SECONDS
