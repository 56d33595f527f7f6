"""Tests for validating, proposing and forwarding membership changes."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from typing import Any

import pytest

from kvorum._common import errors
from kvorum._common.errors import EtcdError
from kvorum._common.types import MemberID
from kvorum._member.membership import conf_change_codec
from kvorum._member.raft.types import ConfChange, ConfChangeType
from kvorum._member.server.cluster.membership_changes import (
    members_to_json,
)
from tests.unit.member.server.membership_harness import (
    LOCAL_ID,
    SECOND_ID,
    THIRD_ID,
    FakeHttpResponse,
    MembershipHarness,
    RecordedRequest,
    make_member,
    make_peer_url,
    run_in_new_loop,
)

NEW_PEER_URLS = ["http://127.0.0.1:9"]


async def complete_conf_change(
    harness: MembershipHarness, operation: Awaitable[Any]
) -> tuple[ConfChange, Any]:
    """Run an operation, accept the change it proposes, and return the change and the result."""
    task = asyncio.ensure_future(operation)
    change, caller = await harness.wait_for_conf_change()
    caller.reply(b"")
    return change, await task


@run_in_new_loop
async def test_learner_is_added() -> None:
    harness = MembershipHarness()
    change, (added, _) = await complete_conf_change(
        harness, harness.members.add(NEW_PEER_URLS, learner=True)
    )
    assert (change.type, added.is_learner) == (ConfChangeType.ADD_LEARNER_NODE, True)


@run_in_new_loop
async def test_rejection_at_apply_time_is_raised() -> None:
    harness = MembershipHarness()
    task = asyncio.ensure_future(harness.members.remove(THIRD_ID))
    _, caller = await harness.wait_for_conf_change()
    caller.fail(errors.MemberNotFound.code, errors.MemberNotFound.message)
    with pytest.raises(errors.MemberNotFound):
        await task


async def get_rejection(
    harness: MembershipHarness, operation: Awaitable[Any]
) -> type[EtcdError] | None:
    """Run a membership operation. If it fails, return the error class. If it proposes a change,
    return None."""
    task = asyncio.ensure_future(operation)
    proposed = asyncio.ensure_future(harness.wait_for_conf_change())
    await asyncio.wait([task, proposed], return_when=asyncio.FIRST_COMPLETED)
    if not task.done():
        task.cancel()
        return None
    proposed.cancel()
    error = task.exception()
    assert isinstance(error, EtcdError)
    return type(error)


@run_in_new_loop
async def test_member_can_be_removed_and_readded_within_a_second() -> None:
    harness = MembershipHarness()
    _, (first, _) = await complete_conf_change(
        harness, harness.members.add(NEW_PEER_URLS, learner=True)
    )
    harness.cluster.removed.add(first.id)
    task = asyncio.ensure_future(harness.members.add(NEW_PEER_URLS, learner=True))
    _, caller = await harness.wait_for_conf_change()
    caller.fail(errors.MemberNotFound.code, errors.MemberNotFound.message)
    _, caller = await harness.wait_for_conf_change()
    caller.reply(b"")
    second, _ = await task
    assert second.id != first.id


@run_in_new_loop
async def test_learner_can_always_be_removed() -> None:
    harness = MembershipHarness(
        [
            make_member(LOCAL_ID),
            make_member(SECOND_ID, started=False),
            make_member(THIRD_ID, learner=True),
        ]
    )
    assert await get_rejection(harness, harness.members.remove(THIRD_ID)) is None


@run_in_new_loop
async def test_unsafe_changes_are_allowed_without_strict_reconfig_check() -> None:
    harness = MembershipHarness(
        [make_member(LOCAL_ID), make_member(SECOND_ID, started=False)], strict=False
    )
    assert await get_rejection(harness, harness.members.add(NEW_PEER_URLS, learner=False)) is None
    assert await get_rejection(harness, harness.members.remove(LOCAL_ID)) is None


# Promotion


def make_leader_with_learner(
    *, match: int = 90, leader_match: int = 100, **settings: Any
) -> MembershipHarness:
    harness = MembershipHarness(
        [make_member(LOCAL_ID), make_member(SECOND_ID, learner=True)], **settings
    )
    harness.raft.match = {LOCAL_ID: leader_match, SECOND_ID: match}
    harness.mark_connected(SECOND_ID)
    return harness


@run_in_new_loop
async def test_caught_up_learner_is_promoted() -> None:
    harness = make_leader_with_learner(match=90)
    change, members = await complete_conf_change(harness, harness.members.promote(SECOND_ID))
    assert change == conf_change_codec.make_promote_change(SECOND_ID)
    assert members == harness.cluster.sorted_members()
    assert harness.metrics.promote_successes.value == 1


@pytest.mark.parametrize(
    ("target", "match", "error", "reason"),
    [
        (SECOND_ID, 89, errors.LearnerNotReady, errors.LearnerNotReady.message),
        (SECOND_ID, 0, errors.LearnerNotReady, errors.LearnerNotReady.message),
        (THIRD_ID, 0, errors.MemberNotFound, "membership: ID not found"),
    ],
)
@run_in_new_loop
async def test_lagging_or_unknown_learner_is_not_promoted(
    target: MemberID, match: int, error: type[EtcdError], reason: str
) -> None:
    harness = make_leader_with_learner(match=match)
    assert await get_rejection(harness, harness.members.promote(target)) is error
    assert harness.metrics.promote_failures.with_labels(reason).value == 1
    assert harness.http.requests == []


@pytest.mark.parametrize("state", ["silent", "probed"])
@run_in_new_loop
async def test_inactive_learner_is_not_promoted(state: str) -> None:
    """The learner is down, or it has lost its log and rejects the leader's appends."""
    harness = make_leader_with_learner()
    getattr(harness.raft, state).add(SECOND_ID)
    assert (
        await get_rejection(harness, harness.members.promote(SECOND_ID)) is errors.LearnerNotReady
    )


