"""Determines which keys a request reads and writes. No other module does this.

Permission checks use it for every kind of request on keys, no matter how deeply its operations are
nested. Both branches of a transaction count. Otherwise, a client could learn something about a key
from the branch that was not taken.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

from kvorum.common.types import LeaseID
from kvorum.member.server.kv.operations import DELETE, PUT, RANGE, TXN, Steps
from kvorum.member.server.kv.puts import PlainPut

Touch = tuple[bool, bytes, bytes, LeaseID]
"""``(writes, key, range_end, lease)``: a range of keys that is written, or only read. If there is a
lease, the keys are those attached to it, and the range is empty."""

NO_LEASE: Final = LeaseID(0)


def touches(kind: str, request: Any) -> Iterable[Touch]:
    """Return the ranges that a request touches. ``kind`` is one of `KINDS_ON_KEYS`. A transaction
    is passed as its `Steps`."""
    return _TOUCHES[kind](request)


def _of_range(request: Any) -> Iterable[Touch]:
    return ((False, request.key, request.range_end, NO_LEASE),)


def _of_put(request: Any) -> Iterable[Touch]:
    if isinstance(request, PlainPut):
        return ((True, request.key, b"", NO_LEASE),)
    key, lease = request.key, request.lease
    touched = [(True, key, b"", NO_LEASE)]
    if lease:
        # A user who attaches a key to a lease can let the lease expire, which deletes all its other
        # keys.
        touched.append((True, b"", b"", LeaseID(lease)))
    if request.prev_kv:
        # The response contains the previous value (CVE-2026-44283: etcd did not check this in
        # transactions).
        touched.append((False, key, b"", NO_LEASE))
    return touched


def _of_delete(request: Any) -> Iterable[Touch]:
    key, end = request.key, request.range_end
    written = (True, key, end, NO_LEASE)
    return (written, (False, key, end, NO_LEASE)) if request.prev_kv else (written,)


def _of_txn(steps: Steps) -> Iterator[Touch]:
    for kind, request, _ in steps:
        if kind == TXN:
            for compare in request.compare:
                yield False, compare.key, compare.range_end, NO_LEASE
        elif kind in _OPERATIONS:
            yield from _OPERATIONS[kind](request)


_OPERATIONS: Final = {RANGE: _of_range, PUT: _of_put, DELETE: _of_delete}

_TOUCHES: Final[dict[str, Callable[[Any], Iterable[Touch]]]] = {
    "range": _of_range,
    "put": _of_put,
    "delete_range": _of_delete,
    "txn": _of_txn,
}
KINDS_ON_KEYS: Final = frozenset(_TOUCHES)
