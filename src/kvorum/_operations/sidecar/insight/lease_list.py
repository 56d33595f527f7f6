"""Lists the leases with their keys. Only the leader knows when they expire."""

from __future__ import annotations

from itertools import chain
from typing import Final

from kvorum._common.reserved_names import JOIN_USER_PREFIX, is_reserved_key
from kvorum._member.backend import Bucket
from kvorum._member.ipc import to_server
from kvorum._member.lease.record_codec import decode_record
from kvorum._member.mvcc.store_reader import StoreReader
from kvorum._operations.sidecar.insight.state import InsightState
from kvorum._wire.pb import insightpb as pb

MAX_KEY_BYTES: Final = 1024
"""A longer first key is truncated."""
LEASE_BATCH_SIZE: Final = 1000
"""Number of leases per request to the server. One batch takes about a millisecond."""


def read_leases(store: StoreReader) -> list[pb.HeldLease]:
    """Return all leases, with only their IDs and TTLs."""
    records = (decode_record(value) for _, value in store.reader.range(Bucket.LEASE, b"", None))
    return [pb.HeldLease(id=id, granted=granted) for id, granted, _ in records]


async def add_own_times(insight: InsightState, leases: list[pb.HeldLease]) -> None:
    """Add what this member knows. Clients renew leases after a third of their TTL."""
    for start in range(0, len(leases), LEASE_BATCH_SIZE):
        batch = leases[start : start + LEASE_BATCH_SIZE]
        ids = [lease.id for lease in batch]
        times = await insight.context.server.request(to_server.LEASE_TIMES, ids)
        for lease, time in zip(batch, times, strict=True):
            left, is_renewed = time or (None, False)
            if left is not None:
                lease.left = max(0, int(left))
                lease.kept_alive = is_renewed and 2 * lease.left >= lease.granted


def copy_times(source: pb.HeldLease | None, target: pb.HeldLease | pb.Waiter) -> None:
    if source is not None and source.HasField("left"):
        target.left, target.kept_alive = source.left, source.kept_alive


def sort_by_expiry(leases: list[pb.HeldLease]) -> None:
    leases.sort(key=lambda lease: (lease.left, lease.id))


def list_keys(store: StoreReader, lease: pb.HeldLease) -> list[bytes]:
    return list(chain.from_iterable(store.index.iter_lease_keys(lease.id)))


def add_details(insight: InsightState, lease: pb.HeldLease, keys: list[bytes]) -> None:
    lease.keys, lease.first_key = len(keys), min(keys, default=b"")[:MAX_KEY_BYTES]
    if (user := insight.lease_owners.users.get(lease.id)) is not None:
        lease.user = user


def is_internal(lease: pb.HeldLease, keys: list[bytes]) -> bool:
    """Whether Kvorum uses a lease for itself, to let a machine join. It needs its details."""
    return all(map(is_reserved_key, keys)) if keys else lease.user.startswith(JOIN_USER_PREFIX)
