"""A lock object has one holder until its release, whichever threads or tasks share it."""

from __future__ import annotations

import pickle
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from typing import Any

import pytest

from harness.client_forms import ClientRunner, resolve
from harness.polling import HANG_SECONDS, wait_for
from kvorum import Client, LeaseLost, WaitTimeout
from kvorum.testing import Member

pytestmark = pytest.mark.realtime


@pytest.fixture
def client(member: Member, form: str) -> Iterator[ClientRunner]:
    with ClientRunner(form, member.endpoint, timeout=HANG_SECONDS) as client:
        yield client


def acquire_and_lose(client: ClientRunner, mutex: Any) -> None:
    lock = client.call(mutex.acquire)
    client.call(client.db.delete, lock.key)
    wait_for(lambda: not lock.held, "the loss")


def test_suspected_deadlock_only_warns(
    client: ClientRunner, caplog: pytest.LogCaptureFixture
) -> None:
    first, second = client.db.lock("lock"), client.db.lock("lock")

    async def acquire_twice() -> Any:
        await resolve(first.acquire())
        return await resolve(second.acquire())

    waiting = client.start(acquire_twice())
    wait_for(lambda: "the same thread or task" in caplog.text, "the warning")
    client.call(first.release)
    assert waiting.result(60).held


def test_lost_lock_waits_for_its_release(
    client: ClientRunner, caplog: pytest.LogCaptureFixture
) -> None:
    mutex = client.db.lock("lock")

    async def lose_and_acquire_again() -> Any:
        lock = await resolve(mutex.acquire())
        await resolve(client.db.delete(lock.key))
        return await resolve(mutex.acquire())

    waiting = client.start(lose_and_acquire_again())
    wait_for(lambda: "even if the lock was lost" in caplog.text, "the warning")
    wait_for(lambda: "was lost: " in caplog.text, "the loss")
    with pytest.raises(LeaseLost):
        client.call(mutex.release)
    newer = waiting.result(60)
    assert newer.held
    client.call(mutex.release)
    assert not newer.held


def test_waiting_for_the_object_has_the_same_timeouts(client: ClientRunner) -> None:
    mutex, other = client.db.lock("lock", timeout=0), client.db.lock("lock", timeout=0)
    acquire_and_lose(client, mutex)
    assert client.call(mutex.acquire, blocking_timeout=0.05) is False
    with pytest.raises(WaitTimeout, match="still in use"):
        client.call(mutex.acquire)
    assert client.call(other.acquire).held
    with pytest.raises(LeaseLost):
        client.call(mutex.release)
    with pytest.raises(WaitTimeout, match="another client"):
        client.call(mutex.acquire)
    client.call(other.release)
    assert client.call(mutex.acquire).held


@pytest.mark.parametrize("style", ["methods", "generator", "stack"])
def test_loss_is_reported_to_its_holder_in_any_thread(member: Member, style: str) -> None:
    """FastAPI enters and leaves a dependency in any thread of its pool."""

    @contextmanager
    def dependency() -> Iterator[Any]:
        with ExitStack() if style == "stack" else mutex as entered:
            yield entered.enter_context(mutex) if isinstance(entered, ExitStack) else entered

    with Client(member.endpoint, timeout=30) as db, ThreadPoolExecutor(2) as pool:
        mutex = db.lock("lock")
        first, second = (mutex, mutex) if style == "methods" else (dependency(), dependency())
        older = first.__enter__()
        db.delete(older.key)
        wait_for(lambda: not older.held, "the loss")
        newer = pool.submit(second.__enter__)
        assert isinstance(pool.submit(first.__exit__, None, None, None).exception(), LeaseLost)
        assert newer.result().held
        second.__exit__(None, None, None)


def test_shared_lease_releases_the_callers_own(member: Member) -> None:
    with Client(member.endpoint, timeout=30) as db, ThreadPoolExecutor(1) as pool:
        shared = db.lease()
        oldest = pool.submit(shared.acquire).result()
        with shared as outer:
            with shared as inner:
                pass
            assert (oldest.held, outer.held, inner.held) == (True, True, False)
        shared.release()
        assert not oldest.held


def test_pickling_says_what_to_do() -> None:
    with Client("https://localhost:1") as db:
        for one in (db, db.lock("lock")):
            with pytest.raises(TypeError, match="Create a client there"):
                pickle.dumps(one)
