"""Tests for the validation of KV requests."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from itertools import product
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum._common import errors
from kvorum._member.server.kv.request_parser import from_message
from kvorum._member.server.kv.validate import (
    KeyRangeSet,
    validate_range_request,
    validate_request,
)
from kvorum._wire.pb import etcdserverpb as pb

LARGE_OP_COUNT = 10_000


def put_op(key: bytes = b"k", **fields: object) -> pb.RequestOp:
    return pb.RequestOp(request_put=pb.PutRequest(key=key, **fields))


def range_op(key: bytes = b"k", **fields: object) -> pb.RequestOp:
    return pb.RequestOp(request_range=pb.RangeRequest(key=key, **fields))


def delete_op(key: bytes = b"k", end: bytes = b"") -> pb.RequestOp:
    return pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=key, range_end=end))


def validate_message(request: Any, max_ops: int = 128) -> None:
    validate_request(from_message(request), max_ops)


def make_txn(
    success: Iterable[pb.RequestOp] = (),
    failure: Iterable[pb.RequestOp] = (),
    compares: int = 0,
) -> pb.TxnRequest:
    compare = [pb.Compare(key=b"c")] * compares
    return pb.TxnRequest(compare=compare, success=success, failure=failure)


def txn_op(success: Iterable[pb.RequestOp] = (), failure: Iterable[pb.RequestOp] = ()) -> object:
    return pb.RequestOp(request_txn=make_txn(success, failure))


# Single requests


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        ({}, errors.EmptyKey),
        ({"range_end": b"z", "sort_order": 9}, errors.EmptyKey),
        ({"key": b"a", "sort_order": 3}, errors.InvalidSortOption),
        ({"key": b"a", "sort_order": -1}, errors.InvalidSortOption),
        ({"key": b"a", "sort_target": 5}, errors.InvalidSortOption),
        ({"key": b"a", "sort_target": -1}, errors.InvalidSortOption),
    ],
)
def test_invalid_ranges_are_rejected(
    fields: dict[str, object], error: type[errors.EtcdError]
) -> None:
    with pytest.raises(error):
        validate_range_request(pb.RangeRequest(**fields))


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        ({"value": b"v"}, errors.EmptyKey),
        ({"ignore_value": True, "value": b"v"}, errors.EmptyKey),
        ({"key": b"k", "ignore_value": True, "value": b"v"}, errors.ValueProvided),
        ({"key": b"k", "ignore_lease": True, "lease": 1}, errors.LeaseProvided),
        (
            {"key": b"k", "ignore_value": True, "value": b"v", "ignore_lease": True, "lease": 1},
            errors.ValueProvided,
        ),
        ({"key": b"k"}, None),
        ({"key": b"k", "value": b"v", "lease": -1}, None),
        ({"key": b"k", "ignore_value": True, "ignore_lease": True}, None),
        ({"key": b"k", "ignore_value": True, "lease": 1}, None),
        ({"key": b"k", "ignore_lease": True, "value": b"v"}, None),
    ],
)
def test_put_fields_are_validated(
    fields: dict[str, object], error: type[errors.EtcdError] | None
) -> None:
    request = pb.PutRequest(**fields)
    if error is None:
        validate_message(request)
    else:
        with pytest.raises(error):
            validate_message(request)


def test_delete_requires_only_key() -> None:
    validate_message(pb.DeleteRangeRequest(key=b"b", range_end=b"a"))
    with pytest.raises(errors.EmptyKey):
        validate_message(pb.DeleteRangeRequest(range_end=b"z"))


# Operations inside transactions


@pytest.mark.parametrize("branch", ["success", "failure"])
@pytest.mark.parametrize("depth", [0, 1, 5])
@pytest.mark.parametrize(
    ("invalid_op", "error"),
    [
        (range_op(b""), errors.EmptyKey),
        (range_op(sort_order=7), errors.InvalidSortOption),
        (put_op(b""), errors.EmptyKey),
        (put_op(ignore_value=True, value=b"v"), errors.ValueProvided),
        (put_op(ignore_lease=True, lease=2), errors.LeaseProvided),
        (delete_op(b""), errors.EmptyKey),
        (pb.RequestOp(), errors.KeyNotFound),
    ],
)
def test_invalid_operation_is_rejected_in_any_branch_at_any_depth(
    invalid_op: pb.RequestOp, error: type[errors.EtcdError], depth: int, branch: str
) -> None:
    request = pb.TxnRequest(**{branch: [put_op(b"good"), invalid_op]})
    for _ in range(depth):
        request = pb.TxnRequest(**{branch: [pb.RequestOp(request_txn=request)]})
    with pytest.raises(error):
        validate_message(request, 128)


def test_validation_order_matches_etcd() -> None:
    """Validation checks the number of operations first, then the comparisons, then each operation
    in order, and finally whether any key is written twice."""
    duplicate_puts = [put_op(b"a"), put_op(b"a")]
    with pytest.raises(errors.TooManyOps):
        validate_message(pb.TxnRequest(compare=[pb.Compare()], success=duplicate_puts), 1)
    with pytest.raises(errors.EmptyKey):
        validate_message(pb.TxnRequest(compare=[pb.Compare()], success=[pb.RequestOp()]), 2)
    with pytest.raises(errors.KeyNotFound):
        validate_message(make_txn([*duplicate_puts, pb.RequestOp(), put_op(b"")]), 9)
    with pytest.raises(errors.EmptyKey):
        validate_message(make_txn(duplicate_puts, [delete_op(b"")]), 9)


# Duplicate keys

KEY_A, KEY_B, KEY_C = b"a", b"b", b"c"


@pytest.mark.parametrize(
    "ops",
    [
        [put_op(KEY_A), put_op(KEY_A)],
        [put_op(KEY_A), delete_op(KEY_A)],
        [delete_op(KEY_A), put_op(KEY_A)],
        [put_op(KEY_B), delete_op(KEY_A, KEY_C)],
        [txn_op([put_op(KEY_A)]), put_op(KEY_A)],
        [put_op(KEY_A), txn_op((), [put_op(KEY_A)])],
        [txn_op([put_op(KEY_A)]), txn_op((), [put_op(KEY_A)])],
        [txn_op([delete_op(KEY_A)]), put_op(KEY_A)],
        [txn_op((), [delete_op(KEY_A, KEY_C)]), put_op(KEY_B)],
        [txn_op([put_op(KEY_A)]), delete_op(KEY_A)],
        [txn_op([delete_op(KEY_A)]), txn_op([put_op(KEY_A)])],
        [txn_op([txn_op([put_op(KEY_A)])]), txn_op((), [txn_op((), [put_op(KEY_A)])])],
        [txn_op([put_op(KEY_A), put_op(KEY_A)])],
        [txn_op((), [put_op(KEY_A), delete_op(KEY_A)])],
        [txn_op([put_op(KEY_B)], [put_op(KEY_A), txn_op([put_op(KEY_A)])])],
    ],
)
@pytest.mark.parametrize("branch", ["success", "failure"])
def test_duplicate_keys_are_rejected(ops: list[pb.RequestOp], branch: str) -> None:
    with pytest.raises(errors.DuplicateKey):
        validate_message(pb.TxnRequest(**{branch: ops}), 128)


@pytest.mark.parametrize(
    "ops",
    [
        [put_op(KEY_B), delete_op(KEY_A, b"\0")],
        [txn_op([put_op(KEY_A)]), txn_op([delete_op(KEY_A)])],
    ],
)
def test_overlaps_that_etcd_misses_are_accepted(ops: list[pb.RequestOp]) -> None:
    """Kvorum accepts the same overlapping writes as etcd.

    etcd does not detect that a put overlaps a delete if the deleted range is open-ended, or if the
    delete is in a later nested transaction.
    """
    validate_message(make_txn(ops), 128)


KEY_STRATEGY = st.binary(min_size=1, max_size=3).map(lambda key: bytes(b"\0ab"[c % 3] for c in key))
RANGE_STRATEGY = st.tuples(KEY_STRATEGY, KEY_STRATEGY)
ALL_KEYS = [bytes(key) for size in (1, 2, 3, 4) for key in product(b"\0ab", repeat=size)]


@given(st.lists(RANGE_STRATEGY, max_size=12), st.lists(RANGE_STRATEGY, max_size=4))
def test_key_ranges_match_reference_model(
    first: list[tuple[bytes, bytes]], second: list[tuple[bytes, bytes]]
) -> None:
    ranges, other_ranges = KeyRangeSet(), KeyRangeSet()
    for start, end in first:
        ranges.add(start, end)
    for start, end in second:
        other_ranges.add(start, end)
    assert [key in ranges for key in ALL_KEYS] == [is_covered(key, first) for key in ALL_KEYS]
    ranges.update(other_ranges)
    assert [key in ranges for key in ALL_KEYS] == [
        is_covered(key, first + second) for key in ALL_KEYS
    ]


def is_covered(key: bytes, ranges: list[tuple[bytes, bytes]]) -> bool:
    return any(start <= key < end for start, end in ranges)


OP_STRATEGY = st.deferred(
    lambda: st.one_of(
        KEY_STRATEGY.map(put_op),
        KEY_STRATEGY.map(range_op),
        st.builds(delete_op, KEY_STRATEGY, st.one_of(st.just(b""), KEY_STRATEGY)),
        st.builds(txn_op, st.lists(OP_STRATEGY, max_size=3), st.lists(OP_STRATEGY, max_size=3)),
    )
)


class ModelDuplicateKeyError(Exception):
    """Raised by the reference model when a key would be written twice."""


@given(st.lists(OP_STRATEGY, max_size=5))
def test_duplicate_detection_matches_reference_model(ops: list[pb.RequestOp]) -> None:
    try:
        compute_written_keys(ops)
    except ModelDuplicateKeyError:
        with pytest.raises(errors.DuplicateKey):
            validate_message(make_txn(ops), 128)
    else:
        validate_message(make_txn(ops), 128)


def compute_written_keys(ops: Iterable[pb.RequestOp]) -> tuple[set[bytes], set[bytes]]:
    """A naive reference model that returns two sets: the keys that `ops` put, and the keys that
    they delete.

    Deletes are processed first, then nested transactions in order, then puts. Each put is checked
    against everything processed before it.
    """
    ops = list(ops)
    puts: set[bytes] = set()
    deleted: set[bytes] = set()
    for op in ops:
        if op.HasField("request_delete_range"):
            deleted |= find_deleted_keys(op.request_delete_range)
    for op in ops:
        if op.HasField("request_txn"):
            success, failure = map(
                compute_written_keys, (op.request_txn.success, op.request_txn.failure)
            )
            nested_puts = success[0] | failure[0]
            if nested_puts & (puts | deleted):
                raise ModelDuplicateKeyError
            puts |= nested_puts
            deleted |= success[1] | failure[1]
    for op in ops:
        if op.HasField("request_put"):
            if op.request_put.key in puts | deleted:
                raise ModelDuplicateKeyError
            puts.add(op.request_put.key)
    return puts, deleted


def find_deleted_keys(request: pb.DeleteRangeRequest) -> set[bytes]:
    start, end = request.key, request.range_end
    return {key for key in ALL_KEYS if (start <= key < end if end else key == start)}


def test_validation_cost_is_not_quadratic() -> None:
    """Validation must not compare every delete with every put, which would take minutes for this
    request.

    The test counts executed lines of Python, so it cannot detect a regression in compiled code.
    """
    ops = [delete_op(b"%06d" % i, b"%06d5" % i) for i in range(LARGE_OP_COUNT)]
    ops += [put_op(b"%06d7" % i) for i in range(LARGE_OP_COUNT)]
    request, line_count = from_message(make_txn(ops)), 0

    def count_lines(_frame: object, event: str, _value: object) -> Any:
        nonlocal line_count
        line_count += event == "line"
        return count_lines

    previous_trace = sys.gettrace()
    sys.settrace(count_lines)
    try:
        validate_request(request, 2 * LARGE_OP_COUNT)
    finally:
        sys.settrace(previous_trace)
    assert line_count < 100 * LARGE_OP_COUNT


# Limits on the work done by a single transaction


def test_txn_flattening_stops_at_total_operation_limit() -> None:
    """No single list of operations is too long, but together the lists exceed the limit for the
    whole transaction."""
    inner = pb.RequestOp(request_txn=make_txn([range_op()] * 100))
    middle = pb.RequestOp(request_txn=make_txn([inner] * 20))
    request = make_txn([middle] * 5)
    assert len(from_message(request).steps) > 10_000
    with pytest.raises(errors.TooManyOps):
        from_message(request, 10_000)
