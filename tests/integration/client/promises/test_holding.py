"""Promise 3: a lost lease, lock or leadership is told at the latest when its time is up here; so
that of those who believe that they have a lock there is never more than one."""

from __future__ import annotations

import asyncio
import threading
import time

import pytest

from kvorum import AsyncClient, Client, Lease, Lost, OutcomeUnknown, Unavailable
from kvorum.testing import Cluster

TTL = 2
ENOUGH = 4
"""Locks that somebody must have had before the test may end, however great the trouble is."""


def test_there_are_never_two_holders(troubled: Cluster, seconds: float) -> None:
    holding: set[int] = set()
    tokens: list[int] = []
    faults: list[object] = []
    end = time.monotonic() + seconds

    def work(number: int) -> None:
        with Client(*troubled.endpoints) as db:
            while time.monotonic() < end or len(tokens) < ENOUGH:
                try:
                    with db.lock("one", ttl=TTL, timeout=5) as lock:
                        tokens.append(lock.token)
                        hold(lock, number)
                except (Lost, Unavailable, OutcomeUnknown, TimeoutError):
                    continue

    def hold(lock: Lease, number: int) -> None:
        until = time.monotonic() + 0.05
        while lock.held and time.monotonic() < until:
            holding.add(number)
            others = holding - {number}
            if others and lock.held:
                faults.append((time.monotonic(), number, others))
            holding.discard(number)

    threads = [threading.Thread(target=work, args=(n,)) for n in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert not faults
    assert len(set(tokens)) == len(tokens)


def test_a_lease_that_nobody_can_renew_is_told(cluster: Cluster) -> None:
    def hold(db: Client) -> None:
        lost = threading.Event()
        with db.lease(ttl=TTL, on_lost=lost.set) as lease:
            for member in cluster.members[:2]:
                member.kill()
            assert lost.wait(60)
            assert not lease.held

    with Client(*cluster.endpoints) as db, pytest.raises(Lost):
        hold(db)


def test_the_body_is_cancelled(cluster: Cluster) -> None:
    async def lead() -> None:
        async with AsyncClient(*cluster.endpoints) as db, db.lead("scheduler", ttl=TTL):
            for member in cluster.members[:2]:
                await asyncio.to_thread(member.pause)
            await asyncio.sleep(60)
            raise AssertionError("it went on")

    with pytest.raises(Lost):
        asyncio.run(lead())


@pytest.mark.slow
def test_what_is_announced_is_there_again_after_an_outage(cluster: Cluster) -> None:
    with Client(*cluster.endpoints) as db, db.announce("service/1", "here", ttl=TTL):
        for member in cluster.members:
            member.kill()
        time.sleep(TTL + 1)
        for member in cluster.members:
            member.restart()
        with db.mirror(prefix="service/") as services:
            end = time.monotonic() + 20
            while "service/1" not in services or services["service/1"].version < 1:
                assert time.monotonic() < end
                time.sleep(0.05)
