"""Helpers for converting keys, values and leases."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from kvorum._common.key_ranges import get_prefix_range_end

if TYPE_CHECKING:
    from etcd3.leases import Lease


def to_bytes(maybe_bytestring: str | bytes) -> bytes:
    """Encode a string as UTF-8, or return bytes unchanged. Raises TypeError for any other type."""
    if isinstance(maybe_bytestring, str):
        return maybe_bytestring.encode()
    if not isinstance(maybe_bytestring, bytes):
        raise TypeError(f"keys and values must be str or bytes, not {maybe_bytestring!r}")
    return maybe_bytestring


def prefix_range_end(prefix: bytes) -> bytes:
    """Return the ``range_end`` that selects all keys with this prefix."""
    return get_prefix_range_end(bytes(prefix))


def increment_last_byte(byte_string: bytes) -> bytes:
    """Call `prefix_range_end`. This alias exists because python-etcd3 0.12 uses this name."""
    return prefix_range_end(byte_string)


def lease_to_id(lease: Lease | int | None) -> int:
    """Convert a `Lease` object or an integer to a lease ID. None is converted to 0."""
    lease_id: Any = getattr(lease, "id", lease)
    return int(lease_id or 0)
