"""The event log records cluster changes and reports each change once."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import pytest

from harness.auth_enabled_member import auth_rpc
from harness.embedded_member import async_test, run_embedded_member
from harness.grpc_client import ALARM, COMPACT, DELETE_RANGE, PUT, TXN
from harness.inprocess_sidecar_accessor import get_sidecar_insight
from harness.polling import wait_for
from kvorum._common.types import MemberID
from kvorum._member.ipc.sidecar_messages import MANY_KEYS_CHANGED, decode_activity_report
from kvorum._member.membership import ClusterMember
from kvorum._member.server.sidecar.activity_reporter import MAX_BULK_PREFIXES
from kvorum._operations.sidecar.insight import event_log
from kvorum._operations.sidecar.insight.handlers.events import (
    ClusterEventsHandler,
    deduplicate_events,
)
from kvorum._operations.sidecar.insight.peer_client import PeerResult
from kvorum._operations.sidecar.insight.slow_disk_detector import FAST_POLLS_TO_RECOVER
from kvorum._wire.pb import etcdserverpb as etcdpb
from kvorum._wire.pb import insightpb as pb
from kvorum.embed import Member as Embedded
from kvorum.testing import Cluster, Member
from tests.integration.operations.sidecar.insight.blocking_insight_client import call_insight


async def get_event_texts(member: Embedded) -> list[str]:
    return [event.text for event in (await get_sidecar_insight(member)).events.events]


def make_put_ops(names: list[str]) -> list[Any]:
    return [
        etcdpb.RequestOp(request_put=etcdpb.PutRequest(key=name.encode(), value=b"x"))
        for name in names
    ]


def test_constants_match_protobuf_enums() -> None:
    kinds = (
        event_log.KIND_MEMBERS,
        event_log.KIND_KEYS,
        event_log.KIND_USERS,
        event_log.KIND_SPACE,
    )
    assert kinds == (pb.Event.MEMBERS, pb.Event.KEYS, pb.Event.USERS, pb.Event.SPACE)
    severities = (event_log.SEVERITY_OK, event_log.SEVERITY_WARNING, event_log.SEVERITY_FAILING)
    assert severities == (pb.SOUND, pb.WARNING, pb.FAILING)


@pytest.mark.realtime
@async_test
async def test_only_bulk_writes_and_deletes_are_logged(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (member, client):
        initial_count = len(await get_event_texts(member))
        await client.call(TXN, success=make_put_ops([f"/app/{n}/a" for n in range(12)]))
        await client.call(DELETE_RANGE, key=b"/app/", range_end=b"/app0")
        # A request that writes only a few keys does not create an event.
        for number in range(20):
            await client.call(PUT, key=b"/b/%d" % number)
        await client.call(TXN, success=make_put_ops([f"/b/{n}" for n in range(5)]))
        assert (await get_event_texts(member))[initial_count:] == [
            "12 keys under /app/ were written",
            "12 keys under /app/ were deleted",
        ]


@pytest.mark.realtime
@async_test
@pytest.mark.interpreted_only  # patches the clock
async def test_repeated_bulk_writes_are_merged_into_one_event(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (member, client):
        initial_count = len(await get_event_texts(member))
        now = 1_797_800_000.0
        member.server.reporter._unix_time = lambda: now
        for _ in range(70):
            now += 50
            await client.call(TXN, success=make_put_ops([f"/app/{n}" for n in range(100)]))
        # Bulk writes are merged into the same event for up to an hour.
        assert (await get_event_texts(member))[initial_count:] == [
            "7,000 keys under /app/ were written"
        ]
        for _ in range(10):
            now += 50
            await client.call(TXN, success=make_put_ops([f"/app/{n}" for n in range(100)]))
        assert len(await get_event_texts(member)) == initial_count + 2


@pytest.mark.realtime
@async_test
@pytest.mark.interpreted_only  # patches the clock
async def test_flood_of_bulk_writes_is_reported_in_few_events(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (member, client):
        member.server.reporter._unix_time = lambda: 1_797_800_000.0
        with patch.object(member.server.sidecar, "send_report"):
            for app in (*range(MAX_BULK_PREFIXES + 3), 0):
                await client.call(TXN, success=make_put_ops([f"/{app}/{n}" for n in range(10)]))
            report = decode_activity_report(member.server.reporter.take_report())
        changes = [event.content for event in report.events if event.kind == MANY_KEYS_CHANGED]
        assert len(changes) == MAX_BULK_PREFIXES + 1
        assert (changes[0], changes[-1]) == ([20, "wrote", b"/0/"], [30, "wrote", b""])


@pytest.mark.realtime
@async_test
async def test_user_changes_alarms_and_compactions_are_logged(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (member, client):
        assert {"m became leader", "m started"} <= set(await get_event_texts(member))
        initial_count = len(await get_event_texts(member))
        await client.call(auth_rpc("UserAdd"), name="deploy", options={"no_password": True})
        await client.call(auth_rpc("RoleAdd"), name="prod-write")
        await client.call(auth_rpc("UserGrantRole"), user="deploy", role="prod-write")
        await client.expect_error(auth_rpc("UserGrantRole"), user="deploy", role="none")
        await client.call(PUT, key=b"a")
        await client.call(PUT, key=b"a")
        await client.call(COMPACT, revision=2)
        member_id = member.server.id
        for action in (etcdpb.AlarmRequest.ACTIVATE, etcdpb.AlarmRequest.DEACTIVATE):
            await client.call(ALARM, action=action, memberID=member_id, alarm=etcdpb.NOSPACE)
        assert (await get_event_texts(member))[initial_count:] == [
            "User deploy was added",
            "Role prod-write was added",
            "Role prod-write was granted to user deploy",
            "History before revision 2 was compacted",
            "m raised the NOSPACE alarm: writes are refused",
            "The NOSPACE alarm for m was cleared",
        ]


@pytest.mark.realtime
@async_test
async def test_unstarted_member_is_identified_by_id(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (member, _):
        peer_result = PeerResult(ClusterMember(MemberID(0xAB), ()), error="connection refused")
        handler = ClusterEventsHandler(await get_sidecar_insight(member))
        response = handler.merge_peer_results(
            pb.EventsRequest(), pb.EventsResponse(), [peer_result]
        )
        assert isinstance(response, pb.EventsResponse)
        assert [peer.name for peer in response.silent] == ["ab"]


def fetch_events(member: Member, **fields: Any) -> pb.EventsResponse:
    return call_insight(member, "Events", pb.EventsRequest(**fields), pb.EventsResponse)


@pytest.mark.slow
def test_event_seen_by_several_members_is_reported_once(kvorum_cluster: Cluster) -> None:
    old_leader = kvorum_cluster.leader()
    other = next(member for member in kvorum_cluster.members if member is not old_leader)
    old_leader.kill()
    leader = kvorum_cluster.leader()

    def find_election_events() -> list[pb.Event] | None:
        all_events = fetch_events(other).events
        return [
            event for event in all_events if event.text.startswith(f"{leader.name} became")
        ] or None

    [event] = wait_for(find_election_events, "election")
    assert event.text.startswith(
        f"{leader.name} became leader because {old_leader.name} did not respond"
    )

    old_leader.restart()

    def fetch_from_all_members() -> pb.EventsResponse | None:
        """Return the events of all members, or None if any member did not respond.

        A sidecar that has just started can take more than a second to respond.
        """
        response = fetch_events(other)
        return None if response.silent else response

    combined = wait_for(fetch_from_all_members, "events from all members")
    started = [
        event.text for event in combined.events if event.text == f"{old_leader.name} started"
    ]
    assert len(started) == 2
    times = [event.time for event in combined.events]
    assert times == sorted(times, reverse=True)
    assert len(fetch_events(other, limit=2).events) == 2
    assert not fetch_events(other, since=times[0] + 600_000).events


def test_merged_event_has_earliest_time_and_most_detailed_text() -> None:
    reported = [
        pb.Event(time=5, id="term 7", text="n1 became leader because n3 did not respond"),
        pb.Event(time=9, id="term 8", text="n2 became leader"),
        pb.Event(time=3, id="term 7", text="n1 became leader"),
    ]
    unique = deduplicate_events(reported)
    assert [(event.time, event.text[:2]) for event in unique] == [(9, "n2"), (3, "n1")]
    assert unique[1].text.endswith("did not respond")


@pytest.mark.realtime
@async_test
async def test_disk_slowdown_and_recovery_are_logged(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (member, _):
        insight = await get_sidecar_insight(member)
        initial_count = len(await get_event_texts(member))

        def run_disk_checks(seconds: float, count: int) -> None:
            for _ in range(count):
                for _ in range(20):
                    insight.health.fsync_latency.observe(seconds)
                insight._slow_disk_detector.poll()
                insight.health.fsync_latency.rotate_histogram()

        run_disk_checks(0.005, 3)
        run_disk_checks(0.3, 1)
        run_disk_checks(0.005, 3)
        assert (await get_event_texts(member))[initial_count:] == []
        run_disk_checks(0.3, 3)
        [slow] = (await get_event_texts(member))[initial_count:]
        assert slow.startswith("m's log sync time rose from 5 ms to ")
        run_disk_checks(0.005, FAST_POLLS_TO_RECOVER)
        assert (await get_event_texts(member))[-1] == "m's log sync time is back to 5 ms"


def test_user_name_may_contain_braces() -> None:
    request = etcdpb.InternalRaftRequest(auth_role_add={"name": "reader"})
    event = Mock(kind="auth_role_add", user="{admin}")
    events = Mock()
    with patch.object(event_log, "_decode_raft_request", return_value=request):
        event_log._EVENT_HANDLERS[event.kind](events, event)
    assert events._record_request_event.call_args.args[1] == "{admin} added role reader"
