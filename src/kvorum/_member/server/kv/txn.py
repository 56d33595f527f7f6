"""Executes transactions: evaluates the compares, chooses the branches, and checks and executes the
chosen operations.

All compares and checks, including those of nested transactions, use the state before the
transaction, and are completed before the first write. Once writing has started, nothing may fail,
because a member that stopped in the middle would differ from the others. So what only the response
needs is read afterwards, from a snapshot. That may wait for memory, or for a repair.

The functions are generators like `range_requests.ReadSteps`. Between two steps of a write, others
can read the previous revision, but nothing else is written.

Until the revision is complete, the database commits nothing and the index is not written. So a
crash repeats the whole entry, and no snapshot has a part of it. A member that stops, or receives a
snapshot from the leader, first applies the rest without a pause.

After its first 1,000 keys, a delete is stored in packed form, in the index and in the backend.
Watchers of those keys read the revision from history in steps, and a compaction waits for them
before it deletes anything.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final, NamedTuple, cast

from kvorum._common import errors
from kvorum._common.types import LeaseID, Revision, RevKey
from kvorum._member.backend import CorruptRecordError
from kvorum._member.mvcc.index.key_index import entry_revision
from kvorum._member.mvcc.kv_codec import decode_value
from kvorum._member.mvcc.store import Store, WriteTxn
from kvorum._member.mvcc.store_reader import StoreSnapshot
from kvorum._member.server.kv.range_requests import (
    COUNT_OF_ONE,
    KEY_MEMORY_BYTES,
    KVS_TAG,
    EvictableChunk,
    ReadStep,
    ReadSteps,
    ResponseParts,
    encode_kvs,
    read_all_kvs,
    read_range,
    read_records_in_steps,
)
from kvorum._member.server.kv.request_types import (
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
from kvorum._member.server.kv.response_header import encode_revision_only_header
from kvorum._member.server.kv.txn_compares import MeteredReader, evaluate_at_once, needs_steps
from kvorum._wire.pb.varint import encode_varint
from kvorum._wire.pb.wire_encoding import encode_delimited_header, encode_int64_field

LeaseCheck = Callable[[LeaseID], bool]


class DeferredTxnOpResponse(NamedTuple):
    """The response to an operation that returns stored data. ``steps`` read it after the
    transaction, from the operation's snapshot. ``field`` is the number of the operation's
    response in ResponseOp, ``prefix`` is the part of the response that is already known, and
    ``rev`` is the revision for its header."""

    field: int
    prefix: bytes
    steps: ReadSteps
    rev: Revision


class DeferredRecordResponse:
    """Like `DeferredTxnOpResponse`, for a response that consists of the record of ``record_rev``,
    followed by ``suffix``. Steps would cost several times as much as reading the record."""

    def __init__(self, field: int, record_rev: RevKey, suffix: bytes, rev: Revision) -> None:
        self.field = field
        self.record_rev = record_rev
        self.suffix = suffix
        self.rev = rev


class DeferredResponse(NamedTuple):
    """The response to an applied request, parts of which must still be read. ``steps`` return the
    response body. ``memory`` is the number of bytes that they hold before the first step."""

    steps: ReadSteps
    snapshot: StoreSnapshot
    memory: int = 0


OpResponse = bytes | DeferredTxnOpResponse | DeferredRecordResponse

WriteSteps = Iterator[ReadStep | bytes | DeferredResponse]
"""Applies a request in steps. The last item is the body of its response, because returning a value
from a compiled generator takes a fifth as long as a small transaction. A `CorruptRecordError` can
only be yielded or raised before the first change. The request is started again after the repair."""

OPS_PER_STEP: Final = 16
"""How many operations on single keys are executed without a pause. Each may have to read a page or
two of the index from the disk."""
DEFERRED_OP_MEMORY_BYTES: Final = 1024
"""The bytes that a deferred response needs before its steps start. A small record fits in them."""
_RANGE_FIELD: Final = 1
_PUT_FIELD: Final = 2
_DELETE_FIELD: Final = 3
"""The field numbers of the responses to ranges, puts and deletes in ResponseOp."""
_TXN_FIELD: Final = 4
_PREV_KV_TAG: Final = KVS_TAG
"""The key of the field ``prev_kv`` of a PutResponse, which has the same number as ``kvs``."""
_PREV_KVS_TAG: Final = b"\x1a"
"""The key of the field ``prev_kvs`` of a DeleteRangeResponse."""


class BranchTaken(Step):
    """Replaces a `TxnIf` once its compares have been evaluated."""

    def __init__(self, *, succeeded: bool) -> None:
        self.field = b"\x10\x01" if succeeded else b""
        """The encoded field ``succeeded`` of the TxnResponse."""


_SUCCEEDED: Final = BranchTaken(succeeded=True)
_FAILED: Final = BranchTaken(succeeded=False)


def _choose_branches(
    reader: MeteredReader, request: KvRequest, chosen: list[Step]
) -> Iterator[ReadStep]:
    """Add the steps that will be executed to ``chosen``. Each chosen transaction starts with a
    `BranchTaken` and has no `TxnElse`."""
    steps = request.steps
    index = 0
    while index < len(steps):
        step = steps[index]
        if isinstance(step, TxnIf):
            branch = _SUCCEEDED
            for compare in step.compares:
                reader.compared += 1
                is_slow = needs_steps(compare)
                if is_slow or not reader.compared % OPS_PER_STEP:
                    yield None
                if is_slow:
                    holds = yield from reader.evaluate(compare)
                else:
                    holds = evaluate_at_once(reader.snapshot, compare)
                if not holds:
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


def check_put_preconditions(store: Store, put: PutOp, has_lease: LeaseCheck) -> None:
    """Check a put against the current state.

    Raises:
        errors.LeaseNotFound: it refers to an unknown lease.
        errors.KeyNotFound: it must keep the value or lease of a key that does not exist.
    """
    if put.lease and not has_lease(put.lease):
        raise errors.LeaseNotFound
    # Only these depend on the existing key-value pair.
    if not (put.ignore_value or put.ignore_lease):
        return
    current_rev = store.index.current_revision(put.key)
    if current_rev is None:
        raise errors.KeyNotFound
    if put.ignore_value:
        store.read_record(current_rev)  # a corrupt record must be noticed before the write
    # In a database that etcd has repaired, a key may refer to a lease that no longer exists.
    # Without this check, that would be noticed only during the write, in the middle of the
    # transaction.
    current_lease = store.index.get_lease_id(put.key) if put.ignore_lease else 0
    if current_lease and not has_lease(LeaseID(current_lease)):
        raise errors.LeaseNotFound


def execute_write_txn(
    store: Store, request: KvRequest, has_lease: LeaseCheck, *, needs_response: bool = True
) -> WriteSteps:
    """Execute a transaction that may write. The body of the TxnResponse has no header,
    which needs the revision after the transaction. With ``needs_response=False``, no client is
    waiting for the response, and it is not built.

    Raises:
        errors.FutureRev, errors.Compacted: a range requests a revision that does not exist.
        errors.EtcdError: as for `check_put_preconditions`. In all cases, nothing was written.
    """
    chosen: list[Step] = []
    # There is no limit on reading here, because members may have different ones.
    reader = MeteredReader(store.snapshot(), 0)
    for pause in _choose_branches(reader, request, chosen):  # noqa: UP028 # see `WriteSteps`
        yield pause
    store.operations.count_reads(reader.compared)
    for i, step in enumerate(chosen):
        if isinstance(step, RangeOp):
            _check_revision(store.rev, store.compact_rev, step.revision)
        elif isinstance(step, PutOp):
            check_put_preconditions(store, step, has_lease)
        if _should_pause_after(step, i):
            yield None
    write = store.begin_write()
    responses: list[OpResponse] = []
    # All puts in a transaction have the same revision, so their responses are equal, and encoded
    # only once.
    put_response = b""
    for i, step in enumerate(chosen):
        if isinstance(step, PutOp):
            previous = _apply_put(write, step)
            if previous is not None and needs_response:
                responses.append(DeferredRecordResponse(_PUT_FIELD, previous, b"", write.rev))
            elif needs_response:
                put_response = put_response or _encode_response_op(_PUT_FIELD, b"", write.rev)
                responses.append(put_response)
        elif isinstance(step, RangeOp) and needs_response:
            write.ranges += 1
            # This includes the operations before the range, and none after it.
            responses.append(_start_range(write.snapshot(step.revision), step, write.rev))
        elif isinstance(step, DeleteOp):
            before = write.snapshot() if step.prev_kv and needs_response else None
            if step.range_end:
                count = yield from write.delete_range(step.key, step.range_end)
            else:
                count = write.delete_key(step.key)
            deleted = _finish_delete(write, step, count, before)
            if isinstance(deleted, bytes) and needs_response:
                deleted = _encode_response_op(_DELETE_FIELD, deleted, write.rev)
            responses.append(deleted)
        if _should_pause_after(step, i):
            yield None
    write.end()
    yield _build_txn_response(store, chosen, responses) if needs_response else b""


def _start_range(snapshot: StoreSnapshot, op: RangeOp, rev: Revision) -> OpResponse:
    if not op.is_simple_get:
        return DeferredTxnOpResponse(_RANGE_FIELD, b"", read_range(snapshot, op.to_message()), rev)
    entry = snapshot.find_entry(op.key)
    if entry is None:
        return _encode_response_op(_RANGE_FIELD, b"", rev)
    return DeferredRecordResponse(_RANGE_FIELD, entry_revision(entry), COUNT_OF_ONE, rev)


def _should_pause_after(step: Step, position: int) -> bool:
    return not (position + 1) % OPS_PER_STEP or (isinstance(step, PutOp) and step.ignore_value)


def execute_read_txn(
    store: Store, snapshot: StoreSnapshot, request: KvRequest, max_read_bytes: int
) -> ReadSteps:
    """Execute a transaction that only reads. It needs no log entry.

    Raises:
        errors.FutureRev, errors.Compacted: a range requests a revision that does not exist.
        TxnReadsTooMuchError: its compares read more than ``max_read_bytes``.
    """
    chosen: list[Step] = []
    reader = MeteredReader(snapshot, max_read_bytes)
    yield from _choose_branches(reader, request, chosen)
    responses: list[OpResponse] = []
    for i, step in enumerate(chosen):
        if isinstance(step, RangeOp):
            _check_revision(snapshot.rev, store.compact_rev, step.revision)
            responses.append(_start_range(snapshot.at_revision(step.revision), step, snapshot.rev))
        if _should_pause_after(step, i):
            yield OPS_PER_STEP * DEFERRED_OP_MEMORY_BYTES
    store.operations.count_reads(reader.compared + len(responses))
    return (yield from _read_deferred_responses(store, chosen, responses))


def _build_txn_response(
    store: Store, chosen: list[Step], responses: list[OpResponse]
) -> bytes | DeferredResponse:
    """Build the response from those of the chosen operations, which are in the same order."""
    if not all(isinstance(response, bytes) for response in responses):
        memory = sum(
            len(part) if isinstance(part, bytes) else DEFERRED_OP_MEMORY_BYTES for part in responses
        )
        return DeferredResponse(
            _read_deferred_responses(store, chosen, responses), store.snapshot(), memory
        )
    branch = chosen[0]
    if isinstance(branch, BranchTaken) and len(chosen) == len(responses) + 2:  # nothing is nested
        return branch.field + b"".join(cast(list[bytes], responses))
    parts = _nest_op_responses(chosen, [[response] for response in cast(list[bytes], responses)])
    return b"".join(cast(list[bytes], parts))


def _read_deferred_responses(
    store: Store, chosen: list[Step], responses: list[OpResponse]
) -> ReadSteps:
    """Read the responses that were postponed, and build the complete response."""
    complete: list[ResponseParts] = []
    for i, response in enumerate(responses):
        if not (i + 1) % OPS_PER_STEP:
            yield None
        if isinstance(response, DeferredRecordResponse):
            record = _try_read_record(store, response.record_rev)
            while isinstance(record, CorruptRecordError):
                yield record
                record = _try_read_record(store, response.record_rev)
            if len(record) <= DEFERRED_OP_MEMORY_BYTES // 2:
                body = encode_kvs([record], after=response.suffix)
                complete.append([_encode_response_op(response.field, body, response.rev)])
                continue
            part = EvictableChunk(store, [response.record_rev], [record], KVS_TAG, None)
            record = b""
            yield part
            parts: ResponseParts = [part.data or part, response.suffix]
            complete.append(_wrap_op_response(response.field, parts, response.rev))
        elif isinstance(response, DeferredTxnOpResponse):
            yield None
            parts = yield from response.steps
            parts.insert(0, response.prefix)
            complete.append(_wrap_op_response(response.field, parts, response.rev))
        else:
            complete.append([response])
    return _nest_op_responses(chosen, complete)


def _try_read_record(store: Store, rev: RevKey) -> bytes | CorruptRecordError:
    try:
        return store.reader.require_revision(rev, cached=True)
    except CorruptRecordError as error:
        return error


def _wrap_op_response(field_number: int, parts: ResponseParts, rev: Revision) -> ResponseParts:
    """Like `_encode_response_op`, for a body in parts."""
    header = encode_revision_only_header(rev)
    size = len(header) + sum(map(len, parts))
    parts.insert(0, _encode_response_op_prefix(field_number, size) + header)
    return parts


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


def execute_put(store: Store, put: PutOp) -> bytes | DeferredResponse:
    """Execute a put that needs the key's current record. Return the body of the PutResponse."""
    write = store.begin_write()
    previous = _apply_put(write, put)
    write.end()
    if previous is None:
        return b""
    return DeferredResponse(_read_prev_kv(store, previous), store.snapshot())


