"""Why a member has stopped, according to its last words, and what to do about it."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from shlex import quote
from typing import Final

from kvorum.common.pb import insightpb as pb
from kvorum.sidecar.insight.rules.advice import add_again, largest_files, machine, resuming, start

_WHY: Final = {
    pb.LastWords.OTHER: "of an error",
    pb.LastWords.DISK_FULL: "its disk is full",
    pb.LastWords.DISK_FAILED: "its disk failed",
    pb.LastWords.DAMAGED: "one of its files is damaged",
    pb.LastWords.PORT_IN_USE: "another program uses its port",
    pb.LastWords.CANNOT_LISTEN: "it cannot listen on its address",
}


def explain(findings: Iterable[pb.Finding], members: Sequence[pb.MemberReport]) -> None:
    """Rewrite the findings about members that are not responding, if they left last words."""
    stopped = {one.name: one for one in members if one.silence and one.HasField("last_words")}
    voters = [one for one in members if not one.learner]
    has_majority = 2 * sum(not one.silence for one in voters) > len(voters)
    for finding in findings:
        member = stopped.get(finding.member)
        if member is None or finding.HasField("ended"):
            continue
        if finding.rule not in ("silent", "no-majority"):
            continue
        words = member.last_words
        if finding.rule == "silent":
            finding.fault = f"{member.name} stopped because {why(words)}."
            finding.figures = f"Error: {words.error.rstrip('.')}."
            if words.cause == pb.LastWords.DAMAGED:
                finding.figures += f" {what_to_do(words)}"
            finding.since = words.time
        # A start alone would fail in the same way again.
        finding.first = "" if words.cause == pb.LastWords.DAMAGED else what_to_do(words)
        if words.cause == pb.LastWords.DISK_FULL and (largest := largest_files(member)):
            finding.first += f" To find the largest files, run `{largest}`."
        _advise_start(finding, member)
        if words.cause == pb.LastWords.DAMAGED:
            if has_majority:
                finding.command = add_again(member, members)
            else:
                finding.command = f"kvorumutl verify {quote(words.place)}" if words.place else ""


def not_running(findings: Iterable[pb.Finding], member: pb.MemberReport, more: str) -> None:
    """Rewrite the findings about a member of this machine that is known to have no process.
    ``more`` is appended to the evidence."""
    for finding in findings:
        if finding.member != member.name or finding.HasField("ended"):
            continue
        if finding.rule in ("silent", "no-majority"):
            _advise_start(finding, member)
        if finding.rule == "silent":
            finding.fault = f"{member.name} is not running."
            finding.figures = f"No process on this machine uses its data directory.{more}"
            if not finding.command:
                finding.figures += " Start it in the same way as before."


def _advise_start(finding: pb.Finding, member: pb.MemberReport) -> None:
    finding.figures = finding.figures.replace(resuming(finding.command), "")
    finding.command, finding.on = start(member.launch), machine(member)


def why(words: pb.LastWords) -> str:
    """Return the end of a sentence such as "n1 stopped because ..."."""
    return _WHY.get(words.cause, _WHY[pb.LastWords.OTHER])


def what_to_do(words: pb.LastWords) -> str:
    """Return what must happen before the member can run again. Only root sees ``words.place``."""
    place = words.place
    match words.cause:
        case pb.LastWords.DISK_FULL:
            return (
                f"Free space on the disk that holds {place or 'its data'}, or enlarge the disk,"
                " then start the member again. Do not delete the member's own files."
            )
        case pb.LastWords.DISK_FAILED:
            return (
                f"Check the disk that holds {place or 'its data'} (see `dmesg`). Start the member"
                " again if the disk is writable, and replace the member if the disk is broken."
            )
        case pb.LastWords.DAMAGED:
            return (
                "It could not repair the file with help from other members. If a majority of them"
                " is running, remove this member and add it again, which loses no data. Otherwise,"
                " the last line of its log says what is lost, and how to continue."
            )
        case pb.LastWords.PORT_IN_USE:
            port = place.rpartition(":")[2]
            shown = f" (`ss -ltnp sport = :{port}` shows it)" if port.isdecimal() else ""
            return f"Stop the program that uses the port{shown}, then start the member again."
        case pb.LastWords.CANNOT_LISTEN:
            return (
                f"Check that the machine still has {place or 'the address'} (see `ip address`), or"
                " change the member's settings. Then start it again."
            )
    return "Fix the error, then start the member again. Its log has the details."
