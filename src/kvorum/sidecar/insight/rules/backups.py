"""Backups that are late or cannot be restored."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from kvorum.common.pb import insightpb as pb
from kvorum.sidecar.insight.rules.scene import Scene
from kvorum.sidecar.insight.rules.words import age, sentence

LATE: Final = 300
"""Seconds without a backup that count as late. Normally, the newest backup is less than 10 s
old."""
VERY_LATE: Final = 3600
UNTESTED: Final = 3 * 86400
"""Seconds since the last successful test that call for a warning. Failed tests are retried soon."""
_LINK: Final = "#/backups"


def reports(scene: Scene) -> list[pb.BackupReport]:
    """Return the reports of all members that can take backups. The one that takes them now is
    first."""
    found = [member.backup for member in scene.answering if member.HasField("backup")]
    return sorted(found, key=lambda one: (not one.taking, -one.newest))


def behind(scene: Scene) -> float:
    """Return how many seconds the archive is behind."""
    return (scene.now - max(one.newest for one in reports(scene))) / 1000


def late(scene: Scene) -> Iterator[pb.Finding]:
    """Report that recent changes are not backed up."""
    found = reports(scene)
    # Members that have just started do not know the archive's contents yet.
    began = max((member.started for member in scene.answering), default=0)
    if not found or scene.now - began < LATE * 1000 or behind(scene) < LATE:
        return
    never = not any(one.newest for one in found)
    errors = [error for one in found for error in one.errors]
    yield pb.Finding(
        severity=pb.WARNING if behind(scene) < VERY_LATE else pb.FAILING,
        fault="There are no backups." if never else f"Backups are {age(behind(scene))} behind.",
        figures=sentence(errors[0]) if errors else "No member has reported an error.",
        link=_LINK,
    )


def bad(scene: Scene) -> Iterator[pb.Finding]:
    """Report that the newest backup cannot be read, or differs from the cluster's data."""
    for report in reports(scene)[:1]:
        if report.damage:
            where = f" The archive is {report.archive}." if report.archive else ""
            yield pb.Finding(
                severity=pb.FAILING,
                fault="The newest backup cannot be restored.",
                figures=sentence(report.damage) + where,
                command="kvorumctl backup now",
                link=_LINK,
            )


def fact(scene: Scene) -> pb.Fact | None:
    """How old is the newest backup, and has it been tested? None if Kvorum takes no backups."""
    found = reports(scene)
    if not found:
        return None
    report = found[0]
    severity = max((one.severity for one in (*late(scene), *bad(scene))), default=pb.SOUND)
    if not report.newest:
        return pb.Fact(severity=severity, answer="No backups yet")
    detail = "not tested yet"
    if report.damage:
        detail = "cannot be restored"
    elif report.tested:
        tested = (scene.now - report.tested) / 1000
        which = "an earlier one was " if report.tested < report.newest else ""
        detail = f"{which}tested {age(tested)} ago"
        if tested > UNTESTED:
            severity = max(severity, pb.WARNING)
    elif report.encrypted:
        detail = "encrypted: test it with your key"
    old = age(max(0.0, behind(scene)))
    return pb.Fact(severity=severity, answer=f"Last backup {old} ago", detail=detail)
