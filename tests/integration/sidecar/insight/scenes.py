"""Clusters that somebody makes up, for the rules."""

from __future__ import annotations

from typing import Any, Final

from kvorum.common.pb import insightpb as pb
from kvorum.sidecar.insight.rules.diagnosis import diagnose
from kvorum.sidecar.insight.rules.scene import Scene

NOW: Final = 1_797_800_000_000
DAY: Final = 86_400_000
GIB: Final = 1 << 30
SERVICE: Final = pb.Launch(by=pb.Launch.SYSTEMD, name="kvorum")


def member(name: str, **fields: Any) -> pb.MemberReport:
    """One that is well, but for what is said otherwise. The first one leads."""
    number = int(name[1:])
    sound: dict[str, Any] = {
        "id": number,
        "name": name,
        "state": pb.MemberReport.LEADER if number == 1 else pb.MemberReport.FOLLOWER,
        "leader": 1,
        "last_heard": NOW,
        "version": "3.7.1",
        "release": "kvorum 0.9.2",
        "started": NOW - DAY,
        "committed": 9000,
        "applied": 9000,
        "behind": 0,
        "sync_p50": 0.001,
        "sync_p99": 0.005,
        "clock_offset": 0.01,
        "db_size": 5 * GIB,
        "db_size_in_use": 5 * GIB,
        "quota": 8 * GIB,
        "disk_free": 214 * GIB,
        "disk_size": 500 * GIB,
        "calls": 400.0,
        "cpu": 0.3,
    }
    return pb.MemberReport(**(sound | fields))


def knowing(alarm: str, *of: int) -> pb.MemberReport:
    """The leader, which knows of alarms for the members with these IDs."""
    alarms = [pb.Alarm(member=one, name=alarm) for one in of]
    return member("n1", log_index=9000, cluster_alarms=alarms)


def silent(name: str, why: str = "connection refused", **fields: Any) -> pb.MemberReport:
    number = int(name[1:])
    heard: dict[str, Any] = {"last_heard": NOW - 60_000 * number, "launch": SERVICE}
    return pb.MemberReport(id=number, name=name, silence=why, **(heard | fields))


def scene(*members: pb.MemberReport, **more: Any) -> Scene:
    """Three members that are well, unless there are others."""
    return Scene(members or [member(name) for name in ("n1", "n2", "n3")], NOW, 77, **more)


def look(*members: pb.MemberReport, **more: Any) -> pb.DiagnoseResponse:
    return diagnose(scene(*members, **more))


def found(rule: str, *members: pb.MemberReport, **more: Any) -> list[pb.Finding]:
    """What a rule finds, whatever the others do."""
    response = look(*members, **more)
    return [one for one in (*response.findings, *response.next) if one.rule == rule]


def plain(text: str) -> str:
    """A text with usual spaces."""
    return text.replace("\xa0", " ")


def said(finding: pb.Finding) -> str:
    """Fault and figures."""
    return plain(f"{finding.fault} {finding.figures}".strip())
