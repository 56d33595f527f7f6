"""Helpers that apply lease operations the way a member does. Each one changes the lessor's state
and then triggers the side effects."""

from __future__ import annotations

from collections.abc import Iterable

from kvorum.common.types import LeaseID
from kvorum.member.lease.lessor import LeaseKeyLoader, Lessor


def apply_lease_grant(lessor: Lessor, id: LeaseID, ttl: int, now: float) -> int:
    """Apply `Lessor.grant` at time ``now``."""
    granted_ttl = lessor.grant(id, ttl)
    lessor.on_batch_applied(now)
    return granted_ttl


def apply_lease_checkpoint(lessor: Lessor, id: LeaseID, remaining: int, now: float) -> None:
    """Apply `Lessor.checkpoint` at time ``now``."""
    lessor.checkpoint(id, remaining)
    lessor.on_batch_applied(now)


def apply_lease_revoke(lessor: Lessor, id: LeaseID) -> list[bytes]:
    """Apply `Lessor.revoke` and notify any waiters."""
    keys = lessor.revoke(id)
    lessor.on_batch_applied(0.0)
    return keys


class FakeLessor:
    """A minimal lessor for store tests. It only tracks which lease each key is attached to."""

    def __init__(self, *leases: int) -> None:
        self._leases = leases
        self.lease_by_key: dict[bytes, int] = {}

    def attach(self, lease: LeaseID, key: bytes) -> None:
        self.lease_by_key[key] = lease

    def detach(self, key: bytes) -> None:
        self.lease_by_key.pop(key, None)

    def detach_all(self, keys: Iterable[bytes]) -> None:
        for key in keys:
            self.detach(key)

    def set_key_loader(self, load_keys: LeaseKeyLoader) -> None:
        self.lease_by_key = {}
        for lease in self._leases:
            position: bytes | None = b""
            while position is not None:
                keys, position = load_keys(lease, position)
                self.lease_by_key.update(dict.fromkeys(keys, lease))
