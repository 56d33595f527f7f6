"""Executes Range requests: turns the KeyValue records of the store into the bytes of a
RangeResponse.

A get of one key has its own short path. Every other range is a generator that reads a snapshot in
steps. It selects and sorts keys by their index entries, and copies records without decoding them,
unless they are sorted by value. A list of keys without their values comes from the index alone,
except for keys with a lease, whose ID is only in the record.

If a key in such a list is older than the last compaction, the member also checks that its record
still exists, which exposes an outdated page of the index.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from functools import partial
from heapq import merge
from itertools import islice
from operator import itemgetter
from typing import Any, Final

from kvorum._common.types import RevKey
from kvorum._member.backend import CorruptRecordError
from kvorum._member.mvcc.index.key_index import (
    KeyIndex,
    entry_create_rev,
    entry_numbers,
    entry_version,
    has_lease,
    live_entries,
    live_revisions,
)
from kvorum._member.mvcc.index.layered_index import filter_live_keys
from kvorum._member.mvcc.kv_codec import decode_value, encode_key_value, strip_value
from kvorum._member.mvcc.revision import REV_KEY_LEN, main_revision, rev_lower_bound
from kvorum._member.mvcc.store_reader import StoreReader, StoreSnapshot, split_by_size
from kvorum._member.server.kv.queue_ranges import (
    is_queue_request,
    record_queue_scan,
    select_from_queue,
)
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb.varint import encode_varint
from kvorum._wire.pb.wire_encoding import encode_int64_field

MORE_FIELD: Final = b"\x18\x01"
"""The field ``more`` of a RangeResponse, set to true."""
COUNT_OF_ONE: Final = encode_int64_field(4, 1)
_GET_SORT_VALUE: Final = itemgetter(0)
_MIN_SKIPPED_KEYS: Final = 16
"""Fewer deleted keys at the start of a range are cheaper to scan than to skip."""
_NO_LIMIT: Final = (1 << 63) - 1
KEYS_PER_STEP: Final = 1000
"""Number of keys that are read without a pause. This takes one or two milliseconds."""
STREAM_CHUNK_BYTES: Final = 4 << 20
"""A chunk of a RangeStream ends at this size, even if it should have had more pairs."""
# Stored separately, because the protobuf library takes half a microsecond to look one up.
_BY_KEY: Final = int(pb.RangeRequest.KEY)
_BY_VALUE: Final = int(pb.RangeRequest.VALUE)
_DESCENDING: Final = int(pb.RangeRequest.DESCEND)
_SORT_FIELDS: Final[dict[int, Callable[[KeyIndex], int]]] = {
    pb.RangeRequest.VERSION: entry_version,
    pb.RangeRequest.CREATE: entry_create_rev,
    pb.RangeRequest.MOD: main_revision,
}
KVS_TAG: Final = b"\x12"

RecordFormatter = Callable[[bytes], bytes] | None
"""Turns a record into what the client requested. None leaves it as it is."""
KEY_MEMORY_BYTES: Final = 64
"""Memory used by one key's revision in a list, in bytes."""
_TUPLE_MEMORY_BYTES: Final = 96  # one sort tuple, including its number or the overhead of its value


class EvictableChunk:
    """A part of a response that consists of ``kvs``: the records of ``revs``, after ``formatter``.
    Its ``data`` can be dropped to save memory, and read again when it is sent."""

    def __init__(
        self,
        store: StoreReader,
        revs: list[RevKey],
        kvs: list[bytes],
        tag: bytes,
        formatter: RecordFormatter,
    ) -> None:
        self._store = store
        self._tag = tag
        self._formatter = formatter
        self._revs = b"".join(revs)  # responses contain no tombstones, so all have the same length
        self.data = encode_kvs(kvs, tag)
        self._size = len(self.data)

    def __len__(self) -> int:
        return self._size

    @property
    def overhead_bytes(self) -> int:
        """The memory used by this chunk without its data, in bytes."""
        return len(self._revs) + 4 * KEY_MEMORY_BYTES

    def drop_data(self) -> None:
        self.data = b""

    def reload(self) -> Generator[CorruptRecordError | None, None, bytes]:
        """Read the records from the store again, in steps, and return them encoded."""
        revs = [self._revs[i : i + REV_KEY_LEN] for i in range(0, len(self._revs), REV_KEY_LEN)]
        kvs: list[bytes] = yield from _read_formatted_records(self._store, revs, self._formatter)
        data = encode_kvs(kvs, self._tag)
        assert len(data) == self._size, (len(data), self._size)
        return data


