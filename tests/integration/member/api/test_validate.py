"""The rules for KV requests, each with what it lets through and what it stops."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from itertools import product
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum.common import errors
from kvorum.common.pb import etcdserverpb as pb
from kvorum.member.server.kv.operations import take_apart
from kvorum.member.server.kv.refusals import (
    MAX_BYTES,
    MAX_COMPARED,
    MAX_DELETED,
    TooLargeCompares,
    TooLargeKept,
    TooManyCompared,
    TooManyDeleted,
)
from kvorum.member.server.kv.validate import (
    KeyRanges,
    check_delete,
    check_effort,
    check_put,
    check_range,
    check_txn,
)

MANY = 10_000


def put(key: bytes = b"k", **fields: object) -> pb.RequestOp:
    return pb.RequestOp(request_put=pb.PutRequest(key=key, **fields))  # type: ignore[arg-type]


def get(key: bytes = b"k", **fields: object) -> pb.RequestOp:
    return pb.RequestOp(request_range=pb.RangeRequest(key=key, **fields))  # type: ignore[arg-type]


def delete(key: bytes = b"k", end: bytes = b"") -> pb.RequestOp:
    return pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=key, range_end=end))


def check(request: pb.TxnRequest, max_ops: int) -> None:
    check_txn(take_apart(request), max_ops)


def txn(
    success: Iterable[pb.RequestOp] = (),
    failure: Iterable[pb.RequestOp] = (),
    compares: int = 0,
) -> pb.TxnRequest:
    compare = [pb.Compare(key=b"c")] * compares
    return pb.TxnRequest(compare=compare, success=success, failure=failure)


def nested(success: Iterable[pb.RequestOp] = (), failure: Iterable[pb.RequestOp] = ()) -> object:
    return pb.RequestOp(request_txn=txn(success, failure))


# Single requests


@pytest.mark.parametrize(
    ("fields", "refusal"),
    [
        ({}, errors.EmptyKey),
        ({"range_end": b"z", "sort_order": 9}, errors.EmptyKey),
        ({"key": b"a", "sort_order": 3}, errors.InvalidSortOption),
        ({"key": b"a", "sort_order": -1}, errors.InvalidSortOption),
        ({"key": b"a", "sort_target": 5}, errors.InvalidSortOption),
        ({"key": b"a", "sort_target": -1}, errors.InvalidSortOption),
    ],
)
def test_ranges_that_may_not(fields: dict[str, object], refusal: type[errors.EtcdError]) -> None:
    with pytest.raises(refusal):
        check_range(pb.RangeRequest(**fields))  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("fields", "refusal"),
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
def test_puts(fields: dict[str, object], refusal: type[errors.EtcdError] | None) -> None:
    request = pb.PutRequest(**fields)  # type: ignore[arg-type]
    if refusal is None:
        check_put(request)
    else:
        with pytest.raises(refusal):
            check_put(request)


def test_a_delete_needs_a_key_and_nothing_else() -> None:
    check_delete(pb.DeleteRangeRequest(key=b"b", range_end=b"a"))
    with pytest.raises(errors.EmptyKey):
        check_delete(pb.DeleteRangeRequest(range_end=b"z"))


# How many operations


# The operations inside


@pytest.mark.parametrize("branch", ["success", "failure"])
@pytest.mark.parametrize("depth", [0, 1, 5])
@pytest.mark.parametrize(
    ("bad", "refusal"),
    [
        (get(b""), errors.EmptyKey),
        (get(sort_order=7), errors.InvalidSortOption),
        (put(b""), errors.EmptyKey),
        (put(ignore_value=True, value=b"v"), errors.ValueProvided),
        (put(ignore_lease=True, lease=2), errors.LeaseProvided),
        (delete(b""), errors.EmptyKey),
        (pb.RequestOp(), errors.KeyNotFound),
    ],
)
def test_a_bad_operation_is_found_wherever_it_is(
    bad: pb.RequestOp, refusal: type[errors.EtcdError], depth: int, branch: str
) -> None:
    request = pb.TxnRequest(**{branch: [put(b"good"), bad]})  # type: ignore[arg-type]
    for _ in range(depth):
        request = pb.TxnRequest(**{branch: [pb.RequestOp(request_txn=request)]})  # type: ignore[arg-type]
    with pytest.raises(refusal):
        check(request, 128)


def test_the_order_of_checks_is_etcds() -> None:
    """Counts, then compares, then the operations from first to last, then keys written twice."""
    twice = [put(b"a"), put(b"a")]
    with pytest.raises(errors.TooManyOps):
        check(pb.TxnRequest(compare=[pb.Compare()], success=twice), 1)
    with pytest.raises(errors.EmptyKey):
        check(pb.TxnRequest(compare=[pb.Compare()], success=[pb.RequestOp()]), 2)
    with pytest.raises(errors.KeyNotFound):
        check(txn([*twice, pb.RequestOp(), put(b"")]), 9)
    with pytest.raises(errors.EmptyKey):
        check(txn(twice, [delete(b"")]), 9)


# Keys that are written twice

A, B, C = b"a", b"b", b"c"


@pytest.mark.parametrize(
    "ops",
    [
        [put(A), put(A)],
        [put(A), delete(A)],
        [delete(A), put(A)],
        [put(B), delete(A, C)],
        [nested([put(A)]), put(A)],
        [put(A), nested((), [put(A)])],
        [nested([put(A)]), nested((), [put(A)])],
        [nested([delete(A)]), put(A)],
        [nested((), [delete(A, C)]), put(B)],
        [nested([put(A)]), delete(A)],
        [nested([delete(A)]), nested([put(A)])],
        [nested([nested([put(A)])]), nested((), [nested((), [put(A)])])],
        [nested([put(A), put(A)])],
        [nested((), [put(A), delete(A)])],
        [nested([put(B)], [put(A), nested([put(A)])])],
    ],
)
@pytest.mark.parametrize("branch", ["success", "failure"])
def test_a_key_has_one_value_in_a_revision(ops: list[pb.RequestOp], branch: str) -> None:
    with pytest.raises(errors.DuplicateKey):
        check(pb.TxnRequest(**{branch: ops}), 128)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    "ops",
    [
        [put(B), delete(A, b"\0")],
        [nested([put(A)]), nested([delete(A)])],
    ],
)
def test_what_etcd_does_not_see_either(ops: list[pb.RequestOp]) -> None:
    """An open range, and a delete in a transaction that comes after the put's."""
    check(txn(ops), 128)


