"""Range requests against a model that keeps every revision as a plain dict."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.types import LeaseID
from kvorum.member.mvcc.kv import key_of
from kvorum.member.mvcc.reading import LARGE, Moment
from kvorum.member.mvcc.store import Store, WriteTxn
from kvorum.member.server.kv.ranges import Walk, execute_range, first_pairs, walk
from tests.harness.compacting import carry_out
from tests.unit.member.server.naive_kv import KEYS, Model, answer, any_request
from tests.unit.member.server.server_kit import State, open_state

LEASES = (LeaseID(0), LeaseID(7), LeaseID(-3))


@dataclass
class World:
    """A store after a few hundred changes, and the model of it; or a transaction within it."""

    store: Store
    at: Callable[[int], Moment]
    model: Model


@pytest.fixture
def state(tmp_path: Path) -> Iterator[State]:
    with open_state(tmp_path) as state:
        yield state


@pytest.fixture(params=["store", "transaction"])
def world(state: State, request: pytest.FixtureRequest) -> Iterator[World]:
    """The store, or a write transaction that has not ended; revisions before 40 are compacted."""
    chance = random.Random(5)
    model, store = Model(), state.store
    for lease in filter(None, LEASES):
        state.lessor.grant(lease, 100)
    for _ in range(150):
        change(chance, store, model)
    model.compacted = 40
    carry_out(store.compact(40))
    if request.param == "store":
        yield World(store, store.moment, model)
        return
    write = store.write()
    changes(chance, write, model)
    yield World(store, write.moment, model)
    write.end()


def change(chance: random.Random, store: Store, model: Model) -> None:
    if chance.random() < 0.4:
        write = store.write()
        changes(chance, write, model)
        write.end()
    else:
        key, value, lease = pair(chance)
        model.put(store.put(key, value, lease), key, value, lease)


def changes(chance: random.Random, write: WriteTxn, model: Model) -> None:
    """A few changes with one revision, each key once."""
    rev = model.rev + 1
    for key in chance.sample(KEYS, 3):
        _, value, lease = pair(chance)
        if chance.random() < 0.5:
            write.put(key, value, lease)
            model.put(rev, key, value, lease)
        elif write.delete_range(key, b""):
            model.delete(rev, key)


def pair(chance: random.Random) -> tuple[bytes, bytes, LeaseID]:
    value = bytes(chance.randrange(3) for _ in range(chance.randrange(3)))
    return chance.choice(KEYS), value, chance.choice(LEASES)


@pytest.mark.slow
def test_against_the_model(world: World) -> None:
    chance = random.Random(7)
    refused = 0
    for number in range(4000):
        request = any_request(chance)
        expected = answer(world.model, request)
        if isinstance(expected, type):
            refused += 1
            with pytest.raises(expected):
                execute_range(world.store, request)
            continue
        body, revision = execute_range(world.store, request)
        assert pb.RangeResponse.FromString(body) == expected, request
        assert revision == world.model.rev
        moment = world.at(request.revision)
        steps = walk(moment, request, world.store.records, LARGE // (1 + number % 4))
        assert b"".join(to_the_end(steps)) == body, request
        assert moment.rev == world.model.rev
    assert 100 < refused < 1000


def to_the_end(steps: Walk) -> list[bytes]:
    while True:
        try:
            next(steps)
        except StopIteration as end:
            parts: list[bytes] = end.value
            return parts


@pytest.mark.interpreted_only
@pytest.mark.parametrize(
    ("fields", "read"),
    [
        ({"sort_order": 2, "limit": 1}, 2),  # one more, to tell that there are more
        ({"sort_order": 2, "sort_target": pb.RangeRequest.MOD, "limit": 1}, 1),
        ({"min_mod_revision": 100}, 2),
        ({"max_mod_revision": 3, "sort_order": 2}, 2),
    ],
)
def test_only_the_records_needed_are_read(
    state: State, monkeypatch: pytest.MonkeyPatch, fields: dict[str, Any], read: int
) -> None:
    """Which is the last key or the newest pair is told by the index."""
    for number in range(100):
        state.store.put(b"%03d" % number, b"", LeaseID(0))
    loads: list[int] = []
    real = state.backend.get_revisions

    def counting(revs: Sequence[bytes]) -> list[bytes]:
        loads.append(len(revs))
        return real(revs)

    monkeypatch.setattr(state.backend, "get_revisions", counting)
    execute_range(state.store, pb.RangeRequest(key=b"0", range_end=b"\0", **fields))
    assert sum(loads) == read


@pytest.mark.interpreted_only
def test_the_first_pairs_are_not_counted(state: State, monkeypatch: pytest.MonkeyPatch) -> None:
    """A stream asks for them at one revision over and over, and counting there takes a walk."""
    for number in range(9):
        state.store.put(b"%d" % number, b"", LeaseID(0))
    monkeypatch.setattr(state.store.index, "count_at", None)
    request = pb.RangeRequest(key=b"0", range_end=b"\0", limit=3, revision=5)
    for start, expected, more in (
        (b"0", [b"0", b"1", b"2"], True),
        (b"1", [b"1", b"2", b"3"], False),
    ):
        request.key = start
        kvs, some_left = first_pairs(state.store, request)
        assert ([key_of(kv) for kv in kvs], some_left) == (expected, more)


def test_the_last_keys_behind_many_deleted_ones(state: State) -> None:
    store = state.store
    for number in range(100):
        store.put(b"%03d" % number, b"", LeaseID(0))
    write = store.write()
    write.delete_range(b"003", b"098")
    write.end()
    request = pb.RangeRequest(key=b"0", range_end=b"099", sort_order=2, limit=3)
    found = pb.RangeResponse.FromString(execute_range(store, request)[0])
    assert [kv.key for kv in found.kvs] == [b"098", b"002", b"001"]
    assert (found.more, found.count) == (True, 4)


def test_the_order_is_taken_before_the_limit_and_filters_before_both(state: State) -> None:
    """Values fall while keys rise, so that each step shows."""
    store = state.store
    for number in range(9):
        store.put(b"order%d" % number, b"%d" % (9 - number), LeaseID(0))
    first = store.rev - 8
    request = pb.RangeRequest(key=b"order", range_end=b"ordes", limit=2)
    request.sort_target = pb.RangeRequest.VALUE

    def keys() -> tuple[list[bytes], bool, int]:
        response = pb.RangeResponse.FromString(execute_range(store, request)[0])
        return [kv.key for kv in response.kvs], response.more, response.count

    # Without an order, the limit comes first: three pairs are read, and those are sorted.
    assert keys() == ([b"order2", b"order1"], True, 9)
    request.sort_order = pb.RangeRequest.ASCEND
    assert keys() == ([b"order8", b"order7"], True, 9)
    request.sort_order = pb.RangeRequest.DESCEND
    assert keys() == ([b"order0", b"order1"], True, 9)
    request.min_mod_revision = first + 7
    assert keys() == ([b"order7", b"order8"], False, 9)  # the count knows nothing of filters
    request.limit = 1
    assert keys() == ([b"order7"], True, 9)
    request.max_create_revision = first
    assert keys() == ([], False, 9)