def _read_formatted_records(
    store: StoreReader, revs: Sequence[bytes], formatter: RecordFormatter
) -> Generator[CorruptRecordError | None, None, list[bytes]]:
    kvs: list[bytes] = []
    while len(kvs) < len(revs):
        if kvs:
            yield None
        # Values that the formatter drops can be far larger than the result.
        read = partial(store.read_records, revs[len(kvs) :])
        kvs += _format_records((yield from retry_after_repair(read)), formatter)
    return kvs


def _format_records(records: list[bytes], formatter: RecordFormatter) -> list[bytes]:
    return list(map(formatter, records)) if formatter else records


ResponseParts = list[bytes | EvictableChunk]
ReadStep = int | EvictableChunk | CorruptRecordError | None
ReadSteps = Generator[ReadStep, None, ResponseParts]
"""A generator that builds a response in steps, and returns its parts. After each step (a
``yield``), other requests may read and write. A step yields the `EvictableChunk` that it
has read, which the caller may drop, or else the number of bytes by which its memory has grown or
shrunk. If it yields a `CorruptRecordError`, the next step must wait for the repair."""


def retry_after_repair(read: Callable[[], Any]) -> Generator[CorruptRecordError, None, Any]:
    """Call ``read`` until it succeeds, and return its result. A `CorruptRecordError` is yielded
    instead of raised, because an exception would end the enclosing `ReadSteps` generator."""
    while True:
        try:
            return read()
        except CorruptRecordError as error:
            corruption = error
        yield corruption


def _read_records_up_to(
    store: StoreReader, revs: Sequence[bytes], max_bytes: int
) -> Generator[CorruptRecordError | None, None, list[bytes]]:
    """Return the first records, until they reach ``max_bytes``. This takes a single step unless it
    has to wait for the disk."""
    records: list[bytes] = []
    while len(records) < len(revs) and max_bytes > 0:
        if records:
            yield None
        read = partial(store.reader.get_revisions, revs[len(records) :], max_bytes, cached=True)
        batch: list[bytes] = yield from retry_after_repair(read)
        records += batch
        max_bytes -= sum(map(len, batch))
    return records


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


def is_simple_get(request: pb.RangeRequest) -> bool:
    """Whether a request is for `execute_get`. A single key has no order or limit."""
    return not (
        request.range_end
        or request.keys_only
        or request.count_only
        or has_revision_filters(request)
    )


def execute_get(store: StoreReader, request: pb.RangeRequest, header: bytes) -> bytes:
    """Return ``header``, followed by fields 2 to 4 of the RangeResponse.

    Raises:
        errors.FutureRev, errors.Compacted: the requested revision does not exist yet, or no longer
            exists.
    """
    record = store.get(request.key, request.revision)
    return header if record is None else encode_kvs([record], before=header, after=COUNT_OF_ONE)


