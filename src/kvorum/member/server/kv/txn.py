"""Executes transactions: evaluates the compares, chooses the branches, and checks and executes the
chosen operations.

All compares and checks, including those of nested transactions, use the state before the
transaction, and are completed before the first write. Once writing has started, nothing may fail,
because a member that stopped in the middle would differ from the others. So if a damaged record is
only needed for the response, that part is read later, after the repair.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple, cast

from kvorum.common import errors
from kvorum.common.h2.server.budget import SMALL
from kvorum.common.h2.server.call import Call
from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.pb.wire import delimited, delimited_head, int64_field
from kvorum.common.types import LeaseID, Revision, RevKey
from kvorum.member.backend import CorruptRecord
from kvorum.member.mvcc.reading import LARGE, LargeRead, Moment
from kvorum.member.mvcc.store import Store, WriteTxn
from kvorum.member.server.kv.compares import Compares
from kvorum.member.server.kv.header import revision_only
from kvorum.member.server.kv.operations import DELETE, ELSE, END, NOTHING, PUT, RANGE, TXN, Steps
from kvorum.member.server.kv.ranges import (
    MANY,
    Parts,
    Walk,
    encode_kvs,
    execute_range,
    is_long,
    pace,
    read_slowly,
    walk,
)

LeaseCheck = Callable[[LeaseID], bool]


class Later(NamedTuple):
    """The response to an operation that has too much data to read at once. ``steps`` read it after
    the transaction, at the moment to which it belongs. ``field`` is the number of the operation's
    response in ResponseOp, ``front`` is the part of the response that is already known, and ``rev``
    is the revision for its header."""

    field: int
    front: bytes
    steps: Walk
    rev: Revision


class Room:
    """The amount of data that one request may still read without a pause. All its operations share
    this limit, so neither their number nor the size of the keys and values matters. The
    memory budget of ``call`` may limit it further."""

    def __init__(self, call: Call | None) -> None:
        self._left = LARGE
        self._kept = 0
        self._call = call

    def has(self, keys: int) -> bool:
        """Whether this many keys may be read."""
        return keys * KEY_COST <= self._left

    def use(self, keys: int, size: int) -> None:
        """Record that this many keys were read, with this many bytes in total."""
        self._left -= keys * KEY_COST + size

    def keep(self, keys: int, size: int) -> bool:
        """Like `use`, for a part of the response. Return False if there is no memory for it, so
        that it must be read again later."""
        self._kept += size
        call = self._call
        fits = self._kept <= SMALL or call is None or call.account.has_spare_room(self._kept)
        self.use(keys, size if fits else LARGE)
        return fits


class Unfinished(NamedTuple):
    """The reply to a request that was applied, but whose response must still be read. ``steps``
    return the body of the reply. ``memory`` is the bytes that they hold before the first one."""

    steps: Walk
    moment: Moment
    memory: int = 0


OpReply = bytes | Later

KEY_COST: Final = LARGE // MANY
"""The cost of reading one key, expressed as the number of bytes that could be copied in the same
time."""
RANGE_KEYS: Final = 4
"""The cost of looking up a range, as a number of keys. Looking up actually takes longer than
reading this many keys, but transactions of the usual size should get their response at once."""
LATER_MEMORY: Final = 1024
"""The bytes that a `Later` needs before its steps start."""
_RANGE: Final = 1
_PUT: Final = 2
_DELETED: Final = 3
"""The field numbers of the responses to ranges, puts and deletes in ResponseOp."""
_TXN: Final = 4
_PREV_KVS: Final = b"\x1a"
"""The key of the field ``prev_kvs`` of a DeleteRangeResponse."""


def choose_branches(store: Store, steps: Steps) -> tuple[Steps, int]:
    """Return the steps that will be executed, and the number of compares that were evaluated. In
    the result, the third element of a TXN step is 1 if its compares succeeded and 0 otherwise, and
    there are no ELSE steps."""
    chosen: Steps = []
    compared = at = 0
    compares = Compares(store)
    while at < len(steps):
        step = steps[at]
        kind, request, end = step
        if kind == TXN:
            holds = True
            for compare in request.compare[:]:
                compared += 1
                if not compares.holds(compare):
                    holds = False
                    at = end
                    # As in etcd, one failed compare decides.
                    break
            chosen.append((TXN, request, int(holds)))
        elif kind == ELSE:
            # The ELSE is reached only at the end of a first branch that was taken. A failed compare
            # jumps past it.
            at = end - 1
        else:
            assert kind != NOTHING, "an empty operation passed the check"
            chosen.append(step)
        at += 1
    return chosen, compared


def check_chosen(store: Store, chosen: Steps, has_lease: LeaseCheck) -> None:
    """Check for every reason why the chosen operations could fail.

    Raises:
        errors.FutureRev, errors.Compacted: a range requests a revision that does not exist.
        errors.LeaseNotFound: a put refers to an unknown lease.
        errors.KeyNotFound: a put must keep the value or lease of a key that does not exist.
    """
    for kind, request, _ in chosen:
        if kind == RANGE:
            _check_revision(store, request.revision)
        elif kind == PUT:
            check_put(store, request, has_lease)


def check_put(store: Store, put: pb.PutRequest, has_lease: LeaseCheck) -> None:
    """Check a put against the current state.

    Raises:
        errors.LeaseNotFound, errors.KeyNotFound: as for `check_chosen`.
    """
    if put.lease and not has_lease(LeaseID(put.lease)):
        raise errors.LeaseNotFound
    # Only these depend on the existing key-value pair.
    if not (put.ignore_value or put.ignore_lease):
        return
    present = store.index.live(put.key)
    if present is None:
        raise errors.KeyNotFound
    # Read now, because a damaged record must be noticed before the write.
    kept = store.pairs([present], 0)[0].lease
    # In a database that etcd has repaired, a key may refer to a lease that no longer exists.
    # Without this check, that would be noticed only during the write, in the middle of the
    # transaction.
    if kept and put.ignore_lease and not has_lease(LeaseID(kept)):
        raise errors.LeaseNotFound


def execute_write_txn(
    store: Store,
    steps: Steps,
    has_lease: LeaseCheck,
    *,
    answer: bool = True,
    call: Call | None = None,
) -> bytes | Unfinished:
    """Execute a transaction that may write. Return the body of the TxnResponse, without the header,
    which needs the revision after the transaction. With ``answer=False``, no client is waiting for
    the response, and it is not built.

    Raises:
        errors.EtcdError: as for `check_chosen`. Nothing was written.
    """
    chosen, compared = choose_branches(store, steps)
    if compared:
        store.operations.count_reads(compared)
    check_chosen(store, chosen, has_lease)
    before = store.rev
    write = store.write()
    answers = _execute(write, chosen, Room(call) if answer else None)
    after = write.end()
    assert before <= after <= before + 1, (before, after)  # a transaction has one revision
    return _response(store, chosen, answers) if answer else b""


def execute_read_txn(store: Store, steps: Steps, call: Call | None = None) -> bytes | Unfinished:
    """Execute a transaction that only reads. It needs no log entry.

    Raises:
        errors.FutureRev, errors.Compacted: a range requests a revision that does not exist.
    """
    chosen, compared = choose_branches(store, steps)
    reads = [request for kind, request, _ in chosen if kind == RANGE]
    store.operations.count_reads(compared + len(reads))
    for request in reads:
        _check_revision(store, request.revision)
    room = Room(call)
    answers = [_answer_range(store, store.moment, request, room) for request in reads]
    return _response(store, chosen, answers)


def _response(store: Store, chosen: Steps, answers: list[OpReply]) -> bytes | Unfinished:
    """Build the response from those of the chosen operations, which are in the same order."""
    if any(isinstance(answer, Later) for answer in answers):
        memory = sum(len(one) if isinstance(one, bytes) else LATER_MEMORY for one in answers)
        return Unfinished(_finish(chosen, answers), store.moment(), memory)
    parts = _put_together(chosen, [[answer] for answer in cast(list[bytes], answers)])
    return b"".join(cast(list[bytes], parts))


def _finish(chosen: Steps, answers: list[OpReply]) -> Walk:
    """Read the responses that were postponed, and build the complete response."""
    complete: list[Parts] = []
    for answer in answers:
        if isinstance(answer, Later):
            parts = yield from answer.steps
            header = revision_only(answer.rev) + answer.front
            size = len(header) + sum(map(len, parts))
            parts.insert(0, _op_head(answer.field, size) + header)
            complete.append(parts)
        else:
            complete.append([answer])
    return _put_together(chosen, complete)


def _put_together(chosen: Steps, answers: list[Parts]) -> Parts:
    """Nest the responses in the same way as the operations. Return the body of the outermost
    response in parts, so that nothing is copied, no matter how large or deeply nested the responses
    are."""
    parts: Parts = []
    # For each transaction around the current one: the index of the part with which the inner one
    # starts, and the number of bytes before it.
    outer: list[tuple[int, int]] = []
    size = 0
    rest = iter(answers)
    for kind, _, holds in chosen:
        if kind == TXN:
            outer.append((len(parts), size))
            parts.append(b"\x10\x01" if holds else b"")  # the field ``succeeded``
            size = len(parts[-1])
        elif kind == END:
            first, before = outer.pop()
            if outer:
                # etcd leaves the header empty in the response to a nested transaction.
                head = _op_head(_TXN, size + 2) + b"\n\x00"
                parts[first] = head + cast(bytes, parts[first])
                size += before + len(head)
        else:
            answer = next(rest)
            parts += answer
            size += sum(map(len, answer))
    return parts


def execute_put(write: WriteTxn, put: pb.PutRequest, call: Call | None) -> bytes | Unfinished:
    """Execute a put. Return the body of the PutResponse, which contains the previous key-value pair
    if it was requested."""
    store, previous = write.store, _put(write, put)
    if previous is None:
        return b""
    with suppress(CorruptRecord):
        record = store.record(previous)
        if Room(call).keep(1, len(record)):
            return delimited(2, record)
    return Unfinished(_pair_at(store, previous), store.moment())


def _put(write: WriteTxn, put: pb.PutRequest) -> RevKey | None:
    """Execute a put. Return the revision of the previous key-value pair, if it was requested and
    exists."""
    value, lease, previous = put.value, put.lease, None
    if put.prev_kv or put.ignore_value or put.ignore_lease:
        write.ranges += 1
        store = write.store
        previous = store.index.live(put.key)
        if previous is not None and (put.ignore_value or put.ignore_lease):
            kept = store.pairs([previous], sys.maxsize if put.ignore_value else 0)[0]
            value = kept.value if put.ignore_value else value
            lease = kept.lease if put.ignore_lease else lease
    write.put(put.key, value, LeaseID(lease))
    return previous if put.prev_kv else None


def execute_delete(
    store: Store, delete: pb.DeleteRangeRequest, call: Call | None
) -> bytes | Unfinished:
    """Delete a range in a separate transaction. Return the body of the DeleteRangeResponse."""
    before = store.rev
    write = store.write()
    answer = _delete(write, delete, Room(call))
    after = write.end()
    assert before <= after <= before + 1, (before, after)
    if isinstance(answer, bytes):
        return answer
    return Unfinished(_with_front(answer), store.moment())


def _with_front(answer: Later) -> Walk:
    parts = yield from answer.steps
    return [answer.front, *parts]


def _delete(write: WriteTxn, delete: pb.DeleteRangeRequest, room: Room | None) -> OpReply:
    """Delete a range. The response contains the number of deleted keys, and the previous key-value
    pairs if they were requested. If there is no ``room`` left for them, they are read later. If
    ``room`` is None, no client is waiting for the response."""
    # Nothing has to be read, so the number of keys does not matter here.
    if room is None or not delete.prev_kv:
        return int64_field(2, write.delete_range(delete.key, delete.range_end))
    store = write.store
    write.ranges += 1
    if room.has(_width(store, delete.key, delete.range_end)):
        # Even a few keys may have large values, which is noticed while reading them.
        with suppress(LargeRead, CorruptRecord):
            kvs = store.range_kvs(delete.key, delete.range_end).kvs
            before = encode_kvs(kvs, _PREV_KVS)
            if room.keep(len(kvs), len(before)):
                return int64_field(2, write.delete_range(delete.key, delete.range_end)) + before
        room.use(0, LARGE)  # it has read this much in vain
    # The moment before the deletion, when the pairs still exist.
    moment = write.moment()
    deleted = write.delete_range(delete.key, delete.range_end)
    steps = _pairs_before(store, moment, delete)
    return Later(_DELETED, int64_field(2, deleted), steps, store.rev)


def _pairs_before(store: Store, moment: Moment, delete: pb.DeleteRangeRequest) -> Walk:
    # The keys have been deleted, but still exist at that moment.
    slices = moment.slices(delete.key, delete.range_end, pace(store.largest))
    return (yield from read_slowly(slices, store.backend.load_revisions, _PREV_KVS))


def _width(store: Store, key: bytes, end: bytes) -> int:
    """Return the number of index entries in a range, which is at least the number of keys."""
    return store.index.width(key, end) if end else 1


def _check_revision(store: Store, revision: int) -> None:
    if revision > store.rev:
        raise errors.FutureRev
    if revision != 0 and revision < store.compact_rev:
        raise errors.Compacted


def _execute(write: WriteTxn, chosen: Steps, room: Room | None) -> list[OpReply]:
    """Execute the chosen operations, and return their responses. Without ``room``, nothing is
    read that only the responses would need."""
    store = write.store
    answers: list[OpReply] = []
    # All puts in a transaction have the same revision, so their responses are equal, and encoded
    # only once.
    plain_put = b""
    for kind, request, _ in chosen:
        if kind == PUT:
            previous = _put(write, request)
            if previous is not None and room is not None:
                answers.append(_answer_put(store, previous, room))
                continue
            plain_put = plain_put or _response_op(_PUT, b"", store.rev)
            answers.append(plain_put)
        elif kind == RANGE:
            if room is not None:
                write.ranges += 1
                answers.append(_answer_range(store, write.moment, request, room, in_write=True))
        elif kind == DELETE:
            deleted = _delete(write, request, room)
            if isinstance(deleted, bytes):
                deleted = _response_op(_DELETED, deleted, store.rev)
            answers.append(deleted)
    return answers


def _answer_put(store: Store, previous: RevKey, room: Room) -> OpReply:
    """Return the response to a put with the previous key-value pair, which is read later if the
    request has used up its ``room``."""
    if room.has(1):
        with suppress(CorruptRecord):
            pair = delimited(2, store.record(previous))
            if room.keep(1, len(pair)):
                return _response_op(_PUT, pair, store.rev)
    return Later(_PUT, b"", _pair_at(store, previous), store.rev)


def _pair_at(store: Store, previous: RevKey) -> Walk:
    return read_slowly([[previous]], store.backend.load_revisions)


def _answer_range(
    store: Store,
    at: Callable[[int], Moment],
    request: pb.RangeRequest,
    room: Room,
    *,
    in_write: bool = False,
) -> OpReply:
    """Return the response to a range, which is read later if the request has used up its
    ``room``. All later writes wait for a range ``in_write``, so it may read less at once."""
    look_up = RANGE_KEYS if request.range_end else 0
    if room.has(look_up + 1):
        room.use(look_up, 0)
        width = _width(store, request.key, request.range_end)
        is_quick = (request.count_only or 0 < request.limit < width) and not is_long(store, request)
        if is_quick:
            width = 0 if request.count_only else request.limit
        may_be_large = in_write and width > 1 and width * store.largest > LARGE // 4
        if room.has(width) and not may_be_large:
            with suppress(LargeRead, CorruptRecord):
                body, revision = execute_range(store, request)
                if room.keep(width, len(body)):
                    return _response_op(_RANGE, body, revision)
            room.use(0, LARGE)  # it has read this much in vain
    # Within a write, this includes the operations before the range, and none after it.
    moment = at(request.revision)
    steps = walk(moment, request, store.backend.load_revisions, store.largest)
    return Later(_RANGE, b"", steps, store.rev)


def _op_head(number: int, size: int) -> bytes:
    """Return the bytes that precede an operation's response of ``size`` bytes in a TxnResponse."""
    head = delimited_head(number, size)
    return delimited_head(3, len(head) + size) + head


def _response_op(number: int, body: bytes, revision: Revision) -> bytes:
    return delimited(3, delimited(number, revision_only(revision) + body))