def _apply_put(write: WriteTxn, put: PutOp) -> RevKey | None:
    """Execute a put. Return the revision of the previous key-value pair, if it was requested and
    exists."""
    value, lease, previous = put.value, put.lease, None
    if put.reads_previous():
        write.ranges += 1
        store = write.store
        previous = store.index.current_revision(put.key)
        if previous is not None and put.ignore_value:
            value = decode_value(store.read_record(previous))
        if put.ignore_lease:
            lease = LeaseID(store.index.get_lease_id(put.key))
    write.put(put.key, value, lease)
    return previous if put.prev_kv else None


def _read_prev_kv(store: Store, previous: RevKey) -> ReadSteps:
    yield KEY_MEMORY_BYTES
    return (yield from read_records_in_steps(store, [previous], _PREV_KV_TAG))


def execute_delete(store: Store, delete: DeleteOp) -> WriteSteps:
    """Delete a range in a separate transaction."""
    write = store.begin_write()
    before = write.snapshot() if delete.prev_kv else None
    if delete.range_end:
        count = yield from write.delete_range(delete.key, delete.range_end)
    else:
        count = write.delete_key(delete.key)
    response = _finish_delete(write, delete, count, before)
    write.end()
    if isinstance(response, bytes):
        yield response
    else:
        yield DeferredResponse(_read_deferred_with_prefix(response), store.snapshot())


