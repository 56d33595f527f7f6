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
    for guard in guards:
        if isinstance(guard, Lock) and not guard.held:
            raise LeaseLost(f"the lock {guard.key} is no longer held")
    request = pb.TxnRequest(
        compare=[_build_compare(view, guard) for guard in guards],
        success=[_build_request_op(view, op) for op in ops],
        failure=[_build_request_op(view, op) for op in failure_ops],
    )
    all_ops = (*ops, *failure_ops)
    if all(isinstance(op, Get) for op in all_ops):
        method = IDEMPOTENT_TXN
    puts = _find_puts_with_ttl(request, all_ops)
    try:
        if puts:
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


def _build_compare(view: SessionWithOptions, guard: TxnGuard) -> pb.Compare:
    if isinstance(guard, Lock):
        return pb.Compare(key=guard.raw_key, target=pb.Compare.CREATE, create_revision=guard.token)
    guard = getattr(guard, "entry", guard)
    if isinstance(guard, Entry):
        # An entry that represents a missing key has revision 0, like missing keys in etcd. So this
        # also checks that the key is still missing.
        guard = Condition(guard.key, "mod_revision", EQUAL, guard.mod_revision)
    if not isinstance(guard, Condition):
        raise TypeError(f"when= accepts conditions, entries, locks and claims, not {guard!r}")
    value = guard.value
    operand: Any = value.encode() if isinstance(value, str) else value
    compare = pb.Compare(
        key=view.namespace.to_server_key(guard.key),
        target=_COMPARE_TARGETS[guard.field],
        **{guard.field: operand},
    )
    compare.result = guard.operator  # type: ignore[assignment]
    return compare


def _build_request_op(view: SessionWithOptions, op: TxnOp[Any]) -> pb.RequestOp:
    if isinstance(op, Put):
        put = pb.PutRequest(
            key=view.encode_writable_key(op.key),
            value=view.encode_value(op.value),
            lease=resolve_lease_id(op.lease),
            ignore_value=isinstance(op, Touch),
        )
        return pb.RequestOp(request_put=put)
    if not isinstance(op, Get | Delete):
        raise TypeError(f"a step must be a Put, Get or Delete, not {op!r}")
    selector = {"key": op.key, "prefix": op.prefix, "start": op.start, "end": op.end}
    if isinstance(op, Get):
        key, end = view.namespace.resolve_range(**selector)  # type: ignore[arg-type]
        read = pb.RangeRequest(key=key, range_end=end)
        if isinstance(op, Scan):
            read.keys_only = not op.with_values
            read.limit, read.max_create_revision = op.limit, op.created_by
            read.sort_order = read.DESCEND if op.reverse else read.NONE
            read.sort_target = read.CREATE if op.by_creation else read.KEY
        return pb.RequestOp(request_range=read)
    key, end = resolve_delete_range(view.namespace, **selector)
    return pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=key, range_end=end))


def _build_commit_result(
    view: SessionWithOptions, txn_response: pb.TxnResponse
) -> CommitResult[Any]:
    entries = {}
    deleted, counts = 0, []
    for response in txn_response.responses:
        if response.HasField("response_range"):
            counts.append(response.response_range.count)
        for pair in response.response_range.kvs:
            entry = view.to_entry(pair)
            entries[entry.key] = entry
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
