"""Executes Range requests: turns the KeyValue records of the store into the bytes of a
RangeResponse.

Ranges in the order of the keys, which are nearly all, are read and copied without decoding the
records. Ranges that are filtered or sorted by another field go through `execute_range_in_steps`. It
uses only the revisions in the index as long as possible, and decodes only the records whose content
it needs.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from functools import partial
from heapq import merge
from itertools import chain, islice
from operator import attrgetter, itemgetter
from typing import Any, Final

from kvorum.common.types import Revision, RevKey
from kvorum.member.backend import CorruptRecordError, split_into_chunks
from kvorum.member.mvcc.kv_codec import strip_value
from kvorum.member.mvcc.revision import rev_lower_bound
from kvorum.member.mvcc.store import Store
from kvorum.member.mvcc.store_reader import StoreSnapshot
from kvorum.pb import etcdserverpb as pb
from kvorum.pb import mvccpb
from kvorum.pb.varint import encode_varint
from kvorum.pb.wire_encoding import encode_int64_field

NO_RANGE_END: Final = b""
MORE_FIELD: Final = b"\x18\x01"
"""The field ``more`` of a RangeResponse, set to true."""
_NO_LIMIT: Final = (1 << 63) - 1
KEYS_PER_STEP: Final = 1000
"""Number of keys that are read without a pause. This takes one or two milliseconds."""
BYTES_PER_STEP: Final = 1 << 20
"""Size of the records that one step of a long range reads, in bytes. This takes a millisecond or
two. A put has to wait for several steps."""
MIN_SCAN_KEYS: Final = 100
"""Even a short page scans this many keys per step, because many of them may be deleted."""
# A revision in the index starts with its main revision, in 8 bytes.
_MAIN_REVISION_BYTES: Final = 8
# Sorts after every revision.
_MAX_REV_KEY: Final = b"\xff"
_GET_CREATE_REVISION: Final = attrgetter("create_revision")
# Stored separately, because the protobuf library takes half a microsecond to look one up.
_BY_KEY: Final = int(pb.RangeRequest.KEY)
_BY_VALUE: Final = int(pb.RangeRequest.VALUE)
_DESCENDING: Final = int(pb.RangeRequest.DESCEND)
_SORT_KEYS: Final[dict[int, Callable[[mvccpb.KeyValue], Any]]] = {
    pb.RangeRequest.VERSION: attrgetter("version"),
    pb.RangeRequest.CREATE: _GET_CREATE_REVISION,
    pb.RangeRequest.VALUE: attrgetter("value"),
}

RecordLoader = Callable[[Sequence[bytes]], list[bytes]]
"""Returns the records of some revisions, in the same order."""
KEY_MEMORY_BYTES: Final = 64
"""Memory used by one key's revision in a list, in bytes."""
_TUPLE_MEMORY_BYTES: Final = 96  # one sort tuple, including its number or the overhead of its value


class EvictableResponseChunk:
    """A part of a response that consists of records. Its ``data`` can be dropped to save memory,
    and read again when it is sent."""

    def __init__(self, revs: list[RevKey], load: RecordLoader, prefix: bytes) -> None:
        self._load = load
        self._prefix = prefix
        self._count = len(revs)
        self._revs = b"".join(revs)  # responses contain no tombstones, so all have the same length
        self.data = encode_kvs(load(revs), prefix)
        self._size = len(self.data)

    def __len__(self) -> int:
        return self._size

    @property
    def overhead_bytes(self) -> int:
        """The memory used by this chunk without its data, in bytes."""
        return len(self._revs) + 4 * KEY_MEMORY_BYTES

    def drop_data(self) -> None:
        self.data = b""

    def reload(self) -> bytes:
        """Read the records from the store again, and return them encoded. Raises
        `CorruptRecordError`."""
        revs, size = self._revs, len(self._revs) // self._count
        data = encode_kvs(
            self._load([revs[offset : offset + size] for offset in range(0, len(revs), size)]),
            self._prefix,
        )
        assert len(data) == self._size, (len(data), self._size)
        return data


