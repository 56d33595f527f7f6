"""``verify``, which reads all files of a member or a backup, and reports damage.

Databases do not contain checksums, so a changed value is only detected in a backup, which ends with
a checksum. Everything else that a member reads is checked.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path

from kvorum.commands.tools.errors import FAILED, UNSUPPORTED, Failure, UsageError
from kvorum.commands.tools.options import Invocation
from kvorum.commands.tools.output import to_json
from kvorum.commands.tools.utl.check_database import DatabaseCheck
from kvorum.commands.tools.utl.check_log import check_log, check_snapshots
from kvorum.commands.tools.utl.files import (
    check_exists,
    database_at,
    reported,
    snap_folder,
    wal_folder,
)
from kvorum.commands.tools.utl.findings import Findings
from kvorum.common.stdio import shown_lines
from kvorum.member.server.repair.applied_file import AppliedFile


def run(call: Invocation) -> int:
    if len(call.words) != 1:
        raise UsageError(f"accepts 1 arg(s), received {len(call.words)}")
    if call["write-out"] not in ("simple", "json"):
        raise Failure(f"{call['write-out']} not supported as output format", UNSUPPORTED)
    path = Path(call.words[0])
    check_exists(path)
    with reported():
        found = _check(path, call["wal-dir"], call["timeout"])
    if call["write-out"] == "json":
        sys.stdout.write(to_json(_as_json(found)) + "\n")
    else:
        sys.stdout.writelines(map(shown_lines, _lines(found)))
    return 0 if all(each.is_sound for each in found) else FAILED


def _check(path: Path, wal_dir: str, timeout: float) -> list[Findings]:
    database = DatabaseCheck(database_at(path), timeout)
    if not path.is_dir():
        return [database.findings]
    ever_applied = AppliedFile(str(snap_folder(path).parent)).read()
    log = check_log(Path(wal_dir) if wal_dir else wal_folder(path), database.applied, ever_applied)
    return [database.findings, log, check_snapshots(snap_folder(path))]


def _as_json(found: list[Findings]) -> dict[str, object]:
    return {
        "sound": all(each.is_sound for each in found),
        "files": [
            {"path": str(f.path), "holds": f.holds, "damage": f.damage, "lost": f.lost}
            for f in found
        ],
    }


def _lines(found: list[Findings]) -> Iterator[str]:
    for each in found:
        yield f"{each.path}: {each.holds or 'nothing readable'}\n"
        yield from (f"  damaged: {text}\n" for text in each.damage)
        yield from (f"  lost: {text}\n" for text in each.lost)
    yield "sound\n" if all(each.is_sound for each in found) else "damaged\n"
