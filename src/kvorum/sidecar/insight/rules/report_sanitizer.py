"""Sanitizes member reports, so that a forged one cannot choose the operator's next command.

Any process that listens on a member's port can supply its report. So a report only contributes
values of a known form, from which `remediation` builds commands. Command lines are never accepted:
even if quoted, their flags could turn security off.
"""

from __future__ import annotations

import re
from typing import Final

from kvorum.pb import insightpb as pb

_UNIT_PATTERN: Final = re.compile(r"(?=.*(kvorum|etcd))\w[\w@.-]{0,200}", re.ASCII)
_CONTAINER_ID_PATTERN: Final = re.compile(r"[0-9a-f]{12}")
_DNS_NAME_PATTERN: Final = re.compile(r"[a-z0-9][a-z0-9.-]{0,252}")
_NAME_PATTERNS: Final = {
    pb.Launch.SYSTEMD: _UNIT_PATTERN,
    pb.Launch.SYSTEMD_USER: _UNIT_PATTERN,
    pb.Launch.DOCKER: _CONTAINER_ID_PATTERN,
    pb.Launch.PODMAN: _CONTAINER_ID_PATTERN,
    pb.Launch.KUBERNETES: _UNIT_PATTERN,
}
_PATH_PATTERN: Final = re.compile(r"/[^`]{0,1000}")
_LOCATION_PATTERN: Final = re.compile(r"[^`-][^`]{0,1000}")
_COMMAND_PATTERN: Final = re.compile(r"`[^`]*`?")


def is_safe_name(name: str) -> bool:
    """Whether a name can be neither a flag nor a command in a sentence."""
    return not name.startswith("-") and "`" not in name


def sanitize_launch_info(launch: pb.Launch, member: str) -> pb.Launch:
    """Return the facts in a launch that may be used for the member with this name."""
    sanitized = pb.Launch(member=member, has_tokens=launch.has_tokens)
    if _PATH_PATTERN.fullmatch(launch.data_dir) and launch.data_dir.isprintable():
        sanitized.data_dir = launch.data_dir
    is_valid = launch.by in _NAME_PATTERNS and _NAME_PATTERNS[launch.by].fullmatch(launch.name)
    if launch.by == pb.Launch.TERMINAL:
        sanitized.by, sanitized.pid = launch.by, launch.pid
    elif launch.by == pb.Launch.KUBERNETES:
        # The advice may be to delete the pod and its volume, so it must be this member's.
        is_own = member and f"-{launch.name}".endswith(f"-{member}")
        if is_valid and is_own and _DNS_NAME_PATTERN.fullmatch(launch.namespace or "default"):
            sanitized.by, sanitized.name, sanitized.namespace = (
                launch.by,
                launch.name,
                launch.namespace,
            )
    elif is_valid:
        sanitized.by, sanitized.name = launch.by, launch.name
    return sanitized


def sanitize_member_report(report: pb.MemberReport) -> pb.MemberReport:
    """Sanitize a report that has come from another process, in place, and return it."""
    for message, field in ((report, "name"), (report.launch, "member")):
        if not is_safe_name(getattr(message, field)):
            setattr(message, field, f"{report.id:x}")
    if report.launch.ByteSize():
        # A member that has yet to join again has no name in the cluster, only its ID.
        is_named = report.name not in ("", f"{report.id:x}")
        name = report.name if is_named else report.launch.member
        report.launch.CopyFrom(sanitize_launch_info(report.launch, name))
    former_members = report.integrity.former_members
    if former_members:
        former_members[:] = filter(_LOCATION_PATTERN.fullmatch, list(former_members))
    own_exit_reports = [report.last_words] if report.HasField("last_words") else []
    for exit_report in (*own_exit_reports, *report.heard_words):
        exit_report.error = _COMMAND_PATTERN.sub("the command in its log", exit_report.error)
        if not _LOCATION_PATTERN.fullmatch(exit_report.place):
            exit_report.place = ""
    return report
