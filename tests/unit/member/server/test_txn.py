"""Transactions: compares, the checks before the first write, and what is answered."""

from __future__ import annotations

import random
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest

from kvorum.common import errors
from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.pb import mvccpb
from kvorum.common.types import LeaseID
from kvorum.member.mvcc import reading
from kvorum.member.mvcc.reading import LARGE
from kvorum.member.mvcc.store import Store
from kvorum.member.server.kv.operations import is_read_only, is_serializable, take_apart
from kvorum.member.server.kv.ranges import MANY
from kvorum.member.server.kv.txn import (
    Unfinished,
    execute_read_txn,
    execute_write_txn,
)
from kvorum.member.server.kv.validate import check_txn
from tests.harness.parts import flat
from tests.unit.member.server.naive_kv import KEYS, Model, Refused, any_request, run_txn
from tests.unit.member.server.server_kit import State, open_state

LEASE = LeaseID(9)


@pytest.fixture
def state(tmp_path: Path) -> Iterator[State]:
    """``v`` was put twice, at 2 and 3, the second time with a lease; ``w`` once, at 4, empty."""
    with open_state(tmp_path) as state:
        state.lessor.grant(LEASE, 100)
        state.store.put(b"v", b"one", LeaseID(0))
        state.store.put(b"v", b"two", LEASE)
        state.store.put(b"w", b"", LeaseID(0))
        yield state


@pytest.fixture
def store(state: State) -> Store:
    return state.store


def put(key: bytes, value: bytes = b"", **fields: object) -> pb.RequestOp:
    return pb.RequestOp(request_put=pb.PutRequest(key=key, value=value, **fields))  # type: ignore[arg-type]


def get(key: bytes, end: bytes = b"", **fields: object) -> pb.RequestOp:
    request = pb.RangeRequest(key=key, range_end=end, **fields)  # type: ignore[arg-type]
    return pb.RequestOp(request_range=request)


def delete(key: bytes, end: bytes = b"", prev_kv: bool = False) -> pb.RequestOp:
    request = pb.DeleteRangeRequest(key=key, range_end=end, prev_kv=prev_kv)
    return pb.RequestOp(request_delete_range=request)


def txn(
    *ops: pb.RequestOp, orelse: Iterable[pb.RequestOp] = (), **compare: object
) -> pb.TxnRequest:
    compares = [pb.Compare(**compare)] if compare else []  # type: ignore[arg-type]
    return pb.TxnRequest(compare=compares, success=ops, failure=orelse)


def nest(request: pb.TxnRequest) -> pb.RequestOp:
    return pb.RequestOp(request_txn=request)


def write(state: State, request: pb.TxnRequest) -> pb.TxnResponse:
    body = execute_write_txn(state.store, take_apart(request), state.lessor.has)
    return pb.TxnResponse.FromString(body)


def keys(store: Store) -> list[bytes]:
    found = store.range_kvs(b"\0", b"\0").kvs
    return [mvccpb.KeyValue.FromString(kv).key for kv in found]


# Kinds of transactions


def test_only_ranges_make_it_read_only() -> None:
    assert is_read_only(take_apart(pb.TxnRequest()))
    assert is_read_only(take_apart(txn(get(b"a"), orelse=[get(b"b")])))
    for op in (put(b"a"), delete(b"a"), nest(txn(get(b"a"))), pb.RequestOp()):
        assert not is_read_only(take_apart(txn(op)))
        assert not is_read_only(take_apart(txn(orelse=[get(b"a"), op])))


def test_one_range_that_asks_for_consensus_makes_all_do() -> None:
    fast = get(b"a", serializable=True)
    assert is_serializable(take_apart(pb.TxnRequest()))
    assert is_serializable(take_apart(txn(fast, fast, orelse=[fast])))
    assert not is_serializable(take_apart(txn(fast, orelse=[fast, get(b"a")])))
    assert not is_serializable(take_apart(txn(fast, get(b"a"))))


# Compares

TARGETS = ["VERSION", "CREATE", "MOD", "VALUE", "LEASE"]
FIELD = {"CREATE": "create_revision", "MOD": "mod_revision"}


def compare_of(target: str, result: str, value: object, key: bytes, end: bytes = b"") -> pb.Compare:
    compare = pb.Compare(key=key, range_end=end)
    compare.target = pb.Compare.CompareTarget.Value(target)
    compare.result = pb.Compare.CompareResult.Value(result)
    setattr(compare, FIELD.get(target, target.lower()), value)
    return compare


def holds(store: Store, compare: pb.Compare) -> bool:
    body = execute_read_txn(store, take_apart(pb.TxnRequest(compare=[compare])))
    return pb.TxnResponse.FromString(body).succeeded


