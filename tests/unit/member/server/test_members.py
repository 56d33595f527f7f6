"""Membership changes before they go into the log, and what is told of them afterwards."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from typing import Any

import pytest

from kvorum.common import errors
from kvorum.common.errors import EtcdError
from kvorum.common.types import MemberID
from kvorum.member.membership import changes
from kvorum.member.raft.types import ConfChange, ConfChangeType
from kvorum.member.server.cluster.members import (
    members_to_json,
)
from tests.unit.member.server.members_kit import (
    ME,
    THREE,
    TWO,
    Asked,
    Bench,
    Reply,
    member,
    on_a_loop,
    url_of,
)

NEW = ["http://127.0.0.1:9"]


async def carried_out(bench: Bench, working: Awaitable[Any]) -> tuple[ConfChange, Any]:
    """The change that was proposed, and what came of it when it was applied."""
    task = asyncio.ensure_future(working)
    change, caller = await bench.change()
    caller.reply(b"")
    return change, await task


@on_a_loop
async def test_a_learner_is_added() -> None:
    bench = Bench()
    change, (added, _) = await carried_out(bench, bench.members.add(NEW, learner=True))
    assert (change.type, added.is_learner) == (ConfChangeType.ADD_LEARNER_NODE, True)


@on_a_loop
async def test_what_the_log_refuses_is_told() -> None:
    bench = Bench()
    task = asyncio.ensure_future(bench.members.remove(THREE))
    _, caller = await bench.change()
    caller.fail(errors.MemberNotFound.code, errors.MemberNotFound.message)
    with pytest.raises(errors.MemberNotFound):
        await task


async def refusal(bench: Bench, working: Awaitable[Any]) -> type[EtcdError] | None:
    """How a change is refused; None if it gets into the log."""
    task = asyncio.ensure_future(working)
    proposed = asyncio.ensure_future(bench.change())
    await asyncio.wait([task, proposed], return_when=asyncio.FIRST_COMPLETED)
    if not task.done():
        task.cancel()
        return None
    proposed.cancel()
    error = task.exception()
    assert isinstance(error, EtcdError)
    return type(error)


@on_a_loop
async def test_a_member_can_be_removed_and_added_again_within_a_second() -> None:
    bench = Bench()
    _, (first, _) = await carried_out(bench, bench.members.add(NEW, learner=True))
    bench.cluster.removed.add(first.id)
    task = asyncio.ensure_future(bench.members.add(NEW, learner=True))
    _, caller = await bench.change()
    caller.fail(errors.MemberNotFound.code, errors.MemberNotFound.message)
    _, caller = await bench.change()
    caller.reply(b"")
    second, _ = await task
    assert second.id != first.id


@on_a_loop
async def test_a_learner_may_always_be_removed() -> None:
    bench = Bench([member(ME), member(TWO, started=False), member(THREE, learner=True)])
    assert await refusal(bench, bench.members.remove(THREE)) is None


@on_a_loop
async def test_without_the_strict_check_everything_goes() -> None:
    bench = Bench([member(ME), member(TWO, started=False)], strict=False)
    assert await refusal(bench, bench.members.add(NEW, learner=False)) is None
    assert await refusal(bench, bench.members.remove(ME)) is None


# Promotion


def with_learner(*, match: int = 90, leader_match: int = 100, **settings: Any) -> Bench:
    bench = Bench([member(ME), member(TWO, learner=True)], **settings)
    bench.raft.match = {ME: leader_match, TWO: match}
    bench.connect(TWO)
    return bench


@on_a_loop
async def test_a_learner_that_has_caught_up_is_promoted() -> None:
    bench = with_learner(match=90)
    change, members = await carried_out(bench, bench.members.promote(TWO))
    assert change == changes.promoting(TWO)
    assert members == bench.cluster.sorted()
    assert bench.metrics.promote_successes.value == 1


@pytest.mark.parametrize(
    ("target", "match", "error", "reason"),
    [
        (TWO, 89, errors.LearnerNotReady, errors.LearnerNotReady.message),
        (TWO, 0, errors.LearnerNotReady, errors.LearnerNotReady.message),
        (THREE, 0, errors.MemberNotFound, "membership: ID not found"),
    ],
)
@on_a_loop
async def test_what_may_not_be_promoted(
    target: MemberID, match: int, error: type[EtcdError], reason: str
) -> None:
    bench = with_learner(match=match)
    assert await refusal(bench, bench.members.promote(target)) is error
    assert bench.metrics.promote_failures.with_labels(reason).value == 1
    assert bench.http.asked == []


@pytest.mark.parametrize("state", ["silent", "probed"])
@on_a_loop
async def test_a_learner_that_takes_no_part_now_is_not_promoted(state: str) -> None:
    """It is down, or refuses what the leader sends since it has lost its log."""
    bench = with_learner()
    getattr(bench.raft, state).add(TWO)
    assert await refusal(bench, bench.members.promote(TWO)) is errors.LearnerNotReady


def follower(*, timeout: float = 5.0) -> Bench:
    bench = Bench([member(ME), member(TWO), member(THREE, learner=True)], timeout=timeout)
    bench.led_by(TWO)
    return bench


@on_a_loop
async def test_a_follower_has_the_leader_promote() -> None:
    bench = follower()
    members = [member(TWO), member(THREE)]
    bench.http.answer = lambda asked: Reply(200, members_to_json(members))
    assert await bench.members.promote(THREE, token="secret") == members
    asked = Asked(
        "POST", url_of(TWO), f"/members/promote/{THREE}", {"Authorization": "secret"}, b""
    )
    assert bench.http.asked == [asked]
    assert bench.metrics.promote_successes.value == 0


@pytest.mark.parametrize(
    ("reply", "error"),
    [
        (Reply(404, b"membership: ID not found\n"), errors.MemberNotFound),
        (Reply(412, errors.LearnerNotReady.message.encode()), errors.LearnerNotReady),
        (Reply(412, b"membership: can only promote a learner member"), errors.MemberNotLearner),
    ],
)
@on_a_loop
async def test_what_the_leader_refuses(reply: Reply, error: type[EtcdError]) -> None:
    bench = follower()
    bench.http.answer = lambda asked: reply
    with pytest.raises(error):
        await bench.members.promote(THREE)
    assert len(bench.http.asked) == 1


@pytest.mark.parametrize(
    "reply",
    [Reply(500, b"{}"), Reply(412, b"other"), Reply(200, b"x"), Reply(200, b"{}"), OSError()],
)
@on_a_loop
async def test_what_says_nothing_is_tried_again(reply: Reply | OSError) -> None:
    bench = follower()
    replies: list[Reply | Exception] = [reply, Reply(200, b"[]")]
    bench.http.answer = lambda asked: replies.pop(0)
    assert await bench.members.promote(THREE) == []


# The leader


@on_a_loop
async def test_the_leader_is_moved() -> None:
    bench = Bench([member(ME), member(TWO)])
    task = asyncio.ensure_future(bench.members.move_leader(TWO))
    await asyncio.sleep(0)
    assert bench.raft.transfers == [TWO]
    bench.led_by(MemberID(0))
    await asyncio.sleep(0)
    assert not task.done()
    bench.led_by(TWO)
    await task


@pytest.mark.parametrize(
    ("leader", "target", "error"),
    [
        (TWO, TWO, errors.NotLeader),
        (MemberID(0), TWO, errors.NotLeader),
        (ME, THREE, errors.BadLeaderTransferee),
        (ME, MemberID(9), errors.BadLeaderTransferee),
    ],
)
@on_a_loop
async def test_who_cannot_be_made_the_leader(
    leader: MemberID, target: MemberID, error: type[EtcdError]
) -> None:
    bench = Bench([member(ME), member(TWO), member(THREE, learner=True)])
    bench.led_by(leader)
    with pytest.raises(error):
        await bench.members.move_leader(target)
    assert bench.raft.transfers == []
