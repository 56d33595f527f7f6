"""Entries about leases, applied: the log's part and then what follows from it, as in a member."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from kvorum.common.types import LeaseID
from kvorum.member.lease.lessor import Lessor


def grant(lessor: Lessor, id: LeaseID, ttl: int, now: float) -> int:
    """`Lessor.grant`, at a time."""
    given = lessor.grant(id, ttl)
    lessor.settle(now)
    return given


def checkpoint(lessor: Lessor, id: LeaseID, remaining: int, now: float) -> None:
    """`Lessor.checkpoint`, at a time."""
    lessor.checkpoint(id, remaining)
    lessor.settle(now)


def revoke(lessor: Lessor, id: LeaseID) -> list[bytes]:
    """`Lessor.revoke`; who waits for it has heard of it."""
    keys = lessor.revoke(id)
    lessor.settle(0.0)
    return keys


class Attached:
    """The part of a lessor that a store uses: which key has which of these leases."""

    def __init__(self, *leases: int) -> None:
        self._leases = leases
        self.of: dict[bytes, int] = {}

    def attach(self, lease: LeaseID, key: bytes) -> None:
        self.of[key] = lease

    def detach(self, key: bytes) -> None:
        self.of.pop(key, None)

    def detach_all(self, keys: Iterable[bytes]) -> None:
        for key in keys:
            self.detach(key)

    def restored(self, held: Callable[[int], Iterable[bytes]]) -> None:
        self.of = {key: lease for lease in self._leases for key in held(lease)}