def read_first_kvs(
    snapshot: StoreSnapshot, request: pb.RangeRequest
) -> Generator[ReadStep, None, tuple[list[bytes], bool]]:
    """Return the first key-value pairs of a range, up to its limit and `STREAM_CHUNK_BYTES`, and
    whether there are more. This does not count the keys of the range."""
    store, limit, size = snapshot.store, request.limit, 0
    revs: list[RevKey] = []
    kvs: list[bytes] = []
    batches = snapshot.iter_batches(request.key, request.range_end, limit + 1)
    for keys, entries in split_by_size(batches):
        if request.keys_only:
            batch: list[bytes] = yield from _read_keys(store, keys, entries, limit - len(kvs))
            kvs += batch
            size += sum(map(len, batch))
            if size >= STREAM_CHUNK_BYTES:
                limit = len(kvs)
        revs += live_revisions(entries)
        if len(revs) > limit:
            break
        yield None
    if not request.keys_only:
        kvs = yield from _read_records_up_to(store, revs[:limit], STREAM_CHUNK_BYTES)
    return kvs, len(revs) > len(kvs)


def _read_keys(
    store: StoreReader, keys: list[bytes], entries: list[KeyIndex], limit: int
) -> Generator[CorruptRecordError | None, None, list[bytes]]:
    """Return the first ``limit`` live keys of a batch as key-value pairs without values."""
    keys, entries = filter_live_keys(keys, entries)
    entries = entries[:limit]
    # An outdated page of the index has valid checksums. It shows by referring to a record that a
    # compaction has deleted.
    bound = rev_lower_bound(store.compact_rev + 1)
    unchecked = live_revisions([entry for entry in entries if entry < bound])
    while unchecked := unchecked[store.reader.check_revisions_exist(unchecked) :]:
        yield None
    kvs, leased = _encode_keys(keys, entries)
    if leased:  # only a record has the ID of its lease
        revs = live_revisions([entries[i] for i in leased])
        records: list[bytes] = yield from _read_formatted_records(store, revs, strip_value)
        for i, record in zip(leased, records, strict=True):
            kvs[i] = record
    return kvs


def _encode_keys(keys: list[bytes], entries: list[KeyIndex]) -> tuple[list[bytes], list[int]]:
    """Return key-value pairs without values or leases, and the positions of those with a lease."""
    kvs: list[bytes] = []
    leased: list[int] = []
    for i, entry in enumerate(entries):
        if has_lease(entry):
            leased.append(i)
        create_rev, mod_rev, version = entry_numbers(entry)
        kvs.append(encode_key_value(keys[i], create_rev, mod_rev, version, b"", 0))
    return kvs, leased


def count_keys(snapshot: StoreSnapshot, request: pb.RangeRequest) -> Generator[ReadStep, None, int]:
    return _select_by_key(snapshot, request, 0, [], [])


def read_range(snapshot: StoreSnapshot, request: pb.RangeRequest) -> ReadSteps:
    """Execute any range, and return fields 2 to 4 of the RangeResponse. The caller has chosen the
    snapshot for the request's revision."""
    limit = request.limit if request.limit > 0 else _NO_LIMIT
    revs: list[RevKey] = []
    parts: ResponseParts = []
    if request.count_only:
        count = yield from count_keys(snapshot, request)
        return [encode_int64_field(4, count)]
    if request.sort_target == _BY_KEY and not has_revision_filters(request):
        count = yield from _select_by_key(snapshot, request, limit, revs, parts)
        has_more = count > limit
    else:
        count = yield from _select_sorted(snapshot, request, limit, revs)
        has_more = len(revs) > limit
        if has_more:
            revs.pop()
            yield -KEY_MEMORY_BYTES
    if revs:
        formatter = strip_value if request.keys_only else None
        parts = yield from read_records_in_steps(snapshot.store, revs, KVS_TAG, formatter)
    parts.append((MORE_FIELD if has_more else b"") + encode_int64_field(4, count))
    return parts


def read_all_kvs(snapshot: StoreSnapshot, key: bytes, end: bytes, tag: bytes) -> ReadSteps:
    """Return all key-value pairs of a range as a repeated field with this ``tag``."""
    revs: list[RevKey] = []
    request = pb.RangeRequest(key=key, range_end=end)
    yield from _select_by_key(snapshot, request, _NO_LIMIT, revs, [])
    return (yield from read_records_in_steps(snapshot.store, revs, tag))


