"""Executes transactions: evaluates the compares, chooses the branches, and checks and executes the
chosen operations.

All compares and checks, including those of nested transactions, use the state before the
transaction, and are completed before the first write. Once writing has started, nothing may fail,
because a member that stopped in the middle would differ from the others. So if a corrupt record is
only needed for the response, that part is read later, after the repair.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple, cast

from kvorum.common import errors
from kvorum.common.types import LeaseID, Revision, RevKey
from kvorum.http2.server.call import ServerCall
from kvorum.http2.server.memory_budget import GUARANTEED_BYTES
from kvorum.member.backend import CorruptRecordError
from kvorum.member.mvcc.store import Store, WriteTxn
from kvorum.member.mvcc.store_reader import MAX_READ_BYTES, ReadTooLargeError, StoreSnapshot
from kvorum.member.server.kv.range_requests import (
    KEYS_PER_STEP,
    ReadSteps,
    ResponseParts,
    compute_records_per_step,
    encode_kvs,
    execute_range,
    execute_range_in_steps,
    is_large_range,
    read_records_in_steps,
)
from kvorum.member.server.kv.request_types import (
    DeleteOp,
    EmptyOp,
    KvRequest,
    PutOp,
    RangeOp,
    Step,
    TxnElse,
    TxnEnd,
    TxnIf,
)
from kvorum.member.server.kv.response_header import encode_revision_only_header
from kvorum.member.server.kv.txn_compares import CompareEvaluator
from kvorum.pb.varint import encode_varint
from kvorum.pb.wire_encoding import encode_delimited, encode_delimited_header, encode_int64_field

LeaseCheck = Callable[[LeaseID], bool]


class DeferredTxnOpResponse(NamedTuple):
    """The response to an operation that has too much data to read at once. ``steps`` read it after
    the transaction, from the operation's snapshot. ``field`` is the number of the operation's
    response in ResponseOp, ``prefix`` is the part of the response that is already known, and
    ``rev`` is the revision for its header."""

    field: int
    prefix: bytes
    steps: ReadSteps
    rev: Revision


class InlineReadBudget:
    """The amount of data that one request may still read without a pause. All its operations share
    this limit, so neither their number nor the size of the keys and values matters. The
    memory budget of ``call`` may limit it further."""

    def __init__(self, call: ServerCall | None) -> None:
        self._remaining_bytes = MAX_READ_BYTES
        self._retained_bytes = 0
        self._call = call

    def can_read_keys(self, keys: int) -> bool:
        """Whether this many keys may be read."""
        return keys * KEY_COST_BYTES <= self._remaining_bytes

    def consume(self, keys: int, size: int) -> None:
        """Record that this many keys were read, with this many bytes in total."""
        self._remaining_bytes -= keys * KEY_COST_BYTES + size

    def try_retain(self, keys: int, size: int) -> bool:
        """Like `consume`, for a part of the response. Return False if there is no memory for it, so
        that it must be read again later."""
        self._retained_bytes += size
        call = self._call
        fits = (
            self._retained_bytes <= GUARANTEED_BYTES
            or call is None
            or call.account.can_buffer_optional(self._retained_bytes)
        )
        self.consume(keys, size if fits else MAX_READ_BYTES)
        return fits


class DeferredResponse(NamedTuple):
    """The response to an applied request, parts of which must still be read. ``steps`` return the
    response body. ``memory`` is the number of bytes that they hold before the first step."""

    steps: ReadSteps
    snapshot: StoreSnapshot
    memory: int = 0


OpResponse = bytes | DeferredTxnOpResponse

KEY_COST_BYTES: Final = MAX_READ_BYTES // KEYS_PER_STEP
"""The cost of reading one key, expressed as the number of bytes that could be copied in the same
time."""
RANGE_LOOKUP_COST_KEYS: Final = 4
"""The cost of looking up a range, as a number of keys. Looking up actually takes longer than
reading this many keys, but transactions of the usual size should get their response at once."""
DEFERRED_OP_MEMORY_BYTES: Final = 1024
"""The bytes that a `DeferredTxnOpResponse` needs before its steps start."""
_RANGE_FIELD: Final = 1
_PUT_FIELD: Final = 2
_DELETE_FIELD: Final = 3
"""The field numbers of the responses to ranges, puts and deletes in ResponseOp."""
_TXN_FIELD: Final = 4
_PREV_KVS_TAG: Final = b"\x1a"
"""The key of the field ``prev_kvs`` of a DeleteRangeResponse."""


class BranchTaken(Step):
    """Replaces a `TxnIf` once its compares have been evaluated."""

    def __init__(self, *, succeeded: bool) -> None:
        self.field = b"\x10\x01" if succeeded else b""
        """The encoded field ``succeeded`` of the TxnResponse."""


_SUCCEEDED: Final = BranchTaken(succeeded=True)
_FAILED: Final = BranchTaken(succeeded=False)


def choose_txn_branches(store: Store, request: KvRequest) -> tuple[list[Step], int]:
    """Return the steps that will be executed, and the number of compares that were evaluated. In
    the result, each transaction starts with a `BranchTaken` and has no `TxnElse`."""
    steps = request.steps
    chosen: list[Step] = []
    compared = index = 0
    evaluator = CompareEvaluator(store)
    while index < len(steps):
        step = steps[index]
        if isinstance(step, TxnIf):
            branch = _SUCCEEDED
            for compare in step.compares:
                compared += 1
                if not evaluator.evaluate(compare):
                    branch, index = _FAILED, step.else_index
                    break
            chosen.append(branch)
        elif isinstance(step, TxnElse):
            # A failed compare jumps past this step, so the first branch was taken.
            index = step.end_index - 1
        else:
            assert not isinstance(step, EmptyOp), "an empty operation passed the check"
            chosen.append(step)
        index += 1
    return chosen, compared


def check_chosen_ops(store: Store, chosen: list[Step], has_lease: LeaseCheck) -> None:
    """Check for every reason why the chosen operations could fail.

    Raises:
        errors.FutureRev, errors.Compacted: a range requests a revision that does not exist.
        errors.LeaseNotFound: a put refers to an unknown lease.
        errors.KeyNotFound: a put must keep the value or lease of a key that does not exist.
    """
    for step in chosen:
        if isinstance(step, RangeOp):
            _check_revision(store, step.revision)
        elif isinstance(step, PutOp):
            check_put_preconditions(store, step, has_lease)


def check_put_preconditions(store: Store, put: PutOp, has_lease: LeaseCheck) -> None:
    """Check a put against the current state.

    Raises:
        errors.LeaseNotFound, errors.KeyNotFound: as for `check_chosen_ops`.
    """
    if put.lease and not has_lease(put.lease):
        raise errors.LeaseNotFound
    # Only these depend on the existing key-value pair.
    if not (put.ignore_value or put.ignore_lease):
        return
    current_rev = store.index.current_revision(put.key)
    if current_rev is None:
        raise errors.KeyNotFound
    # Read now, because a corrupt record must be noticed before the write.
    current_lease = store.read_truncated_kvs([current_rev], 0)[0].lease
    # In a database that etcd has repaired, a key may refer to a lease that no longer exists.
    # Without this check, that would be noticed only during the write, in the middle of the
    # transaction.
    if current_lease and put.ignore_lease and not has_lease(LeaseID(current_lease)):
        raise errors.LeaseNotFound


def execute_write_txn(
    store: Store,
    request: KvRequest,
    has_lease: LeaseCheck,
    *,
    needs_response: bool = True,
    call: ServerCall | None = None,
) -> bytes | DeferredResponse:
    """Execute a transaction that may write. Return the body of the TxnResponse, without the header,
    which needs the revision after the transaction. With ``needs_response=False``, no client is
    waiting for the response, and it is not built.

    Raises:
        errors.EtcdError: as for `check_chosen_ops`. Nothing was written.
    """
    chosen, compared = choose_txn_branches(store, request)
    if compared:
        store.operations.count_reads(compared)
    check_chosen_ops(store, chosen, has_lease)
    old_rev = store.rev
    write = store.begin_write()
    responses = _execute_txn_ops(write, chosen, InlineReadBudget(call) if needs_response else None)
    new_rev = write.end()
    assert old_rev <= new_rev <= old_rev + 1, (old_rev, new_rev)  # a transaction has one revision
    return _build_txn_response(store, chosen, responses) if needs_response else b""


def execute_read_txn(
    store: Store, request: KvRequest, call: ServerCall | None = None
) -> bytes | DeferredResponse:
    """Execute a transaction that only reads. It needs no log entry.

    Raises:
        errors.FutureRev, errors.Compacted: a range requests a revision that does not exist.
    """
    chosen, compared = choose_txn_branches(store, request)
    reads = [step for step in chosen if isinstance(step, RangeOp)]
    store.operations.count_reads(compared + len(reads))
    for read in reads:
        _check_revision(store, read.revision)
    budget = InlineReadBudget(call)
    responses = [_build_range_op_response(store, store.snapshot, read, budget) for read in reads]
    return _build_txn_response(store, chosen, responses)


def _build_txn_response(
    store: Store, chosen: list[Step], responses: list[OpResponse]
) -> bytes | DeferredResponse:
    """Build the response from those of the chosen operations, which are in the same order."""
    if any(isinstance(response, DeferredTxnOpResponse) for response in responses):
        memory = sum(
            len(part) if isinstance(part, bytes) else DEFERRED_OP_MEMORY_BYTES for part in responses
        )
        return DeferredResponse(
            _read_deferred_responses(chosen, responses), store.snapshot(), memory
        )
    branch = chosen[0]
    if isinstance(branch, BranchTaken) and len(chosen) == len(responses) + 2:  # nothing is nested
        return branch.field + b"".join(cast(list[bytes], responses))
    parts = _nest_op_responses(chosen, [[response] for response in cast(list[bytes], responses)])
    return b"".join(cast(list[bytes], parts))


def _read_deferred_responses(chosen: list[Step], responses: list[OpResponse]) -> ReadSteps:
    """Read the responses that were postponed, and build the complete response."""
    complete: list[ResponseParts] = []
    for response in responses:
        if isinstance(response, DeferredTxnOpResponse):
            parts = yield from response.steps
            header = encode_revision_only_header(response.rev) + response.prefix
            size = len(header) + sum(map(len, parts))
            parts.insert(0, _encode_response_op_prefix(response.field, size) + header)
            complete.append(parts)
        else:
            complete.append([response])
    return _nest_op_responses(chosen, complete)


def _nest_op_responses(chosen: list[Step], responses: list[ResponseParts]) -> ResponseParts:
    """Nest the responses in the same way as the operations. Return the body of the outermost
    response in parts, so that nothing is copied, no matter how large or deeply nested the responses
    are."""
    parts: ResponseParts = []
    # For each transaction around the current one: the index of the part with which the inner one
    # starts, and the number of bytes before it.
    stack: list[tuple[int, int]] = []
    size = 0
    remaining = iter(responses)
    for step in chosen:
        if isinstance(step, BranchTaken):
            stack.append((len(parts), size))
            parts.append(step.field)
            size = len(parts[-1])
        elif isinstance(step, TxnEnd):
            first, outer_size = stack.pop()
            if stack:
                # etcd leaves the header empty in the response to a nested transaction.
                prefix = _encode_response_op_prefix(_TXN_FIELD, size + 2) + b"\n\x00"
                parts[first] = prefix + cast(bytes, parts[first])
                size += outer_size + len(prefix)
        else:
            response = next(remaining)
            parts += response
            size += sum(map(len, response))
    return parts


def execute_put(write: WriteTxn, put: PutOp, call: ServerCall | None) -> bytes | DeferredResponse:
    """Execute a put. Return the body of the PutResponse, which contains the previous key-value pair
    if it was requested."""
    store, previous = write.store, _apply_put(write, put)
    if previous is None:
        return b""
    with suppress(CorruptRecordError):
        record = store.read_record(previous)
        if InlineReadBudget(call).try_retain(1, len(record)):
            return encode_delimited(2, record)
    return DeferredResponse(_read_prev_kv_in_steps(store, previous), store.snapshot())


def _apply_put(write: WriteTxn, put: PutOp) -> RevKey | None:
    """Execute a put. Return the revision of the previous key-value pair, if it was requested and
    exists."""
    value, lease, previous = put.value, put.lease, None
    if put.reads_previous():
        write.ranges += 1
        store = write.store
        previous = store.index.current_revision(put.key)
        if previous is not None and (put.ignore_value or put.ignore_lease):
            prev_kv = store.read_truncated_kvs([previous], sys.maxsize if put.ignore_value else 0)[
                0
            ]
            value = prev_kv.value if put.ignore_value else value
            lease = LeaseID(prev_kv.lease) if put.ignore_lease else lease
    write.put(put.key, value, lease)
    return previous if put.prev_kv else None


def execute_delete(
    store: Store, delete: DeleteOp, call: ServerCall | None
) -> bytes | DeferredResponse:
    """Delete a range in a separate transaction. Return the body of the DeleteRangeResponse."""
    old_rev = store.rev
    write = store.begin_write()
    response = _apply_delete_range(write, delete, InlineReadBudget(call))
    new_rev = write.end()
    assert old_rev <= new_rev <= old_rev + 1, (old_rev, new_rev)
    if isinstance(response, bytes):
        return response
    return DeferredResponse(_read_deferred_with_prefix(response), store.snapshot())


def _read_deferred_with_prefix(response: DeferredTxnOpResponse) -> ReadSteps:
    parts = yield from response.steps
    return [response.prefix, *parts]


def _apply_delete_range(
    write: WriteTxn, delete: DeleteOp, budget: InlineReadBudget | None
) -> OpResponse:
    """Delete a range. The response contains the number of deleted keys, and the previous key-value
    pairs if they were requested. If there is no ``budget`` left for them, they are read later. If
    ``budget`` is None, no client is waiting for the response."""
    # Nothing has to be read, so the number of keys does not matter here.
    if budget is None or not delete.prev_kv:
        return encode_int64_field(2, write.delete_range(delete.key, delete.range_end))
    store = write.store
    write.ranges += 1
    if budget.can_read_keys(_count_index_entries(store, delete.key, delete.range_end)):
        # Even a few keys may have large values, which is noticed while reading them.
        with suppress(ReadTooLargeError, CorruptRecordError):
            kvs = store.range_kvs(delete.key, delete.range_end).kvs
            prev_kvs = encode_kvs(kvs, _PREV_KVS_TAG)
            if budget.try_retain(len(kvs), len(prev_kvs)):
                return (
                    encode_int64_field(2, write.delete_range(delete.key, delete.range_end))
                    + prev_kvs
                )
        budget.consume(0, MAX_READ_BYTES)  # charge for the wasted read
    # Take the snapshot before the deletion, while the pairs still exist.
    snapshot = write.snapshot()
    deleted = write.delete_range(delete.key, delete.range_end)
    steps = _read_deleted_kvs_in_steps(store, snapshot, delete)
    return DeferredTxnOpResponse(_DELETE_FIELD, encode_int64_field(2, deleted), steps, store.rev)


def _read_deleted_kvs_in_steps(
    store: Store, snapshot: StoreSnapshot, delete: DeleteOp
) -> ReadSteps:
    # The keys have been deleted, but still exist in the snapshot.
    slices = snapshot.iter_revision_batches(
        delete.key, delete.range_end, compute_records_per_step(store.max_record_size)
    )
    return (
        yield from read_records_in_steps(
            slices, store.backend.get_revisions_uncached, _PREV_KVS_TAG
        )
    )


def _count_index_entries(store: Store, key: bytes, end: bytes) -> int:
    """Return the number of index entries in a range, which is at least the number of keys."""
    return store.index.estimate_keys_to_scan(key, end) if end else 1


def _check_revision(store: Store, revision: int) -> None:
    if revision > store.rev:
        raise errors.FutureRev
    if revision != 0 and revision < store.compact_rev:
        raise errors.Compacted


def _execute_txn_ops(
    write: WriteTxn, chosen: list[Step], budget: InlineReadBudget | None
) -> list[OpResponse]:
    """Execute the chosen operations, and return their responses. Without ``budget``, nothing is
    read that only the responses would need."""
    store = write.store
    responses: list[OpResponse] = []
    # All puts in a transaction have the same revision, so their responses are equal, and encoded
    # only once.
    put_response = b""
    for step in chosen:
        if isinstance(step, PutOp):
            previous = _apply_put(write, step)
            if previous is not None and budget is not None:
                responses.append(_build_put_op_response(store, previous, budget))
                continue
            put_response = put_response or _encode_response_op(_PUT_FIELD, b"", store.rev)
            responses.append(put_response)
        elif isinstance(step, RangeOp):
            if budget is not None:
                write.ranges += 1
                responses.append(
                    _build_range_op_response(store, write.snapshot, step, budget, in_write=True)
                )
        elif isinstance(step, DeleteOp):
            deleted = _apply_delete_range(write, step, budget)
            if isinstance(deleted, bytes):
                deleted = _encode_response_op(_DELETE_FIELD, deleted, store.rev)
            responses.append(deleted)
    return responses


def _build_put_op_response(store: Store, previous: RevKey, budget: InlineReadBudget) -> OpResponse:
    """Return the response to a put with the previous key-value pair, which is read later if the
    request has used up its ``budget``."""
    if budget.can_read_keys(1):
        with suppress(CorruptRecordError):
            pair = encode_delimited(2, store.read_record(previous))
            if budget.try_retain(1, len(pair)):
                return _encode_response_op(_PUT_FIELD, pair, store.rev)
    return DeferredTxnOpResponse(
        _PUT_FIELD, b"", _read_prev_kv_in_steps(store, previous), store.rev
    )


def _read_prev_kv_in_steps(store: Store, previous: RevKey) -> ReadSteps:
    return read_records_in_steps([[previous]], store.backend.get_revisions_uncached)


def _build_range_op_response(
    store: Store,
    get_snapshot: Callable[[int], StoreSnapshot],
    read: RangeOp,
    budget: InlineReadBudget,
    *,
    in_write: bool = False,
) -> OpResponse:
    """Return the response to a range, which is read later if the request has used up its
    ``budget``. All later writes wait for a range ``in_write``, so it may read less at once."""
    request = read.to_message()
    lookup_cost = RANGE_LOOKUP_COST_KEYS if request.range_end else 0
    if budget.can_read_keys(lookup_cost + 1):
        budget.consume(lookup_cost, 0)
        key_count = _count_index_entries(store, request.key, request.range_end)
        is_bounded = (request.count_only or 0 < request.limit < key_count) and not is_large_range(
            store, request
        )
        if is_bounded:
            key_count = 0 if request.count_only else request.limit
        may_be_large = (
            in_write and key_count > 1 and key_count * store.max_record_size > MAX_READ_BYTES // 4
        )
        if budget.can_read_keys(key_count) and not may_be_large:
            with suppress(ReadTooLargeError, CorruptRecordError):
                body = execute_range(store, request)
                if budget.try_retain(key_count, len(body)):
                    return _encode_response_op(_RANGE_FIELD, body, store.rev)
            budget.consume(0, MAX_READ_BYTES)  # charge for the wasted read
    # Within a write, this includes the operations before the range, and none after it.
    snapshot = get_snapshot(request.revision)
    steps = execute_range_in_steps(
        snapshot, request, store.backend.get_revisions_uncached, store.max_record_size
    )
    return DeferredTxnOpResponse(_RANGE_FIELD, b"", steps, store.rev)


def _encode_response_op_prefix(field_number: int, size: int) -> bytes:
    """Return the bytes that precede an operation's response of ``size`` bytes in a TxnResponse."""
    prefix = encode_delimited_header(field_number, size)
    return b"\x1a%b%b" % (encode_varint(len(prefix) + size), prefix)  # the field ``responses``


def _encode_response_op(field_number: int, body: bytes, revision: Revision) -> bytes:
    header = encode_revision_only_header(revision)
    prefix = _encode_response_op_prefix(field_number, len(header) + len(body))
    return b"%b%b%b" % (prefix, header, body)
