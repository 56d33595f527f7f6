"""``verify``, which reads all files of a member or a backup, and reports corruption.

etcd's databases do not contain checksums, so a changed value in one is only detected in a backup,
which ends with a checksum. Everything else that a member reads is checked.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path

from kvorum._cli.framework.argparser import Invocation
from kvorum._cli.framework.errors import EXIT_ERROR, EXIT_UNSUPPORTED, CommandError, UsageError
from kvorum._cli.framework.go_format import to_go_json
from kvorum._cli.framework.progress_bar import show_progress
from kvorum._cli.utl.data_dir_files import (
    check_exists,
    get_snap_dir,
    get_wal_dir,
    resolve_database_path,
    translate_file_errors,
)
from kvorum._cli.utl.verify_database import DatabaseVerifier
from kvorum._cli.utl.verify_findings import VerifyFindings
from kvorum._cli.utl.verify_wal import verify_snap_files, verify_wal
from kvorum._common.progress import report_phase
from kvorum._common.stdio import escape_lines_for_terminal


def run_verify(invocation: Invocation) -> int:
    if len(invocation.args) != 1:
        raise UsageError(f"accepts 1 arg(s), received {len(invocation.args)}")
    if invocation["write-out"] not in ("simple", "json"):
        raise CommandError(
            f"{invocation['write-out']} not supported as output format", EXIT_UNSUPPORTED
        )
    path = Path(invocation.args[0])
    check_exists(path)
    with translate_file_errors(), show_progress("Opening the database"):
        results = _verify_path(path, invocation["wal-dir"], invocation["timeout"])
    if invocation["write-out"] == "json":
        sys.stdout.write(to_go_json(_findings_to_dict(results)) + "\n")
    else:
        sys.stdout.writelines(map(escape_lines_for_terminal, _format_findings(results)))
    return 0 if all(findings.is_intact for findings in results) else EXIT_ERROR


def _verify_path(path: Path, wal_dir: str, timeout: float) -> list[VerifyFindings]:
    database = DatabaseVerifier(resolve_database_path(path), timeout)
    if not path.is_dir():
        return [database.findings]
    report_phase("Checking the log")
    log = verify_wal(Path(wal_dir) if wal_dir else get_wal_dir(path), database.applied_index)
    return [database.findings, log, verify_snap_files(get_snap_dir(path))]


def _findings_to_dict(results: list[VerifyFindings]) -> dict[str, object]:
    return {
        "sound": all(findings.is_intact for findings in results),
        "files": [
            {
                "path": str(item.path),
                "holds": item.summary,
                "damage": item.problems,
                "lost": item.lost_data,
            }
            for item in results
        ],
    }


def _format_findings(results: list[VerifyFindings]) -> Iterator[str]:
    for findings in results:
        yield f"{findings.path}: {findings.summary or 'nothing readable'}\n"
        yield from (f"  damaged: {text}\n" for text in findings.problems)
        yield from (f"  lost: {text}\n" for text in findings.lost_data)
    yield "intact\n" if all(findings.is_intact for findings in results) else "damaged\n"
