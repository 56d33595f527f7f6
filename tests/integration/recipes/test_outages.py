"""Tests that recipes and locks keep waiting until an outage ends, and that a request takes effect
exactly once even if its response is lost."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager
from dataclasses import dataclass
from time import monotonic
from typing import Any

import pytest

from harness.client_forms import ClientRunner, enter
from harness.polling import HANG_SECONDS, wait_for
from kvorum import AsyncClient, Client, Unavailable
from kvorum.recipes import (
    AsyncSemaphore,
    Barrier,
    Counter,
    Partitions,
    Queue,
    RateLimiter,
    ReadWriteLock,
    Semaphore,
)
from kvorum.testing import Factory, Member

pytestmark = pytest.mark.realtime


def enter_and_exit(context: AbstractContextManager[object]) -> None:
    with context:
        pass


def join_and_rebalance(db: Client[Any], name: str, **timeout: Any) -> None:
    with Partitions(db, name, 2).join(**timeout) as assignment:
        assert len(assignment.rebalance(**timeout)) == 2


RECIPE_CALLS: dict[str, Callable[..., object]] = {
    "semaphore": lambda db, name, **t: enter_and_exit(Semaphore(db, name, 1).take(**t)),
    "read": lambda db, name, **t: enter_and_exit(ReadWriteLock(db, name).read(**t)),
    "write": lambda db, name, **t: enter_and_exit(ReadWriteLock(db, name).write(**t)),
    "barrier": lambda db, name, **t: Barrier(db, name, 1).wait(**t),
    "count": lambda db, name, **t: Queue(db, name).count(**t),
    "counter": lambda db, name, **t: Counter(db, name).add(**t),
    "rate": lambda db, name, **t: RateLimiter(db, name, 1, per=60).wait(**t),
    "partitions": join_and_rebalance,
}


@pytest.fixture
def member(kvorum_factory: Factory) -> Iterator[Member]:
    with kvorum_factory.member() as member:
        yield member


# --- clients and names --------------------------------------------------------------------------


@dataclass
class SampleJobPayload:
    to: str


def test_recipes_accept_typed_clients(db: Client, name: str) -> None:
    for kind, call in RECIPE_CALLS.items():
        call(db.typed(SampleJobPayload), f"{name}/{kind}", timeout=HANG_SECONDS)
    mails = Queue(db.typed(SampleJobPayload), name)
    mails.put(SampleJobPayload("ada"))
    with mails.take() as job:
        assert job.value == SampleJobPayload("ada")


@pytest.mark.parametrize("kind", RECIPE_CALLS)
def test_empty_name_is_rejected(kind: str) -> None:
    with pytest.raises(ValueError, match="name must not be empty"):
        RECIPE_CALLS[kind](Client("127.0.0.1:1"), "")


# --- outages ------------------------------------------------------------------------------------


def raises_unavailable(address: str, timeout: float) -> AbstractContextManager[object]:
    """A process that stalls may use up a timeout before it tries a server. 0 always tries one."""
    return pytest.raises(Unavailable, match=address + ("|^no response in time$" if timeout else ""))


@pytest.mark.parametrize("kind", RECIPE_CALLS)
def test_wrong_address_raises_unavailable(kind: str) -> None:
    with Client("127.0.0.1:1", timeout=0.1) as db, raises_unavailable(":1:", 0.1):
        RECIPE_CALLS[kind](db, "a")


def test_timeout_applies_during_outage(member: Member) -> None:
    calls = [*RECIPE_CALLS.values(), lambda db, name, **t: enter_and_exit(db.lock(name, **t))]
    with Client(member.endpoint, timeout=300) as db:
        db.revision()
        member.kill()
        for call in calls:
            for timeout in (0, 0.1):
                started_at = monotonic()
                with raises_unavailable(member.endpoint, timeout):
                    call(db, "a", timeout=timeout)
                assert monotonic() - started_at < HANG_SECONDS


@pytest.mark.parametrize("form", ["blocking", "async"])
def test_only_calls_that_wait_for_others_outlast_an_outage(member: Member, form: str) -> None:
    async def hold(manager: Any) -> None:
        async with enter(manager):
            pass

    with ClientRunner(form, member.endpoint, timeout=0.5) as client:
        db, recipe = client.db, client.get_recipe
        counter, queue = recipe("Counter")(db, "counter"), recipe("Queue")(db, "queue")
        # Another object, because the next job of this one would be sent without a read before it.
        client.call(recipe("Queue")(db, "queue").put, "job", timeout=HANG_SECONDS)
        member.pause()
        managers = db.lock("lock"), queue.take(), recipe("Semaphore")(db, "permits", 1).take()
        waiting = [client.start(hold(manager)) for manager in managers]
        failing = [client.submit(call) for call in (counter.add, counter.get, queue.count)]
        failing += [client.submit(queue.put, "job"), client.start(hold(db.lease()))]
        failing += [client.start(hold(recipe("Partitions")(db, "parts", 1).join()))]
        assert {type(call.exception(30)) for call in failing} == {Unavailable}
        member.resume()
        for call in waiting:
            call.result(60)


def test_calls_wait_for_server_restart(member: Member, caplog: pytest.LogCaptureFixture) -> None:
    with Client(member.endpoint, timeout=0.5) as db, ThreadPoolExecutor(len(RECIPE_CALLS)) as pool:
        db.with_options(timeout=HANG_SECONDS).revision()
        member.kill()
        calls = [pool.submit(call, db, kind, timeout=60) for kind, call in RECIPE_CALLS.items()]
        wait_for(lambda: caplog.text.count("waiting for a server") >= len(RECIPE_CALLS), "warnings")
        member.restart()
        for call in calls:
            call.result()


def test_waiters_survive_lease_expiry(member: Member, caplog: pytest.LogCaptureFixture) -> None:
    """Waiters rejoin the queue. `on_lost` is not called, because they had acquired nothing."""
    loss_notices: list[None] = []
    options: dict[str, Any] = {
        "ttl": 1,
        "timeout": 60,
        "on_lost": lambda: loss_notices.append(None),
    }

    async def acquire_semaphore() -> None:
        async with AsyncClient(member.endpoint, timeout=0.3) as other:
            # A client only waits for a server that it has reached before.
            await other.with_options(timeout=HANG_SECONDS).revision()
            async with AsyncSemaphore(other, "line", 1).take(**options):
                pass

    with Client(member.endpoint, timeout=30) as db, ThreadPoolExecutor(4) as pool:
        short_timeout_db = db.with_options(timeout=0.5)
        db.put("line/read/1", "", ttl=600)  # a reader of Go's RWMutex
        calls = [
            pool.submit(enter_and_exit, short_timeout_db.lock("line", **options)),
            pool.submit(enter_and_exit, Semaphore(short_timeout_db, "line", 1).take(**options)),
            pool.submit(asyncio.run, acquire_semaphore()),
            pool.submit(Barrier(short_timeout_db, "meet", 2).wait, ttl=1, timeout=60),
        ]
        wait_for(lambda: db.count() == 6, "all waiters")  # a party has two keys
        member.kill()
        wait_for(lambda: caplog.text.count("was lost") >= 4, "the loss of all leases")
        wait_for(lambda: "the lock 'line' is waiting" in caplog.text, "a failed grant")
        member.restart()
        db.delete("line/read/1")
        number = Barrier(db, "meet", 2).wait(timeout=60)
        assert [call.result() for call in calls] == [None, None, None, 1 - number]
    assert loss_notices == []
