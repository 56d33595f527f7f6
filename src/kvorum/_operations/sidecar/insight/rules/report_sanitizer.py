"""Sanitizes member reports, so that a forged one cannot choose the operator's next command.

Any process that listens on a member's port can supply its report. So a report only contributes
values of a known form, from which `commands` builds them.
"""

from __future__ import annotations

import re
from typing import Final

from kvorum._wire.pb import insightpb as pb

_PATH_PATTERN: Final = re.compile(r"/[^`]{0,1000}")
_LOCATION_PATTERN: Final = re.compile(r"[^`-][^`]{0,1000}")
_COMMAND_PATTERN: Final = re.compile(r"`[^`]*`?")


def is_safe_name(name: str) -> bool:
    """Whether a name can be neither a flag nor a command in a sentence."""
    return not name.startswith("-") and "`" not in name


def _sanitize_path(path: str) -> str:
    return path if _PATH_PATTERN.fullmatch(path) and path.isprintable() else ""


def sanitize_member_report(report: pb.MemberReport) -> pb.MemberReport:
    """Sanitize a report that has come from another process, in place, and return it."""
    if not is_safe_name(report.name):
        report.name = f"{report.id:x}"
    if not is_safe_name(report.release + report.version):
        report.release = report.version = ""
    report.data_dir = _sanitize_path(report.data_dir)
    report.wal_dir = _sanitize_path(report.wal_dir)
    former_members = report.integrity.former_members
    if former_members:
        former_members[:] = filter(_LOCATION_PATTERN.fullmatch, list(former_members))
    own_exit_reports = [report.last_words] if report.HasField("last_words") else []
    for exit_report in (*own_exit_reports, *report.heard_words):
        exit_report.error = _COMMAND_PATTERN.sub("the command in its log", exit_report.error)
        if not (_LOCATION_PATTERN.fullmatch(exit_report.place) and exit_report.place.isprintable()):
            exit_report.place = ""
    return report
