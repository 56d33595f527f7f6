"""Transactions: with a fixed list of operations, or with writes that depend on what was read."""

from __future__ import annotations

from collections.abc import Iterable
from time import monotonic
from typing import Any, Final, Protocol, TypeAlias

from kvorum.client.backoff import make_conflict_backoff
from kvorum.client.errors import LeaseLost, WaitTimeout
from kvorum.client.lease import Lock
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
from kvorum.client.txn_ops import EQUAL, Condition, Delete, Get, Put, Scan, Touch, TxnOp
from kvorum.pb import etcdserverpb as pb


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


# --- fixed operations -----------------------------------------------------------------------


def commit(
    view: SessionWithOptions,
    ops: tuple[TxnOp[Any], ...],
    when: TxnGuard | Iterable[TxnGuard],
    otherwise: TxnOp[Any] | Iterable[TxnOp[Any]],
    *,
    method: RpcMethod[pb.TxnResponse] = TXN,
) -> Plan[CommitResult[Any]]:
    # Anything else is rejected when the request is built.
    guards: tuple[Any, ...] = tuple(when) if isinstance(when, Iterable) else (when,)
    failure_ops: tuple[Any, ...] = (
        tuple(otherwise) if isinstance(otherwise, Iterable) else (otherwise,)
    )
    request = pb.TxnRequest()
    for guard in guards:
        _add_compare(view, request, guard)
    for op in ops:
        _fill_request_op(view, request.success.add(), op)
    for op in failure_ops:
        _fill_request_op(view, request.failure.add(), op)
    all_ops = (*ops, *failure_ops)
    if all(isinstance(op, Get) for op in all_ops):
        method = IDEMPOTENT_TXN
    has_ttl = any(isinstance(op, Put) and op.ttl is not None for op in all_ops)
    try:
        if has_ttl:
            puts = _find_puts_with_ttl(request, all_ops)
            txn_response = yield from call_with_shared_leases(view, method, request, puts)
        else:
            txn_response = yield from view.call(method, request)
    except LeaseLost:
        note_reported_loss(*(op.lease for op in all_ops if isinstance(op, Put)))
        raise
    return _build_commit_result(view, txn_response)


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
    if isinstance(guard, Lock):
        if not guard.held:
            raise LeaseLost(f"the lock {guard.key} is no longer held")
        request.compare.add(
            key=guard.raw_key, target=pb.Compare.CREATE, create_revision=guard.token
        )
        return
    guard = getattr(guard, "entry", guard)
    if isinstance(guard, Entry):
        # An entry that represents a missing key has revision 0, like missing keys in etcd. So this
        # also checks that the key is still missing.
        guard = Condition(guard.key, "mod_revision", EQUAL, guard.mod_revision)
    if not isinstance(guard, Condition):
        raise TypeError(f"when= accepts conditions, entries, locks and claims, not {guard!r}")
    compare, value = request.compare.add(), guard.value
    compare.key = view.namespace.to_server_key(guard.key)
    compare.target = _COMPARE_TARGETS[guard.field]
    compare.result = guard.operator  # type: ignore[assignment]
    setattr(compare, guard.field, value.encode() if isinstance(value, str) else value)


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
                read.sort_order = read.DESCEND
            if op.by_creation:
                read.sort_target = read.CREATE
    elif isinstance(op, Delete):
        delete = request_op.request_delete_range
        delete.key, delete.range_end = resolve_delete_range(
            view.namespace, key=op.key, prefix=op.prefix, start=op.start, end=op.end
        )
    else:
        raise TypeError(f"a step must be a Put, Get or Delete, not {op!r}")


def _build_commit_result(
    view: SessionWithOptions, txn_response: pb.TxnResponse
) -> CommitResult[Any]:
    entries = {}
    deleted, counts = 0, []
    for response in txn_response.responses:
        kind = response.WhichOneof("response")
        if kind == "response_range":
            read = response.response_range
            counts.append(read.count)
            for pair in read.kvs:
                entry = view.to_entry(pair)
                entries[entry.key] = entry
        elif kind == "response_delete_range":
            deleted += response.response_delete_range.deleted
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
