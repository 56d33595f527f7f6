"""Since when there are findings, and how long those stay that have ended."""

from __future__ import annotations

import pytest

from kvorum.common.pb import insightpb as pb
from kvorum.sidecar.insight.diagnose import REMEMBERED, Course
from kvorum.sidecar.insight.rules.diagnosis import AFTER
from tests.integration.sidecar.insight.scenes import NOW, found, member, silent


def late(behind: int = 3900) -> list[pb.Finding]:
    return found("behind", member("n1"), member("n2", behind=behind), member("n3"))


def test_what_was_there_at_the_first_look_has_begun_nobody_knows_when() -> None:
    course = Course()
    assert not course.follow(late(), NOW)[0].HasField("since")
    assert not course.follow(late(5000), NOW + 1000)[0].HasField("since")


def test_what_is_new_has_begun_now() -> None:
    course = Course()
    course.follow([], NOW)
    assert course.follow(late(), NOW + 1000)[0].since == NOW + 1000
    assert course.follow(late(5000), NOW + 2000)[0].since == NOW + 1000


def test_what_has_ended_stays_a_minute() -> None:
    course = Course()
    course.follow(late(), NOW)
    [ended] = course.follow([], NOW + 1000)
    assert (ended.fault, ended.severity) == ("n2 has caught up.", pb.SOUND)
    assert ended.ended == NOW + 1000
    step = 10_000
    for moment in range(NOW + step, NOW + REMEMBERED + 1000, step):
        assert course.follow([], moment) == [ended]
    assert course.follow([], NOW + REMEMBERED + 1000) == []


def test_what_comes_back_has_not_ended() -> None:
    course = Course()
    course.follow(late(), NOW)
    course.follow([], NOW + 1000)
    [finding] = course.follow(late(), NOW + 2000)
    assert finding.severity == pb.WARNING


def test_nobody_knows_how_a_silent_member_is() -> None:
    course = Course()
    course.follow(late(), NOW)
    gone = found("silent", member("n1"), silent("n2"), member("n3"))
    assert [one.rule for one in course.follow(gone, NOW + 1000)] == ["silent"]


def test_nobody_has_looked_for_long() -> None:
    course = Course()
    course.follow(late(), NOW)
    assert course.follow([], NOW + 3_600_000) == []


@pytest.mark.parametrize("rule", [name for name, text in AFTER.items() if text])
def test_no_resolved_finding_has_a_blank_for_a_name(rule: str) -> None:
    course = Course()
    course.follow([pb.Finding(rule=rule, fault="It is broken.")], 1000)
    [ended] = course.follow([], 2000)
    assert "{" not in AFTER[rule] or ended.fault != AFTER[rule].format(member="", address="")


@pytest.mark.parametrize("names", [("", "n1"), ("n1", "")])
def test_a_disk_is_not_fast_again_while_it_is_slow(names: tuple[str, str]) -> None:
    course = Course()
    course.follow([pb.Finding(rule="slow-disk", member=names[0])], 1000)
    assert len(course.follow([pb.Finding(rule="slow-disk", member=names[1])], 2000)) == 1
