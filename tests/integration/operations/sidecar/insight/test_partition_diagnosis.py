"""Tests for diagnosing network partitions: whether writes still work, and which member is at
fault."""

from __future__ import annotations

from typing import Any

from kvorum._cli.ctl.doctor.command import format_diagnosis
from kvorum._cli.ctl.doctor.diagnosis_collector import (
    MemberDiagnosis,
    is_safe_to_query,
    merge_diagnoses,
)
from kvorum._operations.sidecar.insight.rules.cluster_state import reconcile_member_reports
from kvorum._wire.pb import insightpb as pb
from tests.integration.operations.sidecar.insight.cluster_state_builders import (
    DAY_MS,
    GIB,
    diagnose_members,
    format_finding,
    get_findings,
    make_leader_with_alarms,
    make_report,
    make_unresponsive_report,
    normalize_spaces,
)

TIMEOUT_ERROR = "no response within 1 s"
NOT_YET_VALID_ERROR = "its certificate was rejected: certificate is not yet valid"


def make_good_link(member_id: int) -> pb.Link:
    return pb.Link(member=member_id, reached=True, connected=True, quiet=0.1, live=True)


def make_bad_link(member_id: int, error: str = TIMEOUT_ERROR, **fields: Any) -> pb.Link:
    return pb.Link(member=member_id, url=f"http://10.0.0.{member_id}:2380", error=error, **fields)


def make_report_with_links(name: str, *links: pb.Link, **fields: Any) -> pb.MemberReport:
    return make_report(name, links=links, **fields)


def make_leaderless_report(name: str, *links: pb.Link, **fields: Any) -> pb.MemberReport:
    return make_report_with_links(name, *links, leader=0, state=pb.MemberReport.CANDIDATE, **fields)


def format_write_status(response: pb.DiagnoseResponse) -> str:
    return normalize_spaces(f"{response.facts[0].answer}: {response.facts[0].detail}")


def get_finding_headlines(response: pb.DiagnoseResponse) -> list[str]:
    return [normalize_spaces(finding.fault) for finding in response.findings]


def test_followers_with_only_inbound_links_count_toward_majority() -> None:
    inbound_only = {"connected": True, "live": True}
    leader = make_report_with_links(
        "n1", make_bad_link(2, **inbound_only), make_bad_link(3, **inbound_only)
    )
    response = diagnose_members(
        *reconcile_member_reports(
            [
                leader,
                make_unresponsive_report("n2", TIMEOUT_ERROR),
                make_unresponsive_report("n3", TIMEOUT_ERROR),
            ]
        )
    )
    assert format_write_status(response).startswith("Writes work")
    assert {finding.rule for finding in response.findings} == {"link"}


def test_leader_with_slow_followers_has_not_lost_majority() -> None:
    waiting = {"connected": True, "quiet": 1.5}
    leader = make_report_with_links("n1", make_bad_link(2, **waiting), make_bad_link(3, **waiting))
    response = diagnose_members(
        leader,
        make_unresponsive_report("n2", TIMEOUT_ERROR),
        make_unresponsive_report("n3", TIMEOUT_ERROR),
    )
    assert format_write_status(response).startswith("Writes may be delayed")
    assert "force-new-cluster" not in str(response)


def test_isolated_member_does_not_blame_majority() -> None:
    response = diagnose_members(
        make_unresponsive_report("n1", TIMEOUT_ERROR),
        make_unresponsive_report("n2", TIMEOUT_ERROR),
        make_leaderless_report("n3", make_bad_link(1), make_bad_link(2)),
    )
    assert format_write_status(response).startswith("Cannot tell whether writes work")
    assert get_finding_headlines(response) == [
        "n3 cannot reach n1 and n2.",
        "Only if n1 and n2 are permanently lost, rebuild the cluster from n3.",
    ]


def test_cluster_is_rebuilt_from_most_recent_log() -> None:
    longer, later = (
        make_leaderless_report("n1", log_term=4, log_index=90),
        make_leaderless_report("n2", log_term=5, log_index=80),
    )
    _, rebuild = get_findings(
        "no-majority", longer, later, *(make_unresponsive_report(f"n{n}") for n in (3, 4, 5))
    )
    assert format_finding(rebuild).startswith(
        "Only if n3, n4 and n5 are permanently lost, rebuild the cluster from n2, which has the"
        " most recent log. First confirm that those machines are switched off"
    )
    assert not rebuild.command