KEYS = st.binary(min_size=1, max_size=3).map(lambda key: bytes(b"\0ab"[c % 3] for c in key))
RANGES = st.tuples(KEYS, KEYS)
UNIVERSE = [bytes(key) for size in (1, 2, 3, 4) for key in product(b"\0ab", repeat=size)]


@given(st.lists(RANGES, max_size=12), st.lists(RANGES, max_size=4))
def test_key_ranges_against_sets(
    first: list[tuple[bytes, bytes]], second: list[tuple[bytes, bytes]]
) -> None:
    ranges, more = KeyRanges(), KeyRanges()
    for start, end in first:
        ranges.add(start, end)
    for start, end in second:
        more.add(start, end)
    assert [key in ranges for key in UNIVERSE] == [covered(key, first) for key in UNIVERSE]
    ranges.update(more)
    assert [key in ranges for key in UNIVERSE] == [covered(key, first + second) for key in UNIVERSE]


def covered(key: bytes, ranges: list[tuple[bytes, bytes]]) -> bool:
    return any(start <= key < end for start, end in ranges)


OPS = st.deferred(
    lambda: st.one_of(
        KEYS.map(put),
        KEYS.map(get),
        st.builds(delete, KEYS, st.one_of(st.just(b""), KEYS)),
        st.builds(nested, st.lists(OPS, max_size=3), st.lists(OPS, max_size=3)),
    )
)


class Naive(Exception):
    """A key that would be written twice."""


@given(st.lists(OPS, max_size=5))
def test_duplicates_against_a_naive_reading_of_the_rule(ops: list[pb.RequestOp]) -> None:
    try:
        naive_keys(ops)
    except Naive:
        with pytest.raises(errors.DuplicateKey):
            check(txn(ops), 128)
    else:
        check(txn(ops), 128)


def naive_keys(ops: Iterable[pb.RequestOp]) -> tuple[set[bytes], set[bytes]]:
    """Over the keys there can be, as sets: own deletes, then nested transactions in order, then
    own puts; each put against all that came before."""
    ops = list(ops)
    puts: set[bytes] = set()
    gone: set[bytes] = set()
    for op in ops:
        if op.HasField("request_delete_range"):
            gone |= deleted_by(op.request_delete_range)
    for op in ops:
        if op.HasField("request_txn"):
            then, otherwise = map(naive_keys, (op.request_txn.success, op.request_txn.failure))
            new = then[0] | otherwise[0]
            if new & (puts | gone):
                raise Naive
            puts |= new
            gone |= then[1] | otherwise[1]
    for op in ops:
        if op.HasField("request_put"):
            if op.request_put.key in puts | gone:
                raise Naive
            puts.add(op.request_put.key)
    return puts, gone


def deleted_by(request: pb.DeleteRangeRequest) -> set[bytes]:
    start, end = request.key, request.range_end
    return {key for key in UNIVERSE if (start <= key < end if end else key == start)}


def test_no_request_makes_its_own_check_expensive() -> None:
    """Interleaved ranges and puts: a check that compared each with each would take minutes. What
    is counted are the lines that it runs, if it is not compiled."""
    ops = [delete(b"%06d" % i, b"%06d5" % i) for i in range(MANY)]
    ops += [put(b"%06d7" % i) for i in range(MANY)]
    request, ran = txn(ops), 0

    def count(_frame: object, event: str, _value: object) -> Any:
        nonlocal ran
        ran += event == "line"
        return count

    before = sys.gettrace()
    sys.settrace(count)
    try:
        check(request, 2 * MANY)
    finally:
        sys.settrace(before)
    assert ran < 100 * MANY


