"""Helpers that apply lease operations the way a member does. Each one changes the lessor's state
and then triggers the side effects."""

from __future__ import annotations

from harness.flatten_chunks import flatten_chunks
from kvorum._common.key_ranges import KeyRangeSet
from kvorum._common.types import LeaseID
from kvorum._member.lease.lessor import Lessor
from kvorum._member.mvcc.store_reader import StoreReader


def apply_lease_grant(lessor: Lessor, id: LeaseID, ttl: int, now: float) -> int:
    """Apply `Lessor.grant` at time ``now``."""
    granted_ttl = lessor.grant(id, ttl)
    lessor.on_batch_applied(now)
    return granted_ttl


def apply_lease_checkpoint(lessor: Lessor, id: LeaseID, remaining: int, now: float) -> None:
    """Apply `Lessor.checkpoint` at time ``now``."""
    lessor.checkpoint(id, remaining)
    lessor.on_batch_applied(now)


def apply_lease_revoke(lessor: Lessor, id: LeaseID) -> None:
    """Apply `Lessor.revoke` and notify any waiters."""
    lessor.revoke(id)
    lessor.on_batch_applied(0.0)


def list_lease_keys(
    store: StoreReader, lease: int, excluded: KeyRangeSet | None = None
) -> list[bytes]:
    return sorted(flatten_chunks(store.index.iter_lease_keys(lease, excluded)))
