"""Recipes and locks wait out outages, and a request whose response is lost takes effect once."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass
from itertools import count
from time import monotonic
from typing import Any

import pytest

from kvorum import AsyncClient, Busy, Client, OutcomeUnknown, Unavailable
from kvorum.client.methods import TXN
from kvorum.client.session import Send
from kvorum.common.errors import Code
from kvorum.common.h2.core.status import RpcError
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
from tests.harness.wait import wait_for


def enter(block: AbstractContextManager[object]) -> None:
    with block:
        pass


def rebalance(db: Client[Any], name: str, **timeout: Any) -> None:
    with Partitions(db, name, 2).join(**timeout) as share:
        assert len(share.rebalance(**timeout)) == 2


CALLS: dict[str, Callable[..., object]] = {
    "semaphore": lambda db, name, **t: enter(Semaphore(db, name, 1).take(**t)),
    "read": lambda db, name, **t: enter(ReadWriteLock(db, name).read(**t)),
    "write": lambda db, name, **t: enter(ReadWriteLock(db, name).write(**t)),
    "barrier": lambda db, name, **t: Barrier(db, name, 1).wait(**t),
    "count": lambda db, name, **t: Queue(db, name).count(**t),
    "counter": lambda db, name, **t: Counter(db, name).add(**t),
    "rate": lambda db, name, **t: RateLimiter(db, name, 1, per=60).wait(**t),
    "partitions": rebalance,
}


@pytest.fixture
def member(kvorum_factory: Factory) -> Iterator[Member]:
    with kvorum_factory.member() as made:
        yield made


# --- clients and names --------------------------------------------------------------------------


@dataclass
class Mail:
    to: str


def test_typed_clients(db: Client, name: str) -> None:
    for kind, call in CALLS.items():
        call(db.typed(Mail), f"{name}/{kind}", timeout=20)
    mails = Queue(db.typed(Mail), name)
    mails.put(Mail("ada"))
    with mails.take() as job:
        assert job.value == Mail("ada")


@pytest.mark.parametrize("kind", CALLS)
def test_an_empty_name(kind: str) -> None:
    with pytest.raises(ValueError, match="name must not be empty"):
        CALLS[kind](Client("127.0.0.1:1"), "")


# --- outages ------------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", CALLS)
def test_a_wrong_address_does_not_hang(kind: str) -> None:
    with Client("127.0.0.1:1", timeout=0.1) as db, pytest.raises(Unavailable, match=":1:"):
        CALLS[kind](db, "a")


def test_a_timeout_applies_during_an_outage(member: Member) -> None:
    calls = [*CALLS.values(), lambda db, name, **t: enter(db.lock(name, **t))]
    with Client(member.endpoint, timeout=60) as db:
        db.revision()
        member.kill()
        for call in calls:
            for timeout in (0, 0.1):
                began = monotonic()
                with pytest.raises(Unavailable, match=member.endpoint):
                    call(db, "a", timeout=timeout)
                assert monotonic() - began < 10


def test_calls_wait_for_a_server(member: Member, caplog: pytest.LogCaptureFixture) -> None:
    with Client(member.endpoint, timeout=0.5) as db, ThreadPoolExecutor(len(CALLS)) as pool:
        db.with_options(timeout=30).revision()
        member.kill()
        calls = [pool.submit(call, db, kind, timeout=60) for kind, call in CALLS.items()]
        wait_for(lambda: caplog.text.count("waiting for a server") >= len(CALLS), "warnings")
        member.restart()
        for call in calls:
            call.result()


def test_waiters_outlast_their_leases(member: Member, caplog: pytest.LogCaptureFixture) -> None:
    """They line up again, and are not notified of a loss, because they held nothing."""
    told: list[None] = []
    how: dict[str, Any] = {"ttl": 1, "timeout": 60, "on_lost": lambda: told.append(None)}

    async def take() -> None:
        async with (
            AsyncClient(member.endpoint, timeout=0.3) as other,
            AsyncSemaphore(other, "line", 1).take(**how),
        ):
            pass

    with Client(member.endpoint, timeout=30) as db, ThreadPoolExecutor(4) as pool:
        hasty = db.with_options(timeout=0.5)
        db.put("line/holder", "")
        calls = [
            pool.submit(enter, hasty.lock("line", **how)),
            pool.submit(enter, Semaphore(hasty, "line", 1).take(**how)),
            pool.submit(asyncio.run, take()),
            pool.submit(Barrier(hasty, "meet", 2).wait, ttl=1, timeout=60),
        ]
        wait_for(lambda: db.count() == 5, "all waiters")
        member.kill()
        wait_for(lambda: caplog.text.count("was lost") >= 4, "the loss of all leases")
        wait_for(lambda: "the lock 'line' is waiting" in caplog.text, "a failed grant")
        member.restart()
        db.delete("line/holder")
        number = Barrier(db, "meet", 2).wait(timeout=60)
        assert [call.result() for call in calls] == [None, None, None, 1 - number]
    assert told == []


def test_a_party_learns_that_it_was_released_while_it_was_away(
    db: Client, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It is released and its key is deleted, both before it looks. It must not arrive again."""
    send = db._transport._send

    def release_and_delete(request: Send) -> Any:
        answer = send(request)
        monkeypatch.undo()
        if keys := [entry.key for entry in db.range(prefix=f"{name}/")]:
            assert Barrier(db, name, 2).wait(timeout=20) == 1
            db.delete(keys[0])
        else:
            monkeypatch.setattr(db._transport, "_send", release_and_delete)
        return answer

    monkeypatch.setattr(db._transport, "_send", release_and_delete)
    assert Barrier(db, name, 2).wait(timeout=5) == 0


