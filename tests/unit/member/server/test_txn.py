"""Tests for transactions: comparisons, validation before the first write, and responses."""

from __future__ import annotations

import random
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import pytest

from harness.lessor_helpers import list_lease_keys
from harness.store_steps import (
    delete_range,
    list_records,
    run_steps,
)
from kvorum._common import errors
from kvorum._common.types import LeaseID
from kvorum._member.backend import CorruptRecordError
from kvorum._member.mvcc.store import Store
from kvorum._member.mvcc.store_reader import BYTES_PER_STEP
from kvorum._member.server.kv.range_requests import KEYS_PER_STEP
from kvorum._member.server.kv.request_parser import from_message
from kvorum._member.server.kv.txn import DeferredResponse, execute_read_txn, execute_write_txn
from kvorum._member.server.kv.validate import validate_request
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb import mvccpb
from tests.unit.member.server.caller_and_store_fixtures import StoreFixture, open_store_fixture
from tests.unit.member.server.kv_model import (
    SAMPLE_KEYS,
    KVModel,
    TxnRejectedError,
    generate_range_request,
    run_txn,
)

LEASE_ID = LeaseID(9)


@pytest.fixture
def state(tmp_path: Path) -> Iterator[StoreFixture]:
    """A store with two keys. Key ``v`` was written at revision 2, and again with a lease at
    revision 3. Key ``w`` was written with an empty value at revision 4."""
    with open_store_fixture(tmp_path) as state:
        state.lessor.grant(LEASE_ID, 100)
        state.store.put(b"v", b"one", LeaseID(0))
        state.store.put(b"v", b"two", LEASE_ID)
        state.store.put(b"w", b"", LeaseID(0))
        yield state


@pytest.fixture
def store(state: StoreFixture) -> Store:
    return state.store


def put_op(key: bytes, value: bytes = b"", **fields: object) -> pb.RequestOp:
    return pb.RequestOp(request_put=pb.PutRequest(key=key, value=value, **fields))


def range_op(key: bytes, end: bytes = b"", **fields: object) -> pb.RequestOp:
    request = pb.RangeRequest(key=key, range_end=end, **fields)
    return pb.RequestOp(request_range=request)


def delete_op(key: bytes, end: bytes = b"", prev_kv: bool = False) -> pb.RequestOp:
    request = pb.DeleteRangeRequest(key=key, range_end=end, prev_kv=prev_kv)
    return pb.RequestOp(request_delete_range=request)


def make_txn(
    *ops: pb.RequestOp, orelse: Iterable[pb.RequestOp] = (), **compare: object
) -> pb.TxnRequest:
    compares = [pb.Compare(**compare)] if compare else []
    return pb.TxnRequest(compare=compares, success=ops, failure=orelse)


def nested_txn_op(request: pb.TxnRequest) -> pb.RequestOp:
    return pb.RequestOp(request_txn=request)


def apply_txn(state: StoreFixture, request: pb.TxnRequest, **options: bool) -> Any:
    has_lease = state.lessor.has_lease
    for step in execute_write_txn(state.store, from_message(request), has_lease, **options):
        if isinstance(step, CorruptRecordError):
            raise step
    assert isinstance(step, bytes | DeferredResponse)
    return step


def run_write_txn(state: StoreFixture, request: pb.TxnRequest) -> pb.TxnResponse:
    result = apply_txn(state, request)
    body = result if isinstance(result, bytes) else b"".join(run_steps(result.steps))
    return pb.TxnResponse.FromString(body)


def run_read_txn(store: Store, request: pb.TxnRequest) -> pb.TxnResponse:
    parts: Any = run_steps(execute_read_txn(store, store.snapshot(), from_message(request), 0))
    return pb.TxnResponse.FromString(b"".join(parts))


def list_keys(store: Store) -> list[bytes]:
    kvs = list_records(store, b"\0", b"\0")
    return [mvccpb.KeyValue.FromString(kv).key for kv in kvs]


# Kinds of transactions


def test_txn_is_read_only_only_if_all_ops_are_ranges() -> None:
    assert from_message(pb.TxnRequest()).is_read_only()
    assert from_message(make_txn(range_op(b"a"), orelse=[range_op(b"b")])).is_read_only()
    for op in (
        put_op(b"a"),
        delete_op(b"a"),
        nested_txn_op(make_txn(range_op(b"a"))),
        pb.RequestOp(),
    ):
        assert not from_message(make_txn(op)).is_read_only()
        assert not from_message(make_txn(orelse=[range_op(b"a"), op])).is_read_only()


