"""The answers at the top of the overview."""

from __future__ import annotations

from typing import Any

from kvorum.common.pb import insightpb as pb
from tests.integration.sidecar.insight.scenes import DAY, GIB, NOW, look, member, plain, silent

ONE, TWO, THREE = (member(name) for name in ("n1", "n2", "n3"))
Question = pb.Fact.Question

OPTIONAL = (Question.BACKUP, Question.DATA)


def answer(question: int, *members: pb.MemberReport, **more: Any) -> tuple[str, str, int]:
    facts = {fact.question: fact for fact in look(*members, **more).facts}
    assert list(facts) == [one for one in Question.values() if one not in OPTIONAL]
    fact = facts[question]  # type: ignore[index]
    return plain(fact.answer), plain(fact.detail), fact.severity


def test_can_i_write() -> None:
    def writes(*members: pb.MemberReport) -> tuple[str, str, int]:
        return answer(pb.Fact.WRITES, *members)

    assert writes() == ("Writes work", "log sync p99 5 ms", pb.SOUND)
    assert writes(ONE, silent("n2"), silent("n3")) == (
        "Writes are refused",
        "1 of 3 members up, 2 needed",
        pb.FAILING,
    )
    assert writes(ONE, member("n2", alarms=["NOSPACE"]), THREE) == (
        "Writes are refused",
        "the NOSPACE alarm is still active",
        pb.FAILING,
    )
    assert writes(ONE, member("n2", alarms=["CORRUPT"]), THREE)[2] == pb.FAILING
    # Two quick disks are enough.
    slow = member("n2", sync_p99=0.3)
    assert writes(ONE, slow, THREE)[0] == "Writes work"
    assert writes(ONE, slow, member("n3", sync_p99=0.2)) == (
        "Writes are slow",
        "log sync p99 200 ms",
        pb.WARNING,
    )
    late = member("n2", call_p99=1.9)
    assert writes(ONE, late, THREE)[:2] == ("Writes work", "request p99 1.9 s on n2")


def test_how_many_may_fail() -> None:
    def survives(*members: pb.MemberReport) -> tuple[str, str, int]:
        return answer(pb.Fact.FAILURES, *members)

    assert survives() == ("Survives one failure", "3 of 3 members up to date", pb.SOUND)
    late = member("n2", behind=3900)
    assert survives(ONE, late, THREE) == (
        "Cannot survive a failure",
        "n2 is 3,900 entries behind",
        pb.WARNING,
    )
    assert survives(ONE, silent("n2"), THREE)[1] == "n2 is not responding"
    assert survives(ONE, silent("n2"), silent("n3")) == (
        "Majority lost",
        "n2 and n3 are not responding",
        pb.FAILING,
    )
    assert survives(ONE) == ("Cannot survive a failure", "only one member", pb.SOUND)
    assert survives(ONE, TWO)[2] == pb.WARNING
    five = [member(f"n{number}") for number in range(1, 6)]
    assert survives(*five)[0] == "Survives two failures"


def test_when_is_it_full() -> None:
    def space(*members: pb.MemberReport, **more: Any) -> tuple[str, str, int]:
        return answer(pb.Fact.SPACE, *members, **more)

    assert space() == ("Database is 62% full", "5 GiB of 8 GiB", pb.SOUND)
    growth = pb.SpaceResponse(full_in=41 * 86400.0)
    assert space(space=growth) == ("Database full in 41 days", "62% of 8 GiB used", pb.SOUND)
    assert space(member("n1", db_size=7 * GIB))[2] == pb.WARNING
    assert space(member("n1", alarms=["NOSPACE"], db_size=7 * GIB))[0] == "The database is full"
    defragmented = member("n1", alarms=["NOSPACE"])
    assert space(defragmented)[::2] == ("The database has free space again", pb.SOUND)
    endless = pb.MemberReport(id=1, name="n1", leader=1, db_size=GIB)
    assert space(endless)[:2] == ("Database uses 1 GiB", "no quota")


def backup(**fields: Any) -> pb.MemberReport:
    return member("n2", backup=pb.BackupReport(member=2, name="n2", taking=True, **fields))


def test_how_old_is_the_last_tested_backup() -> None:
    def said(*members: pb.MemberReport) -> tuple[str, str, int]:
        [fact] = [one for one in look(*members).facts if one.question == pb.Fact.BACKUP]
        return plain(fact.answer), plain(fact.detail), fact.severity

    new = {"newest": NOW - 4000}
    assert said(ONE, backup(**new)) == ("Last backup 4 s ago", "not tested yet", pb.SOUND)
    assert said(ONE, backup(**new, tested=NOW - DAY // 3)) == (
        "Last backup 4 s ago",
        "an earlier one was tested 8 h ago",
        pb.SOUND,
    )
    assert said(ONE, backup(newest=NOW - 700_000))[::2] == ("Last backup 11 min ago", pb.WARNING)
    assert said(ONE, backup()) == ("No backups yet", "", pb.FAILING)
    assert said(ONE, backup(**new, tested=NOW - 4 * DAY))[2] == pb.WARNING


def test_what_expires() -> None:
    def certificates(*members: pb.MemberReport) -> tuple[str, str, int]:
        return answer(pb.Fact.CERTIFICATES, *members)

    assert certificates()[0] == "No certificates"
    ends = pb.Certificate(use="server", file="/n.pem", ends=NOW + 64 * DAY)
    found = certificates(ONE, TWO, member("n3", certificates=[ends]))
    assert found == ("Certificate expires in 64 days", "on n3", pb.SOUND)


def test_nobody_answers() -> None:
    facts = look(silent("n1"), silent("n2")).facts
    severities = [fact.severity for fact in facts]
    assert severities == [pb.FAILING, pb.UNKNOWN, pb.UNKNOWN, pb.UNKNOWN]
