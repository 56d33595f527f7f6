"""Reads databases of etcd and Kvorum in the same way."""

from __future__ import annotations

import fcntl
import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple, TypeVar

from kvorum._common.progress import report_phase
from kvorum._member.backend import Bucket, CorruptDatabaseError, DatabaseLockedError
from kvorum._member.backend.lmdb_header import is_lmdb_file
from kvorum._member.backend.tracked_view import TrackedView
from kvorum._member.snap.bolt_backend_reader import BoltView
from kvorum._wire.bolt.errors import BoltLockedError
from kvorum._wire.bolt.reader import BoltFile

if TYPE_CHECKING:
    from kvorum._member.backend.read_view import DatabaseView

T = TypeVar("T")

LOCK_RETRY_SECONDS: Final = 0.05
"""Seconds between two attempts to open a database that is in use."""
CHUNK_RECORDS: Final = 2000
"""The number of records that are read at a time."""


class SourceDatabase(NamedTuple):
    """An open database. ``size`` is in bytes and includes free pages.

    If ``view`` differs from the contents of the file at ``path``, ``newest_revision`` is its newest
    revision.
    """

    path: Path
    is_bolt: bool
    size: int
    view: DatabaseView
    newest_revision: int = 0

    def read_bucket(self, bucket: str) -> dict[bytes, bytes]:
        """Return all records of a small bucket."""
        return dict(chain.from_iterable(self.view.chunks(bucket, CHUNK_RECORDS)))


def retry_while_locked(attempt: Callable[[], T], timeout: float) -> T:
    """Try to open a database, and retry for up to ``timeout`` seconds while another process uses
    it. 0 means no limit."""
    deadline = time.monotonic() + timeout
    while True:
        try:
            return attempt()
        except (BoltLockedError, DatabaseLockedError):
            if timeout and time.monotonic() >= deadline:
                raise
            time.sleep(LOCK_RETRY_SECONDS)


@contextmanager
def open_database_readonly(path: Path, timeout: float) -> Iterator[SourceDatabase]:
    """Open a database of etcd or Kvorum for reading, with a lock that prevents writes.

    Raises BoltError, BackendError or OSError if the database is corrupt, is from another release,
    cannot be read, or is in use for longer than ``timeout`` seconds.
    """
    if is_lmdb_file(path):
        with _hold_shared_lock(path, timeout), _open_lmdb_file(path) as source:
            yield source
    else:
        with retry_while_locked(lambda: BoltFile(path), timeout) as file:
            tracked = TrackedView(BoltView(file), file.db_size, in_bytes=True)
            yield SourceDatabase(path, True, file.db_size, tracked)


@contextmanager
def _open_lmdb_file(path: Path) -> Iterator[SourceDatabase]:
    # Imported here, because they take longer to load than a small backup takes to read.
    from kvorum._member.backend.cross_process_reader import open_readonly_view
    from kvorum._member.backend.format_version import check_database_version
    from kvorum._member.backend.integrity_check import check_file_integrity
    from kvorum._member.backend.raw_file_copy import read_lmdb_file_size

    check_database_version(path)
    report_phase("Checking the database")
    try:
        check_file_integrity(path, check_records=True)
    except CorruptDatabaseError as error:
        raise CorruptDatabaseError(f"the database {path} is damaged: {error}") from error
    size = read_lmdb_file_size(path)
    with open_readonly_view(path, size, lock=False) as view:
        yield SourceDatabase(path, False, size, TrackedView(view, view.count(Bucket.KEY)))


@contextmanager
def _hold_shared_lock(path: Path, timeout: float) -> Iterator[None]:
    """Hold a lock that several readers can share. Members hold an exclusive lock on their
    database."""
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        retry_while_locked(lambda: _try_shared_flock(path, fd), timeout)
        yield
    finally:
        os.close(fd)


def _try_shared_flock(path: Path, fd: int) -> None:
    try:
        fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        raise DatabaseLockedError(f"the database {path} is in use by another process") from None
