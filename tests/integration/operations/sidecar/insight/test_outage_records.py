"""What members remember of an outage, and what they say about the time that they do not know."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from harness.polling import wait_for
from kvorum._cli.ctl.cluster_events import _print_gaps
from kvorum._member.ipc.sidecar_messages import LEADER_CHANGED, ClusterEvent
from kvorum._operations.sidecar.insight.event_log import ClusterEventLog
from kvorum._operations.sidecar.insight.handlers.events import ClusterEventsHandler
from kvorum._operations.sidecar.insight.handlers.member_status import _set_replication_lag
from kvorum._wire.pb import insightpb as pb
from kvorum.testing import Cluster, Member
from tests.integration.operations.sidecar.insight.blocking_insight_client import (
    call_insight,
    fetch_member_reports,
)
from tests.integration.operations.sidecar.insight.cluster_state_builders import make_report


def observe(log: ClusterEventLog, time: float, leader: int, **fields: object) -> None:
    fields = {"sequence": 2, "members": None, "events": [], "heard": [], **fields}
    log.observe(Mock(time=time, leader=leader, is_leader=leader == 1, **fields))


def make_log(*changes: tuple[float, int, int], sequence: int = 1) -> ClusterEventLog:
    """Return the log of member 1 after it has seen each time, leader and term."""
    context = Mock(started_at=5.0)
    context.config.name, context.config.election_timeout = "1", 1000
    log = ClusterEventLog(context)
    for time, leader, term in changes:
        event = ClusterEvent(time, LEADER_CHANGED, (leader, term, leader == 1, False))
        observe(log, time, leader, sequence=sequence, events=[event])
    return log


def list_texts(log: ClusterEventLog) -> list[str]:
    return [event.text for event in log.events]


def test_outage_is_recorded_if_the_same_leader_returns() -> None:
    log = make_log((10, 1, 2), (20, 0, 2), (66, 1, 3))
    assert list_texts(log) == [
        "1 became leader",
        "1 lost contact with the majority: writes through it fail",
        "1 is in contact with a majority again, after 46 s",
        "1 became leader again, after 46 s without a leader",
    ]
    assert (log.get_election_time(3), log.get_election_time(4)) == (66, None)


def test_ordinary_election_is_no_outage() -> None:
    assert list_texts(make_log((10, 2, 2), (20, 0, 2), (21, 3, 3))) == ["3 became leader"]


def test_follower_that_was_cut_off_does_not_claim_that_there_was_no_leader() -> None:
    assert list_texts(make_log((10, 2, 2), (20, 0, 2), (600, 3, 3)))[-1] == "3 became leader"


def observe_followers(
    log: ClusterEventLog, heard: dict[float, list[int]], leader: int = 1
) -> list[str]:
    """Report which members were heard at each time, and return the texts of the new events."""
    earlier = len(log.events)
    for time, members in heard.items():
        observe(log, time, leader, heard=members)
    return list_texts(log)[earlier:]


@pytest.mark.parametrize("elections", [[(10, 1, 2)], []], ids=["seen", "before the sidecar"])
def test_leader_records_that_a_follower_went_down_and_returned(elections: list) -> None:
    heard = {11: [2, 3], 12: [2], 14: [2], 15: [2], 16: [2], 42: [2, 3], 43: [2, 3]}
    assert observe_followers(make_log(*elections), heard) == [
        "3 stopped responding to the leader, 1",
        "3 responds again, after 30 s",
    ]
    assert observe_followers(make_log((10, 2, 2)), heard, leader=2) == []


def test_sidecar_that_has_missed_the_election_records_an_outage() -> None:
    log = make_log()
    observe(log, 10, leader=2)
    observe(log, 20, leader=0, events=[ClusterEvent(20, LEADER_CHANGED, (0, 2, False, False))])
    observe(log, 30, leader=0)
    assert list_texts(log) == ["1 lost contact with the majority: writes through it fail"]


def test_leader_that_was_frozen_blames_no_follower() -> None:
    assert observe_followers(make_log((10, 1, 2)), {11: [2, 3], 60: [], 61: [2, 3]}) == []


def test_removed_follower_is_not_called_silent() -> None:
    log = make_log((10, 1, 2))
    observe_followers(log, {11: [2]})
    observe(log, 12, leader=1, members=[])
    assert observe_followers(log, {13: [], 20: []}) == []


def test_merged_events_name_the_members_that_have_forgotten_theirs(
    capsys: pytest.CaptureFixture[str],
) -> None:
    results = []
    # n4 has started together with n1, and n5's release does not say when it has.
    for name, start in {"n2": 90_000, "n3": 70_000, "n4": 11_000, "n5": None}.items():
        results.append(Mock(response=pb.EventsResponse(start=start)))
        results[-1].member.name = name
    insight = Mock()
    insight.context.config.name = "n1"
    handler, request = ClusterEventsHandler(insight), pb.EventsRequest()
    merged = handler.merge_peer_results(request, pb.EventsResponse(start=10_000), results)
    assert [(gap.name, gap.before) for gap in merged.gaps] == [("n2", 90_000), ("n3", 70_000)]
    assert handler.filter_public_response(request, merged).gaps == merged.gaps

    _print_gaps(merged, since=80_000)
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith("events of n2 before")


def test_events_start_with_the_member_or_with_its_restarted_sidecar() -> None:
    assert make_log((10, 1, 2)).start == 5
    assert make_log((10, 1, 2), sequence=900).start == 10


def test_merged_events_start_with_the_oldest_member_and_say_what_is_left_out() -> None:
    responses = [
        pb.EventsResponse(start=50, events=[{"id": "a", "time": 70}]),
        pb.EventsResponse(start=20, events=[{"id": "b", "time": 60}]),
        pb.EventsResponse(),
    ]
    merge = ClusterEventsHandler(Mock()).merge_responses
    merged = merge(pb.EventsRequest(limit=2), responses)
    assert (merged.start, merged.more) == (20, False)
    assert merge(pb.EventsRequest(limit=1), responses).more


@pytest.mark.parametrize(("applied", "expected"), [(8990, 0), (4000, 5000)])
def test_leader_is_only_behind_if_it_cannot_apply_its_entries(applied: int, expected: int) -> None:
    reports = [make_report("n1", applied=applied), make_report("n2", committed=9040, applied=9030)]
    _set_replication_lag(reports, Mock())
    assert [report.behind for report in reports] == [expected, 10]


def fetch_events(member: Member) -> pb.EventsResponse:
    return call_insight(member, "Events", pb.EventsRequest(local=True), pb.EventsResponse)


@pytest.mark.slow
def test_leader_records_when_its_followers_froze(kvorum_cluster: Cluster) -> None:
    leader = kvorum_cluster.leader()
    own = fetch_member_reports(leader)[leader.name]
    assert own.started <= own.leader_since <= own.last_heard
    followers = [member for member in kvorum_cluster.members if member is not leader]
    for member in followers:
        member.pause()

    def find_outage() -> pb.Event | None:
        events = fetch_events(leader).events
        return next((event for event in events if "lost contact" in event.text), None)

    outage = wait_for(find_outage, "event about the outage")
    assert fetch_events(leader).start == own.started
    reports = fetch_member_reports(leader)
    # The connections are still open. A report that includes the last message can be a second late.
    assert all(reports[member.name].last_heard <= outage.time + 1000 for member in followers)
