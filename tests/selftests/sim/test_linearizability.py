"""Test that the linearizability checker accepts valid histories and rejects corrupted ones."""

from __future__ import annotations

import random
from dataclasses import replace
from itertools import permutations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from harness.history_generator import HistoryGenerator
from kvorum.testing.history import (
    Compare,
    Delete,
    DeleteResult,
    Event,
    Get,
    GetResult,
    KeyValue,
    Operation,
    Put,
    PutResult,
    Result,
    Revoke,
    RevokeResult,
    Txn,
    TxnResult,
)
from kvorum.testing.kv_model import KeyspaceState, apply_request, derive_watch_events, results_match
from kvorum.testing.linearizability import SearchLimitExceededError, check


def is_linearizable_brute_force(history: list[Operation]) -> bool:
    """Check linearizability by trying every order. This is feasible for about six operations."""
    completed = [op for op in history if op.result is not None]
    unknown = [op for op in history if op.result is None]
    for extra in range(len(unknown) + 1):
        for chosen in permutations(unknown, extra):
            for order in permutations([*completed, *chosen]):
                if len(set(map(id, order))) == len(order) and _is_valid_order(order):
                    return True
    return False


def _is_valid_order(order: tuple[Operation, ...]) -> bool:
    state, now = KeyspaceState(), -float("inf")
    for operation in order:
        end = operation.end if operation.result is not None else float("inf")
        now = max(now, operation.start)
        result, state, _ = apply_request(state, operation.request)
        if now > end or (operation.result and not results_match(result, operation.result)):
            return False
    return True


# Valid histories


@pytest.mark.parametrize("unknown_rate", [0.0, 0.05, 0.2])
@pytest.mark.parametrize("seed", range(6))
def test_sequentially_executed_history_is_linearizable(seed: int, unknown_rate: float) -> None:
    history = HistoryGenerator(seed, unknown_rate=unknown_rate).generate(400)
    result = check(history)
    assert result.ok, result.explanation
    assert len(result.order) >= sum(op.result is not None for op in history)


@pytest.mark.parametrize("seed", range(6))
def test_history_without_revisions_is_linearizable(seed: int) -> None:
    history = HistoryGenerator(seed, unknown_rate=0.02, revisions=False).generate(80)
    result = check(history)
    assert result.ok, result.explanation


def test_checker_handles_3000_operations() -> None:
    """This takes seconds, whereas a brute-force search would never finish."""
    history = HistoryGenerator(1, unknown_rate=0.02).generate(3_000, overlap=10)
    result = check(history)
    assert result.ok, result.explanation


# Handwritten invalid histories


def make_put(client: int, start: float, end: float, revision: int, value: bytes = b"") -> Operation:
    value = value or b"%d" % client
    return Operation(client, Put(b"a", value), start, end, PutResult(revision))


def make_get(client: int, start: float, end: float, revision: int, *kvs: KeyValue) -> Operation:
    return Operation(client, Get(b"a"), start, end, GetResult(revision, kvs, len(kvs)))


FIRST_KV = KeyValue(b"a", b"1", 2, 2, 1)
SECOND_KV = KeyValue(b"a", b"2", 2, 3, 2)


def test_stale_read_is_detected() -> None:
    history = [make_put(1, 0, 1, 2), make_put(2, 2, 3, 3), make_get(3, 4, 5, 2, FIRST_KV)]
    result = check(history)
    assert not result.ok
    assert "client 2" in result.explanation
    assert "client 3" in result.explanation


def test_timed_out_write_applies_at_most_once_and_after_its_start() -> None:
    timed_out = Operation(2, Put(b"a", b"2"), 5, 6)
    third = KeyValue(b"a", b"3", 2, 4, 3)
    duplicate = KeyValue(b"a", b"2", 2, 5, 4)
    assert not check([make_put(1, 0, 1, 2), timed_out, make_get(3, 2, 3, 3, SECOND_KV)]).ok
    history = [
        make_put(1, 0, 1, 2),
        timed_out,
        make_get(3, 6, 7, 3, SECOND_KV),
        make_put(4, 8, 9, 4, b"3"),
    ]
    assert check([*history, make_get(3, 10, 11, 4, third)]).ok
    assert not check([*history, make_get(3, 10, 11, 5, duplicate)]).ok


