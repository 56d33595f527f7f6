"""Tests for what `doctor` reports about members whose data is corrupt or has diverged."""

from __future__ import annotations

from typing import Any

import pytest

from kvorum._operations.sidecar.insight.rules.data_integrity import summarize_data_consistency
from kvorum._wire.pb import insightpb as pb
from tests.integration.operations.sidecar.insight.cluster_state_builders import (
    DAY_MS,
    NOW_MS,
    format_finding,
    get_findings,
    make_cluster_state,
    make_report,
    make_unresponsive_report,
)


def make_integrity_report(name: str, **fields: Any) -> pb.MemberReport:
    return make_report(name, integrity=pb.Integrity(**{"agreed": NOW_MS} | fields))


N1, N2, N3 = map(make_integrity_report, ("n1", "n2", "n3"))
ETCD_MEMBER = make_report("n3", release="etcd")


@pytest.mark.realtime
@pytest.mark.parametrize(
    ("members", "expected"),
    [
        ([N1, N2], "Members have the same data"),
        ([make_integrity_report("n1", outliers=[2]), N2, N3], "Members have different data"),
        ([make_integrity_report("n1", disputed=True), N2], "Members have different data"),
        (
            [make_integrity_report("n1", agreed=0), make_integrity_report("n2", agreed=0)],
            "Members have not been compared yet",
        ),
        (
            [make_integrity_report("n1", agreed=NOW_MS - DAY_MS), make_unresponsive_report("n2")],
            "Members cannot be compared",
        ),
        (
            [make_integrity_report("n1", agreed=NOW_MS - DAY_MS), ETCD_MEMBER],
            "Members have the same data",
        ),
        (
            [make_integrity_report("n1", agreed=NOW_MS - 3 * DAY_MS), ETCD_MEMBER],
            "Members cannot be compared",
        ),
    ],
)
def test_summary_shows_whether_members_have_same_data(
    members: list[pb.MemberReport], expected: str
) -> None:
    result = summarize_data_consistency(make_cluster_state(*members))
    assert result is not None
    assert result.answer == expected


@pytest.mark.parametrize(
    "third",
    [
        make_unresponsive_report("n3"),
        make_report("n3", secondhand=True),
        make_integrity_report("n3", agreed=NOW_MS - DAY_MS),
    ],
    ids=["silent", "without a report", "cut off"],
)
def test_summary_names_who_was_compared(third: pb.MemberReport) -> None:
    assert summarize_data_consistency(make_cluster_state(N1, N2, third)) == pb.Fact(
        answer="n1 and n2 have the same data", detail="compared 1\xa0s ago, unknown for n3"
    )


def test_last_member_has_nobody_to_agree_with() -> None:
    cluster = make_cluster_state(N1, *map(make_unresponsive_report, ("n2", "n3")))
    assert summarize_data_consistency(cluster) == pb.Fact(
        severity=pb.UNKNOWN,
        answer="Members cannot be compared",
        detail="they last agreed 1\xa0s ago",
    )


@pytest.mark.parametrize(("outlier", "has_command"), [(N3, False), (ETCD_MEMBER, True)])
def test_diverged_member_is_named(outlier: pb.MemberReport, has_command: bool) -> None:
    """A command is suggested only for an etcd member, because Kvorum members repair themselves."""
    members = (make_integrity_report("n1", outliers=[3]), N2, outlier)
    [finding] = get_findings("diverged", *members)
    assert (finding.member, bool(finding.command)) == ("n3", has_command)
    assert outlier not in make_cluster_state(*members).healthy_voters


def test_divergence_without_majority_blames_no_member() -> None:
    [finding] = get_findings(
        "diverged", *(make_integrity_report(name, disputed=True) for name in ("n1", "n2"))
    )
    assert "refused on n1 and n2" in format_finding(finding)
    assert not finding.member


def test_corrupt_records_finding_names_member_that_may_have_copies() -> None:
    [finding] = get_findings(
        "damaged-records",
        make_integrity_report("n1", damaged=2, blocked=True),
        N2,
        make_unresponsive_report("n3"),
    )
    assert format_finding(finding) == (
        "n1 has 2 damaged records. It needs one of them for the next write, and refuses requests"
        " until then. Start n3, which may have a copy."
    )


@pytest.mark.parametrize(("age", "count"), [(DAY_MS - 1, 1), (DAY_MS, 0)])
def test_repair_is_reported_for_one_day(age: int, count: int) -> None:
    repaired = make_integrity_report(
        "n3", last_fault=pb.Integrity.DIVERGED, last_repair=NOW_MS - age
    )
    assert len(get_findings("replaced", N1, N2, repaired)) == count


def test_former_member_is_a_warning() -> None:
    contacted = make_integrity_report("n3", former_members=["http://old:2380"])
    [finding] = get_findings("former-member", N1, N2, contacted)
    assert (finding.severity, finding.member) == (pb.WARNING, "n3")
    assert "http://old:2380" in finding.figures


@pytest.mark.parametrize(("failures", "count"), [(2, 0), (3, 1)])
def test_only_repeated_scrub_failures_are_reported(failures: int, count: int) -> None:
    failing = make_integrity_report("n3", failed_scrubs=failures)
    assert len(get_findings("scrub-failing", N1, N2, failing)) == count
