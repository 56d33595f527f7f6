"""Tests for tracking and confirming leadership, and for waiting until entries are applied."""

from __future__ import annotations

import asyncio

import pytest

from kvorum.common.types import Index, MemberID
from tests.unit.member.server.membership_harness import (
    LOCAL_ID,
    SECOND_ID,
    MembershipHarness,
    make_member,
    run_in_new_loop,
)


@run_in_new_loop
async def test_leader_with_recent_tick_skips_quorum_check() -> None:
    harness = MembershipHarness()
    now = harness.loop.time()
    harness.leadership.on_tick()
    assert harness.leadership.can_skip_quorum_check(now)
    assert not harness.leadership.can_skip_quorum_check(now + 0.5)
    harness.confirms_reads = False  # no quorum check is needed
    assert await harness.leadership.ensure_leadership()


@run_in_new_loop
async def test_pause_forces_quorum_check() -> None:
    """After a pause, the leader must check its quorum even if a tick has already run."""
    harness = MembershipHarness()
    harness.leadership._last_tick -= 0.4
    harness.leadership.on_tick()
    assert not harness.leadership.can_skip_quorum_check(harness.loop.time())
    assert await harness.leadership.ensure_leadership()
    assert harness.leadership.can_skip_quorum_check(harness.loop.time())


@run_in_new_loop
@pytest.mark.interpreted_only
async def test_pause_during_quorum_check_forces_another_check() -> None:
    harness = MembershipHarness()
    harness.leadership._last_tick -= 0.4
    harness.leadership.on_tick()
    harness.confirms_reads = False
    task = asyncio.ensure_future(harness.leadership.ensure_leadership())
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    harness.leadership._last_tick -= 0.4
    harness.leadership.on_tick()
    harness.confirms_reads = True
    harness.reads.retry_read_index()
    assert await task
    assert not harness.leadership.can_skip_quorum_check(harness.loop.time())


@run_in_new_loop
async def test_leader_transfer_forces_quorum_check_every_time() -> None:
    """The target of the transfer may have become the leader before this member hears about it."""
    harness = MembershipHarness()
    harness.raft.is_transferring_leadership = True
    for _ in range(2):
        assert not harness.leadership.can_skip_quorum_check(harness.loop.time())
        assert await harness.leadership.ensure_leadership()
    harness.raft.is_transferring_leadership = False  # a new term has started
    assert harness.leadership.can_skip_quorum_check(harness.loop.time())


@run_in_new_loop
async def test_wait_for_leader_returns_once_leader_is_in_member_list() -> None:
    harness = MembershipHarness([make_member(LOCAL_ID), make_member(SECOND_ID)])
    harness.set_leader(MemberID(0))
    task = asyncio.ensure_future(harness.leadership.wait_for_leader(harness.loop.time() + 10))
    await asyncio.sleep(0)
    harness.set_leader(MemberID(9))  # this leader is not in the member list yet
    await asyncio.sleep(0)
    assert not task.done()
    harness.set_leader(SECOND_ID)
    assert (await task).id == SECOND_ID


@run_in_new_loop
async def test_apply_waiters_wake_when_their_commit_index_is_applied() -> None:
    harness = MembershipHarness()
    assert harness.apply_waiter.is_caught_up()
    await harness.apply_waiter.wait_until_caught_up()
    harness.raft.committed = Index(5)
    tasks = [asyncio.ensure_future(harness.apply_waiter.wait_until_caught_up())]
    await asyncio.sleep(0)
    harness.raft.committed = Index(9)
    tasks.append(asyncio.ensure_future(harness.apply_waiter.wait_until_caught_up()))
    await asyncio.sleep(0)
    assert harness.apply_waiter._waiters
    harness.set_applied_index(5)
    await tasks[0]
    assert not tasks[1].done()
    assert harness.apply_waiter._waiters
    harness.set_applied_index(9)
    await tasks[1]
    assert not harness.apply_waiter._waiters
