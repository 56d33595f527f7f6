"""The methods of locks that users of redis-py and kazoo expect."""

from __future__ import annotations

import asyncio
import os
import socket
from concurrent.futures import ThreadPoolExecutor
from time import monotonic

import pytest

from kvorum import AsyncClient, Busy, Client, Lock, Unavailable
from tests.harness.member import Member


def test_acquire_returns_false_if_the_lock_is_taken(db: Client) -> None:
    mine, theirs = db.lock("door"), db.lock("door", timeout=0)
    assert not mine.locked()
    assert isinstance(mine.acquire(blocking=False), Lock)
    assert theirs.acquire(blocking=False) is False
    began = monotonic()
    assert theirs.acquire(blocking_timeout=0.2) is False
    assert monotonic() - began >= 0.15
    with pytest.raises(Busy):
        theirs.acquire()
    assert theirs.locked()
    assert theirs.contenders() == [f"{socket.gethostname()} {os.getpid()}"]
    mine.release()
    assert theirs.acquire(blocking_timeout=30)
    theirs.release()
    assert (mine.locked(), mine.contenders()) == (False, [])


def test_contenders_are_in_the_order_of_the_queue(db: Client) -> None:
    def take_turn(name: str) -> None:
        with db.lead("chair", value=name):
            pass

    chair = db.lead("chair", value="first")
    with ThreadPoolExecutor(5) as pool, chair, db.watch(prefix="chair/") as joined:
        for name in "edcba":
            pool.submit(take_turn, name)
            next(joined)
        assert chair.contenders() == ["first", *"edcba"]


def test_the_async_form(server: Member) -> None:
    async def contend() -> None:
        async with AsyncClient(server.endpoint) as db, db.lock("async door"):
            door = db.lock("async door")
            assert await door.acquire(blocking=False) is False
            assert await door.locked()

    asyncio.run(contend())


def test_an_outage_is_not_mistaken_for_a_taken_lock() -> None:
    with Client("127.0.0.1:1", timeout=0.2) as db:
        with pytest.raises(Unavailable):
            db.lock("door").acquire(blocking=False)
        with pytest.raises(ValueError, match="blocking_timeout"):
            db.lock("door").acquire(blocking_timeout=-1)