ResponseParts = list[bytes | EvictableResponseChunk]
ReadStep = int | EvictableResponseChunk | CorruptRecordError | None
ReadSteps = Generator[ReadStep, None, ResponseParts]
"""A generator that builds a response in steps, and returns its parts. After each step (a
``yield``), other requests may read and write. A step yields the `EvictableResponseChunk` that it
has read, which the caller may drop, or else the number of bytes by which its memory has grown or
shrunk. If it yields a `CorruptRecordError`, the next step must wait for the repair."""


def join_response_parts(parts: ResponseParts) -> bytes:
    """Join the parts into a complete response. Raises `CorruptRecordError`."""
    return b"".join([part if isinstance(part, bytes) else part.reload() for part in parts])


def retry_after_repair(read: Callable[[], Any]) -> Generator[CorruptRecordError, None, Any]:
    """Call ``read`` until it succeeds, and return its result. A `CorruptRecordError` is yielded
    instead of raised, because an exception would end the enclosing `ReadSteps` generator."""
    while True:
        try:
            return read()
        except CorruptRecordError as error:
            corruption = error
        yield corruption


def has_default_order(request: pb.RangeRequest) -> bool:
    """Whether the result must be in ascending order of the keys, which is the order of the
    index."""
    return request.sort_target == _BY_KEY and request.sort_order != _DESCENDING


def has_revision_filters(request: pb.RangeRequest) -> bool:
    return bool(
        request.min_mod_revision
        or request.max_mod_revision
        or request.min_create_revision
        or request.max_create_revision
    )


def execute_range(store: Store, request: pb.RangeRequest, header: bytes = b"") -> bytes:
    """Execute a range at once. Return ``header``, followed by fields 2 to 4 of the RangeResponse.

    Raises:
        errors.FutureRev, errors.Compacted: the requested revision does not exist yet, or no longer
            exists.
        ReadTooLargeError: the range is too large to read at once, and must be read in steps
            (`execute_range_in_steps`).
    """
    key, end, rev = request.key, request.range_end, request.revision
    # The index knows the count, so no record is read.
    if request.count_only:
        result = store.count(key, end, rev)
        return header + encode_int64_field(4, result.count)
    keys_only, has_filters = request.keys_only, has_revision_filters(request)
    if not (end or keys_only or has_filters):
        # A single key has no order or limit, and reading each field takes 1% of such a request.
        result = store.range_kvs(key, end, limit=0, rev=rev)
        return encode_kvs(result.kvs, before=header, after=encode_int64_field(4, result.count))
    # Fetch one key more than the limit, to find out whether there are more.
    limit = request.limit
    fetch_limit = limit + 1 if 0 < limit < _NO_LIMIT else 0
    if has_filters or not has_default_order(request):
        if not (fetch_limit and _is_constant_time_range(request, store.rev)):
            return header + _execute_range_without_yielding(store, request)
        result = store.range_descending(key, end, fetch_limit)
    else:
        result = store.range_kvs(key, end, limit=fetch_limit, rev=rev)
    kvs = list(map(strip_value, result.kvs)) if keys_only else result.kvs
    more = b""
    if 0 < limit < len(kvs):
        kvs = kvs[:limit]
        more = MORE_FIELD
        # The revision of an open transaction is not complete yet.
        if has_default_order(request) and not store.in_write_txn:
            store.snapshot(rev).cache_count_after(kvs[-1], end, result.count - limit)
    return encode_kvs(kvs, before=header, after=more + encode_int64_field(4, result.count))


