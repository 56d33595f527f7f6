"""Reads databases of etcd and Kvorum in the same way, and copies them in either format."""

from __future__ import annotations

import fcntl
import os
import shutil
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from itertools import chain
from pathlib import Path
from typing import Final, NamedTuple, TypeVar

from kvorum.bolt.errors import BoltLockedError
from kvorum.bolt.reader import BoltFile
from kvorum.common.fsync import durable_rename
from kvorum.common.progress import measure_file, report_phase
from kvorum.common.types import KeyValuePair
from kvorum.member.backend import Bucket, CorruptDatabaseError, DatabaseLockedError
from kvorum.member.backend.bulk_load import write_database
from kvorum.member.backend.cross_process_reader import open_readonly_view
from kvorum.member.backend.database import LOCK_SUFFIX, BucketWrites, Database
from kvorum.member.backend.format_version import check_database_version
from kvorum.member.backend.integrity_check import check_file_integrity
from kvorum.member.backend.raw_file_copy import is_lmdb_file, read_lmdb_file_size
from kvorum.member.backend.read_view import DatabaseView
from kvorum.member.backend.tracked_view import TrackedView
from kvorum.member.snap.bolt_backend_reader import BoltView
from kvorum.member.snap.bolt_convert import (
    convert_bolt_to_backend,
    export_view_to_bolt,
    remove_partial_database,
)
from kvorum.member.snap.bolt_edit import update_bolt_buckets
from kvorum.member.snap.snapshotter import TEMPORARY_PREFIX

T = TypeVar("T")

LOCK_RETRY_SECONDS: Final = 0.05
"""Seconds between two attempts to open a database that is in use."""
_CHUNK_RECORDS = 2000
"""The number of records that are copied at a time."""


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
        return dict(chain.from_iterable(self.view.chunks(bucket, _CHUNK_RECORDS)))


class MetaBucketBuffer:
    """The metadata of a database, and pending changes to it."""

    def __init__(self, content: dict[bytes, bytes]) -> None:
        self._content = content
        self.changes: dict[bytes, bytes | None] = {}

    def get(self, bucket: str, key: bytes) -> bytes | None:
        assert bucket == Bucket.META, bucket
        return self._content.get(key)

    def put(self, bucket: str, key: bytes, value: bytes) -> None:
        assert bucket == Bucket.META, bucket
        self.changes[key] = value

    def delete(self, bucket: str, key: bytes) -> None:
        assert bucket == Bucket.META, bucket
        self.changes[key] = None


class BucketBuffer:
    """The small buckets of a database as a `BucketStore`, and pending changes to them."""

    def __init__(self, source: SourceDatabase) -> None:
        self._source = source
        self.changes: dict[Bucket, dict[bytes, bytes | None]] = {}

    def get(self, bucket: str, key: bytes) -> bytes | None:
        return dict(self.range(bucket, key, key + b"\0")).get(key)

    def put(self, bucket: str, key: bytes, value: bytes) -> None:
        self.changes.setdefault(Bucket(bucket), {})[key] = value

    def delete(self, bucket: str, key: bytes) -> None:
        self.changes.setdefault(Bucket(bucket), {})[key] = None

    def range(self, bucket: str, lo: bytes, hi: bytes | None) -> list[KeyValuePair]:
        content = self._source.read_bucket(bucket) | self.changes.get(Bucket(bucket), {})
        return [
            (key, value)
            for key, value in sorted(content.items())
            if value is not None and lo <= key and (hi is None or key < hi)
        ]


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
        with _hold_shared_lock(path, timeout):
            check_database_version(path)
            report_phase("Checking the database")
            try:
                check_file_integrity(path, check_records=True)
            except CorruptDatabaseError as error:
                raise CorruptDatabaseError(f"the database {path} is damaged: {error}") from error
            size = read_lmdb_file_size(path)
            with open_readonly_view(path, size, lock=False) as view:
                yield SourceDatabase(path, False, size, TrackedView(view, view.count(Bucket.KEY)))
    else:
        with retry_while_locked(lambda: BoltFile(path), timeout) as file:
            tracked = TrackedView(BoltView(file), file.db_size, in_bytes=True)
            yield SourceDatabase(path, True, file.db_size, tracked)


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


ExtraRecords = Mapping[Bucket, list[KeyValuePair]]
"""Records to append to each bucket."""


def copy_database(
    source: SourceDatabase, target: Path, *, to_etcd: bool, extra: ExtraRecords | None = None
) -> None:
    """Copy a database to a new file, in the format of etcd or Kvorum. If this fails, an incomplete
    file remains."""
    if source.is_bolt and to_etcd and not extra and not source.newest_revision:
        report_phase("Copying the database", lambda: measure_file(target, source.size))
        shutil.copyfile(source.path, target)
        # Other users may be able to read a backup, but not a member's database.
        target.chmod(0o600)
        # Remove the checksum at the end of a backup.
        os.truncate(target, source.size)
    else:
        copy_defragmented(source, target, to_etcd=to_etcd, extra=extra)


def copy_defragmented(
    source: SourceDatabase, target: Path, *, to_etcd: bool, extra: ExtraRecords | None = None
) -> None:
    """Copy a database like `copy_database`, but without its free pages."""
    if to_etcd:
        export_view_to_bolt(source.view, target, extra)
    elif source.is_bolt and not extra and not source.newest_revision:
        convert_bolt_to_backend(source.path, target, _report_conversion)
    else:
        write_database(target, _iter_record_batches(source.view, extra or {}))


def _report_conversion(done: int, total: int) -> None:
    report_phase("Converting the database", lambda: min(done / total, 1.0))


def _iter_record_batches(
    view: DatabaseView, extra: ExtraRecords
) -> Iterator[tuple[Bucket, list[KeyValuePair]]]:
    for bucket in Bucket:
        for chunk in view.chunks(bucket, _CHUNK_RECORDS):
            yield bucket, chunk
        yield bucket, extra.get(bucket, [])


@contextmanager
def replace_atomically(path: Path) -> Iterator[Path]:
    """Return the path for a new file. At the end, it replaces the file at ``path``; after an error,
    it is deleted."""
    # Members delete files with such names when they start.
    temp_path = path.with_name(f"{TEMPORARY_PREFIX}-{path.name}")
    remove_partial_database(temp_path)
    try:
        yield temp_path
        durable_rename(temp_path, path)
    except BaseException:
        remove_partial_database(temp_path)
        raise


def update_buckets(path: Path, changes: Mapping[Bucket, BucketWrites]) -> None:
    """Change small buckets of a database in place, in one transaction. Raises BoltError,
    BackendError."""
    if not is_lmdb_file(path):
        update_bolt_buckets(path, changes)
        return
    database = Database(path)
    try:
        database.write(changes.items())
    finally:
        database.close()
        path.with_name(path.name + LOCK_SUFFIX).unlink(missing_ok=True)