def test_lease_keys_are_deleted_in_one_revision() -> None:
    def make_leased_put(key: bytes, revision: int) -> Operation:
        request = Put(key, b"x", lease=7)
        return Operation(1, request, revision, revision + 0.5, PutResult(revision))

    expiry = Operation(0, Revoke(7), 4)
    survivor = KeyValue(b"b", b"x", 3, 3, 1, 7)
    all_deleted = Operation(2, Get(b"a", b"c"), 5, 6, GetResult(4, (), 0))
    half_deleted = replace(all_deleted, result=GetResult(4, (survivor,), 1))
    assert check([make_leased_put(b"a", 2), make_leased_put(b"b", 3), expiry, all_deleted]).ok
    assert not check([make_leased_put(b"a", 2), make_leased_put(b"b", 3), expiry, half_deleted]).ok


def test_serializable_read_may_be_stale_but_not_wrong() -> None:
    def make_read(revision: int, start: float, *kvs: KeyValue) -> Operation:
        result = GetResult(revision, kvs, len(kvs))
        return Operation(9, Get(b"a", serializable=True), start, start + 1, result)

    writes = [make_put(1, 0, 1, 2), make_put(2, 2, 3, 3)]
    assert check(
        [*writes, make_read(2, 10, FIRST_KV), make_read(3, 11, SECOND_KV), make_read(1, 12)]
    ).ok
    assert not check([*writes, make_read(3, 10, FIRST_KV)]).ok
    assert not check([*writes, make_read(3, 0, SECOND_KV)]).ok  # the read precedes the write
    assert not check([*writes, make_read(4, 10, SECOND_KV)]).ok


def test_historical_read_must_match_its_revision() -> None:
    def make_read(*kvs: KeyValue) -> Operation:
        return Operation(9, Get(b"a", revision=2), 4, 5, GetResult(3, kvs, len(kvs)))

    writes = [make_put(1, 0, 1, 2), make_put(2, 2, 3, 3)]
    assert check([*writes, make_read(FIRST_KV)]).ok
    assert not check([*writes, make_read(SECOND_KV._replace(mod=2))]).ok


def test_watch_events_constrain_the_order() -> None:
    timed_out = [Operation(n, Put(b"a", b"%d" % n), 0, 1) for n in (1, 2)]
    seen = Event("put", SECOND_KV)
    assert check([*timed_out], events=[seen]).ok
    assert not check([*timed_out], events=[seen, Event("put", FIRST_KV._replace(value=b"3"))]).ok
    assert not check(timed_out, events=[Event("delete", KeyValue(b"a", b"", mod=2))]).ok


# Tests in which the checker is also given the events that the members applied


def make_unacknowledged_puts(count: int) -> tuple[list[Operation], dict[int, tuple[Event, ...]]]:
    """Return a history and the events of each revision. The history consists of unacknowledged puts
    followed by one read."""
    timed_out = [Operation(n, Put(b"a", b"%d" % n), 0, 1) for n in range(count)]
    state, applied = KeyspaceState(), {}
    for operation in random.Random(1).sample(timed_out, count):
        before, (_, state, changed) = state, apply_request(state, operation.request)
        applied[state.revision] = derive_watch_events(before, state, changed)
    return [*timed_out, make_get(99, 2, 3, count + 1, state.pairs[b"a"])], applied


def test_applied_events_resolve_many_unknown_outcomes() -> None:
    history, applied = make_unacknowledged_puts(200)
    with pytest.raises(SearchLimitExceededError):
        check(history, max_steps=20_000)
    result = check(history, applied=applied, max_steps=500)
    assert result.ok, result.explanation
    assert result.events == applied


def test_invalid_history_with_many_unknown_outcomes_is_rejected() -> None:
    """The checker must not search beyond the last observed revision."""
    history, applied = make_unacknowledged_puts(200)
    never_applied = [Operation(n, Put(b"a", b"never %d" % n), 0, 1) for n in range(200)]
    unexplained = {201: (Event("put", KeyValue(b"a", b"nobody's", 2, 201, 200)),)}
    assert check([*never_applied, *history], applied=applied, max_steps=500).ok
    empty_read = make_get(98, 2, 3, 201)
    assert not check([*never_applied, *history, empty_read], applied=applied, max_steps=1_000).ok
    assert not check(
        [*never_applied, *history[:-1]], applied={**applied, **unexplained}, max_steps=500
    ).ok


