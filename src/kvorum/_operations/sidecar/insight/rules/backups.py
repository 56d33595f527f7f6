"""Backups that are late or cannot be restored."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from kvorum._operations.sidecar.insight.rules import commands
from kvorum._operations.sidecar.insight.rules.cluster_state import ClusterState
from kvorum._operations.sidecar.insight.rules.formatting import format_age, format_as_sentence
from kvorum._wire.pb import insightpb as pb

LAG_WARNING_SECONDS: Final = 300
"""Seconds without a backup that count as late. Normally, the newest backup is less than 10 s
old."""
LAG_FAILURE_SECONDS: Final = 3600
MAX_UNTESTED_SECONDS: Final = 3 * 86400
"""Seconds since the last successful test that call for a warning. Failed tests are retried soon."""
FORK_OPERATION: Final = "history"
"""The prefix of the error about another line of history in the archive."""
_DASHBOARD_LINK: Final = "#/backups"
_UNSIGNED_NOTE: Final = "; can be forged without --backup-signing-key"
_DIFFERENT_KEYS_NOTE: Final = "; the members have different signing keys"


def get_backup_reports(cluster: ClusterState) -> list[pb.BackupReport]:
    """Return the reports of all members that can take backups. The one that takes them now is
    first."""
    reports = [member.backup for member in cluster.responsive_members if member.HasField("backup")]
    return sorted(reports, key=lambda report: (not report.taking, -report.newest))


def get_backup_lag_seconds(cluster: ClusterState) -> float:
    """Return how many seconds the archive is behind."""
    return (cluster.now - max(report.newest for report in get_backup_reports(cluster))) / 1000


def check_backup_lag(cluster: ClusterState) -> Iterator[pb.Finding]:
    """Report that recent changes are not backed up."""
    reports = get_backup_reports(cluster)
    # Members that have just started do not know the archive's contents yet.
    last_started = max((member.started for member in cluster.responsive_members), default=0)
    if (
        not reports
        or cluster.now - last_started < LAG_WARNING_SECONDS * 1000
        or get_backup_lag_seconds(cluster) < LAG_WARNING_SECONDS
    ):
        return
    has_no_backup = not any(report.newest for report in reports)
    errors = [error for report in reports for error in report.errors]
    yield pb.Finding(
        severity=pb.WARNING
        if get_backup_lag_seconds(cluster) < LAG_FAILURE_SECONDS
        else pb.FAILING,
        fault="There are no backups."
        if has_no_backup
        else f"Backups are {format_age(get_backup_lag_seconds(cluster))} behind.",
        figures=format_as_sentence(errors[0]) if errors else "No member has reported an error.",
        link=_DASHBOARD_LINK,
    )


def check_backup_errors(cluster: ClusterState) -> Iterator[pb.Finding]:
    """Report an error as soon as a member knows it, unless another finding has it."""
    errors = [
        error
        for report in get_backup_reports(cluster)
        for error in report.errors
        if not error.startswith(FORK_OPERATION)
        if not (report.damage and error.endswith(report.damage))
    ]
    if errors and not any(check_backup_lag(cluster)):
        yield pb.Finding(
            severity=pb.WARNING,
            fault="A backup operation is failing.",
            figures=format_as_sentence(errors[0]),
            command=commands.LIST_BACKUPS,
            link=_DASHBOARD_LINK,
        )


def check_backup_fork(cluster: ClusterState) -> Iterator[pb.Finding]:
    """Report another line of this cluster's history. The error has a command, so it is not
    repeated here: see `report_sanitizer`."""
    errors = [error for report in get_backup_reports(cluster) for error in report.errors]
    if any(error.startswith(FORK_OPERATION) for error in errors):
        yield pb.Finding(
            severity=pb.FAILING,
            fault="The archive has several lines of history.",
            figures="A restore will not return this cluster's writes unless you choose its line.",
            command=commands.LIST_BACKUPS,
            link=_DASHBOARD_LINK,
        )


def check_backup_restorable(cluster: ClusterState) -> Iterator[pb.Finding]:
    """Report that the newest backup cannot be read, or differs from the cluster's data."""
    for report in get_backup_reports(cluster)[:1]:
        if report.damage:
            location = f" The archive is {report.archive}." if report.archive else ""
            yield pb.Finding(
                severity=pb.FAILING,
                fault="The newest backup cannot be restored.",
                figures=format_as_sentence(report.damage) + location,
                command=commands.BACK_UP_NOW,
                link=_DASHBOARD_LINK,
            )


def summarize_backups(cluster: ClusterState) -> pb.Fact | None:
    """How old is the newest backup, and has it been tested? None if Kvorum takes no backups."""
    reports = get_backup_reports(cluster)
    if not reports:
        return None
    report = reports[0]
    checks = (check_backup_lag, check_backup_errors, check_backup_fork, check_backup_restorable)
    severity = max(
        (finding.severity for check in checks for finding in check(cluster)),
        default=pb.SOUND,
    )
    if not report.newest:
        return pb.Fact(severity=severity, answer="No backups yet")
    detail = "not tested yet"
    if report.damage:
        detail = "cannot be restored"
    elif report.tested:
        tested = (cluster.now - report.tested) / 1000
        qualifier = "an earlier one was " if report.tested < report.newest else ""
        detail = f"{qualifier}tested {format_age(tested)} ago"
        if tested > MAX_UNTESTED_SECONDS:
            severity = max(severity, pb.WARNING)
    elif report.encrypted and not report.can_decrypt:
        detail = "encrypted: test it with your key"
    keys = {one.signing_key for one in reports if one.archive}
    if keys == {""} or len(keys) > 1:
        severity = severity or pb.NOTE
        detail += _UNSIGNED_NOTE if len(keys) == 1 else _DIFFERENT_KEYS_NOTE
    backup_age = format_age(max(0.0, get_backup_lag_seconds(cluster)))
    return pb.Fact(severity=severity, answer=f"Last backup {backup_age} ago", detail=detail)