def read_first_kvs(store: Store, request: pb.RangeRequest) -> tuple[list[bytes], bool]:
    """Return the first key-value pairs of a range, up to its limit, and whether there are more.
    Unlike `execute_range`, this does not count the keys of the range, which at an older revision
    would require iterating over all of them.

    Raises:
        errors.FutureRev, errors.Compacted: the requested revision does not exist yet, or no longer
            exists.
    """
    revs: list[RevKey] = []
    limit = request.limit
    for batch in store.iter_revision_batches(
        request.key, request.range_end, request.revision, limit + 1
    ):
        revs += batch
        if len(revs) > limit:
            break
    return _apply_keys_only(request, store.read_records(revs[:limit])), len(revs) > limit


def is_large_range(store: Store, request: pb.RangeRequest) -> bool:
    """Whether reading a range at once would keep other clients waiting, because it has too many
    keys."""
    if not request.range_end:
        return False
    if _is_constant_time_range(request, store.rev) and (
        request.count_only or request.limit <= KEYS_PER_STEP
    ):
        return False
    return store.index.estimate_keys_to_scan(request.key, request.range_end) > KEYS_PER_STEP


def _is_constant_time_range(request: pb.RangeRequest, current_rev: Revision) -> bool:
    """Whether a range takes the same time no matter how many keys it contains. This is true if it
    only counts the current keys, or takes a few of them from one end."""
    # At an older revision, the history of each key must be searched.
    return (request.revision <= 0 or request.revision == current_rev) and (
        request.count_only
        or (
            request.limit > 0
            and request.sort_target == _BY_KEY
            and not has_revision_filters(request)
        )
    )


def _execute_range_without_yielding(store: Store, request: pb.RangeRequest) -> bytes:
    """Execute a range with `_iter_range_steps` without a pause, for ranges that are known to be
    short."""
    slices = store.iter_revision_batches(request.key, request.range_end, request.revision)
    steps = _iter_range_steps(request, slices, store.read_records, _NO_LIMIT)
    while True:
        try:
            step = next(steps)
        except StopIteration as stop:
            return join_response_parts(stop.value)
        if isinstance(step, CorruptRecordError):
            raise step


def execute_range_in_steps(
    snapshot: StoreSnapshot, request: pb.RangeRequest, load: RecordLoader, max_record_size: int
) -> ReadSteps:
    """Execute any range on a snapshot, in steps of a millisecond or two. ``max_record_size`` is the
    size of the largest record in the store, in bytes."""
    batch_size = compute_records_per_step(max_record_size)
    is_page = request.limit > 0 and has_default_order(request) and not has_revision_filters(request)
    if is_page and not request.count_only:
        return _iter_page_steps(snapshot, request, load, batch_size)
    slices = snapshot.iter_revision_batches(request.key, request.range_end, KEYS_PER_STEP)
    return _iter_range_steps(request, slices, load, batch_size)


def _iter_page_steps(
    snapshot: StoreSnapshot, request: pb.RangeRequest, load: RecordLoader, batch_size: int
) -> ReadSteps:
    """Read the first keys of a range. The rest is only scanned if its count is unknown."""
    key, end, limit = request.key, request.range_end, request.limit
    known_count = snapshot.get_known_count(key, end)
    page: list[RevKey] = []
    count = 0
    step_keys = (
        KEYS_PER_STEP if known_count is None else min(max(limit, MIN_SCAN_KEYS), KEYS_PER_STEP)
    )
    for revs in snapshot.iter_revision_batches(key, end, step_keys):
        count += len(revs)
        taken = revs[: limit - len(page)]
        page += taken
        yield len(taken) * KEY_MEMORY_BYTES
        if known_count is not None and len(page) == limit:
            count = known_count
            break
    parts = yield from read_records_in_steps(
        split_into_chunks(iter(page), batch_size),
        lambda revs: _apply_keys_only(request, load(revs)),
    )
    if count > limit:
        last: list[bytes] = yield from retry_after_repair(partial(load, page[-1:]))
        snapshot.cache_count_after(last[0], end, count - limit)
        parts.append(MORE_FIELD)
    parts.append(encode_int64_field(4, count))
    yield -len(page) * KEY_MEMORY_BYTES
    return parts