def test_any_linearizable_range_makes_txn_linearizable() -> None:
    serializable = range_op(b"a", serializable=True)
    assert from_message(pb.TxnRequest()).is_serializable()
    assert from_message(
        make_txn(serializable, serializable, orelse=[serializable])
    ).is_serializable()
    assert not from_message(
        make_txn(serializable, orelse=[serializable, range_op(b"a")])
    ).is_serializable()
    assert not from_message(make_txn(serializable, range_op(b"a"))).is_serializable()


# Comparisons

COMPARE_TARGETS = ["VERSION", "CREATE", "MOD", "VALUE", "LEASE"]
FIELD_BY_TARGET = {"CREATE": "create_revision", "MOD": "mod_revision"}


def make_compare(
    target: str, result: str, value: object, key: bytes, end: bytes = b""
) -> pb.Compare:
    compare = pb.Compare(key=key, range_end=end)
    compare.target = pb.Compare.CompareTarget.Value(target)
    compare.result = pb.Compare.CompareResult.Value(result)
    setattr(compare, FIELD_BY_TARGET.get(target, target.lower()), value)
    return compare


def evaluate_compare(store: Store, compare: pb.Compare) -> bool:
    return run_read_txn(store, pb.TxnRequest(compare=[compare])).succeeded


@pytest.mark.parametrize("end", [b"", b"z", b"\0"])
def test_missing_key_compares_as_zero_except_for_value(store: Store, end: bytes) -> None:
    """The numeric fields of a missing key compare as 0. Such a key has no value at all, so every
    comparison of its value fails."""
    for target in ("VERSION", "CREATE", "MOD", "LEASE"):
        assert evaluate_compare(store, make_compare(target, "EQUAL", 0, b"x", end))
        assert evaluate_compare(store, make_compare(target, "LESS", 1, b"x", end))
        assert not evaluate_compare(store, make_compare(target, "NOT_EQUAL", 0, b"x", end))
    for result in ("EQUAL", "NOT_EQUAL", "GREATER", "LESS"):
        for value in (b"", b"x"):
            assert not evaluate_compare(store, make_compare("VALUE", result, value, b"x", end))
    # A key with an empty value is not treated as missing.
    assert evaluate_compare(store, make_compare("VALUE", "EQUAL", b"", b"w"))


@pytest.mark.parametrize("end", [b"", b"w"])
def test_long_values_compare_correctly(store: Store, end: bytes) -> None:
    value = b"x" * 3000
    store.put(b"v", value, LeaseID(0))
    store.put(b"v\0", value, LeaseID(0))
    for committed in (False, True):
        if committed:
            store.backend.commit_now()
        for operand in (b"", value[:-1], value, value + b"x", value[:-1] + b"w", value[:-1] + b"y"):
            assert evaluate_compare(store, make_compare("VALUE", "EQUAL", operand, b"v", end)) == (
                value == operand
            )
            assert evaluate_compare(store, make_compare("VALUE", "LESS", operand, b"v", end)) == (
                value < operand
            )
            assert evaluate_compare(
                store, make_compare("VALUE", "GREATER", operand, b"v", end)
            ) == (value > operand)


# Validation


@pytest.mark.parametrize(
    ("op", "error"),
    [
        (range_op(b"v", revision=5), errors.FutureRev),
        (range_op(b"v", revision=2), errors.Compacted),
        (range_op(b"v", revision=-5), errors.Compacted),
        (put_op(b"x", lease=8), errors.LeaseNotFound),
        (put_op(b"x", ignore_value=True), errors.KeyNotFound),
        (put_op(b"x", ignore_lease=True), errors.KeyNotFound),
        (put_op(b"x", ignore_value=True, lease=8), errors.LeaseNotFound),
    ],
)
@pytest.mark.parametrize("depth", [0, 2])
def test_rejected_txn_has_no_side_effects(
    state: StoreFixture, op: pb.RequestOp, error: type[errors.EtcdError], depth: int
) -> None:
    state.store.compact(3)
    request = make_txn(put_op(b"new", b"value"), op, delete_op(b"v"))
    for _ in range(depth):
        request = make_txn(put_op(b"other"), nested_txn_op(request))
    with pytest.raises(error):
        apply_txn(state, request)
    assert list_keys(state.store) == [b"v", b"w"]
    assert state.store.rev == 4
    assert not state.store.in_write_txn
    run_write_txn(state, make_txn(put_op(b"after")))  # the next transaction succeeds
    assert state.store.rev == 5


def test_first_failing_op_determines_error(state: StoreFixture) -> None:
    first = make_txn(range_op(b"v", revision=99), put_op(b"x", lease=8))
    second = make_txn(nested_txn_op(make_txn(put_op(b"x", lease=8))), range_op(b"v", revision=99))
    for request, error in ((first, errors.FutureRev), (second, errors.LeaseNotFound)):
        with pytest.raises(error):
            apply_txn(state, request)