@pytest.mark.parametrize("end", [b"", b"z", b"\0"])
def test_a_key_that_is_missing(store: Store, end: bytes) -> None:
    """Its numbers are 0; but it has no value, so that no compare of values holds."""
    for target in ("VERSION", "CREATE", "MOD", "LEASE"):
        assert holds(store, compare_of(target, "EQUAL", 0, b"x", end))
        assert holds(store, compare_of(target, "LESS", 1, b"x", end))
        assert not holds(store, compare_of(target, "NOT_EQUAL", 0, b"x", end))
    for result in ("EQUAL", "NOT_EQUAL", "GREATER", "LESS"):
        for value in (b"", b"x"):
            assert not holds(store, compare_of("VALUE", result, value, b"x", end))
    assert holds(store, compare_of("VALUE", "EQUAL", b"", b"w"))  # an empty value is one


@pytest.mark.parametrize("end", [b"", b"w"])
def test_long_values_are_compared_as_if_they_were_whole(store: Store, end: bytes) -> None:
    value = b"x" * 3000
    store.put(b"v", value, LeaseID(0))
    store.put(b"v\0", value, LeaseID(0))
    for committed in (False, True):
        if committed:
            store.backend.commit_now()
        for theirs in (b"", value[:-1], value, value + b"x", value[:-1] + b"w", value[:-1] + b"y"):
            assert holds(store, compare_of("VALUE", "EQUAL", theirs, b"v", end)) == (
                value == theirs
            )
            assert holds(store, compare_of("VALUE", "LESS", theirs, b"v", end)) == (value < theirs)
            assert holds(store, compare_of("VALUE", "GREATER", theirs, b"v", end)) == (
                value > theirs
            )


@pytest.mark.interpreted_only
def test_compares_read_each_pair_once_and_little_of_it(
    state: State, monkeypatch: pytest.MonkeyPatch
) -> None:
    for number in range(100):
        state.store.put(b"k%02d" % number, bytes(10_000), LeaseID(0))
    read: list[int] = []
    real = reading.clipped

    def counting(record: bytes, most: int) -> bytes:
        read.append(len(found := real(record, most)))
        return found

    monkeypatch.setattr(reading, "clipped", counting)
    compares = [
        compare_of("VALUE", "GREATER", b"", b"k", b"l"),
        compare_of("CREATE", "GREATER", 0, b"k", b"l"),
        compare_of("VALUE", "NOT_EQUAL", b"x", b"k", b"l"),
    ]
    request = pb.TxnRequest(compare=compares * 50)
    body = execute_read_txn(state.store, take_apart(request))
    assert pb.TxnResponse.FromString(body).succeeded
    assert len(read) == 300
    assert max(read) < 50


# Checks


@pytest.mark.parametrize(
    ("op", "refusal"),
    [
        (get(b"v", revision=5), errors.FutureRev),
        (get(b"v", revision=2), errors.Compacted),
        (get(b"v", revision=-5), errors.Compacted),
        (put(b"x", lease=8), errors.LeaseNotFound),
        (put(b"x", ignore_value=True), errors.KeyNotFound),
        (put(b"x", ignore_lease=True), errors.KeyNotFound),
        (put(b"x", ignore_value=True, lease=8), errors.LeaseNotFound),
    ],
)
@pytest.mark.parametrize("depth", [0, 2])
def test_a_refused_operation_leaves_nothing_behind(
    state: State, op: pb.RequestOp, refusal: type[errors.EtcdError], depth: int
) -> None:
    state.store.compact(3)
    request = txn(put(b"new", b"value"), op, delete(b"v"))
    for _ in range(depth):
        request = txn(put(b"other"), nest(request))
    with pytest.raises(refusal):
        execute_write_txn(state.store, take_apart(request), state.lessor.has)
    assert keys(state.store) == [b"v", b"w"]
    assert state.store.rev == 4
    assert not state.store.writing
    write(state, txn(put(b"after")))  # and the next one is carried out
    assert state.store.rev == 5


def test_the_first_fault_is_the_answer(state: State) -> None:
    first = txn(get(b"v", revision=99), put(b"x", lease=8))
    second = txn(nest(txn(put(b"x", lease=8))), get(b"v", revision=99))
    for request, refusal in ((first, errors.FutureRev), (second, errors.LeaseNotFound)):
        with pytest.raises(refusal):
            execute_write_txn(state.store, take_apart(request), state.lessor.has)


# Execution


# Against the model