def compute_records_per_step(max_record_size: int) -> int:
    """Return how many records may be read in one step if each of them could have
    ``max_record_size`` bytes."""
    return max(1, min(KEYS_PER_STEP, BYTES_PER_STEP // (max_record_size or 1)))


def _iter_range_steps(
    request: pb.RangeRequest, slices: Iterator[list[RevKey]], load: RecordLoader, batch_size: int
) -> ReadSteps:
    """Execute a range in steps. ``batch_size`` is the number of records read in one step.

    First, the revisions of all keys are collected in sorted runs, one for each slice of the index.
    Then the runs are merged, and only the records that belong in the response are read.
    """
    limit = request.limit if request.limit > 0 else _NO_LIMIT
    # If no order is given, etcd sorts after it has applied the limit, so only the first keys count,
    # whatever the sort target is.
    unordered = request.sort_order == pb.RangeRequest.NONE and not has_revision_filters(request)
    remaining = limit + 1 if unordered else _NO_LIMIT
    count = 0
    runs: list[list[Any]] = []
    memory = 0
    by_value = request.sort_target == _BY_VALUE
    for revs in slices:
        # The count includes the whole range, regardless of the limit and the filters.
        count += len(revs)
        if remaining > 0 and not request.count_only:
            run: list[Any] = []
            charged = 0
            for batch in split_into_chunks(iter(revs[:remaining]), batch_size):
                items: list[Any] = yield from retry_after_repair(
                    partial(_build_sort_items, request, batch, load)
                )
                run += items
                size = _estimate_sort_memory(items, request.sort_target)
                if by_value and len(run) > 2 * limit:  # the values of a slice can be gigabytes
                    run = _sort_and_limit_run(request, run)
                    size = _estimate_sort_memory(run, request.sort_target) - charged
                charged += size
                yield size
            # Each run is sorted separately, because sorting everything at the end would take too
            # long for one step.
            runs.append(_sort_and_limit_run(request, run))
            size = _estimate_sort_memory(runs[-1], request.sort_target)
            memory += size
            remaining -= len(revs)
            yield size - charged
        else:
            yield None
    ordered = _merge_sorted_runs(request, runs)
    batches = split_into_chunks(islice(ordered, limit), batch_size)
    parts = yield from read_records_in_steps(
        batches, lambda revs: _apply_keys_only(request, load(revs))
    )
    # The result includes one more than the limit, see `_sort_and_limit_run`.
    if next(ordered, None) is not None:
        parts.append(MORE_FIELD)
    parts.append(encode_int64_field(4, count))
    yield -memory
    return parts


def _estimate_sort_memory(run: list[Any], target: int) -> int:
    """Return the bytes that a result of `_build_sort_items` needs."""
    if target == _BY_KEY:
        return len(run) * KEY_MEMORY_BYTES
    size = len(run) * (KEY_MEMORY_BYTES + _TUPLE_MEMORY_BYTES)
    if target == _BY_VALUE:
        for value, _ in run:
            size += len(value)
    return size


def _build_sort_items(
    request: pb.RangeRequest, revs: list[RevKey], load: RecordLoader
) -> list[Any]:
    """Return what is needed to sort some key-value pairs: their revisions, or tuples of the value
    to sort by and the revision."""
    if has_revision_filters(request):
        revs = _apply_revision_filters(request, revs, load)
    target = request.sort_target
    if target == _BY_KEY:
        return revs
    # The revision itself says when the pair was modified, so no record is read.
    if target == pb.RangeRequest.MOD:
        return [(rev[:_MAIN_REVISION_BYTES], rev) for rev in revs]
    keys = map(_SORT_KEYS[target], map(mvccpb.KeyValue.FromString, load(revs)))
    return list(zip(keys, revs, strict=True))


def _sort_and_limit_run(request: pb.RangeRequest, run: list[Any]) -> list[Any]:
    """Sort the result of `_build_sort_items` for one run of keys. Keep no more than the request can
    return."""
    if request.sort_target == _BY_KEY:
        return run
    run.sort(key=itemgetter(0), reverse=request.sort_order == _DESCENDING)
    return run[: request.limit + 1] if request.limit > 0 else run


def _merge_sorted_runs(request: pb.RangeRequest, runs: list[list[Any]]) -> Iterator[RevKey]:
    """Return the revisions of all runs, in the requested order. Key-value pairs with equal sort
    values stay in the order of their keys."""
    descending = request.sort_order == _DESCENDING
    if request.sort_target != _BY_KEY:
        return map(itemgetter(1), merge(*runs, key=itemgetter(0), reverse=descending))
    if descending:
        return chain.from_iterable(map(reversed, reversed(runs)))
    return chain.from_iterable(runs)


def _apply_revision_filters(
    request: pb.RangeRequest, revs: list[RevKey], load: RecordLoader
) -> list[RevKey]:
    """Return the revisions of the key-value pairs that pass the request's four filters. A bound of
    0 means no limit."""
    # Revisions are compared as bytes, which sort in the same order as the numbers.
    low = rev_lower_bound(max(request.min_mod_revision, 0))
    high = (
        rev_lower_bound(max(request.max_mod_revision + 1, 0))
        if request.max_mod_revision
        else _MAX_REV_KEY
    )
    revs = [rev for rev in revs if low <= rev < high]
    # Only the record contains the create revision.
    if not (request.min_create_revision or request.max_create_revision):
        return revs
    first, last = request.min_create_revision, request.max_create_revision or _NO_LIMIT
    created = map(_GET_CREATE_REVISION, map(mvccpb.KeyValue.FromString, load(revs)))
    return [rev for rev, main in zip(revs, created, strict=True) if first <= main <= last]


def _apply_keys_only(request: pb.RangeRequest, kvs: list[bytes]) -> list[bytes]:
    """Return the records in the form that the client requested: without values for
    ``keys_only``."""
    if not request.keys_only:
        return kvs
    # For such a range, etcd reads the whole pairs and removes only the value at the end. So this
    # response includes the lease, unlike other responses without values.
    by_value = request.sort_target == _BY_VALUE
    return list(map(_strip_value_keep_lease if by_value else strip_value, kvs))


def _strip_value_keep_lease(kv: bytes) -> bytes:
    message = mvccpb.KeyValue.FromString(kv)
    message.ClearField("value")
    return message.SerializeToString()


def read_records_in_steps(
    batches: Iterable[list[RevKey]], load: RecordLoader, prefix: bytes = b"\x12"
) -> ReadSteps:
    """Load records and encode them as `encode_kvs` does, one batch per step.

    The last batch is read first. The parts of a response are freed from first to last, and the C
    library can only return memory at the end of the heap. If the last part were at the end, the
    memory of all parts would be returned at once with that part, which takes 30 ms for 300 MB.
    """
    pending: list[list[RevKey]] = []
    for revs in batches:
        if revs:
            pending.append(revs)
        yield None
    parts: ResponseParts = []
    while pending:
        part: EvictableResponseChunk = yield from retry_after_repair(
            partial(EvictableResponseChunk, pending.pop(), load, prefix)
        )
        yield part
        parts.append(part.data or part)
    parts.reverse()
    return parts


def encode_kvs(
    kvs: list[bytes], tag: bytes = b"\x12", *, before: bytes = b"", after: bytes = b""
) -> bytes:
    """Encode records as a repeated protobuf field with this ``tag``. Other fields can be added
    ``before`` and ``after`` it, which saves copying the result again."""
    if len(kvs) == 1:
        return b"%b%b%b%b%b" % (before, tag, encode_varint(len(kvs[0])), kvs[0], after)
    parts, size, prefix = [before], -1, b""
    for kv in kvs:
        if len(kv) != size:
            size = len(kv)
            prefix = tag + encode_varint(size)
        parts.append(prefix)
        parts.append(kv)
    parts.append(after)
    return b"".join(parts)
