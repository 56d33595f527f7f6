"""Tests that Porcupine and our linearizability checker agree on valid and invalid histories."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from itertools import count
from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import patch

import pytest
import uvloop

from harness import porcupine
from harness.history_generator import HistoryGenerator
from harness.network_namespaces import NamespaceNetwork
from harness.porcupine import (
    RecordedHistory,
    SecondOpinionError,
    check_with_both_checkers,
    run_porcupine,
)
from kvorum.testing.history import (
    Delete,
    Event,
    Get,
    GetResult,
    KeyValue,
    Operation,
    Put,
    PutResult,
    Txn,
)
from kvorum.testing.kv_model import KeyspaceState
from kvorum.testing.linearizability import LinearizabilityResult, check
from sim import final_checks
from sim.run import run_seed
from sim.scenario import generate_scenario
from tests.e2e.chaos.chaos_cluster import ChaosCluster, SnapshotSettings
from tests.e2e.chaos.chaos_runner import ChaosRunner, RoundReport

pytestmark = pytest.mark.slow  # building Porcupine requires Go

LATER_SECONDS = 1e9
"""A time offset that is large enough to move an operation past the end of any history."""


def change_result(op: Operation, **changes: Any) -> Operation:
    return replace(op, result=replace(op.result, **changes))


def change_pair(read: Operation, **changes: Any) -> Operation:
    first, *others = read.result.kvs
    return change_result(read, kvs=(first._replace(**changes), *others))


def shift_time(op: Operation, seconds: float) -> Operation:
    return replace(op, start=op.start + seconds, end=op.end + seconds)


MUTATIONS: dict[str, tuple[type, Callable[[Operation], list[Operation]]]] = {
    "stale read": (Get, lambda op: [shift_time(op, LATER_SECONDS)]),
    "read of the future": (Get, lambda op: [shift_time(op, -LATER_SECONDS)]),
    "invented value": (Get, lambda op: [change_pair(op, value=b"\xff")]),
    "wrong version": (Get, lambda op: [change_pair(op, version=-1)]),
    "lost key": (Get, lambda op: [change_result(op, kvs=(), count=0)]),
    "reused revision": (Put, lambda op: [op, replace(op, client="other")]),
    "write without a request": (Put, lambda op: []),
    "write before its request": (
        Put,
        lambda op: [replace(shift_time(op, LATER_SECONDS), result=None)],
    ),
    "wrong branch": (Txn, lambda op: [change_result(op, succeeded=not op.result.succeeded)]),
}
"""Maps each violation to a (request type, function) pair. The function takes an operation of that
type and returns the operations to put in its place."""


def pick_victim(history: RecordedHistory, kind: type) -> Operation:
    """Return a completed operation of the given kind. It is taken from the first half of the
    history, so that there are writes after it."""
    matching = [op for op in history.operations if op.result and isinstance(op.request, kind)]
    if kind is Get:
        matching = [op for op in matching if op.result.kvs and not op.request.serializable]
    return sorted(matching, key=lambda op: op.start)[len(matching) // 3]


def assert_only_mutants_are_rejected(history: RecordedHistory) -> None:
    assert check_with_both_checkers(history).ok
    assert run_porcupine(history), "Porcupine must also find an order without a hint"
    for name, (kind, mutate) in MUTATIONS.items():
        victim = pick_victim(history, kind)
        operations = [op for op in history.operations if op is not victim] + mutate(victim)
        assert not check_with_both_checkers(history._replace(operations=operations)).ok, name


def generate_history(seed: int, length: int, unknown_rate: float) -> RecordedHistory:
    generator = HistoryGenerator(seed, unknown_rate=unknown_rate)
    return RecordedHistory(generator.generate(length), applied=generator.applied)


@pytest.mark.parametrize("unknown_rate", [0.0, 0.2])
def test_checkers_agree_on_generated_history(unknown_rate: float) -> None:
    assert_only_mutants_are_rejected(generate_history(1, 150, unknown_rate))


# The simulator monkeypatches modules, which does not work if they are compiled.
@pytest.mark.interpreted_only
def test_checkers_agree_on_simulated_disk_repair() -> None:
    seed = next(seed for seed in count(1) if generate_scenario(seed).corruption)
    with patch.object(final_checks, "check", wraps=check) as spy:
        assert run_seed(seed).ok
    assert_only_mutants_are_rejected(RecordedHistory(*spy.call_args.args, **spy.call_args.kwargs))


async def record_history(cluster: ChaosCluster, seed: int) -> RecordedHistory:
    report = RoundReport()
    try:
        await cluster.start()
        with patch.object(porcupine, "run_porcupine", wraps=run_porcupine) as spy:
            async with ChaosRunner(cluster, seed, compacts=False).run_workload(report) as history:
                assert await history.wait_for_writes(120, 20.0), history.failures
    finally:
        await cluster.close()
    assert not report.violations
    return spy.call_args.args[0]


def test_checkers_agree_on_history_of_real_cluster(
    tmp_path: Path, kvorum: Path, network: NamespaceNetwork, seed: int
) -> None:
    cluster = ChaosCluster(tmp_path, dict.fromkeys("abc", kvorum), network, SnapshotSettings())
    assert_only_mutants_are_rejected(uvloop.run(record_history(cluster, seed)))


def test_checkers_agree_on_borderline_timing() -> None:
    results = set()
    for seed in range(40):
        rng = Random(seed)
        operations = generate_history(seed, 12, 0.3).operations
        shifted = [shift_time(op, rng.uniform(-4, 4)) for op in operations]
        results.add(check_with_both_checkers(RecordedHistory(shifted)).ok)
    assert results == {True, False}


def test_long_history_with_many_unknown_outcomes_is_decided() -> None:
    assert check_with_both_checkers(generate_history(1, 3000, 0.1)).ok


PAIR = KeyValue(b"a", b"1", 2, 2, 1)
WRITE = Operation(1, Put(b"a", b"1"), 2, 3, PutResult(2))
STALE_READ = Operation(2, Get(b"a"), 4, 5, GetResult(1, (), 0))


@pytest.mark.parametrize(
    ("get", "start", "result", "is_valid"),
    [
        (Get(b"a", serializable=True), 4, GetResult(1, (), 0), True),
        (Get(b"a", serializable=True), 4, GetResult(2, (), 0), False),
        (Get(b"a", serializable=True), 0, GetResult(2, (PAIR,), 1), False),
        (Get(b"a", revision=1), 4, GetResult(2, (), 0), True),
        (Get(b"a", revision=1), 4, GetResult(1, (), 0), False),
        (Get(b"a", revision=1), 4, GetResult(2, (PAIR,), 1), False),
        (Get(b"a", revision=2), 2, GetResult(1, (PAIR,), 1), False),
        (Get(b"a"), WRITE.end, GetResult(1, (), 0), True),
    ],
)
def test_checkers_agree_on_reads_of_the_past(
    get: Get, start: float, result: GetResult, is_valid: bool
) -> None:
    read = Operation(2, get, start, start + 1, result)
    assert check_with_both_checkers(RecordedHistory([WRITE, read])).ok == is_valid


@pytest.mark.parametrize("kv", [PAIR._replace(value=b"2"), PAIR._replace(mod=3, version=2)])
def test_checkers_reject_invented_event(kv: KeyValue) -> None:
    history = RecordedHistory([replace(WRITE, result=None)], events=[Event("put", kv)])
    assert not check_with_both_checkers(history).ok


@pytest.mark.parametrize("event", [Event("delete", PAIR), Event("put", KeyValue(b"a", b"", mod=3))])
def test_checkers_reject_event_of_wrong_kind(event: Event) -> None:
    history = RecordedHistory([WRITE, Operation(1, Delete(b"a"), 4)], events=[event])
    assert not check_with_both_checkers(history).ok


@pytest.mark.parametrize("kv", [PAIR, PAIR._replace(value=b"2")])
def test_checkers_compare_event_with_initial_state(kv: KeyValue) -> None:
    history = RecordedHistory([], KeyspaceState(2, {b"a": PAIR}), [Event("put", kv)])
    assert check_with_both_checkers(history).ok == (kv == PAIR)


def test_porcupine_rejects_header_from_the_future() -> None:
    read = Operation(2, Get(b"a", revision=1, serializable=True), 0, 1, GetResult(2, (), 0))
    assert not run_porcupine(RecordedHistory([WRITE, read]))


@pytest.mark.parametrize(("operations", "ok"), [([WRITE], False), ([WRITE, STALE_READ], True)])
def test_wrong_result_of_our_checker_is_reported(operations: list[Operation], ok: bool) -> None:
    with (
        patch.object(porcupine, "check", return_value=LinearizabilityResult(ok, operations)),
        pytest.raises(SecondOpinionError, match="but our checker"),
    ):
        check_with_both_checkers(RecordedHistory(operations))


@pytest.mark.parametrize(
    ("limit", "value", "reason"),
    [("TIMEOUT_SECONDS", 0.05, "timed out"), ("MAX_HEAP_BYTES", 1 << 20, "memory")],
)
def test_giving_up_is_not_agreement(limit: str, value: float, reason: str) -> None:
    """Our checker detects the stale read immediately. Porcupine gives up, because it first has to
    try every way of choosing 20 of the 40 unacknowledged writes."""
    unanswered = [Operation(number, Put(b"b", b"%d" % number), 0) for number in range(40)]
    stale = [change_result(WRITE, revision=22), change_result(STALE_READ, revision=21)]
    with (
        patch.object(porcupine, limit, value),
        pytest.raises(SecondOpinionError, match=f"no result.*{reason}.*our checker rejects"),
    ):
        check_with_both_checkers(RecordedHistory([*unanswered, *stale]))
