"""Each kind of recipe works as if alone, beside any other with the same or a nested name."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager
from itertools import count
from typing import Any

import pytest

from harness.polling import HANG_SECONDS, wait_for
from kvorum import Client, InvalidRequest, RateLimited, WaitTimeout
from kvorum.recipes import (
    Barrier,
    Counter,
    Partitions,
    Queue,
    RateLimiter,
    ReadWriteLock,
    Semaphore,
)

pytestmark = pytest.mark.slow

TTL = 600


@contextmanager
def use_barrier(db: Client, name: str) -> Iterator[None]:
    barrier, before = Barrier(db, name, parties=2), db.count()
    with ThreadPoolExecutor(1) as pool:
        first = pool.submit(barrier.wait, ttl=TTL, timeout=HANG_SECONDS)
        wait_for(lambda: db.count() > before or first.done(), "the first party", interval=0.002)
        try:
            yield
        finally:
            assert not first.done()
            assert (barrier.wait(timeout=HANG_SECONDS), first.result()) == (1, 0)


@contextmanager
def use_partitions(db: Client, name: str) -> Iterator[None]:
    with Partitions(db, name, 2).join(ttl=TTL) as assignment:
        partitions = assignment.rebalance(timeout=0)
        assert len(partitions) == 2
        yield
        assert assignment.rebalance(timeout=0) == partitions


@contextmanager
def use_queue(db: Client, name: str) -> Iterator[None]:
    queue = Queue(db, name)
    queue.put("first")
    queue.put("second")
    with queue.take(ttl=TTL, timeout=0) as job:
        assert job.text == "first"
        yield
    assert queue.count() == 1
    with queue.take(timeout=0) as job:
        assert job.text == "second"
    with pytest.raises(WaitTimeout), queue.take(timeout=0):
        pass


@contextmanager
def use_counter(db: Client, name: str) -> Iterator[None]:
    assert Counter(db, name).add() == 1
    yield
    assert Counter(db, name).add() == 2


@contextmanager
def use_rate_limiter(db: Client, name: str) -> Iterator[None]:
    limiter = RateLimiter(db, name, 2, per=TTL)
    limiter.wait(timeout=0)
    yield
    limiter.wait(timeout=0)
    with pytest.raises(RateLimited):
        limiter.wait(timeout=0)


@contextmanager
def use_lock(db: Client, manager: Any) -> Iterator[None]:
    with manager as claim:
        yield
        assert db.commit(when=claim)


NOW: dict[str, Any] = {"ttl": TTL, "timeout": 0}
KINDS: dict[str, Callable[[Client, str], AbstractContextManager[None]]] = {
    "lock": lambda db, name: use_lock(db, db.lock(name, **NOW)),
    "semaphore": lambda db, name: use_lock(db, Semaphore(db, name, 1).take(**NOW)),
    "reader": lambda db, name: use_lock(db, ReadWriteLock(db, name).read(**NOW)),
    "writer": lambda db, name: use_lock(db, ReadWriteLock(db, name).write(**NOW)),
    "barrier": use_barrier,
    "partitions": use_partitions,
    "queue": use_queue,
    "counter": use_counter,
    "rate limiter": use_rate_limiter,
}
LOCKS = {"lock", "semaphore", "reader", "writer"}
Use = tuple[str, str]
"""A kind and a name."""


def list_nested_names(db: Client, kind: str) -> set[str]:
    """Return names below ``a`` from the keys that a recipe of that name has."""
    with KINDS[kind](db, "a"):
        parts = {entry.key.split("/")[1] for entry in db.range()}
    return {f"a/{part}" for part in {"inner", *parts} if not any(map(str.isdigit, part))}


def is_excluded(first: Use, second: Use) -> bool:
    """Locks of the same name share a queue, in which a reader only waits for writers."""
    is_shared = second[0] == "reader" and first[0] != "writer"
    return first[1] == second[1] and {first[0], second[0]} <= LOCKS and not is_shared


def may_be_refused(first: Use, second: Use) -> bool:
    """`db.lock` follows etcd's protocol, in which any key below its name may be a contender's. And
    a worker's key looks like that of an election named ``a/workers``."""
    if second[0] == "lock":
        is_data = first[0] in ("queue", "counter", "rate limiter") or first[1] == "a"
        return first[0] not in LOCKS and is_data
    is_waiting = second in (("semaphore", "a/workers"), ("writer", "a/workers"))
    return first == ("partitions", "a") and is_waiting


def try_pair(db: Client, first: Use, second: Use) -> str:
    """Return the name of the error with which the second one refuses to work, if any."""
    with KINDS[first[0]](db, first[1]):
        try:
            with KINDS[second[0]](db, second[1]):
                return ""
        except (InvalidRequest, WaitTimeout) as error:
            return type(error).__name__


@pytest.mark.parametrize("kind", KINDS)
def test_names_do_not_interfere(db: Client, name: str, kind: str) -> None:
    stores = (db.namespace(f"{name}/{number}/") for number in count())
    outer, nested_names = (kind, "a"), sorted(list_nested_names(next(stores), kind))
    pairs = [(outer, (other, "a")) for other in KINDS if other != kind or kind in LOCKS]
    for inner in ((other, nested) for other in KINDS for nested in nested_names):
        pairs += [(outer, inner), (inner, outer)]
    wrong = []
    for first, second in pairs:
        try:
            outcome = try_pair(next(stores), first, second)
        except Exception as error:
            wrong.append((first, second, repr(error)))
            continue
        expected = "WaitTimeout" if is_excluded(first, second) else ""
        if outcome != expected and not may_be_refused(first, second):
            wrong.append((first, second, outcome))
    assert not wrong, "\n".join(map(str, wrong))
