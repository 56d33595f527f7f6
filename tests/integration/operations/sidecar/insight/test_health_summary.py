"""Tests for the health summary at the top of the cluster overview."""

from __future__ import annotations

from typing import Any

from kvorum._wire.pb import insightpb as pb
from tests.integration.operations.sidecar.insight.cluster_state_builders import (
    DAY_MS,
    GIB,
    NOW_MS,
    diagnose_members,
    make_report,
    make_unresponsive_report,
    normalize_spaces,
)

N1, N2, N3 = (make_report(name) for name in ("n1", "n2", "n3"))
Topic = pb.Fact.Question

OPTIONAL_TOPICS = (Topic.BACKUP, Topic.DATA)


def get_summary(topic: int, *members: pb.MemberReport, **kwargs: Any) -> tuple[str, str, int]:
    facts = {fact.question: fact for fact in diagnose_members(*members, **kwargs).facts}
    assert list(facts) == [value for value in Topic.values() if value not in OPTIONAL_TOPICS]
    fact = facts[topic]
    return normalize_spaces(fact.answer), normalize_spaces(fact.detail), fact.severity


def test_summary_shows_write_availability() -> None:
    def summarize_writes(*members: pb.MemberReport) -> tuple[str, str, int]:
        return get_summary(pb.Fact.WRITES, *members)

    assert summarize_writes() == ("Writes work", "log sync p99 5 ms", pb.SOUND)
    assert summarize_writes(N1, make_unresponsive_report("n2"), make_unresponsive_report("n3")) == (
        "Writes are refused",
        "1 of 3 members up, 2 needed",
        pb.FAILING,
    )
    assert summarize_writes(N1, make_report("n2", alarms=["NOSPACE"]), N3) == (
        "Writes are refused",
        "the NOSPACE alarm is still active",
        pb.FAILING,
    )
    assert summarize_writes(N1, make_report("n2", alarms=["CORRUPT"]), N3)[2] == pb.FAILING
    # Two fast disks are enough for a quorum.
    slow = make_report("n2", sync_p99=0.3)
    assert summarize_writes(N1, slow, N3)[0] == "Writes work"
    assert summarize_writes(N1, slow, make_report("n3", sync_p99=0.2)) == (
        "Writes are slow",
        "log sync p99 200 ms",
        pb.WARNING,
    )
    slow_requests = make_report("n2", call_p99=1.9)
    assert summarize_writes(N1, slow_requests, N3)[:2] == ("Writes work", "request p99 1.9 s on n2")


def test_summary_shows_failure_tolerance() -> None:
    def summarize_failures(*members: pb.MemberReport) -> tuple[str, str, int]:
        return get_summary(pb.Fact.FAILURES, *members)

    assert summarize_failures() == ("Survives one failure", "3 of 3 members up to date", pb.SOUND)
    lagging = make_report("n2", behind=3900)
    assert summarize_failures(N1, lagging, N3) == (
        "Cannot survive a failure",
        "n2 is 3,900 entries behind",
        pb.WARNING,
    )
    assert summarize_failures(N1, make_unresponsive_report("n2"), N3)[1] == "n2 is not responding"
    assert summarize_failures(
        N1, make_unresponsive_report("n2"), make_unresponsive_report("n3")
    ) == (
        "Majority lost",
        "n2 and n3 are not responding",
        pb.FAILING,
    )
    assert summarize_failures(N1) == ("Cannot survive a failure", "only one member", pb.NOTE)
    assert summarize_failures(N1, N2)[2] == pb.WARNING
    five = [make_report(f"n{number}") for number in range(1, 6)]
    assert summarize_failures(*five)[0] == "Survives two failures"


def test_summary_shows_space_usage() -> None:
    def summarize_space(*members: pb.MemberReport, **kwargs: Any) -> tuple[str, str, int]:
        return get_summary(pb.Fact.SPACE, *members, **kwargs)

    assert summarize_space() == ("Database is 62% full", "5 GiB of 8 GiB", pb.SOUND)
    growth = pb.SpaceResponse(full_in=41 * 86400.0)
    assert summarize_space(space=growth) == (
        "Database full in 41 days",
        "62% of 8 GiB used",
        pb.SOUND,
    )
    assert summarize_space(make_report("n1", db_size=7 * GIB))[2] == pb.WARNING
    assert (
        summarize_space(make_report("n1", alarms=["NOSPACE"], db_size=7 * GIB))[0]
        == "The database is full"
    )
    defragmented = make_report("n1", alarms=["NOSPACE"])
    assert summarize_space(defragmented)[::2] == ("The NOSPACE alarm is still active", pb.FAILING)
    no_quota = pb.MemberReport(id=1, name="n1", leader=1, db_size=GIB)
    assert summarize_space(no_quota)[:2] == ("Database uses 1 GiB", "no quota")


def make_backup_report(**fields: Any) -> pb.MemberReport:
    return make_report("n2", backup=pb.BackupReport(member=2, name="n2", taking=True, **fields))


def test_summary_shows_backup_age_and_last_test() -> None:
    def summarize_backup(*members: pb.MemberReport) -> tuple[str, str, int]:
        [fact] = [
            item for item in diagnose_members(*members).facts if item.question == pb.Fact.BACKUP
        ]
        return normalize_spaces(fact.answer), normalize_spaces(fact.detail), fact.severity

    recent = {"newest": NOW_MS - 4000}
    assert summarize_backup(N1, make_backup_report(**recent)) == (
        "Last backup 4 s ago",
        "not tested yet",
        pb.SOUND,
    )
    assert summarize_backup(N1, make_backup_report(**recent, tested=NOW_MS - DAY_MS // 3)) == (
        "Last backup 4 s ago",
        "an earlier one was tested 8 h ago",
        pb.SOUND,
    )
    assert summarize_backup(N1, make_backup_report(newest=NOW_MS - 700_000))[::2] == (
        "Last backup 11 min ago",
        pb.WARNING,
    )
    assert summarize_backup(N1, make_backup_report()) == ("No backups yet", "", pb.FAILING)
    assert (
        summarize_backup(N1, make_backup_report(**recent, tested=NOW_MS - 4 * DAY_MS))[2]
        == pb.WARNING
    )


def test_summary_shows_certificate_expiry() -> None:
    def summarize_certificates(*members: pb.MemberReport) -> tuple[str, str, int]:
        return get_summary(pb.Fact.CERTIFICATES, *members)

    assert summarize_certificates() == ("No certificates", "connections are not encrypted", pb.NOTE)
    cert = pb.Certificate(use="server", file="/n.pem", ends=NOW_MS + 64 * DAY_MS)
    summary = summarize_certificates(N1, N2, make_report("n3", certificates=[cert]))
    assert summary == ("Certificate expires in 64 days", "on n3", pb.SOUND)


def test_summary_is_failing_or_unknown_when_no_member_responds() -> None:
    facts = diagnose_members(make_unresponsive_report("n1"), make_unresponsive_report("n2")).facts
    severities = [fact.severity for fact in facts]
    assert severities == [pb.FAILING, pb.UNKNOWN, pb.UNKNOWN, pb.UNKNOWN]
