"""Attaches the exit reports of stopped members to their member reports."""

from __future__ import annotations

from collections.abc import Sequence

from kvorum._member.ipc.exit_report import MemberExitReport
from kvorum._wire.pb import insightpb as pb


def exit_report_to_proto(exit_report: MemberExitReport) -> pb.LastWords:
    """Convert an exit report. A cause that only a later release knows becomes OTHER."""
    causes = dict(pb.LastWords.Cause.items())
    return pb.LastWords(
        member=exit_report.member,
        time=exit_report.time,
        cause=causes.get(exit_report.cause, pb.LastWords.OTHER),
        error=exit_report.error,
        place=exit_report.place,
        withdrawn=exit_report.withdrawn,
    )


def attach_exit_reports(reports: Sequence[pb.MemberReport]) -> None:
    """Move the exit reports that any member has received to the member report of their sender. The
    newest one is used, unless some member knows that its sender has run since."""
    received = [exit_report for report in reports for exit_report in report.heard_words]
    newest = {
        item.member: item for item in sorted(received, key=lambda item: (item.time, item.withdrawn))
    }
    for report in reports:
        exit_report = newest.get(report.id)
        if exit_report is None or exit_report.withdrawn:
            continue
        if report.silence:
            report.last_words.CopyFrom(exit_report)
    for report in reports:
        report.ClearField("heard_words")