# --- lost responses -----------------------------------------------------------------------------


class Loss:
    """Loses the response to a client's transaction with this number. If ``is_late``, the request is
    held back too, and arrives when `deliver` is called."""

    def __init__(self, db: Client, number: int, *, is_late: bool) -> None:
        self.happened = False
        self.meanwhile: Callable[[], object] = lambda: None
        self._left, self._is_late = number, is_late
        self._held: Send | None = None
        self._send = db._transport._send
        db._transport._send = self._lossy  # type: ignore[method-assign]

    def _lossy(self, send: Send) -> Any:
        self._left -= send.path == TXN.path
        if self._left >= 0 or self.happened:
            return self._send(send)
        self.happened = True
        if self._is_late:
            self._held = send
        else:
            self._send(send)
        self.meanwhile()
        raise RpcError(Code.UNAVAILABLE, "the response was lost")

    def deliver(self) -> None:
        if self._held is not None:
            with suppress(RpcError):  # its lease may have ended
                self._send(self._held)


def queue_story(db: Client, name: str, loss: Loss) -> None:
    queue = Queue(db, name)
    queue.put("mail")
    with queue.take(timeout=20) as job:
        assert (job.text, job.attempt) == ("mail", 1)
    loss.deliver()
    assert queue.count() == 0


def counter_story(db: Client, name: str, loss: Loss) -> None:
    counter = Counter(db, name)
    numbers = []
    loss.meanwhile = lambda: numbers.append(counter.add())
    numbers.append(counter.add())
    loss.deliver()
    assert sorted(numbers) == list(range(1, int(db.get(f"{name}/value", default="0").text) + 1))


def semaphore_story(db: Client, name: str, loss: Loss) -> None:
    with Semaphore(db, name, 1).take(timeout=20) as place:
        loss.deliver()
        assert db.get(place.entry.key) == place.entry


def rate_story(db: Client, name: str, loss: Loss) -> None:
    permits = 0
    for _ in range(3):
        with suppress(Busy, Unavailable):
            RateLimiter(db, name, 2, per=60).wait(timeout=0)
            permits += 1
    assert 1 <= permits <= 2


def partitions_story(db: Client, name: str, loss: Loss) -> None:
    partitions = Partitions(db, name, 2)
    with partitions.join() as share:
        share.rebalance()
        with partitions.join():
            assert len(share.rebalance()) == 1
        own = share.rebalance()
        loss.deliver()
        assert [one.entry for one in own] == list(db.range(prefix=f"{name}/owners/"))


def barrier_story(db: Client, name: str, loss: Loss) -> None:
    assert Barrier(db, name, 1).wait(timeout=20) == 0


@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize(
    "story",
    [queue_story, counter_story, semaphore_story, rate_story, partitions_story, barrier_story],
)
def test_each_response_is_lost(
    db: Client, name: str, story: Callable[[Client, str, Loss], None], is_late: bool
) -> None:
    db.revision()
    for number in count():
        loss = Loss(db, number, is_late=is_late)
        story(db, f"{name}/{number}", loss)
        del db._transport._send
        if not loss.happened:
            break
    assert number > 1


def test_a_job_that_is_done_before_its_producer_knows_of_it(db: Client, name: str) -> None:
    queue = Queue(db, name)
    loss = Loss(db, 1, is_late=False)
    loss.meanwhile = lambda: enter(queue.take(timeout=0))
    queue.put("mail")
    assert loss.happened
    assert queue.count() == 0


def test_an_outcome_that_was_compacted_is_unknown(member: Member) -> None:
    with Client(member.endpoint) as db:
        loss = Loss(db, 1, is_late=False)
        loss.meanwhile = lambda: (db.put("a", ""), db.put("a", ""), member.compact())
        with pytest.raises(OutcomeUnknown):
            Counter(db, "counter").add()