def _select_by_key(
    snapshot: StoreSnapshot,
    request: pb.RangeRequest,
    limit: int,
    revs: list[RevKey],
    parts: ResponseParts,
) -> Generator[ReadStep, None, int]:
    """Add the revisions of the first keys to ``revs``, or if no values are needed, the finished
    pairs to ``parts``. Return the number of keys in the range. The rest is only scanned if that is
    unknown."""
    store, key, end, keys_only = snapshot.store, request.key, request.range_end, request.keys_only
    known_count = None if limit == _NO_LIMIT else snapshot.get_known_count(key, end)
    if known_count is not None and not (limit and known_count):
        return known_count
    count, reverse, last_key = 0, request.sort_order == _DESCENDING, b""
    start = key if reverse else snapshot.skip_deleted(key, end)
    batches = snapshot.iter_batches(start, end, limit, reverse=reverse)
    for keys, entries in split_by_size(batches) if keys_only else batches:
        live = live_revisions(entries)
        if end and not (count or reverse) and len(entries) - len(live) >= _MIN_SKIPPED_KEYS:
            _note_leading_deleted(snapshot, request, keys, entries)
        taken = live[: max(0, limit - count)]
        if taken and count + len(taken) == limit:
            last_key = filter_live_keys(keys, entries)[0][len(taken) - 1]
        count += len(live)
        if keys_only and taken:
            kvs: list[bytes] = yield from _read_keys(store, keys, entries, len(taken))
            part = EvictableChunk(store, taken, kvs, KVS_TAG, strip_value)
            kvs = []
            yield part
            parts.append(part.data or part)
        else:
            revs += taken
            yield len(taken) * KEY_MEMORY_BYTES
        if known_count is not None and count >= min(limit, known_count):
            count = known_count
            break
    if count > limit > 0 and not reverse:
        snapshot.cache_count(last_key + b"\0", end, count - limit)
    return count


def _note_leading_deleted(
    snapshot: StoreSnapshot, request: pb.RangeRequest, keys: list[bytes], entries: list[KeyIndex]
) -> None:
    live_keys = filter_live_keys(keys, entries)[0]
    if deleted := keys.index(live_keys[0]) if live_keys else len(keys):
        snapshot.note_deleted(request.key, request.range_end, keys[deleted - 1])


def _select_sorted(
    snapshot: StoreSnapshot, request: pb.RangeRequest, limit: int, revs: list[RevKey]
) -> Generator[ReadStep, None, int]:
    """Like `_select_by_key`, with filters and any order. It adds one more revision than ``limit``
    if there is one.

    Sorting everything at once would take too long for a step. So each batch of the index becomes a
    sorted run of (sort value, revision), and the runs are merged.
    """
    is_queue = is_queue_request(request)
    if is_queue:
        queue_length: int | None = yield from select_from_queue(snapshot, request, revs)
        if queue_length is not None:
            yield len(revs) * KEY_MEMORY_BYTES
            return queue_length
    has_filters, descending = has_revision_filters(request), request.sort_order == _DESCENDING
    by_key = request.sort_target == _BY_KEY
    keep = min(limit + 1, _NO_LIMIT)
    # If no order is given, etcd sorts after it has applied the limit, so only the first keys count,
    # whatever the sort target is.
    remaining = keep if not (request.sort_order or has_filters) else _NO_LIMIT
    runs: list[list[tuple[Any, RevKey]]] = []
    count = 0
    for _, entries in snapshot.iter_batches(
        request.key, request.range_end, reverse=by_key and descending
    ):
        if is_queue:
            record_queue_scan(snapshot, request, len(entries))
        live = live_entries(entries)
        # The count includes the whole range, regardless of the limit and the filters.
        count += len(live)
        live = _apply_revision_filters(request, live) if has_filters else live[:remaining]
        remaining -= len(live)
        run: list[tuple[Any, RevKey]] = []
        run_memory = 0
        while live:
            items: list[tuple[Any, RevKey]] = yield from retry_after_repair(
                partial(_build_sort_items, snapshot.store, request.sort_target, live)
            )
            live = live[len(items) :]
            run = sorted(run + items, key=_GET_SORT_VALUE, reverse=descending)[:keep]
            items = []  # the values that were not kept may be large
            previous, run_memory = run_memory, _estimate_sort_memory(run)
            yield run_memory - previous
        runs.append(run)
        yield None
    # Pairs with equal sort values stay in the order of the runs.
    ordered = islice(merge(*runs, key=_GET_SORT_VALUE, reverse=descending), min(keep, count))
    while batch := list(islice(ordered, KEYS_PER_STEP)):
        revs += [rev for _, rev in batch]
        yield len(batch) * KEY_MEMORY_BYTES
    while runs:  # freeing them all at once would take too long
        yield -_estimate_sort_memory(runs.pop())
    return count


