"""The autopilot's decisions, and the advice that `doctor` derives from them."""

from __future__ import annotations

from typing import Any

import pytest

from kvorum._member.ipc.autopilot_action import CLEAR_ALARM, COMPACT, DEFRAGMENT, MOVE_LEADER
from kvorum._member.server.autopilot.measurements import RevisionAgeTracker, SyncLatencyWindow
from kvorum._operations.sidecar.insight.handlers.diagnose import FindingTracker
from kvorum._operations.sidecar.insight.rules import autopilot as rules
from kvorum._operations.sidecar.insight.rules.cluster_state import ClusterState
from kvorum._operations.sidecar.insight.rules.rule_engine import diagnose_cluster
from kvorum._operations.sidecar.insight.rules.space_and_alarms import suggest_space_reclaim_step
from kvorum._wire.pb import insightpb as pb

MIB = 1 << 20


def make_cluster(
    size: int = 75, used: int = 75, *, freed: int = 20, total: int = 20, alarm: str = ""
) -> ClusterState:
    """Return three members with a quota of 100 MiB, of which n1 leads. Sizes are in MiB."""
    history = pb.HistoryEstimate(complete=True, revision=500, freed=freed * MIB, total=total * MIB)
    members = [
        pb.MemberReport(
            id=number,
            name=f"n{number}",
            state=pb.MemberReport.LEADER if number == 1 else pb.MemberReport.FOLLOWER,
            term=2,
            leader=1,
            db_size=size * MIB,
            db_size_in_use=used * MIB,
            quota=100 * MIB,
            disk_free=1000 * MIB,
            alarms=[alarm] if alarm and number == 2 else [],
            cluster_alarms=[pb.Alarm(member=2, name=alarm)] if alarm else [],
            autopilot=pb.AutopilotReport(min_history=300, aged_revision=500, history=history),
        )
        for number in (1, 2, 3)
    ]
    return ClusterState(members, now=0, revision=900)


def get_outcome(cluster: ClusterState) -> object:
    decision = rules.decide(cluster)
    return decision.action[:2] if decision.action else decision.obstacle or decision.in_progress


def get_findings(cluster: ClusterState) -> dict[str, pb.Finding]:
    return {finding.rule: finding for finding in diagnose_cluster(cluster).findings}


@pytest.mark.parametrize(
    ("cluster", "expected"),
    [
        (make_cluster(69, 69), ""),
        (make_cluster(69, 10), ""),
        (make_cluster(75, 75), (COMPACT, 500)),
        (make_cluster(75, 55), (DEFRAGMENT, 1)),
        (make_cluster(75, 69), ""),
        (make_cluster(freed=1, total=1), rules.LIVE_DATA),
        (make_cluster(freed=1), rules.RECENT_HISTORY),
        (make_cluster(100, 100, freed=45, alarm="NOSPACE"), (COMPACT, 500)),
        (make_cluster(100, 55, alarm="NOSPACE"), (DEFRAGMENT, 1)),
        (make_cluster(100, 79, freed=1, alarm="NOSPACE"), (DEFRAGMENT, 1)),
        (make_cluster(55, 55, alarm="NOSPACE"), (CLEAR_ALARM, 2)),
        (make_cluster(100, 100, freed=10, total=10, alarm="NOSPACE"), rules.LIVE_DATA),
        (make_cluster(alarm="CORRUPT"), "the members' data differs"),
    ],
)
def test_next_step_for_space(cluster: ClusterState, expected: object) -> None:
    assert get_outcome(cluster) == expected


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"silence": "connection refused"}, "n3 is not responding"),
        ({"silence": "connection refused", "learner": True}, "n3 is not responding"),
        ({"term": 1}, "n3 does not follow the leader"),
        ({"integrity": {"outliers": [2]}}, "the members' data differs"),
        ({"integrity": {"disputed": True}}, "the members' data differs"),
        ({"integrity": {"damaged": 1}}, "n3 has damaged records"),
        ({"autopilot": {"busy": True}}, "waiting for n3 to compact or defragment"),
        ({"compacted": 7}, "waiting for n3 to compact or defragment"),
        ({"backup": {"archived": 499}}, rules.UNARCHIVED_HISTORY),
        ({"backup": {"name": "not taking them"}}, rules.UNARCHIVED_HISTORY),
        ({"backup": {"archived": 500}}, (COMPACT, 500)),
        ({"autopilot": {"aged_revision": 1}}, (COMPACT, 500)),
        ({"autopilot": {"aged_revision": 499, "min_history": 600}}, rules.RECENT_HISTORY),
    ],
)
def test_effect_of_one_follower_on_compaction(fields: dict[str, Any], expected: object) -> None:
    cluster = make_cluster()
    cluster.members[2].MergeFrom(pb.MemberReport(**fields))
    assert get_outcome(cluster) == expected


