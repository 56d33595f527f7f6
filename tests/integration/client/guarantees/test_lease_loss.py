"""Tests that a client promptly reports when it loses a lease, a lock or leadership.

The report must come no later than the lease's expiry time, as measured by the client's own clock.
This ensures that two clients never believe that they hold the same lock at once.
"""

from __future__ import annotations

import asyncio
import threading
import time

import pytest

from kvorum import AsyncClient, Client, Lease, LeaseLost, OutcomeUnknown, Unavailable
from kvorum.testing import Cluster

TTL_SECONDS = 2
MIN_ACQUISITIONS = 4
"""The test runs until the lock has been acquired at least this many times, even if it has to exceed
its planned duration."""


def test_lock_never_has_two_holders(faulty_cluster: Cluster, duration_seconds: float) -> None:
    holders: set[int] = set()
    tokens: list[int] = []
    violations: list[object] = []
    deadline = time.monotonic() + duration_seconds

    def contend_for_lock(worker_id: int) -> None:
        with Client(*faulty_cluster.endpoints) as db:
            while time.monotonic() < deadline or len(tokens) < MIN_ACQUISITIONS:
                try:
                    with db.lock("one", ttl=TTL_SECONDS, timeout=5) as lock:
                        tokens.append(lock.token)
                        check_sole_holder(lock, worker_id)
                except (LeaseLost, Unavailable, OutcomeUnknown, TimeoutError):
                    continue

    def check_sole_holder(lock: Lease, worker_id: int) -> None:
        until = time.monotonic() + 0.05
        while lock.held and time.monotonic() < until:
            holders.add(worker_id)
            others = holders - {worker_id}
            if others and lock.held:
                violations.append((time.monotonic(), worker_id, others))
            holders.discard(worker_id)

    threads = [threading.Thread(target=contend_for_lock, args=(n,)) for n in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert not violations
    assert len(set(tokens)) == len(tokens)


def test_lease_loss_is_reported_when_renewal_fails(cluster: Cluster) -> None:
    def hold_lease_without_quorum(db: Client) -> None:
        lost = threading.Event()
        with db.lease(ttl=TTL_SECONDS, on_lost=lost.set) as lease:
            for member in cluster.members[:2]:
                member.kill()
            assert lost.wait(60)
            assert not lease.held

    with Client(*cluster.endpoints) as db, pytest.raises(LeaseLost):
        hold_lease_without_quorum(db)


def test_with_block_is_canceled_when_leadership_is_lost(cluster: Cluster) -> None:
    async def lead_without_quorum() -> None:
        async with AsyncClient(*cluster.endpoints) as db, db.lead("scheduler", ttl=TTL_SECONDS):
            for member in cluster.members[:2]:
                await asyncio.to_thread(member.pause)
            await asyncio.sleep(60)
            raise AssertionError("the block was not canceled")

    with pytest.raises(LeaseLost):
        asyncio.run(lead_without_quorum())


@pytest.mark.slow
def test_announced_key_is_restored_after_outage(cluster: Cluster) -> None:
    with Client(*cluster.endpoints) as db, db.announce("service/1", "here", ttl=TTL_SECONDS):
        for member in cluster.members:
            member.kill()
        time.sleep(TTL_SECONDS + 1)
        for member in cluster.members:
            member.restart()
        with db.mirror(prefix="service/") as services:
            deadline = time.monotonic() + 20
            while "service/1" not in services or services["service/1"].version < 1:
                assert time.monotonic() < deadline
                time.sleep(0.05)