def _read_deferred_with_prefix(response: DeferredTxnOpResponse) -> ReadSteps:
    parts = yield from response.steps
    return [response.prefix, *parts]


def _finish_delete(
    write: WriteTxn, delete: DeleteOp, count: int, before: StoreSnapshot | None
) -> bytes | DeferredTxnOpResponse:
    """Return the response to a delete of ``count`` keys. ``before`` is the store before the delete,
    if the previous key-value pairs are needed."""
    body = encode_int64_field(2, count)
    if before is not None:
        write.ranges += 1
    if before is None or not count:
        return body
    steps = read_all_kvs(before, delete.key, delete.range_end, _PREV_KVS_TAG)
    return DeferredTxnOpResponse(_DELETE_FIELD, body, steps, write.rev)


def _check_revision(current_rev: int, compact_rev: int, revision: int) -> None:
    if revision > current_rev:
        raise errors.FutureRev
    if revision != 0 and revision < compact_rev:
        raise errors.Compacted


def _encode_response_op_prefix(field_number: int, size: int) -> bytes:
    """Return the bytes that precede an operation's response of ``size`` bytes in a TxnResponse."""
    prefix = encode_delimited_header(field_number, size)
    return b"\x1a%b%b" % (encode_varint(len(prefix) + size), prefix)  # the field ``responses``


def _encode_response_op(field_number: int, body: bytes, revision: Revision) -> bytes:
    header = encode_revision_only_header(revision)
    prefix = _encode_response_op_prefix(field_number, len(header) + len(body))
    return b"%b%b%b" % (prefix, header, body)
