"""Tests for tracking and confirming leadership, and for waiting until entries are applied."""

from __future__ import annotations

import asyncio

from kvorum._common.types import Index, MemberID
from tests.unit.member.server.membership_harness import (
    LOCAL_ID,
    SECOND_ID,
    MembershipHarness,
    make_member,
    run_in_new_loop,
)


@run_in_new_loop
async def test_recently_confirmed_leader_skips_quorum_check() -> None:
    harness = MembershipHarness()
    harness.confirms_reads = False
    assert await harness.leadership.ensure_leadership()
    harness.raft.quorum_confirmed_at = 10.0
    assert harness.leadership.can_skip_quorum_check(10.49)
    assert not harness.leadership.can_skip_quorum_check(10.5)
    harness.raft.is_transferring_leadership = True
    assert not harness.leadership.can_skip_quorum_check(10.1)


@run_in_new_loop
async def test_leader_without_recent_confirmation_waits_for_quorum() -> None:
    harness = MembershipHarness()
    harness.raft.quorum_confirmed_at = harness.loop.time() - 0.6
    harness.confirms_reads = False
    task = asyncio.ensure_future(harness.leadership.ensure_leadership())
    await asyncio.sleep(0.01)
    assert not task.done()
    harness.confirms_reads = True
    harness.reads.retry_read_index()
    assert await task


@run_in_new_loop
async def test_quorum_check_does_not_wait_for_entries_to_be_applied() -> None:
    harness = MembershipHarness()
    harness.raft.quorum_confirmed_at = harness.loop.time() - 0.6
    harness.confirms_reads = False
    task = asyncio.ensure_future(harness.leadership.ensure_leadership())
    harness.raft.quorum_confirmed_at += 0.01  # a heartbeat from before the request proves nothing
    for _ in range(2):
        await asyncio.sleep(0.01)
        harness.leadership.on_tick()
    assert not task.done()
    harness.raft.quorum_confirmed_at = harness.loop.time()
    harness.leadership.on_tick()
    assert await task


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
