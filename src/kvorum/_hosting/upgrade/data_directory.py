"""Converts a member's data directory. Its log and its Raft snapshots have etcd's format, which has
never changed."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from kvorum._hosting.assembly.format_check import has_earlier_origin, list_earlier_uploads
from kvorum._hosting.upgrade import backup_files
from kvorum._hosting.upgrade.databases import convert_database, is_earlier_database
from kvorum._member.backend import DB_FILE_NAME
from kvorum._member.backend.database import LOCK_SUFFIX
from kvorum._member.backend.lmdb_header import is_lmdb_file
from kvorum._member.server.repair.startup.file_checks import has_content, lock_database
from kvorum._member.snap.snapshotter import DB_SUFFIX

Step = Callable[[], None]


def get_database(data_dir: Path) -> Path:
    return data_dir / "member" / "snap" / DB_FILE_NAME


def plan_data_directory(
    data_dir: Path, locks: ExitStack, report: Callable[[str], None]
) -> list[Step]:
    """Lock a data directory, and return the steps that convert it. Raises UpgradeError,
    BackendError and OSError, as do the steps."""
    steps: list[Step] = []
    if has_content(database := get_database(data_dir)):
        locks.enter_context(lock_database(database))
        is_earlier = is_earlier_database(database)
    else:
        is_earlier = False
    # The next start may install a database that the member has received from a leader.
    for received in sorted(database.parent.glob(f"*{DB_SUFFIX}")):
        if is_earlier and is_lmdb_file(received) and is_earlier_database(received):
            steps.append(partial(convert_database, received, report))
    if has_earlier_origin(data_dir):
        origin = backup_files.read_earlier_origin(data_dir)
        steps.append(partial(backup_files.replace_origin, data_dir, origin))
    if list_earlier_uploads(data_dir):
        steps.append(partial(backup_files.set_aside_uploads, data_dir, report))
    # This comes last, because members refuse the directory until then.
    if is_earlier:
        steps.append(partial(convert_database, database, report, partial(_delete_index, database)))
    return steps


def _delete_index(database: Path) -> None:
    """The next start builds the index again, so its earlier formats need no conversion."""
    for pattern in ("*index.mdb", f"*index.mdb{LOCK_SUFFIX}"):
        for path in database.parent.glob(pattern):
            path.unlink()
