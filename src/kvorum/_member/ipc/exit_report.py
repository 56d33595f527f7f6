"""A member's exit report, which says why it stopped. The same JSON is stored in its data directory
and sent to the other members.

A member leaves a report even if its disk is full. ``kvorumctl doctor`` and the dashboard show it
until the member is started again.
"""

from __future__ import annotations

import fcntl
import json
import os
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

from kvorum._common.gocompat.json import parse_json

EXIT_REPORT_PATH: Final = "/kvorum/last-words"
"""The path to which a member posts its exit report."""
EXIT_REPORT_FILE: Final = "member/last-words"
"""The file in the data directory. It has two lines: a `LastKnownMemberIdentity`, then the
`MemberExitReport`, if any."""
MAX_REPORT_BYTES: Final = 8192
"""Maximum size of an encoded exit report, in bytes."""
MAX_TEXT_CHARS: Final = 300
"""Maximum number of characters in a text field. JSON needs up to 12 bytes for each."""
FILE_SIZE_BYTES: Final = 2 * MAX_REPORT_BYTES
"""The constant size of the file in bytes, so that writing to it needs no new disk space."""
WAL_WRITE_GRACE_SECONDS: Final = 2.0
"""Seconds after the exit report during which a write to the log may still finish."""


class MemberExitReport(NamedTuple):
    """``time`` is in Unix milliseconds, by the member's own clock. ``cause`` is a name from
    ``insightpb.LastWords.Cause``. ``place`` is the directory or address that caused the error.
    ``withdrawn`` means that the member has been started again since."""

    member: int
    time: int
    cause: str
    error: str
    place: str = ""
    withdrawn: bool = False

    def encode(self) -> bytes:
        truncated = self._replace(
            error=self.error[:MAX_TEXT_CHARS], place=self.place[:MAX_TEXT_CHARS]
        )
        return json.dumps(truncated._asdict()).encode()


class LastKnownMemberIdentity(NamedTuple):
    """A member's identity as of its last run. A start that fails cannot read it from
    the database. ``peers`` are the other members' URLs, and ``wal`` is the log's directory."""

    member: int
    cluster: int
    name: str
    client_urls: list[str]
    peers: list[str]
    wal: str


def decode_exit_report(data: bytes) -> MemberExitReport:
    """Decode an exit report. Raises ValueError if it is invalid."""
    if len(data) > MAX_REPORT_BYTES:
        raise ValueError("too long")
    report = MemberExitReport(
        *_parse_json_fields(data, MemberExitReport._fields, (int, int, str, str, str, bool))
    )
    if not (0 <= report.member < 1 << 64 and 0 <= report.time < 1 << 45):
        raise ValueError("a number is out of range")
    (report.cause + report.error + report.place).encode()  # protobuf rejects lone surrogates
    return report


def _parse_json_fields(data: bytes, names: tuple[str, ...], types: tuple[type, ...]) -> list[Any]:
    """Return fields of a JSON object. Others are ignored, because a later release may add some."""
    parsed = parse_json(data)
    values = [parsed.get(name) for name in names] if isinstance(parsed, dict) else []
    if tuple(map(type, values)) != types:
        raise ValueError("a field is missing or has the wrong type")
    return values


def encode_exit_report_file(
    identity: LastKnownMemberIdentity | None, report: MemberExitReport | None
) -> bytes:
    """Return the `FILE_SIZE_BYTES` bytes of the file."""
    identity_line = json.dumps(identity._asdict()).encode() if identity else b""
    lines = (
        identity_line if len(identity_line) < MAX_REPORT_BYTES else b"",
        report.encode() if report else b"",
    )
    return b"\n".join(lines).ljust(FILE_SIZE_BYTES)


def read_exit_report_file(
    data_dir: str,
) -> tuple[LastKnownMemberIdentity | None, MemberExitReport | None]:
    """Return the identity and the exit report in the file. Each is None if it is missing,
    unreadable or corrupt."""
    identity = report = None
    with suppress(OSError, ValueError), open(Path(data_dir, EXIT_REPORT_FILE), "rb") as file:
        identity_line, _, report_line = file.read(FILE_SIZE_BYTES).partition(b"\n")
        with suppress(ValueError):
            identity = LastKnownMemberIdentity(
                *_parse_json_fields(
                    identity_line, LastKnownMemberIdentity._fields, (int, int, str, list, list, str)
                )
            )
        report = decode_exit_report(report_line.strip())
    return identity, report


def has_run_since_exit(identity: LastKnownMemberIdentity, report: MemberExitReport) -> bool:
    """Whether the log was written after the exit report. This happens if etcd has used the
    directory, because etcd does not clear the report."""
    with suppress(OSError), os.scandir(identity.wal) as files:
        last_modified = max(
            (file.stat().st_mtime for file in files if file.name.endswith(".wal")), default=0
        )
        return last_modified > report.time / 1000 + WAL_WRITE_GRACE_SECONDS
    return False


def is_data_dir_unused(data_dir: str, identity: LastKnownMemberIdentity) -> bool:
    """Whether it is certain that no process runs the member. Kvorum locks `EXIT_REPORT_FILE`. etcd
    does not, but it locks the files of the log."""
    try:
        with open(Path(data_dir, EXIT_REPORT_FILE), "rb") as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        for path in Path(identity.wal).glob("*.wal"):
            with open(path, "rb") as file:
                os.lockf(file.fileno(), os.F_TEST, 0)
    except OSError:
        return False
    return True
