"""Determines which keys a request reads and writes. No other module does this.

Permission checks use it for every kind of request on keys, no matter how deeply its operations are
nested. Both branches of a transaction count. Otherwise, a client could learn something about a key
from the branch that was not taken.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

from kvorum.common.types import LeaseID
from kvorum.member.server.kv.put_parser import SimplePutRequest
from kvorum.member.server.kv.txn_flatten import DELETE, PUT, RANGE, TXN, TxnSteps

KeyAccess = tuple[bool, bytes, bytes, LeaseID]
"""``(writes, key, range_end, lease)``: a range of keys that is written, or only read. If there is a
lease, the keys are those attached to it, and the range is empty."""

NO_LEASE: Final = LeaseID(0)


def get_key_accesses(kind: str, request: Any) -> Iterable[KeyAccess]:
    """Return the ranges that a request touches. ``kind`` is one of `KV_REQUEST_KINDS`. A
    transaction is passed as its `TxnSteps`."""
    return _GETTERS_BY_REQUEST_KIND[kind](request)


def _get_range_accesses(request: Any) -> Iterable[KeyAccess]:
    return ((False, request.key, request.range_end, NO_LEASE),)


def _get_put_accesses(request: Any) -> Iterable[KeyAccess]:
    if isinstance(request, SimplePutRequest):
        return ((True, request.key, b"", NO_LEASE),)
    key, lease = request.key, request.lease
    accesses = [(True, key, b"", NO_LEASE)]
    if lease:
        # A user who attaches a key to a lease can let the lease expire, which deletes all its other
        # keys.
        accesses.append((True, b"", b"", LeaseID(lease)))
    if request.prev_kv:
        # The response contains the previous value (CVE-2026-44283: etcd did not check this in
        # transactions).
        accesses.append((False, key, b"", NO_LEASE))
    return accesses


def _get_delete_accesses(request: Any) -> Iterable[KeyAccess]:
    key, end = request.key, request.range_end
    write_access = (True, key, end, NO_LEASE)
    return (write_access, (False, key, end, NO_LEASE)) if request.prev_kv else (write_access,)


def _get_txn_accesses(steps: TxnSteps) -> Iterator[KeyAccess]:
    for kind, request, _ in steps:
        if kind == TXN:
            for compare in request.compare:
                yield False, compare.key, compare.range_end, NO_LEASE
        elif kind in _GETTERS_BY_STEP_KIND:
            yield from _GETTERS_BY_STEP_KIND[kind](request)


_GETTERS_BY_STEP_KIND: Final = {
    RANGE: _get_range_accesses,
    PUT: _get_put_accesses,
    DELETE: _get_delete_accesses,
}

_GETTERS_BY_REQUEST_KIND: Final[dict[str, Callable[[Any], Iterable[KeyAccess]]]] = {
    "range": _get_range_accesses,
    "put": _get_put_accesses,
    "delete_range": _get_delete_accesses,
    "txn": _get_txn_accesses,
}
KV_REQUEST_KINDS: Final = frozenset(_GETTERS_BY_REQUEST_KIND)
