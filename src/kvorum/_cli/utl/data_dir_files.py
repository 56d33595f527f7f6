"""Finds the files in a data directory, waits for files that are in use, and converts errors to
messages."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from kvorum._cli.framework.errors import CommandError
from kvorum._common import log
from kvorum._member.backend import DB_FILE_NAME, BackendError
from kvorum._member.file_names import BOLT_FILE_NAME
from kvorum._member.snap.errors import SnapError
from kvorum._member.wal.errors import WALError
from kvorum._wire.bolt.errors import BoltError


@contextmanager
def translate_file_errors(template: str = "{}") -> Iterator[None]:
    """Convert errors about files to a `CommandError`. ``template`` is its message, with ``{}`` as a
    placeholder for the error. Log lines are written to standard error in a readable format."""
    log.configure_logging(format="console")
    try:
        yield
    except (BackendError, BoltError, SnapError, WALError) as error:
        raise CommandError(template.format(error)) from error
    except OSError as error:
        raise CommandError(template.format(format_os_error(error))) from error


def format_os_error(error: OSError) -> str:
    """Return the error message in Go's form: ``open backup.db: permission denied``."""
    reason = (error.strerror or str(error)).lower()
    return f"open {error.filename}: {reason}" if error.filename else reason


def check_exists(path: Path, template: str = "{}") -> None:
    """Raise `CommandError` with etcdutl's message if a file does not exist. For ``template``, see
    `translate_file_errors`."""
    try:
        path.stat()
    except OSError as error:
        text = f"stat {path}: {(error.strerror or '').lower()}"
        raise CommandError(template.format(text)) from None


def get_snap_dir(data_dir: Path) -> Path:
    return data_dir / "member" / "snap"


def get_wal_dir(data_dir: Path) -> Path:
    return data_dir / "member" / "wal"


def find_database_in_data_dir(data_dir: Path) -> Path:
    """Return the database that a Kvorum member would use in this directory. It may not exist.
    Raises `CommandError` if the manifest cannot be read."""
    # Imported here, because commands that read a backup do not need it.
    from kvorum._member.server.repair.datadir_manifest import DataDirManifest

    kvorum_db = get_snap_dir(data_dir) / DB_FILE_NAME
    etcd_db = kvorum_db.with_name(BOLT_FILE_NAME)
    if kvorum_db.exists():
        return kvorum_db
    # Once Kvorum has run here, a bbolt file is either out of date, or an empty one from etcdutl.
    member_dir = get_snap_dir(data_dir).parent
    with translate_file_errors():
        has_kvorum_run = member_dir.is_dir() and DataDirManifest(member_dir).data.member_id
    return kvorum_db if has_kvorum_run else etcd_db


def resolve_database_path(path: Path) -> Path:
    """Return the path itself if it is a file, or the path of the database in a data directory.
    Raises `CommandError` if the file does not exist."""
    db_path = find_database_in_data_dir(path) if path.is_dir() else path
    check_exists(db_path)
    return db_path
