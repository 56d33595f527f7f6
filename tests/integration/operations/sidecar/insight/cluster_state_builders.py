"""Helpers that build synthetic cluster states for testing the diagnostic rules."""

from __future__ import annotations

from typing import Any, Final

from kvorum._operations.sidecar.insight.rules.cluster_state import ClusterState
from kvorum._operations.sidecar.insight.rules.rule_engine import diagnose_cluster
from kvorum._wire.pb import insightpb as pb

NOW_MS: Final = 1_797_800_000_000
DAY_MS: Final = 86_400_000
GIB: Final = 1 << 30


def make_report(name: str, **fields: Any) -> pb.MemberReport:
    """Return the report of a healthy member, with ``fields`` overridden. n1 is the leader."""
    member_id = int(name[1:])
    defaults: dict[str, Any] = {
        "id": member_id,
        "name": name,
        "state": pb.MemberReport.LEADER if member_id == 1 else pb.MemberReport.FOLLOWER,
        "leader": 1,
        "last_heard": NOW_MS,
        "version": "3.7.1",
        "release": "kvorum 0.9.2",
        "started": NOW_MS - DAY_MS,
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
    return pb.MemberReport(**(defaults | fields))


def make_leader_with_alarms(alarm: str, *member_ids: int) -> pb.MemberReport:
    """Return the report of a leader that lists ``alarm`` for each of the given members."""
    alarms = [pb.Alarm(member=member_id, name=alarm) for member_id in member_ids]
    return make_report("n1", log_index=9000, cluster_alarms=alarms)


def make_unresponsive_report(
    name: str, reason: str = "connection refused", **fields: Any
) -> pb.MemberReport:
    member_id = int(name[1:])
    cause = "REFUSED" if "refused" in reason else "TLS" if "certificate" in reason else "OTHER"
    defaults: dict[str, Any] = {"last_heard": NOW_MS - 60_000 * member_id, "silence_cause": cause}
    return pb.MemberReport(id=member_id, name=name, silence=reason, **(defaults | fields))


def make_cluster_state(*members: pb.MemberReport, **kwargs: Any) -> ClusterState:
    """Return a cluster state with the given members, or with three healthy members by default."""
    return ClusterState(
        members or [make_report(name) for name in ("n1", "n2", "n3")], NOW_MS, 77, **kwargs
    )


def diagnose_members(*members: pb.MemberReport, **kwargs: Any) -> pb.DiagnoseResponse:
    return diagnose_cluster(make_cluster_state(*members, **kwargs))


def get_findings(rule: str, *members: pb.MemberReport, **kwargs: Any) -> list[pb.Finding]:
    """Diagnose the cluster and return only the findings of ``rule``."""
    response = diagnose_members(*members, **kwargs)
    return [finding for finding in (*response.findings, *response.next) if finding.rule == rule]


def normalize_spaces(text: str) -> str:
    """Replace non-breaking spaces with ordinary spaces."""
    return text.replace("\xa0", " ")


def format_finding(finding: pb.Finding) -> str:
    """Return a finding's headline and details as one string."""
    return normalize_spaces(f"{finding.fault} {finding.figures}".strip())
