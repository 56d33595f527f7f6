"""Entries about leases, applied: the log's part and then what follows from it, as in a member."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from kvorum.common.types import LeaseID
from kvorum.member.lease.lessor import Lessor


def apply_lease_grant(lessor: Lessor, id: LeaseID, ttl: int, now: float) -> int:
    """`Lessor.grant`, at a time."""
    granted_ttl = lessor.grant(id, ttl)
    lessor.on_batch_applied(now)
    return granted_ttl


def apply_lease_checkpoint(lessor: Lessor, id: LeaseID, remaining: int, now: float) -> None:
    """`Lessor.checkpoint`, at a time."""
    lessor.checkpoint(id, remaining)
    lessor.on_batch_applied(now)


def apply_lease_revoke(lessor: Lessor, id: LeaseID) -> list[bytes]:
    """`Lessor.revoke`; who waits for it has heard of it."""
    keys = lessor.revoke(id)
    lessor.on_batch_applied(0.0)
    return keys


class FakeLessor:
    """The part of a lessor that a store uses: which key has which of these leases."""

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

    def set_key_loader(self, load_keys: Callable[[int], Iterable[bytes]]) -> None:
        self.lease_by_key = {key: lease for lease in self._leases for key in load_keys(lease)}
