"""Why a member has stopped, according to its exit report, and what to do about it."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from typing import Final

from kvorum._operations.sidecar.insight.rules import commands
from kvorum._operations.sidecar.insight.rules.remediation import (
    START_ADVICE,
    find_join_token_issuer,
)
from kvorum._wire.pb import insightpb as pb

_CAUSE_TEXTS: Final = {
    pb.LastWords.OTHER: "of an error",
    pb.LastWords.DISK_FULL: "its disk is full",
    pb.LastWords.DISK_FAILED: "its disk failed",
    pb.LastWords.DAMAGED: "one of its files is damaged",
    pb.LastWords.PORT_IN_USE: "another program uses its port",
    pb.LastWords.CANNOT_LISTEN: "it cannot listen on its address",
}


def add_exit_reasons_to_findings(
    findings: Collection[pb.Finding], members: Sequence[pb.MemberReport]
) -> None:
    """Rewrite the findings about members that are not responding, if they left an exit report."""
    stopped = {
        member.name: member
        for member in members
        if member.silence and member.HasField("last_words")
    }
    voters = [member for member in members if not member.learner]
    has_majority = 2 * sum(not member.silence for member in voters) > len(voters)
    reported = {finding.member for finding in findings if finding.rule == "silent"}
    for finding in findings:
        member = stopped.get(finding.member)
        if member is None or finding.HasField("ended"):
            continue
        if finding.rule not in ("silent", "no-majority"):
            continue
        exit_report = member.last_words
        if finding.rule == "silent":
            finding.fault = f"{member.name} stopped because {describe_exit_cause(exit_report)}."
            finding.figures = f"Error: {exit_report.error.rstrip('.')}."
            finding.figures += f" {suggest_fix_for_exit(exit_report)}"
            usage_command = commands.show_disk_usage(exit_report.place)
            if exit_report.cause == pb.LastWords.DISK_FULL and usage_command:
                finding.figures += f" To find the largest files, run `{usage_command}`."
            finding.since = exit_report.time
        elif member.name not in reported and "stopped because" not in finding.figures:
            finding.figures += (
                f" {member.name} stopped because {describe_exit_cause(exit_report)}."
                f" {suggest_fix_for_exit(exit_report)}"
            )
        if exit_report.cause == pb.LastWords.DAMAGED:
            if has_majority:
                finding.command = commands.replace_member(member)
                finding.on = find_join_token_issuer(members)
            else:
                finding.on = member.name
                finding.command = (
                    commands.verify_files(exit_report.place) if exit_report.place else ""
                )


def update_findings_for_stopped_member(
    findings: Iterable[pb.Finding], member: pb.MemberReport, extra_details: str
) -> None:
    """Rewrite the findings about a member of this machine that is known to have no process.
    ``extra_details`` is appended to the evidence."""
    for finding in findings:
        if finding.member != member.name or finding.HasField("ended"):
            continue
        if finding.rule == "silent":
            finding.fault = f"{member.name} is not running."
            finding.figures = f"No process on this machine uses its data directory.{extra_details}"
            finding.figures += START_ADVICE


def describe_exit_cause(exit_report: pb.LastWords) -> str:
    """Return the end of a sentence such as "n1 stopped because ..."."""
    return _CAUSE_TEXTS.get(exit_report.cause, _CAUSE_TEXTS[pb.LastWords.OTHER])


def suggest_fix_for_exit(exit_report: pb.LastWords) -> str:
    """Return what must happen before the member can run again. Only root sees the path or address
    in the report."""
    location = exit_report.place
    match exit_report.cause:
        case pb.LastWords.DISK_FULL:
            return (
                f"Free space on the disk that holds {location or 'its data'}, or enlarge the disk,"
                " then start the member again. Do not delete the member's own files."
            )
        case pb.LastWords.DISK_FAILED:
            return (
                f"Check the disk that holds {location or 'its data'} (see `dmesg`). Start the"
                " member again if the disk is writable, and replace the member if the disk is"
                " broken."
            )
        case pb.LastWords.DAMAGED:
            return (
                "If a majority of the members is running, replace this one, which loses no data."
                " Otherwise, the last line of its log says what is lost, and how to continue."
            )
        case pb.LastWords.PORT_IN_USE:
            port = location.rpartition(":")[2]
            hint = f" (`ss -ltnp sport = :{port}` shows it)" if port.isdecimal() else ""
            return f"Stop the program that uses the port{hint}, then start the member again."
        case pb.LastWords.CANNOT_LISTEN:
            return (
                f"Check that the machine still has {location or 'the address'} (see `ip address`),"
                " or change the member's settings. Then start it again."
            )
    return "Fix the error, then start the member again. Its log has the details."
