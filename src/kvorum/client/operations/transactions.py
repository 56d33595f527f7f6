"""Transactions: with a fixed list of operations, or with writes that depend on what was read."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from time import monotonic
from typing import Any, Final, Protocol, TypeAlias

from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client.backoff import make_conflict_backoff
from kvorum.client.errors import LeaseLost, WaitTimeout
from kvorum.client.lease import Lock
from kvorum.client.operations.batches import MAX_TXN_OPS
from kvorum.client.operations.kv import (
    TTL_AND_LEASE_MESSAGE,
    SessionWithOptions,
    call_with_shared_leases,
    resolve_delete_range,
)
from kvorum.client.operations.shared_leases import note_reported_loss, resolve_lease_id
from kvorum.client.plan import Plan, SleepStep
from kvorum.client.results import CommitResult, Entry
from kvorum.client.rpc_methods import IDEMPOTENT_TXN, TXN, RpcMethod
from kvorum.client.txn_ops import Condition, Delete, Get, Put, RangeCondition, Scan, Touch, TxnOp


class HasEntry(Protocol):
    """A claim of a recipe, such as a job."""

    @property
    def entry(self) -> Entry[Any]: ...


TxnGuard: TypeAlias = Condition | Entry[Any] | Lock | HasEntry
"""What must be true for a transaction: a condition, an entry that has not changed since it was
read, or a lock or claim that is still held."""

_COMPARE_TARGETS: Final = {
    "version": pb.Compare.VERSION,
    "create_revision": pb.Compare.CREATE,
    "mod_revision": pb.Compare.MOD,
    "value": pb.Compare.VALUE,
    "lease": pb.Compare.LEASE,
}
_DESCEND: Final = pb.RangeRequest.DESCEND
_BY_CREATION: Final = pb.RangeRequest.CREATE


# --- fixed operations -----------------------------------------------------------------------


def commit(
    view: SessionWithOptions,
    ops: tuple[TxnOp[Any], ...],
    when: TxnGuard | Iterable[TxnGuard],
    otherwise: TxnOp[Any] | Iterable[TxnOp[Any]],
    *,
    method: RpcMethod[pb.TxnResponse] = TXN,
) -> Plan[CommitResult[Any]]:
    guards, failure_ops = _to_sequence(when), _to_sequence(otherwise)
    may_skip_request = view.session.may_share and not (guards or failure_ops)
    if may_skip_request and (result := (yield from _read_shared(view, ops))):
        return result
    request = pb.TxnRequest()
    for guard in guards:
        _add_compare(view, request, guard)
    for op in ops:
        _fill_request_op(view, request.success.add(), op)
    for op in failure_ops:
        _fill_request_op(view, request.failure.add(), op)
    all_ops = (*ops, *failure_ops)
    is_read_only, has_ttl = True, False
    for op in all_ops:
        if not isinstance(op, Get):
            is_read_only = False
            has_ttl = has_ttl or (isinstance(op, Put) and op.ttl is not None)
    try:
        if has_ttl:
            puts = _find_puts_with_ttl(request, all_ops)
            txn_response = yield from call_with_shared_leases(view, method, request, puts)
        else:
            txn_response = yield from view.call(IDEMPOTENT_TXN if is_read_only else method, request)
    except LeaseLost:
        note_reported_loss(*(op.lease for op in all_ops if isinstance(op, Put)))
        raise
    return _build_commit_result(view, txn_response, ops if txn_response.succeeded else failure_ops)


def _read_shared(
    view: SessionWithOptions, ops: tuple[TxnOp[Any], ...]
) -> Plan[CommitResult[Any] | None]:
    """Return None unless the operations only read single keys, and need no request."""
    keys = []
    for op in ops:
        if type(op) is not Get or op.key is None:
            return None
        keys.append(view.namespace.resolve_range(op.key, op.prefix, op.start, op.end)[0])
    if not 0 < len(keys) <= MAX_TXN_OPS:  # the server decides whether it accepts more
        return None
    if (shared := (yield from view.session.plan_shared_read(keys))) is None:
        return None
    _, revision, records = shared
    entries = list(map(view.to_shared_entry, keys, records))
    found = {entry.key: entry for entry in entries if entry}
    return CommitResult(True, revision, found, 0, tuple(int(bool(one)) for one in entries))


def _to_sequence(items: Any) -> Sequence[Any]:
    """An item of the wrong type is rejected when the request is built."""
    if isinstance(items, (tuple, list)):
        return items
    return tuple(items) if hasattr(items, "__iter__") else (items,)


def _find_puts_with_ttl(
    request: pb.TxnRequest, ops: tuple[TxnOp[Any], ...]
) -> list[tuple[int, pb.PutRequest]]:
    """Return the writes that need a shared lease, each with its lifetime."""
    puts = []
    for op, request_op in zip(ops, (*request.success, *request.failure), strict=True):
        if isinstance(op, Put) and op.ttl is not None:
            if op.lease is not None:
                raise ValueError(TTL_AND_LEASE_MESSAGE)
            puts.append((op.ttl, request_op.request_put))
    return puts


# These fill messages in place, because protobuf copies a message that is passed to a constructor.


def _add_compare(view: SessionWithOptions, request: pb.TxnRequest, guard: TxnGuard) -> None:
    compare = request.compare.add()
    if isinstance(guard, Condition):
        compare.key, value = view.namespace.to_server_key(guard.key), guard.value
        compare.target = _COMPARE_TARGETS[guard.field]
        compare.result = guard.operator  # type: ignore[assignment]
        setattr(compare, guard.field, value.encode() if isinstance(value, str) else value)
        if isinstance(guard, RangeCondition):
            compare.range_end = view.namespace.to_server_key(guard.end)
    elif isinstance(guard, Lock):
        if not guard.held:
            raise LeaseLost(f"the lock {guard.key} is no longer held")
        compare.key, compare.create_revision = guard.raw_key, guard.token
        compare.target = _COMPARE_TARGETS["create_revision"]
    elif isinstance(entry := getattr(guard, "entry", guard), Entry):
        # An entry that represents a missing key has revision 0, like missing keys in etcd. So this
        # also checks that the key is still missing.
        compare.key = view.namespace.to_server_key(entry.key)
        compare.target, compare.mod_revision = _COMPARE_TARGETS["mod_revision"], entry.mod_revision
    else:
        raise TypeError(f"when= accepts conditions, entries, locks and claims, not {entry!r}")


def _fill_request_op(view: SessionWithOptions, request_op: pb.RequestOp, op: TxnOp[Any]) -> None:
    if isinstance(op, Put):
        put = request_op.request_put
        put.key, put.value = view.encode_writable_key(op.key), view.encode_value(op.value)
        if op.lease is not None:
            put.lease = resolve_lease_id(op.lease)
        if isinstance(op, Touch):
            put.ignore_value = True
    elif isinstance(op, Get):
        read = request_op.request_range
        read.key, read.range_end = view.namespace.resolve_range(op.key, op.prefix, op.start, op.end)
        if isinstance(op, Scan):
            read.keys_only = not op.with_values
            read.limit, read.max_create_revision = op.limit, op.created_by
            if op.reverse:
                read.sort_order = _DESCEND
            if op.by_creation:
                read.sort_target = _BY_CREATION
    elif isinstance(op, Delete):
        delete = request_op.request_delete_range
        delete.key, delete.range_end = resolve_delete_range(
            view.namespace, key=op.key, prefix=op.prefix, start=op.start, end=op.end
        )
    else:
        raise TypeError(f"a step must be a Put, Get or Delete, not {op!r}")


def _build_commit_result(
    view: SessionWithOptions, txn_response: pb.TxnResponse, ops: Sequence[TxnOp[Any]]
) -> CommitResult[Any]:
    entries = {}
    deleted, counts = 0, []
    for index, op in enumerate(ops):
        if isinstance(op, Get):
            read = txn_response.responses[index].response_range
            counts.append(read.count)
            for entry in view.to_entries(read.kvs):
                entries[entry.key] = entry
        elif isinstance(op, Delete):
            deleted += txn_response.responses[index].response_delete_range.deleted
    revision = txn_response.header.revision
    return CommitResult(txn_response.succeeded, revision, entries, deleted, tuple(counts))


class ConflictBackoff:
    """Randomized exponential backoff for a transaction that conflicts with other clients."""

    def __init__(self, view: SessionWithOptions) -> None:
        self._deadline = monotonic() + view.timeout
        self._backoff = make_conflict_backoff()

    def wait(self) -> Plan[None]:
        """Wait before the next attempt. Raises WaitTimeout when the client's timeout has passed."""
        if monotonic() > self._deadline:
            raise WaitTimeout("other clients kept changing the keys that the transaction had read")
        yield SleepStep(self._backoff.next_delay())