def _estimate_sort_memory(run: list[tuple[Any, RevKey]]) -> int:
    size = len(run) * (KEY_MEMORY_BYTES + _TUPLE_MEMORY_BYTES)
    if run and isinstance(run[0][0], bytes):
        for value, _ in run:
            size += len(value)
    return size


def _build_sort_items(
    store: StoreReader, target: int, entries: list[KeyIndex]
) -> list[tuple[Any, RevKey]]:
    """Return the sort values and revisions of the first keys. Keys are already in their order, so
    they all get the same sort value."""
    revs = live_revisions(entries)
    if target == _BY_KEY:
        return [(0, rev) for rev in revs]
    if target == _BY_VALUE:
        records = store.read_records(revs)
        return [(decode_value(kv), revs[i]) for i, kv in enumerate(records)]
    get_field = _SORT_FIELDS[target]
    return [(get_field(entry), revs[i]) for i, entry in enumerate(entries)]


def _apply_revision_filters(request: pb.RangeRequest, entries: list[KeyIndex]) -> list[KeyIndex]:
    """Return the entries that pass the request's four filters. A bound of 0 means no limit."""
    min_mod, max_mod = request.min_mod_revision, request.max_mod_revision or _NO_LIMIT
    min_create, max_create = request.min_create_revision, request.max_create_revision or _NO_LIMIT
    return [
        entry
        for entry in entries
        if min_mod <= main_revision(entry) <= max_mod
        and min_create <= entry_create_rev(entry) <= max_create
    ]


def read_records_in_steps(
    store: StoreReader, revs: list[RevKey], tag: bytes, formatter: RecordFormatter = None
) -> ReadSteps:
    """Read records, and encode them as `encode_kvs` does. This empties ``revs``, and releases
    `KEY_MEMORY_BYTES` for each.

    The last records are read first. The parts of a response are freed from first to last, and the C
    library can only return memory at the end of the heap. If the last part were at the end, the
    memory of all parts would be returned at once with that part, which takes 30 ms for 300 MB.
    """
    # Pages are read again and again, but a larger read would displace everything else.
    cached = len(revs) <= KEYS_PER_STEP
    parts: ResponseParts = []
    while revs:
        last_first = revs[: -KEYS_PER_STEP - 1 : -1]
        records: list[bytes] = yield from retry_after_repair(
            partial(store.read_records, last_first, cached=cached)
        )
        count = len(records)
        records = _format_records(records[::-1], formatter)
        part = EvictableChunk(store, revs[-count:], records, tag, formatter)
        del revs[-count:]
        records = []
        yield part
        parts.append(part.data or part)
        yield -count * KEY_MEMORY_BYTES
    parts.reverse()
    return parts


def encode_kvs(
    kvs: list[bytes], tag: bytes = KVS_TAG, *, before: bytes = b"", after: bytes = b""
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
