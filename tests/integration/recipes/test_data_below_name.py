"""Data below the name of a lock or a recipe is reported or ignored, and never hangs it silently."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import Any
from unittest.mock import patch

import pytest

from harness.async_runner import async_test
from harness.member_process import MemberProcess
from harness.polling import HANG_SECONDS, wait_for
from kvorum import AsyncClient, Client, InvalidRequest, Put, WaitTimeout
from kvorum.client.rpc_methods import LEASE_GRANT, TXN
from kvorum.recipes import (
    Barrier,
    Partitions,
    ReadWriteLock,
    Semaphore,
)

pytestmark = pytest.mark.realtime

Take = Callable[[Client, str, float], Any]

PLAIN: dict[str, Take] = {
    "lock": lambda db, name, timeout: db.lock(name, timeout=timeout),
    "election": lambda db, name, timeout: db.lead(name, timeout=timeout),
}
EXCLUSIVE: dict[str, Take] = PLAIN | {
    "writer": lambda db, name, timeout: ReadWriteLock(db, name).write(timeout=timeout),
    "permit": lambda db, name, timeout: Semaphore(db, name, 1).take(timeout=timeout),
}
each_lock = pytest.mark.parametrize("take", EXCLUSIVE.values(), ids=EXCLUSIVE.keys())
each_plain_lock = pytest.mark.parametrize("take", PLAIN.values(), ids=PLAIN.keys())


def enter_and_leave(resource: Any) -> None:
    with resource:
        pass


@each_plain_lock
def test_data_is_named_instead_of_waited_for(db: Client, name: str, take: Take) -> None:
    db = db.namespace(f"{name}/")
    key = "files/1700000000000000"  # it looks like the ID of a lease
    with take(db, "files", 0) as holder:
        assert db.commit(Put(key, "7"), when=holder)
    for timeout in (0, HANG_SECONDS):
        with pytest.raises(InvalidRequest, match=f"the key '{key}' would block 'files'"):
            enter_and_leave(take(db, "files", timeout))
    assert [(entry.key, entry.text) for entry in db.range()] == [(key, "7")]
    db.delete(key)
    enter_and_leave(take(db, "files", 0))


@each_lock
def test_holders_are_not_mistaken_for_data(
    db: Client, name: str, take: Take, caplog: pytest.LogCaptureFixture
) -> None:
    """etcd 3.7 would report no lease for them in a keys-only read."""
    with take(db, name, 0), pytest.raises(WaitTimeout):
        enter_and_leave(take(db, name, 0.01))
    assert "below that name" not in caplog.text


@each_plain_lock
def test_key_with_a_lease_is_named_and_waited_for(
    db: Client, name: str, take: Take, caplog: pytest.LogCaptureFixture
) -> None:
    with ThreadPoolExecutor(1) as pool, ExitStack() as stack:
        db.put(key := f"{name}/1", "", ttl=600)
        stack.callback(db.delete, key)
        waiter = pool.submit(enter_and_leave, take(db, name, HANG_SECONDS))
        wait_for(lambda: f"waits until the key {key!r}" in caplog.text, "the warning")
        assert not waiter.done()
    waiter.result()


def test_timeout_names_a_key_that_is_not_a_contender(db: Client, name: str) -> None:
    db.put(f"{name}/session", "", ttl=600)
    with pytest.raises(WaitTimeout, match=f"the key '{name}/session' blocks"):
        db.lock(name, timeout=0).acquire()


def test_waiter_notices_that_a_key_becomes_permanent(db: Client, name: str) -> None:
    db.put(f"{name}/0", "", ttl=600)
    with ThreadPoolExecutor(1) as pool:
        waiter = pool.submit(enter_and_leave, db.lock(name, timeout=HANG_SECONDS))
        wait_for(lambda: db.count(prefix=f"{name}/") > 1, "the waiter")
        db.put(f"{name}/0", "for good")
        with pytest.raises(InvalidRequest, match=f"{name}/0"):
            waiter.result()


@pytest.mark.parametrize("others", [1, 2, 3, 20])
@pytest.mark.parametrize("holder", ["{:x}", "read/1766224800000000000", "write/{:x}"])
def test_recipes_find_holders_behind_other_keys(
    db: Client, name: str, holder: str, others: int
) -> None:
    """The holders' keys are empty, like those of Go's clients."""
    lock, lease = ReadWriteLock(db, name), db.lease(ttl=600).acquire()
    db.put(key := f"{name}/{holder.format(lease.id)}", "", lease=lease)
    for number in range(others):
        db.commit(Put(f"{name}/{number}", ""), Put(f"{name}/write/x{number}", "", lease=lease))
    for take in (lock.write, Semaphore(db, name, 1).take, *[lock.read] * ("write" in holder)):
        with pytest.raises(WaitTimeout):
            enter_and_leave(take(timeout=0))
    enter_and_leave(Semaphore(db, name, 2).take(timeout=0))
    db.delete(key)
    for take in (lock.read, lock.write):
        enter_and_leave(take(timeout=0))


def test_data_is_not_reported_as_a_holder_or_leader(db: Client, name: str) -> None:
    with db.leaders(name) as leaders:
        with db.lead(name, value="ada"):
            db.put(f"{name}/data", "")
            assert next(filter(None, leaders)).text == "ada"
        for ask in (db.lock(name).locked, db.lock(name).contenders, lambda: next(leaders)):
            with pytest.raises(InvalidRequest, match=f"{name}/data"):
                ask()


def test_leader_job_names_the_data_and_starts_without_it(
    db: Client, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    db.put(f"{name}/data", "")
    db.run_as_leader(name, (terms := []).append)
    wait_for(lambda: f"the key '{name}/data' would block" in caplog.text, "the error")
    assert not terms
    db.delete(f"{name}/data")
    wait_for(lambda: terms, "the leadership")


@async_test
async def test_async_forms_name_the_data(store: MemberProcess, name: str) -> None:
    async with AsyncClient(store.endpoint, timeout=HANG_SECONDS) as db:
        await db.put(f"{name}/data", "")
        with pytest.raises(InvalidRequest, match=f"{name}/data"):
            await db.lock(name, timeout=HANG_SECONDS).acquire()
        with pytest.raises(InvalidRequest, match=f"{name}/data"):
            await db.lock(name).locked()


@each_lock
def test_free_lock_takes_a_lease_and_one_transaction(db: Client, name: str, take: Take) -> None:
    session = db._view.session
    with ExitStack() as stack:
        spy = stack.enter_context(patch.object(session, "call", wraps=session.call))
        stack.enter_context(patch("kvorum.client.aio.lock_resource._WATCH_DELAY_SECONDS", 600))
        with take(db, name, 0):
            paths = [call.args[0].path for call in spy.call_args_list]
            assert paths == [LEASE_GRANT.path, TXN.path]


def test_barrier_neither_counts_nor_overwrites_other_keys(db: Client, name: str) -> None:
    lease = db.lease().acquire()
    others = [f"{name}/0", f"{name}/session", f"{name}/inner/{lease.id:x}"]
    db.commit(Put(others[0], ""), Put(others[1], "", ttl=600), Put(others[2], "", lease=lease))
    with pytest.raises(WaitTimeout):
        Barrier(db, name, 2).wait(timeout=0.01)
    assert Barrier(db, name, 1).wait(timeout=HANG_SECONDS) == 0
    assert [db.get(key).raw for key in others] == [b""] * 3


def test_partitions_ignore_data_unless_it_occupies_one(db: Client, name: str) -> None:
    db.put_many({f"{name}/7": "", f"{name}/workers/ada": "2", f"{name}/workers/bob": b"\xff"})
    with Partitions(db, name, 2).join() as share:
        assert len(share.rebalance(timeout=0)) == 2
    db.put(f"{name}/owners/1", "ada")
    with Partitions(db, name, 2).join() as share, pytest.raises(InvalidRequest, match="owners/1"):
        share.rebalance()