def test_write_applied_twice_is_detected() -> None:
    once = {2: [Event("put", FIRST_KV)]}
    duplicate = Event("put", FIRST_KV._replace(mod=3, version=2))
    for operation in (make_put(1, 0, 1, 2), Operation(1, Put(b"a", b"1"), 0, 1)):
        assert check([operation], applied=once).ok
        result = check([operation], applied={**once, 3: [duplicate]})
        assert not result.ok
        assert "no operation explains revision 3" in result.explanation
        assert str(duplicate) in result.explanation


def test_write_applied_before_its_request_is_detected() -> None:
    applied = {2: [Event("put", FIRST_KV)], 3: [Event("put", SECOND_KV)]}
    timed_out = Operation(1, Put(b"a", b"1"), 0, 1)
    assert check([timed_out, make_put(2, 2, 3, 3)], applied=applied).ok
    assert not check([replace(timed_out, start=4, end=5), make_put(2, 2, 3, 3)], applied=applied).ok


def test_stale_read_is_detected_despite_applied_events() -> None:
    """The stale read is detected even if it reports no revision, so that only its timing gives it
    away."""
    history, applied = make_unacknowledged_puts(50)
    first = applied[2][0].kv
    assert not check([*history, make_get(1, 4, 5, 2, first)], applied=applied).ok
    read_without_revision = make_get(1, 4, 5, 0, KeyValue(b"a", first.value))
    assert not check([*history, read_without_revision], applied=applied).ok
    assert check([*history, replace(read_without_revision, start=1)], applied=applied).ok


def test_applied_events_resolve_unknown_deletes() -> None:
    applied = {3: [Event("delete", KeyValue(b"a", b"", mod=3))]}
    for request in (Delete(b"a"), Delete(b"a", b"\0"), Txn((), (), (Delete(b"a"),)), Revoke(7)):
        leased = Operation(1, Put(b"a", b"1", lease=7), 0, 1, PutResult(2))
        timed_out = Operation(2, request, 2, 3)
        history = [leased, timed_out, make_get(3, 4, 5, 3)]
        deletes_key = not isinstance(request, Txn)  # the Txn takes its empty success branch
        assert check(history, applied=applied).ok == deletes_key
        assert not check([leased, make_get(3, 4, 5, 3)], applied=applied).ok


# Mutations of valid histories


def corrupt_read_value(rng: random.Random, history: list[Operation]) -> list[Operation] | None:
    """Make a read return a value that was never written."""
    return _mutate_read(rng, history, lambda kv: kv._replace(value=b"never written"))


def corrupt_mod_revision(rng: random.Random, history: list[Operation]) -> list[Operation] | None:
    """Make a read return the wrong mod revision."""
    return _mutate_read(rng, history, lambda kv: kv._replace(mod=kv.mod + 1))


def corrupt_key_version(rng: random.Random, history: list[Operation]) -> list[Operation] | None:
    return _mutate_read(rng, history, lambda kv: kv._replace(version=kv.version + 1))


def _mutate_read(rng, history, change):
    indexes = [
        i for i, op in enumerate(history) if isinstance(op.result, GetResult) and op.result.kvs
    ]
    if not indexes:
        return None
    index = rng.choice(indexes)
    result = history[index].result
    kvs = (change(result.kvs[0]), *result.kvs[1:])
    return _replace_result(history, index, replace(result, kvs=kvs))


def _replace_result(history: list[Operation], index: int, result: Result) -> list[Operation]:
    copy = list(history)
    copy[index] = replace(copy[index], result=result)
    return copy


def drop_key_from_read(rng: random.Random, history: list[Operation]) -> list[Operation] | None:
    """Remove a key from the result of a read."""
    for index, op in enumerate(history):
        if isinstance(op.result, GetResult) and op.result.kvs:
            result = op.result
            return _replace_result(
                history, index, replace(result, kvs=result.kvs[1:], count=result.count - 1)
            )
    return None


def duplicate_write_revision(
    rng: random.Random, history: list[Operation]
) -> list[Operation] | None:
    """Give a write the same revision as another write."""
    puts = [i for i, op in enumerate(history) if isinstance(op.result, PutResult)]
    if len(puts) < 2:
        return None
    index, other = rng.sample(puts, 2)
    result = history[other].result
    assert isinstance(result, PutResult)
    original = history[index].result
    assert isinstance(original, PutResult)
    return _replace_result(history, index, replace(original, revision=result.revision))


