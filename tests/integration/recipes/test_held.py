"""Once ``held`` is false, it stays false: the application may have stopped its work halfway."""

from __future__ import annotations

import sys
from collections.abc import Callable
from itertools import count
from math import inf
from queue import SimpleQueue
from threading import get_ident
from types import FrameType
from typing import Any

import pytest

from harness.member_process import MemberProcess
from harness.polling import HANG_SECONDS
from kvorum import Client, Leadership, LeaseLost
from kvorum.client.lease import Lease
from kvorum.recipes import Partitions, Queue, ReadWriteLock, Semaphore

pytestmark = pytest.mark.realtime


@pytest.fixture
def store(shared_server_kvorum: MemberProcess) -> MemberProcess:
    return shared_server_kvorum


def read_with_renewal(lease: Lease, instruction: int) -> bool:
    """Read ``held``, and let a renewal arrive before this one of its bytecode instructions."""
    instructions = count()

    def trace(frame: FrameType, event: str, _: object) -> Any:
        frame.f_trace_opcodes = True
        if event == "opcode" and next(instructions) == instruction:
            lease.set_expiry(inf)
        return trace

    previous = sys.gettrace()
    sys._getframe().f_trace_opcodes = True  # Python 3.12 needs this before settrace
    sys.settrace(trace)
    try:
        return lease.held
    finally:
        sys.settrace(previous)


def test_renewal_at_any_instruction_does_not_undo_the_answer() -> None:
    answers = set()
    for instruction in range(100):
        lease = Lease(1, 10, expires_at=10, clock=lambda: 11)
        answers.add(answer := read_with_renewal(lease, instruction))
        assert lease.held == answer
    assert answers == {True, False}


def test_renewal_does_not_revive_a_lease_that_has_ended() -> None:
    lease = Lease(1, 10, expires_at=inf)
    lease.mark_ended()
    lease.set_expiry(inf)
    assert not lease.held


def miss_renewal(holder: Any, lease: Lease) -> None:
    """Let this thread see the lease expire, as if a renewal had arrived just too late for it. The
    thread that renews the lease sees nothing unusual."""
    clock, reader = lease._clock, get_ident()
    assert holder.held
    lease._clock = lambda: inf if get_ident() == reader else clock()
    assert not holder.held
    lease._clock = clock


def take_job(db: Client, name: str) -> Any:
    Queue(db, name).put("job")
    return Queue(db, name).take()


@pytest.mark.parametrize(
    "take",
    [
        lambda db, _: db.lease(),
        Client.lock,
        Client.lead,
        lambda db, name: Semaphore(db, name, 2).take(),
        lambda db, name: ReadWriteLock(db, name).read(),
        lambda db, name: Partitions(db, name, 1).join(),
        take_job,
    ],
    ids=["lease", "lock", "election", "permit", "reader", "partition", "job"],
)
def test_block_that_has_seen_a_loss_ends_with_lease_lost(
    db: Client, name: str, take: Callable[[Client, str], Any]
) -> None:
    def work() -> None:
        with take(db, name) as taken:
            holder = taken.rebalance()[0] if hasattr(taken, "rebalance") else taken
            miss_renewal(holder, getattr(holder, "lease", holder))
            assert not holder.held

    with pytest.raises(LeaseLost):
        work()


def test_lock_that_was_seen_as_lost_is_no_longer_renewed(db: Client, name: str) -> None:
    losses = SimpleQueue[None]()
    lock = db.lock(name, ttl=2, on_lost=lambda: losses.put(None)).acquire()
    miss_renewal(lock, lock)
    losses.get(timeout=HANG_SECONDS)


def test_leader_that_has_seen_a_loss_campaigns_again(db: Client, name: str) -> None:
    def lead_briefly(lead: Leadership) -> None:
        miss_renewal(lead, lead._lock)
        terms.put(lead.held)

    terms = SimpleQueue[bool]()
    db.run_as_leader(name, lead_briefly)
    assert [terms.get(timeout=HANG_SECONDS) for _ in range(2)] == [False, False]


def test_partition_that_returns_is_a_new_claim(
    db: Client, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The release has no effect, and the worker's share grows again."""

    def fail_release(_: object) -> None:
        if first._releasing:
            first._releasing.clear()
            raise KeyboardInterrupt

    partitions = Partitions(db, name, 2)
    with partitions.join() as first:
        retained, released = first.rebalance()
        monkeypatch.setattr(first, "_release_excess", fail_release)
        with partitions.join(), pytest.raises(KeyboardInterrupt):
            first.rebalance()
        assert not released.held
        assert [partition.held for partition in first.rebalance()] == [True, True]
        assert (retained.held, released.held) == (True, False)
