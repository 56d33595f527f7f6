"""The stored form of a lease: a ``leasepb.Lease`` in the bucket ``lease``, with its 8-byte ID as
key."""

from __future__ import annotations

import struct

from kvorum._common.types import LeaseID
from kvorum._wire.pb import leasepb

_KEY_STRUCT = struct.Struct(">q")


def encode_record_key(id: LeaseID) -> bytes:
    """Return the key of a lease's record: 8 bytes, big-endian, two's complement."""
    return _KEY_STRUCT.pack(id)


def encode_record(id: LeaseID, ttl: int, remaining: int) -> bytes:
    """Encode the record of a lease."""
    assert id, "a lease without an id"
    assert ttl > 0, f"lease {id} without a time: {ttl}"
    return leasepb.Lease(ID=id, TTL=ttl, RemainingTTL=remaining).SerializeToString()


def decode_record(value: bytes) -> tuple[LeaseID, int, int]:
    """Return the ID of a lease, its duration, and the time left at the last checkpoint, from its
    record.

    Both times are in seconds. The latter is 0 if there was no checkpoint. Raises
    google.protobuf.message.DecodeError if the record is invalid.
    """
    lease = leasepb.Lease.FromString(value)
    return LeaseID(lease.ID), lease.TTL, lease.RemainingTTL