def test_age_of_history_needs_a_majority() -> None:
    cluster = make_cluster()
    for member in cluster.members[1:]:
        member.autopilot.aged_revision = 499
    assert get_outcome(cluster) == rules.RECENT_HISTORY


def test_defragmentation_is_skipped_if_useless_or_dangerous() -> None:
    cluster = make_cluster(75, 55)
    cluster.members[0].autopilot.defragmented = True
    cluster.members[1].autopilot.defragment_failed = True
    assert get_outcome(cluster) == (DEFRAGMENT, 3)
    cluster.members[2].disk_free = 100 * MIB
    assert get_outcome(cluster) == "n3's disk has no space for a copy of the database"


@pytest.mark.parametrize("alarm", ["", "NOSPACE"])
def test_partly_empty_pages_are_repacked_before_more_history_is_lost(alarm: str) -> None:
    cluster = make_cluster(95, 95, alarm=alarm)
    for member in cluster.members:
        member.autopilot.repack_gain = 40 * MIB
    assert get_outcome(cluster) == (DEFRAGMENT, 1)
    cluster.members[0].autopilot.paused = True
    command, _ = suggest_space_reclaim_step(cluster, cluster.members[0])
    assert command == "kvorumctl defrag --cluster"


@pytest.mark.parametrize("is_paused", [False, True])
def test_last_deletion_is_not_mistaken_for_current_keys(is_paused: bool) -> None:
    members = make_cluster(150, 150, freed=65, total=65, alarm="NOSPACE").members
    for member in members:
        member.autopilot.history.tombstones = 85 * MIB
        if is_paused:
            member.autopilot.paused, member.compacted = True, 900
    cluster = ClusterState(members, now=0, revision=900, space=pb.SpaceResponse(history=85 * MIB))
    command, advice = suggest_space_reclaim_step(cluster, members[0])
    assert command == "kvorumctl config set quota-backend-bytes 300MiB"
    assert "last deletion takes up space until there is a later change. Write or" in advice


@pytest.mark.parametrize("compacted", [500, 900])
def test_no_advice_is_based_on_a_count_from_before_the_compaction(compacted: int) -> None:
    members = make_cluster(150, 150, alarm="NOSPACE").members
    for member in members:
        member.autopilot.paused, member.compacted = True, compacted
    space = pb.SpaceResponse(history=140 * MIB, counted=1, compacted=0)
    cluster = ClusterState(members, now=0, revision=900, space=space)
    command, advice = suggest_space_reclaim_step(cluster, members[0])
    assert not command
    assert advice.startswith("Wait until the last compaction has taken effect")
    members[0].db_size_in_use = 10 * MIB
    assert suggest_space_reclaim_step(cluster, members[0])[0] == "kvorumctl defrag --cluster"


def make_cluster_with_syncs(*milliseconds: float) -> ClusterState:
    cluster = make_cluster(10, 10)
    for member, duration in zip(cluster.members, milliseconds, strict=True):
        member.autopilot.sync_low = member.autopilot.sync_high = duration / 1000
    return cluster