class Maker:
    """Transactions by chance, of few keys, so that they meet."""

    def __init__(self, seed: int) -> None:
        self._chance = random.Random(seed)

    def txn(self, depth: int = 0) -> pb.TxnRequest:
        """One that passes the check of its form."""
        while True:
            request = self._any(depth)
            try:
                check_txn(take_apart(request), 128)
            except errors.EtcdError:
                continue
            return request

    def _any(self, depth: int) -> pb.TxnRequest:
        chance = self._chance
        return pb.TxnRequest(
            compare=[self._compare() for _ in range(chance.choice([0, 0, 1, 1, 2]))],
            success=[self._op(depth) for _ in range(chance.randrange(4))],
            failure=[self._op(depth) for _ in range(chance.randrange(4))],
        )

    def _op(self, depth: int) -> pb.RequestOp:
        chance = self._chance
        kind = chance.choice("rppddt" if depth < 3 else "rpd")
        if kind == "t":
            return pb.RequestOp(request_txn=self._any(depth + 1))
        if kind == "r":
            return pb.RequestOp(request_range=any_request(chance))
        if kind == "d":
            return delete(chance.choice(KEYS), self._end(), chance.random() < 0.5)
        return self._put()

    def _put(self) -> pb.RequestOp:
        chance = self._chance
        keeps = chance.choice([{}, {}, {"ignore_value": True}, {"ignore_lease": True}])
        fields: dict[str, object] = {"prev_kv": chance.random() < 0.4, **keeps}
        if "ignore_lease" not in keeps:
            fields["lease"] = chance.choice([0, 0, 0, 0, 7, -3, 8])
        value = b"" if "ignore_value" in keeps else bytes([chance.randrange(3)])
        return put(chance.choice(KEYS), value, **fields)

    def _compare(self) -> pb.Compare:
        chance = self._chance
        target = chance.choice(TARGETS)
        value: object = bytes([chance.randrange(3)])
        if target != "VALUE":
            value = chance.choice([0, 0, 1, 2, 7, chance.randrange(1000)])
        result = chance.choice(pb.Compare.CompareResult.keys())
        return compare_of(target, result, value, chance.choice(KEYS), self._end())

    def _end(self) -> bytes:
        return self._chance.choice([b"", b"", b"", b"\0", *KEYS])


def test_against_the_model(tmp_path: Path) -> None:
    maker, model = Maker(11), Model()
    refused = 0
    with open_state(tmp_path) as state:
        for lease in (7, -3):
            state.lessor.grant(LeaseID(lease), 100)
        for _ in range(1500):
            request = maker.txn()
            refused += compare_once(state, model, request)
            assert state.store.rev == model.rev
        found = state.store.range_kvs(b"\0", b"\0").kvs
        live = model.at[model.rev]
        assert [mvccpb.KeyValue.FromString(kv) for kv in found] == [live[k] for k in sorted(live)]
        attached = {k for i in (7, -3) for k in flat(state.lessor.keys(LeaseID(i), 2))}
        assert attached == {key for key, kv in live.items() if kv.lease}
        assert model.rev > 200
        assert 100 < refused < 1000


def compare_once(state: State, model: Model, request: pb.TxnRequest) -> bool:
    """Whether the transaction was refused, here as there."""
    lease = state.lessor.has
    before = state.store.rev
    try:
        expected = run_txn(model, request, lambda i: lease(LeaseID(i)))
    except Refused as refusal:
        with pytest.raises(refusal.args[0]):
            execute_write_txn(state.store, take_apart(request), lease)
        assert state.store.rev == before
        return True
    steps = take_apart(request)
    assert pb.TxnResponse.FromString(execute_write_txn(state.store, steps, lease)) == expected
    if is_read_only(steps):
        assert pb.TxnResponse.FromString(execute_read_txn(state.store, steps)) == expected
    return False


def test_a_lease_that_is_gone_cannot_stop_a_transaction_half_way(tmp_path: Path) -> None:
    """etcd loads a pair whose lease is unknown, and so do we; a put may then keep that lease."""
    with open_state(tmp_path) as state:
        state.lessor.grant(LEASE, 100)
        state.store.put(b"k", b"v", LEASE)
        state.backend.delete("lease", LEASE.to_bytes(8, "big"))
    with open_state(tmp_path) as state:
        assert not state.lessor.has(LEASE)
        try:
            execute_write_txn(
                state.store,
                take_apart(txn(put(b"a"), put(b"k", ignore_lease=True))),
                state.lessor.has,
            )
        except errors.EtcdError:
            assert state.store.get(b"a") is None, "refused, and yet half of it was done"
        assert not state.store.writing


# Answers that take long