# Comparison with the model


class RandomTxnGenerator:
    """Generates random transactions over a small set of keys, so that operations overlap."""

    def __init__(self, seed: int) -> None:
        self._rng = random.Random(seed)

    def generate_valid_txn(self, depth: int = 0) -> pb.TxnRequest:
        """Generate a transaction that passes request validation."""
        while True:
            request = self._generate_txn(depth)
            try:
                validate_request(from_message(request), 128)
            except errors.EtcdError:
                continue
            return request

    def _generate_txn(self, depth: int) -> pb.TxnRequest:
        rng = self._rng
        return pb.TxnRequest(
            compare=[self._generate_compare() for _ in range(rng.choice([0, 0, 1, 1, 2]))],
            success=[self._generate_op(depth) for _ in range(rng.randrange(4))],
            failure=[self._generate_op(depth) for _ in range(rng.randrange(4))],
        )

    def _generate_op(self, depth: int) -> pb.RequestOp:
        rng = self._rng
        kind = rng.choice("rppddt" if depth < 3 else "rpd")
        if kind == "t":
            return pb.RequestOp(request_txn=self._generate_txn(depth + 1))
        if kind == "r":
            return pb.RequestOp(request_range=generate_range_request(rng))
        if kind == "d":
            return delete_op(rng.choice(SAMPLE_KEYS), self._pick_range_end(), rng.random() < 0.5)
        return self._generate_put()

    def _generate_put(self) -> pb.RequestOp:
        rng = self._rng
        ignore_flags = rng.choice([{}, {}, {"ignore_value": True}, {"ignore_lease": True}])
        fields: dict[str, object] = {"prev_kv": rng.random() < 0.4, **ignore_flags}
        if "ignore_lease" not in ignore_flags:
            fields["lease"] = rng.choice([0, 0, 0, 0, 7, -3, 8])
        value = b"" if "ignore_value" in ignore_flags else bytes([rng.randrange(3)])
        return put_op(rng.choice(SAMPLE_KEYS), value, **fields)

    def _generate_compare(self) -> pb.Compare:
        rng = self._rng
        target = rng.choice(COMPARE_TARGETS)
        value: object = bytes([rng.randrange(3)])
        if target != "VALUE":
            value = rng.choice([0, 0, 1, 2, 7, rng.randrange(1000)])
        result = rng.choice(pb.Compare.CompareResult.keys())
        return make_compare(target, result, value, rng.choice(SAMPLE_KEYS), self._pick_range_end())

    def _pick_range_end(self) -> bytes:
        return self._rng.choice([b"", b"", b"", b"\0", *SAMPLE_KEYS])


def test_random_txns_match_model(tmp_path: Path) -> None:
    generator, model = RandomTxnGenerator(11), KVModel()
    rejected = 0
    with open_store_fixture(tmp_path) as state:
        for lease in (7, -3):
            state.lessor.grant(LeaseID(lease), 100)
        for _ in range(1500):
            request = generator.generate_valid_txn()
            rejected += check_txn_against_model(state, model, request)
            assert state.store.rev == model.rev
        kvs = list_records(state.store, b"\0", b"\0")
        live = model.kvs_by_revision[model.rev]
        assert [mvccpb.KeyValue.FromString(kv) for kv in kvs] == [live[k] for k in sorted(live)]
        attached = {k for i in (7, -3) for k in list_lease_keys(state.store, i)}
        assert attached == {key for key, kv in live.items() if kv.lease}
        assert model.rev > 200
        assert 100 < rejected < 1000


def check_txn_against_model(state: StoreFixture, model: KVModel, request: pb.TxnRequest) -> bool:
    """Assert that the store and the model agree on a transaction. Return True if both reject it."""
    has_lease = state.lessor.has_lease
    before = state.store.rev
    try:
        expected = run_txn(model, request, lambda i: has_lease(LeaseID(i)))
    except TxnRejectedError as error:
        with pytest.raises(error.args[0]):
            apply_txn(state, request)
        assert state.store.rev == before
        return True
    assert run_write_txn(state, request) == expected
    if from_message(request).is_read_only():
        assert run_read_txn(state.store, request) == expected
    return False


def test_missing_lease_does_not_cause_partial_txn(tmp_path: Path) -> None:
    """Like etcd, Kvorum loads a key at startup even if its lease no longer exists. A put with
    ``ignore_lease`` then refers to that missing lease."""
    with open_store_fixture(tmp_path) as state:
        state.lessor.grant(LEASE_ID, 100)
        state.store.put(b"k", b"v", LEASE_ID)
        state.backend.delete("lease", LEASE_ID.to_bytes(8, "big"))
    with open_store_fixture(tmp_path) as state:
        assert not state.lessor.has_lease(LEASE_ID)
        try:
            apply_txn(state, make_txn(put_op(b"a"), put_op(b"k", ignore_lease=True)))
        except errors.EtcdError:
            assert state.store.get(b"a") is None, "rejected transaction was partly applied"
        assert not state.store.in_write_txn