@pytest.mark.parametrize(
    ("milliseconds", "target"),
    [
        ((50, 2, 1), 3),
        ((50, 2, 0), 2),  # too few syncs on n3
        ((50, 50, 50), 0),
        ((2000, 150, 150), 0),
        ((1, 50, 1), 0),
        ((20, 5, 5), 0),
        ((2, 0.1, 0.1), 0),
    ],
)
def test_autopilot_and_doctor_choose_same_leader(
    milliseconds: tuple[float, ...], target: int
) -> None:
    cluster = make_cluster_with_syncs(*milliseconds)
    assert get_outcome(cluster) == ((MOVE_LEADER, target) if target else "")
    command = get_findings(cluster).get("slow-leader", pb.Finding()).command
    assert command == (f"kvorumctl move-leader {target}" if target else "")


def test_leadership_moves_neither_to_unfit_members_nor_twice() -> None:
    cluster = make_cluster_with_syncs(50, 1, 1)
    cluster.members[1].learner, cluster.members[2].behind = True, 5000
    assert get_outcome(cluster) == ""
    cluster = make_cluster_with_syncs(50, 1, 1)
    cluster.members[1].autopilot.transferred = True
    assert get_outcome(cluster) == ""


def test_doctor_warns_about_live_data_before_the_database_is_nearly_full() -> None:
    findings = get_findings(make_cluster(71, 71, freed=0, total=0))
    assert list(findings) == ["autopilot"]
    assert rules.LIVE_DATA in findings["autopilot"].figures


def test_filling_database_has_one_finding_at_a_time_and_none_is_resolved() -> None:
    history = FindingTracker()
    for size, alarm, rule in (
        (71, "", "autopilot"),
        (90, "", "nearly-full"),
        (100, "NOSPACE", "full"),
    ):
        cluster = make_cluster(size, size, freed=0, total=0, alarm=alarm)
        [finding] = history.update(list(get_findings(cluster).values()), cluster)
        assert finding.rule == rule
        assert rules.LIVE_DATA in finding.figures


@pytest.mark.parametrize("alarm", ["", "NOSPACE"])
def test_finding_names_all_members_that_need_space(alarm: str) -> None:
    cluster = make_cluster(100, 50, alarm=alarm)
    cluster.members[1].db_size = 50 * MIB
    [finding] = get_findings(cluster).values()
    assert finding.members == ["n1", "n3"]


def test_notes_come_after_problems() -> None:
    cluster = make_cluster(100, 100, alarm="NOSPACE")
    cluster.members[0].build_missing = True
    assert list(get_findings(cluster)) == ["full", "uncompiled"]


def test_doctor_suggests_compacting_protected_history_only_after_a_pause() -> None:
    cluster = make_cluster(100, 100, freed=0, total=45, alarm="NOSPACE")
    assert get_findings(cluster)["full"].command == "kvorumctl autopilot pause"
    cluster.members[0].autopilot.paused = True
    assert get_findings(cluster)["full"].command == "kvorumctl compaction 900 --physical"
    assert "autopilot resume" in get_findings(cluster)["autopilot"].figures


@pytest.mark.parametrize("alarm", ["", "NOSPACE"])
def test_doctor_protects_history_while_a_member_is_down(alarm: str) -> None:
    cluster = make_cluster(90, 90, alarm=alarm)
    cluster.members[2].CopyFrom(pb.MemberReport(id=3, name="n3", silence="connection refused"))
    command, text = suggest_space_reclaim_step(cluster, cluster.members[0])
    assert command == "kvorumctl autopilot pause"
    assert "n3 is not responding" in text
    cluster.members[1].ClearField("autopilot")  # now it would not act even if n3 came back
    assert "compaction" in suggest_space_reclaim_step(cluster, cluster.members[0])[0]


def test_revisions_from_before_the_start_count_as_new() -> None:
    ages = RevisionAgeTracker(300)
    for now, revision, expected in ((1000, 50, 0), (1299, 60, 0), (1300, 70, 50), (1599, 80, 60)):
        ages.record(now, revision)
        assert ages.aged_revision == expected


def test_disk_is_judged_by_medians_of_ten_recent_seconds() -> None:
    window = SyncLatencyWindow()
    for second in range(1, 11):
        assert window.get_range(second) is None
        for duration in (0, second, 99):
            window.record(duration)
        window.end_slice(second)
    assert window.get_range(10) == (1, 10)
    assert window.get_range(62) is None