def test_stale_leader_does_not_prove_that_writes_work() -> None:
    stale = make_report_with_links("n1", make_good_link(2), make_good_link(3), term=4)
    later = make_report_with_links("n2", make_bad_link(1), make_bad_link(3), term=5, leader=3)
    assert not format_write_status(
        diagnose_members(stale, later, make_unresponsive_report("n3", TIMEOUT_ERROR))
    ).startswith("Writes work")


def test_one_way_link_failure_is_reported() -> None:
    n1 = make_report_with_links("n1", make_bad_link(2, connected=True), make_good_link(3))
    reports = reconcile_member_reports(
        [
            n1,
            make_unresponsive_report("n2", TIMEOUT_ERROR),
            make_report_with_links("n3", make_good_link(1), make_good_link(2)),
        ]
    )
    [finding] = diagnose_members(*reports).findings
    assert format_finding(finding) == (
        "n1 cannot connect to n2, although it is running. No response within 1 s. Connections from"
        " n1 to http://10.0.0.2:2380 must be allowed. Check the routes, and the incoming and"
        " outgoing firewall rules on both machines. This command lists the rules."
    )
    assert (finding.command, finding.on) == ("nft list ruleset || iptables-save", "n2")


def test_two_way_link_failure_is_reported() -> None:
    n1, n2 = (
        make_report_with_links("n1", make_bad_link(2), make_good_link(3)),
        make_leaderless_report("n2", make_bad_link(1), make_good_link(3)),
    )
    response = diagnose_members(
        n1, n2, make_report_with_links("n3", make_good_link(1), make_good_link(2))
    )
    assert next(format_diagnosis(response)) == "WARNING  Writes work: but not through n2"
    assert response.facts[pb.Fact.FAILURES].answer == "Cannot survive a failure"
    assert get_finding_headlines(response) == ["n1 and n2 cannot connect to each other."]


def test_member_is_blamed_only_if_two_peers_cannot_reach_it() -> None:
    n1, unresponsive = (
        make_report_with_links("n1", make_good_link(2), make_bad_link(3)),
        make_unresponsive_report("n3", TIMEOUT_ERROR),
    )
    assert get_finding_headlines(
        diagnose_members(
            n1, make_report_with_links("n2", make_good_link(1), make_bad_link(3)), unresponsive
        )
    ) == ["n3 is not responding."]
    secondhand = pb.MemberReport(id=2, name="n2", secondhand=True)
    assert get_finding_headlines(diagnose_members(n1, secondhand, unresponsive)) == [
        "n3 is not responding to n1."
    ]


def test_doctor_combines_both_sides_of_a_partition() -> None:
    majority = diagnose_members(
        make_report_with_links("n1", make_good_link(2), make_bad_link(3)),
        make_report_with_links("n2", make_good_link(1), make_bad_link(3)),
        make_unresponsive_report("n3", TIMEOUT_ERROR),
    )
    minority = diagnose_members(
        make_unresponsive_report("n1", TIMEOUT_ERROR),
        make_unresponsive_report("n2", TIMEOUT_ERROR),
        make_leaderless_report("n3", make_bad_link(1), make_bad_link(2)),
    )
    response = merge_diagnoses(
        [MemberDiagnosis("c", minority, 5.0), MemberDiagnosis("a", majority, 5.1)], {}
    )
    assert format_write_status(response) == "Writes work: but not through n3"
    assert get_finding_headlines(response) == [
        "n3 is running, but is cut off from the other members."
    ]


def test_not_yet_valid_certificate_indicates_wrong_clock() -> None:
    n1, n2 = (
        make_report_with_links("n1", make_good_link(2), make_bad_link(3, NOT_YET_VALID_ERROR)),
        make_report_with_links("n2", make_good_link(1), make_bad_link(3, NOT_YET_VALID_ERROR)),
    )
    [ahead] = get_findings(
        "not-yet-valid", n1, n2, make_unresponsive_report("n3", NOT_YET_VALID_ERROR)
    )
    assert (ahead.fault, ahead.on) == ("n3's clock is probably wrong.", "n3")
    n3 = make_leaderless_report(
        "n3", make_bad_link(1, NOT_YET_VALID_ERROR), make_bad_link(2, NOT_YET_VALID_ERROR)
    )
    [behind] = get_findings(
        "not-yet-valid",
        make_unresponsive_report("n1", NOT_YET_VALID_ERROR),
        make_unresponsive_report("n2", NOT_YET_VALID_ERROR),
        n3,
    )
    assert behind.on == "n3"