# Deferred responses


def overwrite_and_finish_response(store: Store, result: bytes | DeferredResponse) -> pb.TxnResponse:
    """Change every key in the store, then finish the deferred response and return it."""
    assert isinstance(result, DeferredResponse)
    assert result.snapshot.rev == store.rev
    write = store.begin_write()
    delete_range(write, b"\0", b"\0")
    write.put(b"k0001", b"late", LeaseID(0))
    write.end()
    while True:
        try:
            next(result.steps)
        except StopIteration as end:
            parts = end.value
            break
    assert len(parts) > 1, "a potentially large response was joined in a single step"
    return pb.TxnResponse.FromString(b"".join(parts))


def test_deferred_response_reflects_state_at_each_op(state: StoreFixture) -> None:
    """Each range operation sees the writes that precede it in the transaction, but no later
    writes."""
    store = state.store
    for number in range(2 * KEYS_PER_STEP):
        store.put(b"k%04d" % number, b"old", LeaseID(0))
    range_all = range_op(b"k", b"l", limit=3, sort_target=pb.RangeRequest.VALUE)
    request = make_txn(
        range_all,
        put_op(b"k0000", b"new"),
        range_all,
        nested_txn_op(
            make_txn(
                pb.RequestOp(
                    request_delete_range=pb.DeleteRangeRequest(
                        key=b"k1", range_end=b"k2", prev_kv=True
                    )
                ),
                range_op(b"k", b"l", count_only=True),
            )
        ),
    )
    result = apply_txn(state, request)
    response = overwrite_and_finish_response(store, result)
    first, _, second, inner = response.responses
    assert [kv.value for kv in first.response_range.kvs] == [b"old"] * 3
    assert [kv.value for kv in second.response_range.kvs] == [b"new", b"old", b"old"]
    assert first.response_range.count == second.response_range.count == 2 * KEYS_PER_STEP
    deleted, remaining = inner.response_txn.responses
    assert deleted.response_delete_range.deleted == KEYS_PER_STEP
    assert [kv.value for kv in deleted.response_delete_range.prev_kvs] == [b"old"] * KEYS_PER_STEP
    assert remaining.response_range.count == KEYS_PER_STEP


def test_reads_of_many_large_values_are_deferred_for_every_op_type(state: StoreFixture) -> None:
    store = state.store
    value = bytes(BYTES_PER_STEP)
    for number in range(10):
        store.put(b"k%d" % number, value, LeaseID(0))
    keys = [b"k%d" % number for number in range(10)]
    for ops in (
        [range_op(key) for key in keys],
        [range_op(key, key + b"\0") for key in keys],
        [put_op(key, b"new", prev_kv=True) for key in keys],
        [delete_op(key, prev_kv=True) for key in keys],
    ):
        request = make_txn(put_op(b"a"), nested_txn_op(make_txn(*ops)), put_op(b"b"))
        expected = run_txn(
            build_model_from_store(store, [b"a", b"b", *keys]), request, lambda lease: True
        )
        result = apply_txn(state, request)
        assert overwrite_and_finish_response(store, result) == expected
        for key in keys:
            store.put(key, value, LeaseID(0))


def build_model_from_store(store: Store, keys: Iterable[bytes]) -> KVModel:
    """Build a model that contains only the current versions of the given keys, without their
    history."""
    records = [record for key in keys if (record := store.get(key)) is not None]
    pairs = map(mvccpb.KeyValue.FromString, records)
    return KVModel({store.rev: {kv.key: kv for kv in pairs}})


@pytest.mark.interpreted_only
def test_ranges_are_skipped_when_no_response_is_needed(
    state: StoreFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    state.store.put(b"k", b"v", LeaseID(0))
    loads: list[object] = []
    monkeypatch.setattr(state.backend, "get_revisions", loads.append)
    request = make_txn(range_op(b"k", b"l"), put_op(b"a"))
    assert apply_txn(state, request, needs_response=False) == b""
    assert not loads
    assert state.store.get(b"a") is not None


def test_invalid_range_prevents_writes_when_no_response_is_needed(state: StoreFixture) -> None:
    """Otherwise, only the client's member would reject the transaction (etcd#21432)."""
    request = make_txn(put_op(b"a"), range_op(b"k", revision=99))
    with pytest.raises(errors.FutureRev):
        apply_txn(state, request, needs_response=False)
    assert state.store.get(b"a") is None