# What has to be done in one go


def width(key: bytes, end: bytes) -> int:
    """Of an index in which a range has as many keys as its key says."""
    assert end
    return int(key)


def size(key: bytes) -> int:
    """The same for the bytes of a record."""
    return int(key)


def live_size(key: bytes, end: bytes) -> tuple[int, int]:
    """All keys are short, and live unless the end of the range says otherwise."""
    return 0 if end == b"deleted" else int(key), 0


def test_the_tombstones_of_one_range_do_not_count() -> None:
    live, deleted = (delete(b"%d" % MAX_DELETED, end) for end in (b"z", b"deleted"))
    check_effort(take_apart(txn([live, deleted])), width, size, live_size)
    with pytest.raises(TooManyDeleted):
        check_effort(take_apart(txn([deleted] * 3)), width, size, live_size)


@pytest.mark.parametrize("depth", [0, 3])
def test_what_is_written_in_one_go_has_a_bound(depth: int) -> None:
    half = MAX_DELETED // 2
    fits = txn([delete(b"%d" % half, b"z"), delete(b"%d" % (half - 1), b"z"), delete(b"one")])
    over = txn([delete(b"%d" % half, b"z")], [delete(b"%d" % (half + 1), b"z")])
    for _ in range(depth):
        fits, over = txn([pb.RequestOp(request_txn=fits)]), txn([pb.RequestOp(request_txn=over)])
    check_effort(take_apart(fits), width, size, live_size)
    with pytest.raises(TooManyDeleted, match="100000"):
        check_effort(take_apart(over), width, size, live_size)


def test_what_is_compared_in_one_go_has_a_bound() -> None:
    compare = pb.Compare(key=b"%d" % MAX_COMPARED, range_end=b"z")
    check_effort(take_apart(pb.TxnRequest(compare=[compare])), width, size, live_size)
    with pytest.raises(TooManyCompared, match="10000"):
        check_effort(
            take_apart(pb.TxnRequest(compare=[compare, pb.Compare(key=b"k")])),
            width,
            size,
            live_size,
        )


def test_the_bytes_that_are_compared_have_a_bound() -> None:
    """What counts are the bytes of the request's own value, once for each key."""
    keys = 1000
    most = MAX_BYTES // keys
    for value, fits in ((bytes(most), True), (bytes(most + 1), False)):
        compare = pb.Compare(target=pb.Compare.VALUE, key=b"%d" % keys, range_end=b"z", value=value)
        steps = take_apart(pb.TxnRequest(compare=[compare]))
        if fits:
            check_effort(steps, width, size, live_size)
        else:
            with pytest.raises(TooLargeCompares):
                check_effort(steps, width, size, live_size)


def test_the_values_that_puts_keep_have_a_bound() -> None:
    half = b"%d" % (MAX_BYTES // 2)
    puts = [
        pb.RequestOp(request_put=pb.PutRequest(key=key, ignore_value=True))
        for key in (half, half, b"1")
    ]
    check_effort(take_apart(txn(puts[:2])), width, size, live_size)
    with pytest.raises(TooLargeKept):
        check_effort(take_apart(txn(puts)), width, size, live_size)


def test_compares_of_empty_ranges_count() -> None:
    compare = pb.Compare(key=b"0", range_end=b"z")
    with pytest.raises(TooManyCompared):
        check_effort(
            take_apart(pb.TxnRequest(compare=[compare] * (MAX_COMPARED + 1))),
            width,
            size,
            live_size,
        )


def test_a_transaction_is_taken_apart_only_as_far_as_it_may_go() -> None:
    """Each list is within its limit, all together are not."""
    inner = pb.RequestOp(request_txn=txn([get()] * 100))
    middle = pb.RequestOp(request_txn=txn([inner] * 20))
    request = txn([middle] * 5)
    assert len(take_apart(request)) > 10_000
    with pytest.raises(errors.TooManyOps):
        take_apart(request, 10_000)


class Endless:
    """A list of operations that nobody may look into: each costs an object."""

    def __len__(self) -> int:
        return 1_000_000

    def __getitem__(self, _: object) -> object:
        pytest.fail("too many operations were copied")


@pytest.mark.interpreted_only  # the lists are the test's own
@pytest.mark.parametrize("place", ["success", "failure", "compare"])
def test_too_many_operations_are_counted_and_not_looked_at(place: str) -> None:
    lists: dict[str, Any] = {"success": [], "failure": [], "compare": [], place: Endless()}
    with pytest.raises(errors.TooManyOps):
        check_txn(take_apart(SimpleNamespace(**lists), MANY), 128)  # type: ignore[arg-type]
