"""Determines which keys a request reads and writes. No other module does this.

Permission checks use it for every kind of request on keys, no matter how deeply its operations are
nested. Both branches of a transaction count. Otherwise, a client could learn something about a key
from the branch that was not taken.
"""

from __future__ import annotations

from typing import Final

from kvorum._common.types import LeaseID
from kvorum._member.server.kv.request_types import DeleteOp, KvRequest, PutOp, RangeOp, TxnIf
from kvorum._wire.pb import etcdserverpb as pb

KeyAccess = tuple[bool, bytes, bytes, LeaseID]
"""``(writes, key, range_end, lease)``: a range of keys that is written, or only read. If there is a
lease, the keys are those attached to it, and the range is empty."""

NO_LEASE: Final = LeaseID(0)
KV_REQUEST_KINDS: Final = frozenset(("range", "put", "delete_range", "txn"))


def get_key_accesses(request: KvRequest | pb.RangeRequest) -> list[KeyAccess]:
    """Return the ranges that a request of one of the `KV_REQUEST_KINDS` touches."""
    if not isinstance(request, KvRequest):
        return [(False, request.key, request.range_end, NO_LEASE)]
    accesses: list[KeyAccess] = []
    for step in request.steps:
        if isinstance(step, PutOp):
            accesses.append((True, step.key, b"", NO_LEASE))
            if step.lease:
                # A user who attaches a key to a lease can let the lease expire, which deletes all
                # its other keys.
                accesses.append((True, b"", b"", step.lease))
            if step.prev_kv:
                # CVE-2026-44283: etcd did not check this in transactions.
                accesses.append((False, step.key, b"", NO_LEASE))
        elif isinstance(step, DeleteOp):
            accesses.append((True, step.key, step.range_end, NO_LEASE))
            if step.prev_kv:
                accesses.append((False, step.key, step.range_end, NO_LEASE))
        elif isinstance(step, RangeOp):
            accesses.append((False, step.key, step.range_end, NO_LEASE))
        elif isinstance(step, TxnIf):
            for compare in step.compares:
                accesses.append((False, compare.key, compare.range_end, NO_LEASE))
    return accesses