def test_alarms_of_removed_or_lagging_members_block_writes() -> None:
    n2, n3 = make_report("n2"), make_report("n3", applied=10, log_index=10)
    response = diagnose_members(make_leader_with_alarms("NOSPACE", 9), n2, n3)
    assert (
        format_write_status(response)
        == "Writes are refused: a removed member has left a NOSPACE alarm"
    )
    assert response.findings[0].command == "kvorumctl alarm disarm"
    # n3 has not applied its own alarm yet.
    assert format_write_status(
        diagnose_members(*reconcile_member_reports([make_leader_with_alarms("CORRUPT", 3), n2, n3]))
    ).startswith("Writes are ref")


def test_full_database_refuses_writes_before_alarm_is_raised() -> None:
    assert format_write_status(diagnose_members(make_report("n1", db_size=8 * GIB))).endswith(
        "refused: the database is full"
    )


def test_disk_can_fill_before_quota_is_reached() -> None:
    growth = pb.SpaceResponse(full_in=12 * DAY_MS / 1000, growth=GIB / 4)
    low_disk = make_report("n2", disk_free=GIB // 8, disk_size=GIB)
    response = diagnose_members(make_report("n1"), low_disk, make_report("n3"), space=growth)
    fact = response.facts[pb.Fact.SPACE]
    assert (normalize_spaces(fact.answer), fact.severity) == ("Disk full in 12 h", pb.FAILING)
    assert get_finding_headlines(response) == ["The database will fill n2's disk in 12 h."]


def test_unread_certificates_are_reported_as_unknown() -> None:
    assert (
        diagnose_members(make_report("n1", certificates_unknown=True)).facts[-1].answer
        == "Certificates unknown"
    )


def test_doctor_does_not_follow_insecure_or_host_local_urls() -> None:
    assert is_safe_to_query("https://10.0.0.2:2379", "https://10.0.0.1:2379")
    assert is_safe_to_query("https://10.0.0.2:2379", "http://10.0.0.1:2379")
    assert is_safe_to_query("http://localhost:22379", "http://127.0.0.1:2379")
    assert not is_safe_to_query("http://10.0.0.2:2379", "https://10.0.0.1:2379")
    assert not is_safe_to_query("http://localhost:2379", "http://10.0.0.1:2379")
    assert not is_safe_to_query("unix:///run/n2", "http://10.0.0.1:2379")


def test_member_that_rejects_all_certificates_has_wrong_clock() -> None:
    alert = "TLS failed: sslv3 alert bad certificate"
    first, rejecting = (
        make_report_with_links("n1", make_good_link(2), make_bad_link(3, alert)),
        make_unresponsive_report("n3", alert),
    )
    assert not get_findings(
        "not-yet-valid",
        first,
        make_report_with_links("n2", make_good_link(1), make_good_link(3)),
        rejecting,
    )
    [finding] = get_findings(
        "not-yet-valid",
        first,
        make_report_with_links("n2", make_good_link(1), make_bad_link(3, alert)),
        rejecting,
    )
    assert (finding.command, finding.on) == ("timedatectl set-ntp true", "n3")
    assert not get_findings(
        "silent",
        first,
        make_report_with_links("n2", make_good_link(1), make_bad_link(3, alert)),
        rejecting,
    )
    assert get_findings(
        "silent",
        first,
        make_report_with_links("n2", make_good_link(1), make_good_link(3)),
        rejecting,
    )


def test_machine_that_rejects_all_certificates_has_wrong_clock() -> None:
    [finding] = get_findings(
        "not-yet-valid",
        make_unresponsive_report("n1", NOT_YET_VALID_ERROR),
        make_unresponsive_report("n2", NOT_YET_VALID_ERROR),
    )
    assert finding.fault == "This machine's clock is probably wrong."