def make_follower(*, timeout: float = 5.0) -> MembershipHarness:
    harness = MembershipHarness(
        [make_member(LOCAL_ID), make_member(SECOND_ID), make_member(THIRD_ID, learner=True)],
        timeout=timeout,
    )
    harness.set_leader(SECOND_ID)
    return harness


@run_in_new_loop
async def test_follower_forwards_promotion_to_leader() -> None:
    harness = make_follower()
    members = [make_member(SECOND_ID), make_member(THIRD_ID)]
    harness.http.handler = lambda request: FakeHttpResponse(200, members_to_json(members))
    assert await harness.members.promote(THIRD_ID, token="secret") == members
    expected = RecordedRequest(
        "POST",
        make_peer_url(SECOND_ID),
        f"/members/promote/{THIRD_ID}",
        {"Authorization": "secret"},
        b"",
    )
    assert harness.http.requests == [expected]
    assert harness.metrics.promote_successes.value == 0


@pytest.mark.parametrize(
    ("response", "error"),
    [
        (FakeHttpResponse(404, b"membership: ID not found\n"), errors.MemberNotFound),
        (FakeHttpResponse(412, errors.LearnerNotReady.message.encode()), errors.LearnerNotReady),
        (
            FakeHttpResponse(412, b"membership: can only promote a learner member"),
            errors.MemberNotLearner,
        ),
    ],
)
@run_in_new_loop
async def test_promotion_rejected_by_leader_is_not_retried(
    response: FakeHttpResponse, error: type[EtcdError]
) -> None:
    harness = make_follower()
    harness.http.handler = lambda request: response
    with pytest.raises(error):
        await harness.members.promote(THIRD_ID)
    assert len(harness.http.requests) == 1


@pytest.mark.parametrize(
    "response",
    [
        FakeHttpResponse(500, b"{}"),
        FakeHttpResponse(412, b"other"),
        FakeHttpResponse(200, b"x"),
        FakeHttpResponse(200, b"{}"),
        OSError(),
    ],
)
@run_in_new_loop
async def test_promotion_is_retried_after_inconclusive_response(
    response: FakeHttpResponse | OSError,
) -> None:
    harness = make_follower()
    responses: list[FakeHttpResponse | Exception] = [response, FakeHttpResponse(200, b"[]")]
    harness.http.handler = lambda request: responses.pop(0)
    assert await harness.members.promote(THIRD_ID) == []


# Leader transfer


@run_in_new_loop
async def test_move_leader_waits_for_new_leader() -> None:
    harness = MembershipHarness([make_member(LOCAL_ID), make_member(SECOND_ID)])
    task = asyncio.ensure_future(harness.members.move_leader(SECOND_ID))
    await asyncio.sleep(0)
    assert harness.raft.transfers == [SECOND_ID]
    harness.set_leader(MemberID(0))
    await asyncio.sleep(0)
    assert not task.done()
    harness.set_leader(SECOND_ID)
    await task


@pytest.mark.parametrize(
    ("leader", "target", "error"),
    [
        (SECOND_ID, SECOND_ID, errors.NotLeader),
        (MemberID(0), SECOND_ID, errors.NotLeader),
        (LOCAL_ID, THIRD_ID, errors.BadLeaderTransferee),
        (LOCAL_ID, MemberID(9), errors.BadLeaderTransferee),
    ],
)
@run_in_new_loop
async def test_move_leader_requires_leader_and_voting_transferee(
    leader: MemberID, target: MemberID, error: type[EtcdError]
) -> None:
    harness = MembershipHarness(
        [make_member(LOCAL_ID), make_member(SECOND_ID), make_member(THIRD_ID, learner=True)]
    )
    harness.set_leader(leader)
    with pytest.raises(error):
        await harness.members.move_leader(target)
    assert harness.raft.transfers == []
