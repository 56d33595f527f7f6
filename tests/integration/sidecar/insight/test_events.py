"""What is noted of changes, and that it is told once."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from kvorum.common.pb import etcdserverpb as etcdpb
from kvorum.common.pb import insightpb as pb
from kvorum.common.types import MemberID
from kvorum.embed import Member as Embedded
from kvorum.member.membership import ClusterMember
from kvorum.sidecar.insight import events
from kvorum.sidecar.insight.event_list import EventsQuestion, merged
from kvorum.sidecar.insight.others import Heard
from kvorum.testing import Cluster, Member
from tests.harness.embedded import serving, story
from tests.harness.observing import insight_of
from tests.harness.rpc import ALARM, COMPACT, DELETE_RANGE, PUT, TXN
from tests.harness.users import auth
from tests.harness.wait import wait_for
from tests.integration.sidecar.insight.asking import ask


async def texts(member: Embedded) -> list[str]:
    return [event.text for event in (await insight_of(member)).events.events]


def puts(names: list[str]) -> list[Any]:
    return [
        etcdpb.RequestOp(request_put=etcdpb.PutRequest(key=name.encode(), value=b"x"))
        for name in names
    ]


def test_the_numbers_are_those_of_the_messages() -> None:
    kinds = (events.MEMBERS, events.KEYS, events.USERS, events.SPACE)
    assert kinds == (pb.Event.MEMBERS, pb.Event.KEYS, pb.Event.USERS, pb.Event.SPACE)
    severities = (events.SOUND, events.WARNING, events.FAILING)
    assert severities == (pb.SOUND, pb.WARNING, pb.FAILING)


@story
async def test_many_keys(tmp_path: Path) -> None:
    async with serving(tmp_path) as (member, client):
        begin = len(await texts(member))
        await client.call(TXN, success=puts([f"/app/{n}/a" for n in range(12)]))
        await client.call(DELETE_RANGE, key=b"/app/", range_end=b"/app0")
        # Few keys, one after the other, are nothing.
        for number in range(20):
            await client.call(PUT, key=b"/b/%d" % number)
        await client.call(TXN, success=puts([f"/b/{n}" for n in range(5)]))
        assert (await texts(member))[begin:] == [
            "12 keys under /app/ were written",
            "12 keys under /app/ were deleted",
        ]


@story
@pytest.mark.interpreted_only  # with a clock of its own
async def test_who_goes_on_does_still_the_same(tmp_path: Path) -> None:
    async with serving(tmp_path) as (member, client):
        begin = len(await texts(member))
        now = 1_797_800_000.0
        member.server.reporter._unix_time = lambda: now
        for _ in range(70):
            now += 50
            await client.call(TXN, success=puts([f"/app/{n}" for n in range(100)]))
        # Once an hour it is told anew.
        assert (await texts(member))[begin:] == ["7,000 keys under /app/ were written"]
        for _ in range(10):
            now += 50
            await client.call(TXN, success=puts([f"/app/{n}" for n in range(100)]))
        assert len(await texts(member)) == begin + 2


@story
async def test_users_alarms_and_compactions(tmp_path: Path) -> None:
    async with serving(tmp_path) as (member, client):
        assert {"m became leader", "m started"} <= set(await texts(member))
        begin = len(await texts(member))
        await client.call(auth("UserAdd"), name="deploy", options={"no_password": True})
        await client.call(auth("RoleAdd"), name="prod-write")
        await client.call(auth("UserGrantRole"), user="deploy", role="prod-write")
        await client.error(auth("UserGrantRole"), user="deploy", role="none")
        await client.call(PUT, key=b"a")
        await client.call(PUT, key=b"a")
        await client.call(COMPACT, revision=2)
        identity = member.server.id
        for action in (etcdpb.AlarmRequest.ACTIVATE, etcdpb.AlarmRequest.DEACTIVATE):
            await client.call(ALARM, action=action, memberID=identity, alarm=etcdpb.NOSPACE)
        assert (await texts(member))[begin:] == [
            "User deploy was added",
            "Role prod-write was added",
            "Role prod-write was granted to user deploy",
            "History before revision 2 was compacted",
            "m raised the NOSPACE alarm: writes are refused",
            "The NOSPACE alarm for m was cleared",
        ]


@story
async def test_a_member_that_was_never_started_is_called_by_its_id(tmp_path: Path) -> None:
    async with serving(tmp_path) as (member, _):
        new = Heard(ClusterMember(MemberID(0xAB), ()), silence="connection refused")
        question = EventsQuestion(await insight_of(member))
        found = question.together(pb.EventsRequest(), pb.EventsResponse(), [new])
        assert isinstance(found, pb.EventsResponse)
        assert [one.name for one in found.silent] == ["ab"]


def asked(member: Member, **fields: Any) -> pb.EventsResponse:
    return ask(member, "Events", pb.EventsRequest(**fields), pb.EventsResponse)


@pytest.mark.slow
def test_all_members_tell_of_an_event_and_it_is_told_once(kvorum_cluster: Cluster) -> None:
    former = kvorum_cluster.leader()
    other = next(member for member in kvorum_cluster.members if member is not former)
    former.kill()
    leader = kvorum_cluster.leader()

    def election() -> list[pb.Event] | None:
        found = asked(other).events
        return [one for one in found if one.text.startswith(f"{leader.name} became")] or None

    [event] = wait_for(election, "election")
    assert event.text.startswith(
        f"{leader.name} became leader because {former.name} did not respond"
    )

    former.restart()

    def from_all() -> pb.EventsResponse | None:
        """A sidecar that has just started may need more than a second for its first response."""
        response = asked(other)
        return None if response.silent else response

    found = wait_for(from_all, "events of all members")
    started = [one.text for one in found.events if one.text == f"{former.name} started"]
    assert len(started) == 2
    times = [one.time for one in found.events]
    assert times == sorted(times, reverse=True)
    assert len(asked(other, limit=2).events) == 2
    assert not asked(other, since=times[0] + 600_000).events


def test_one_knows_more_and_another_was_first() -> None:
    seen = [
        pb.Event(time=5, id="term 7", text="n1 became leader because n3 did not respond"),
        pb.Event(time=9, id="term 8", text="n2 became leader"),
        pb.Event(time=3, id="term 7", text="n1 became leader"),
    ]
    found = merged(seen)
    assert [(one.time, one.text[:2]) for one in found] == [(9, "n2"), (3, "n1")]
    assert found[1].text.endswith("did not respond")


@story
async def test_a_disk_that_becomes_slow_and_quick_again(tmp_path: Path) -> None:
    async with serving(tmp_path) as (member, _):
        insight = await insight_of(member)
        begin = len(await texts(member))

        def pass_looks(seconds: float, count: int) -> None:
            for _ in range(count):
                for _ in range(20):
                    insight.pulse.syncs.observe(seconds)
                insight._disk_watch.look()
                insight.pulse.syncs.end_slice()

        pass_looks(0.005, 3)
        pass_looks(0.3, 1)
        pass_looks(0.005, 3)
        assert (await texts(member))[begin:] == []
        pass_looks(0.3, 3)
        [slow] = (await texts(member))[begin:]
        assert slow.startswith("m's log sync time rose from 5 ms to ")
        pass_looks(0.005, events.QUICK_LOOKS)
        assert (await texts(member))[-1] == "m's log sync time is back to 5 ms"
