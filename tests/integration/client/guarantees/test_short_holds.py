"""Locks and leases that the caller takes without a task are as safe as the others."""

from __future__ import annotations

import asyncio
import gc
import random
from collections import Counter
from contextlib import suppress
from contextvars import ContextVar
from unittest.mock import patch

import pytest

from harness.client_forms import ClientRunner, enter, resolve
from harness.polling import HANG_SECONDS, wait_for
from kvorum import AsyncClient, Client, LeaseLost
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client.aio import keeper
from kvorum.client.internal import send
from kvorum.client.rpc_methods import KEEP_ALIVE, LEASE_GRANT, LEASE_REVOKE, LEASES, TXN
from kvorum.recipes import AsyncSemaphore, Semaphore

pytestmark = pytest.mark.realtime


@pytest.fixture
def observer(member):
    with Client(member.endpoint, timeout=HANG_SECONDS) as db:
        yield db


@pytest.fixture
def client(member, form):
    with ClientRunner(form, member.endpoint, timeout=HANG_SECONDS) as client:
        take_locks(client, 1)  # connects the background
        yield client


@pytest.fixture
def fast_machine(monkeypatch):
    monkeypatch.setattr(keeper, "_SHORT_HOLD_SECONDS", 600)


def list_leases(db):
    return {lease.ID for lease in send(db, LEASES, pb.LeaseLeasesRequest()).leases}


def take_locks(client, count):
    async def take():
        for _ in range(count):
            async with enter(client.db.lock("lock", ttl=600)):
                pass

    client.start(take()).result(HANG_SECONDS)


def test_random_holders_exclude_each_other_and_leave_nothing(client, observer, seed):
    shared, holders, history = client.db.lock("a", ttl=600), Counter(), []

    async def work(rng):
        for _ in range(40):
            name = rng.choice("abcd")
            mutex = shared if name == "a" and rng.random() < 0.7 else client.db.lock(name, ttl=600)
            async with enter(mutex) as lock:
                holders[name] += 1
                history.append((name, lock.token, lock.id))
                if rng.random() < 0.3:
                    await resolve(client.db.put(f"owned/{lock.id}", "", lease=lock))
                if rng.random() < 0.05:  # around the time at which it gets its own task
                    await client.sleep(rng.uniform(0.04, 0.11))
                assert (holders[name], lock.held) == (1, True)
                holders[name] -= 1
            assert not lock.held
            assert observer.get(lock.key) is observer.get(f"owned/{lock.id}") is None

    for worker in [client.start(work(random.Random(seed + n))) for n in range(3)]:
        worker.result(HANG_SECONDS)
    assert len({lease for _, _, lease in history}) == len(history)
    for name in "abcd":
        tokens = [token for other, token, _ in history if other == name]
        assert tokens == sorted(set(tokens))
    wait_for(lambda: not list_leases(observer), "the end of the leases")


HOLDS = {
    "lock": lambda client, ttl: client.db.lock("lock", ttl=ttl),
    "permit": lambda client, ttl: (
        AsyncSemaphore if isinstance(client.db, AsyncClient) else Semaphore
    )(client.db, "lock", 1).take(ttl=ttl),
}


def hold_and_list_requests(client, hold, ttl, replace_grant=lambda grant: grant):
    """Return the methods for whose responses the holder has waited, one after the other."""
    session, paths = client.db._view.session, []
    call = session.call

    def spy(method, *arguments, companion=None, **options):
        paths.append(method.path)
        companion = companion and replace_grant(companion)
        return call(method, *arguments, companion=companion, **options)

    async def take():
        async with enter(hold(client, ttl)) as held:
            assert held.held

    with patch.object(session, "call", spy):
        client.start(take()).result(HANG_SECONDS)
    return [path for path in paths if path != KEEP_ALIVE.path]


@pytest.mark.usefixtures("fast_machine")
@pytest.mark.parametrize("hold", HOLDS.values(), ids=HOLDS)
def test_grant_travels_with_the_first_request(client, observer, hold):
    grant, txn, revoke = LEASE_GRANT.path, TXN.path, LEASE_REVOKE.path

    def lose(_):
        return None

    assert hold_and_list_requests(client, hold, 10) == [txn, revoke]
    assert hold_and_list_requests(client, hold, 11) == [grant, txn, revoke]
    assert hold_and_list_requests(client, hold, 10, lose) == [txn, grant, txn, revoke]
    assert not list_leases(observer)


@pytest.mark.usefixtures("fast_machine")
def test_closing_releases_a_short_hold(client, observer):
    lock = client.call(client.db.lock("lock", ttl=600).acquire)
    client.call(client.db.close)
    assert not lock.held
    assert not list_leases(observer)


def test_long_hold_is_renewed_and_watched(client, observer):
    losses = []
    mutex = client.db.lock("lock", ttl=6, on_lost=lambda: losses.append(None))
    lock = client.call(mutex.acquire)
    first_expiry = lock._expires_at
    wait_for(lambda: lock._expires_at > first_expiry, "a renewal")
    observer.delete(lock.key)
    wait_for(lambda: bool(losses), "the loss")
    assert not lock.held
    with pytest.raises(LeaseLost):
        client.call(mutex.release)


@pytest.mark.usefixtures("fast_machine")
def test_expiry_during_a_short_hold_is_reported(client):
    mutex = client.db.lock("lock", ttl=1)
    lock = client.call(mutex.acquire)
    wait_for(lambda: not lock.held, "the expiry")
    with pytest.raises(LeaseLost):
        client.call(mutex.release)


def test_forgotten_short_hold_is_released(observer):
    with observer.lease():
        pass
    observer.lock("lock", ttl=600).__enter__()
    gc.collect()
    wait_for(lambda: not list_leases(observer), "the release")


async def cancel_other_tasks():
    for task in asyncio.all_tasks() - {asyncio.current_task()}:
        task.cancel()
    await asyncio.sleep(0)


def test_holds_are_watched_after_all_tasks_were_cancelled(member, observer):
    caller, losses = ContextVar("caller"), []

    async def main():
        async with AsyncClient(member.endpoint, timeout=HANG_SECONDS) as db:
            await db.revision()
            caller.set("ada")
            first = asyncio.create_task(db.lease().acquire())
            await asyncio.sleep(0)  # it has just created the task that watches over it
            await cancel_other_tasks()
            await asyncio.wait([first])
            caller.set("bob")
            lock = await db.lock("lock", on_lost=lambda: losses.append(caller.get())).acquire()
            observer.delete(lock.key)
            await asyncio.to_thread(wait_for, lambda: losses == ["bob"], "the loss")

    asyncio.run(main())


def test_cancellations_leave_no_lease(member, observer, seed):
    rng = random.Random(seed)

    async def main():
        async with AsyncClient(member.endpoint, timeout=HANG_SECONDS) as db:
            for _ in range(200):
                with suppress(TimeoutError):
                    async with asyncio.timeout(rng.uniform(0, 0.005)), db.lock("lock", ttl=600):
                        pass
            await asyncio.to_thread(wait_for, lambda: not list_leases(observer), "no leases")

    asyncio.run(main())