def corrupt_delete_count(rng: random.Random, history: list[Operation]) -> list[Operation] | None:
    for index, op in enumerate(history):
        if isinstance(op.result, DeleteResult) and op.result.deleted and not op.result.prev:
            return _replace_result(
                history, index, replace(op.result, deleted=op.result.deleted + 1)
            )
    return None


def flip_txn_branch(rng: random.Random, history: list[Operation]) -> list[Operation] | None:
    for index, op in enumerate(history):
        if isinstance(op.result, TxnResult):
            return _replace_result(
                history, index, replace(op.result, succeeded=not op.result.succeeded)
            )
    return None


def move_read_later(rng: random.Random, history: list[Operation]) -> list[Operation] | None:
    """Make a read stale by delaying its start until a newer revision has been acknowledged."""
    newest = max(op.result.revision for op in history if op.result is not None)
    for index, op in enumerate(history):
        if isinstance(op.result, GetResult) and 0 < op.result.revision < newest:
            copy = list(history)
            copy[index] = replace(op, start=1e9, end=2e9)
            return copy
    return None


def move_write_earlier(rng: random.Random, history: list[Operation]) -> list[Operation] | None:
    """Move a write back in time, so that it ends before the preceding write starts."""
    for index, op in enumerate(history):
        if isinstance(op.result, PutResult) and op.result.revision > 10:
            copy = list(history)
            copy[index] = replace(op, start=-1e9, end=-0.9e9)
            return copy
    return None


def drop_write(rng: random.Random, history: list[Operation]) -> list[Operation] | None:
    """Remove an acknowledged write from the history."""
    puts = [op for op in history if isinstance(op.result, PutResult)]
    if not puts:
        return None
    dropped = rng.choice(puts)
    newest = max(op.result.revision for op in history if op.result is not None)
    revision = dropped.result.revision
    # Keep the put if a lease revocation reported the same revision, because the history might still
    # be valid without it. The put may have detached its key from that lease. Without the put, the
    # revocation would delete the key and create that revision itself.
    revoke_revisions = {op.result.revision for op in history if isinstance(op.result, RevokeResult)}
    if revision == newest or revision in revoke_revisions:
        return None
    return [op for op in history if op is not dropped]


MUTATORS = [
    corrupt_read_value,
    corrupt_mod_revision,
    corrupt_key_version,
    drop_key_from_read,
    duplicate_write_revision,
    corrupt_delete_count,
    flip_txn_branch,
    move_read_later,
    move_write_earlier,
    drop_write,
]


@pytest.mark.parametrize("mutate", MUTATORS, ids=lambda mutate: mutate.__name__)
@settings(max_examples=25)
@given(seed=st.integers(0, 1_000_000))
@pytest.mark.slow
def test_mutated_history_is_rejected(mutate, seed: int) -> None:
    generator = HistoryGenerator(seed)
    mutated = mutate(random.Random(seed), generator.generate(60))
    if mutated is not None:
        for applied in ({}, generator.applied):
            result = check(mutated, applied=applied)
            assert not result.ok
            assert result.explanation


@settings(max_examples=150)
@given(
    seed=st.integers(0, 1_000_000),
    mutate=st.sampled_from([None, *MUTATORS]),
    revisions=st.booleans(),
)
def test_checker_agrees_with_brute_force_on_small_histories(seed, mutate, revisions) -> None:
    generator = HistoryGenerator(seed, unknown_rate=0.3, revisions=revisions, keys=2)
    history = generator.generate(5)
    assert check(history, applied=generator.applied).ok
    if mutate is not None and revisions and any(op.result is not None for op in history):
        history = mutate(random.Random(seed), history) or history
    assert check(history).ok == is_linearizable_brute_force(history)
    assert is_linearizable_brute_force(history) or not check(history, applied=generator.applied).ok


def test_nested_conditions_do_not_see_writes_of_their_transaction() -> None:
    nested = Txn((Compare(b"a", "version", "=", 0),), (Put(b"b", b"2"),))
    outcome = apply_request(KeyspaceState(), Txn((), (Put(b"a", b"1"), nested)))
    assert outcome.changed == (b"a", b"b")
