"""Evaluates the compares of transactions, and measures what a transaction has to read.

Revisions and versions are in the index, so only compares of values and leases read records.

Only amplification is limited. A delete costs once per key that somebody has written, but a small
transaction can compare the same large range again and again, on every member. So the member that
receives a transaction rejects it beyond ``--max-txn-read-bytes``. This check does not see writes
that are still ahead of the transaction in the log.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Generator
from functools import partial
from itertools import repeat
from typing import Any, Final

from kvorum._member.mvcc.index.key_index import (
    KeyIndex,
    entry_create_rev,
    entry_revision,
    entry_version,
    live_entries,
)
from kvorum._member.mvcc.kv_codec import decode_lease_id, decode_value
from kvorum._member.mvcc.revision import main_revision
from kvorum._member.mvcc.store_reader import StoreSnapshot
from kvorum._member.server.kv.range_requests import ReadStep, retry_after_repair
from kvorum._member.server.kv.request_limits import TxnReadsTooMuchError
from kvorum._member.server.kv.request_types import Compare, KvRequest, PutOp, TxnIf
from kvorum._wire.pb import etcdserverpb as pb

SCANNED_KEY_BYTES: Final = 64
"""What a key in a compared range counts toward ``--max-txn-read-bytes``, besides its record."""

_VALUE: Final = int(pb.Compare.VALUE)
_ENTRY_FIELDS: Final[dict[int, Callable[[KeyIndex], int]]] = {
    pb.Compare.VERSION: entry_version,
    pb.Compare.CREATE: entry_create_rev,
    pb.Compare.MOD: main_revision,
}
_RECORD_FIELDS: Final[dict[int, Callable[[bytes], Any]]] = {
    pb.Compare.VALUE: decode_value,
    pb.Compare.LEASE: decode_lease_id,
}
_OPERATORS: Final[dict[int, Callable[[Any, Any], bool]]] = {
    pb.Compare.EQUAL: operator.eq,
    pb.Compare.NOT_EQUAL: operator.ne,
    pb.Compare.GREATER: operator.gt,
    pb.Compare.LESS: operator.lt,
}


def needs_steps(compare: Compare) -> bool:
    """Whether the work for a compare depends on what is stored."""
    target = compare.target
    return target in _RECORD_FIELDS or (bool(compare.range_end) and target in _ENTRY_FIELDS)


def evaluate_at_once(snapshot: StoreSnapshot, compare: Compare) -> bool:
    """Whether a compare succeeds for which `needs_steps` is false."""
    # As in etcd, an unknown target compares as equal, and an unknown result always succeeds.
    op = _OPERATORS.get(compare.result, _always_true)
    get_field = _ENTRY_FIELDS.get(compare.target)
    if get_field is None:
        return op(0, 0)
    entry = snapshot.find_entry(compare.key)
    return op(0 if entry is None else get_field(entry), compare.number)


def has_stored_input(request: KvRequest) -> bool:
    """Whether a request reads an amount of data that does not follow from its own size, not
    counting its response."""
    for step in request.steps:
        if isinstance(step, PutOp) and step.ignore_value:
            return True
        if isinstance(step, TxnIf):
            for compare in step.compares:
                if needs_steps(compare) and not _only_checks_existence(compare):
                    return True
    return False


def _only_checks_existence(compare: Compare) -> bool:
    """These fields are positive in every key that exists. A write learns from the count whether
    there is one, so that costs nothing."""
    return compare.target in _ENTRY_FIELDS and compare.number <= 0


class MeteredReader:
    """Reads the input of one transaction in steps, like `range_requests.ReadSteps`.

    ``read_bytes`` is the cost so far. Once it exceeds ``max_bytes``, the methods raise
    `TxnReadsTooMuchError`. 0 means no limit.
    """

    def __init__(self, snapshot: StoreSnapshot, max_bytes: int) -> None:
        self.read_bytes = 0
        self.compared = 0
        """The number of compares, which the caller counts."""
        self.snapshot = snapshot
        self._max_bytes = max_bytes

    def evaluate(
        self, compare: Compare, *, reads_all: bool = False
    ) -> Generator[ReadStep, None, bool]:
        """Return whether a compare succeeds for which `needs_steps` is true. A range succeeds if
        each of its keys does. With ``reads_all``, it continues after one has failed."""
        op = _OPERATORS.get(compare.result, _always_true)
        expected: object = compare.value if compare.target == _VALUE else compare.number
        # As in etcd, an empty range is treated like a missing key. The numbers of a missing key are
        # 0, and it has no value, so it is not even equal to an empty one.
        result_if_empty = compare.target != _VALUE and op(0, expected)
        get_field = _ENTRY_FIELDS.get(compare.target)
        if _only_checks_existence(compare):
            if reads_all:
                return True
            is_empty = yield from self._is_empty(compare)
            return result_if_empty if is_empty else op(1, expected)
        if self.snapshot.get_known_count(compare.key, compare.range_end) == 0:
            return result_if_empty
        has_keys, result = False, True
        for _, entries in self.snapshot.iter_batches(compare.key, compare.range_end):
            self._charge(len(entries) * SCANNED_KEY_BYTES)
            live = live_entries(entries)
            has_keys = has_keys or bool(live)
            while live and (result or reads_all):
                fields: list[Any]
                if get_field is None:
                    records: list[bytes] = yield from self._read_records(live)
                    fields = list(map(_RECORD_FIELDS[compare.target], records))
                else:
                    fields = list(map(get_field, live))
                result = result and all(map(op, fields, repeat(expected)))
                live, fields, records = live[len(fields) :], [], []
                yield None
            if not (result or reads_all):
                break
            yield None
        return result if has_keys else result_if_empty

    def _is_empty(self, compare: Compare) -> Generator[ReadStep, None, bool]:
        count = self.snapshot.get_known_count(compare.key, compare.range_end)
        if count is not None:
            return not count
        for _, entries in self.snapshot.iter_batches(compare.key, compare.range_end, 1):
            if live_entries(entries):
                return False
            yield None
        return True

    def read_all_input(self, request: KvRequest) -> Generator[ReadStep, None, None]:
        """Read the most that a write could need when it is applied. Which branches it takes, and
        which key fails a compare, may be different by then."""
        for step in request.steps:
            if isinstance(step, TxnIf):
                for compare in step.compares:
                    if needs_steps(compare):
                        yield from self.evaluate(compare, reads_all=True)
                        yield None
            elif isinstance(step, PutOp) and step.ignore_value:
                entry = self.snapshot.find_entry(step.key)
                if entry is not None:
                    yield from self._read_records([entry])
                yield None

    def _read_records(self, entries: list[KeyIndex]) -> Generator[ReadStep, None, list[bytes]]:
        revs = [entry_revision(entry) for entry in entries]
        read = partial(self.snapshot.store.read_records, revs)
        records: list[bytes] = yield from retry_after_repair(read)
        self._charge(sum(map(len, records)))
        return records

    def _charge(self, size: int) -> None:
        self.read_bytes += size
        if 0 < self._max_bytes < self.read_bytes:
            raise TxnReadsTooMuchError


def _always_true(actual: Any, expected: Any) -> bool:
    return True
