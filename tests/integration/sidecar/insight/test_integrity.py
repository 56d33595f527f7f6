"""What doctor says about members whose data is damaged, or differs."""

from __future__ import annotations

from typing import Any

import pytest

from kvorum.common.pb import insightpb as pb
from kvorum.sidecar.insight.rules.integrity import fact
from tests.integration.sidecar.insight.scenes import DAY, NOW, found, member, said, scene, silent


def checked(name: str, **fields: Any) -> pb.MemberReport:
    return member(name, integrity=pb.Integrity(**{"agreed": NOW} | fields))


ONE, TWO, THREE = map(checked, ("n1", "n2", "n3"))
ETCD = member("n3", release="etcd")


@pytest.mark.parametrize(
    ("members", "answer"),
    [
        ([ONE, TWO], "Members have the same data"),
        ([checked("n1", outliers=[2]), TWO, THREE], "Members have different data"),
        ([checked("n1", disputed=True), TWO], "Members have different data"),
        ([checked("n1", agreed=0), checked("n2", agreed=0)], "Members have not been compared yet"),
        ([checked("n1", agreed=NOW - DAY), silent("n2")], "Members cannot be compared"),
        ([checked("n1", agreed=NOW - DAY), ETCD], "Members have the same data"),
        ([checked("n1", agreed=NOW - 3 * DAY), ETCD], "Members cannot be compared"),
    ],
)
def test_whether_the_members_agree(members: list[pb.MemberReport], answer: str) -> None:
    result = fact(scene(*members))
    assert result is not None
    assert result.answer == answer


@pytest.mark.parametrize(("outlier", "has_command"), [(THREE, False), (ETCD, True)])
def test_a_member_that_differs_is_named(outlier: pb.MemberReport, has_command: bool) -> None:
    """Only an etcd member needs an operator."""
    members = (checked("n1", outliers=[3]), TWO, outlier)
    [finding] = found("diverged", *members)
    assert (finding.member, bool(finding.command)) == ("n3", has_command)
    assert outlier not in scene(*members).current


def test_a_dispute_blames_nobody() -> None:
    [finding] = found("diverged", *(checked(name, disputed=True) for name in ("n1", "n2")))
    assert "refused on n1 and n2" in said(finding)
    assert not finding.member


def test_damaged_records_name_the_member_that_may_have_them() -> None:
    [finding] = found("damaged-records", checked("n1", damaged=2, blocked=True), TWO, silent("n3"))
    assert said(finding) == (
        "n1 has 2 damaged records. It needs one of them for the next write, and refuses requests"
        " until then. Start n3, which may have a copy."
    )


@pytest.mark.parametrize(("age", "count"), [(DAY - 1, 1), (DAY, 0)])
def test_a_repair_is_reported_for_a_day(age: int, count: int) -> None:
    repaired = checked("n3", last_fault=pb.Integrity.LOST_LOG, last_repair=NOW - age)
    assert len(found("replaced", ONE, TWO, repaired)) == count
