"""Finds the files in a data directory, waits for files that are in use, and converts errors to
messages."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final, TypeVar

from kvorum.commands.tools.errors import Failure
from kvorum.common import log
from kvorum.common.bolt.errors import BoltError, BoltLocked
from kvorum.member.backend import FILE_NAME, BackendError, LockedError
from kvorum.member.snap.errors import SnapError
from kvorum.member.wal.errors import WALError

T = TypeVar("T")

ETCD_NAME: Final = "db"
"""The name of etcd's database in ``member/snap``. Kvorum's is `FILE_NAME`."""
RETRY: Final = 0.05
"""Seconds between two attempts to open a database that is in use."""


@contextmanager
def reported(prefix: str = "{}") -> Iterator[None]:
    """Convert errors about files to a `Failure`. ``prefix`` is its message, with ``{}`` as a
    placeholder for the error. Log lines are written to standard error in a readable format."""
    log.configure(format="console")
    try:
        yield
    except (BackendError, BoltError, SnapError, WALError) as error:
        raise Failure(prefix.format(error)) from error
    except OSError as error:
        raise Failure(prefix.format(os_error_text(error))) from error


def os_error_text(error: OSError) -> str:
    """Return the error message in Go's form: ``open backup.db: permission denied``."""
    reason = (error.strerror or str(error)).lower()
    return f"open {error.filename}: {reason}" if error.filename else reason


def check_exists(path: Path, prefix: str = "{}") -> None:
    """Raise Failure with etcdutl's message if a file does not exist. For ``prefix``, see
    `reported`."""
    try:
        path.stat()
    except OSError as error:
        text = f"stat {path}: {(error.strerror or '').lower()}"
        raise Failure(prefix.format(text)) from None


def snap_folder(data_dir: Path) -> Path:
    return data_dir / "member" / "snap"


def wal_folder(data_dir: Path) -> Path:
    return data_dir / "member" / "wal"


def database_in(data_dir: Path) -> Path:
    """Return the database that a Kvorum member would use in this directory. If there are both
    kinds, this is Kvorum's."""
    ours = snap_folder(data_dir) / FILE_NAME
    return ours if ours.exists() else snap_folder(data_dir) / ETCD_NAME


def database_at(path: Path) -> Path:
    """Return the path itself if it is a file, or the path of the database in a data directory.
    Raises Failure if the file does not exist."""
    found = database_in(path) if path.is_dir() else path
    check_exists(found)
    return found


def patiently(attempt: Callable[[], T], timeout: float) -> T:
    """Try to open a database, and retry for up to ``timeout`` seconds while another process uses
    it. 0 means no limit."""
    end = time.monotonic() + timeout
    while True:
        try:
            return attempt()
        except (BoltLocked, LockedError):
            if timeout and time.monotonic() >= end:
                raise
            time.sleep(RETRY)
