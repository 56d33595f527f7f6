"""Runs the member, and says in the terminal why it has ended."""

from __future__ import annotations

import json
import os
from contextlib import suppress
from typing import Final

from kvorum._cli.up import failure_messages
from kvorum._cli.up.output import print_line, report_failure
from kvorum._hosting.daemon.startup import start_from_args
from kvorum._hosting.provisioning.member_dir import MemberDir
from kvorum._member.ipc.exit_report import MemberExitReport

_LOG_TAIL_BYTES: Final = 1 << 16
"""How much of the end of the log to search for the reason for a failed start."""


def run_member(member_dir: MemberDir) -> int:
    """Run the member like ``kvorum --config-file``, and return the exit code. The log is in a file,
    so a failure is also reported in the terminal."""
    log_offset = _get_file_size(member_dir.log_file)
    reports: list[MemberExitReport] = []

    def on_exit_report(report: MemberExitReport) -> None:
        reports.append(report)
        report_failure(
            f"{failure_messages.format_exit_report(report)}\nIts log is {member_dir.log_file}"
        )

    try:
        code = start_from_args(
            ["--config-file", member_dir.config_file],
            on_exit_report,
            lambda message: report_failure(f"Warning: {message}."),
        )
    except SystemExit as error:
        code = error.code if isinstance(error.code, int) else 1
    if reports:
        return code
    if code:
        reason = _describe_last_log_error(member_dir.log_file, log_offset)
        return report_failure(f"The member could not start. {reason}")
    # A signal ends the process, so this is reached only after a removal. The exception is process
    # 1, which cannot end itself by a signal.
    if os.getpid() != 1:
        print_line(
            "This member was removed from its cluster and has stopped. To join again from this"
            f" machine, delete {member_dir.path}, then run: kvorum up --join TOKEN"
        )
    return code


def _get_file_size(path: str) -> int:
    return os.path.getsize(path) if os.path.exists(path) else 0


def _describe_last_log_error(path: str, offset: int) -> str:
    """Return a sentence with the last error in a log, ignoring its first ``offset`` bytes."""
    size = _get_file_size(path)
    with suppress(OSError), open(path, "rb") as file:
        # The file may have been rotated.
        file.seek(max(offset if offset <= size else 0, size - _LOG_TAIL_BYTES))
        for line in reversed(file.read().splitlines()):
            with suppress(ValueError):
                entry = json.loads(line)
                if entry["level"] in ("fatal", "error"):
                    return f"The last error in {path}: {entry['msg']}: {entry.get('error', '')}"
    return f"Its log has no error: {path}"
