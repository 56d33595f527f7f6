"""Leases and locks, as the application sees them."""

from __future__ import annotations

import os
from collections.abc import Callable

from kvorum._common.clocks import boottime
from kvorum.client.validation import check_seconds


def make_lease_id() -> int:
    """Never 0, because etcd would then choose the ID itself."""
    return 1 + (int.from_bytes(os.urandom(8)) >> 2)


class Lease:
    """A lease that this client holds. To have a key deleted when the lease ends, pass the lease as
    ``lease=`` when you write the key."""

    def __init__(
        self, id: int, ttl: int, expires_at: float, clock: Callable[[], float] = boottime
    ) -> None:
        self.id = id
        """The ID of the lease on the server."""
        self.ttl = ttl
        """The lifetime granted by the server, in seconds. etcd grants a minimum of about two."""
        self._expires_at = expires_at
        self._clock = clock
        """Counts the time that the server counts against the lease."""
        self._pid = os.getpid()
        self._heartbeat_deadline = float("inf")
        self._has_ended = False
        """Never reset, so that no late renewal can revive the lease, however threads interleave."""
        self._has_reported_loss = False
        self._is_lent = False
        """Whether a recipe has given it to the application, which may attach keys of its own."""
        self._is_empty = False
        """Whether it is known to have no keys any more."""

    @property
    def held(self) -> bool:
        """Whether the lease is guaranteed to still be valid. The client checks its own clock, and
        treats the lease as expired no later than the server does. Once this is false, it stays
        false. It is always false in a forked process."""
        if self._clock() < self._expires_at and self._pid == os.getpid() and not self._has_ended:
            return True
        self._has_ended = self._has_reported_loss = True
        return False

    def heartbeat(self, timeout: float) -> None:
        """Report progress, and promise to do so again within `timeout` seconds. If the application
        misses that, the client stops renewing the lease. It is then lost, and another client can
        take over once its `ttl` has passed.

        Until the first call, the lease is renewed for as long as the process lives, even if the
        code that holds it hangs.
        """
        self._heartbeat_deadline = self._clock() + check_seconds("timeout", timeout, positive=True)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.id:x}, {'held' if self.held else 'not held'}>"

    def set_expiry(self, expires_at: float) -> None:
        """Record that the server keeps the lease until this time, by the lease's clock."""
        self._expires_at = expires_at

    def mark_ended(self) -> None:
        """Record that the lease was lost or released."""
        self._has_ended = True


class Lock(Lease):
    """A lock or leadership that this client holds, with its lease. To have a key deleted when the
    lock is released or lost, pass the lock as ``lease=`` when you write the key."""

    def __init__(self, lease: Lease, *, key: str, raw_key: bytes, token: int) -> None:
        super().__init__(lease.id, lease.ttl, lease._expires_at, lease._clock)
        self._has_ended = lease._has_ended
        self.key = key
        """The key that represents the lock in the store, without the client's namespace."""
        self.raw_key = raw_key
        """The key as the server stores it, with the client's namespace."""
        self.token = token
        """A number that grows each time the lock changes hands. Store it with your data, and reject
        writes with a lower number, so that a client that was frozen cannot overwrite newer data."""
