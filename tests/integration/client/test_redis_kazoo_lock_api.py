"""Tests for the lock methods that are familiar from redis-py and kazoo."""

from __future__ import annotations

import asyncio
import os
import socket
from concurrent.futures import ThreadPoolExecutor
from time import monotonic

import pytest

from harness.member_process import MemberProcess
from kvorum import AsyncClient, Client, Lock, Unavailable, WaitTimeout

pytestmark = pytest.mark.realtime


def test_acquire_returns_false_if_the_lock_is_taken(db: Client) -> None:
    holder, contender = db.lock("door"), db.lock("door", timeout=0)
    assert not holder.locked()
    assert isinstance(holder.acquire(blocking=False), Lock)
    assert contender.acquire(blocking=False) is False
    started_at = monotonic()
    assert contender.acquire(blocking_timeout=0.2) is False
    assert monotonic() - started_at >= 0.15
    with pytest.raises(WaitTimeout):
        contender.acquire()
    assert contender.locked()
    assert contender.contenders() == [f"{socket.gethostname()} {os.getpid()}"]
    holder.release()
    assert contender.acquire(blocking=False)
    contender.release()
    assert (holder.locked(), holder.contenders()) == (False, [])


def test_contenders_are_listed_in_queue_order(db: Client) -> None:
    def lead_once(name: str) -> None:
        with db.lead("chair", value=name):
            pass

    election = db.lead("chair", value="first")
    with ThreadPoolExecutor(5) as pool, election, db.watch(prefix="chair/") as queue_events:
        for name in "edcba":
            pool.submit(lead_once, name)
            next(queue_events)
        assert election.contenders() == ["first", *"edcba"]


def test_async_lock_supports_nonblocking_acquire(server: MemberProcess) -> None:
    async def contend() -> None:
        async with AsyncClient(server.endpoint) as db, db.lock("async door"):
            lock = db.lock("async door")
            assert await lock.acquire(blocking=False) is False
            assert await lock.locked()

    asyncio.run(contend())


def test_outage_is_not_mistaken_for_held_lock() -> None:
    with Client("127.0.0.1:1", timeout=0.2) as db:
        with pytest.raises(Unavailable):
            db.lock("door").acquire(blocking=False)
        with pytest.raises(ValueError, match="blocking_timeout"):
            db.lock("door").acquire(blocking_timeout=-1)