def whole(store: Store, answer: bytes | Unfinished) -> pb.TxnResponse:
    """What a client gets, after others have changed everything."""
    assert isinstance(answer, Unfinished)
    assert answer.moment.rev == store.rev
    write = store.write()
    write.delete_range(b"\0", b"\0")
    write.put(b"k0001", b"late", LeaseID(0))
    write.end()
    while True:
        try:
            next(answer.steps)
        except StopIteration as end:
            parts = end.value
            break
    assert len(parts) > 1, "joined in one step, though it may be many megabytes"
    return pb.TxnResponse.FromString(b"".join(parts))


def test_what_a_long_transaction_returns_is_of_its_own_moments(state: State) -> None:
    """Each range sees the writes before it, and none after it."""
    store = state.store
    for number in range(2 * MANY):
        store.put(b"k%04d" % number, b"old", LeaseID(0))
    everything = get(b"k", b"l", limit=3, sort_target=pb.RangeRequest.VALUE)
    request = txn(
        everything,
        put(b"k0000", b"new"),
        everything,
        nest(
            txn(
                pb.RequestOp(
                    request_delete_range=pb.DeleteRangeRequest(
                        key=b"k1", range_end=b"k2", prev_kv=True
                    )
                ),
                get(b"k", b"l", count_only=True),
            )
        ),
    )
    answer = execute_write_txn(store, take_apart(request), state.lessor.has)
    response = whole(store, answer)
    first, _, second, inner = response.responses
    assert [kv.value for kv in first.response_range.kvs] == [b"old"] * 3
    assert [kv.value for kv in second.response_range.kvs] == [b"new", b"old", b"old"]
    assert first.response_range.count == second.response_range.count == 2 * MANY
    deleted, left = inner.response_txn.responses
    assert deleted.response_delete_range.deleted == MANY
    assert [kv.value for kv in deleted.response_delete_range.prev_kvs] == [b"old"] * MANY
    assert left.response_range.count == MANY


def test_many_large_values_are_read_later_however_they_are_asked_for(state: State) -> None:
    """Each operation alone is small enough to be read at once."""
    store = state.store
    value = bytes(LARGE // 4)
    for number in range(10):
        store.put(b"k%d" % number, value, LeaseID(0))
    names = [b"k%d" % number for number in range(10)]
    for ops in (
        [get(key) for key in names],
        [get(key, key + b"\0") for key in names],
        [put(key, b"new", prev_kv=True) for key in names],
        [delete(key, prev_kv=True) for key in names],
    ):
        request = txn(put(b"a"), nest(txn(*ops)), put(b"b"))
        expected = run_txn(model_of(store, [b"a", b"b", *names]), request, lambda lease: True)
        answer = execute_write_txn(store, take_apart(request), state.lessor.has)
        assert whole(store, answer) == expected
        for key in names:
            store.put(key, value, LeaseID(0))


@pytest.mark.interpreted_only
def test_only_some_ranges_are_looked_up_at_once(
    state: State, monkeypatch: pytest.MonkeyPatch
) -> None:
    """However many a transaction has, and whatever is in them."""
    for number in range(MANY):
        state.store.put(b"k%04d" % number, b"", LeaseID(0))
    looked_up: list[bytes] = []
    real = state.store.index.width

    def counting(key: bytes, end: bytes) -> int:
        looked_up.append(key)
        return real(key, end)

    monkeypatch.setattr(state.store.index, "width", counting)
    for op in (get(b"k", b"l"), get(b"k", b"l", count_only=True), get(b"x", b"y")):
        looked_up.clear()
        answer = execute_write_txn(
            state.store, take_apart(txn(put(b"a"), *[op] * 2000)), state.lessor.has
        )
        assert isinstance(answer, Unfinished)
        assert len(looked_up) < MANY


def model_of(store: Store, names: Iterable[bytes]) -> Model:
    """A model that has some keys as they are now, and nothing older."""
    records = [record for name in names if (record := store.get(name)) is not None]
    pairs = map(mvccpb.KeyValue.FromString, records)
    return Model({store.rev: {kv.key: kv for kv in pairs}})


@pytest.mark.interpreted_only
def test_nothing_is_read_where_nobody_waits(state: State, monkeypatch: pytest.MonkeyPatch) -> None:
    state.store.put(b"k", b"v", LeaseID(0))
    loads: list[object] = []
    monkeypatch.setattr(state.backend, "get_revisions", loads.append)
    request = txn(get(b"k", b"l"), put(b"a"))
    steps = take_apart(request)
    assert execute_write_txn(state.store, steps, state.lessor.has, answer=False) == b""
    assert not loads
    assert state.store.get(b"a") is not None
