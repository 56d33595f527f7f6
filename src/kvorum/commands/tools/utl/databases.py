"""Reads databases of etcd and Kvorum in the same way, and copies them in either format."""

from __future__ import annotations

import fcntl
import os
import shutil
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from itertools import chain
from pathlib import Path
from typing import NamedTuple

from kvorum.commands.tools.utl.files import patiently
from kvorum.common.bolt.reader import BoltFile
from kvorum.common.directories import durable_rename
from kvorum.common.types import Item
from kvorum.member.backend import Bucket, CorruptError, LockedError
from kvorum.member.backend.bulk import write_database
from kvorum.member.backend.check import check_file
from kvorum.member.backend.database import LOCK_SUFFIX, BucketWrites, Database
from kvorum.member.backend.foreign import foreign_view
from kvorum.member.backend.image import image_size, is_image
from kvorum.member.backend.view import DatabaseView
from kvorum.member.snap.bolt_edit import change_bolt
from kvorum.member.snap.bolt_view import BoltView
from kvorum.member.snap.convert import convert_bolt, remove_partial, write_bolt
from kvorum.member.snap.snapshotter import TEMPORARY_PREFIX

_CHUNK = 2000
"""The number of records that are copied at a time."""


class AnyDatabase(NamedTuple):
    """An open database. ``size`` is in bytes and includes free pages.

    If ``view`` differs from the contents of the file at ``path``, ``newest`` is its newest
    revision.
    """

    path: Path
    is_etcds: bool
    size: int
    view: DatabaseView
    newest: int = 0

    def content(self, bucket: str) -> dict[bytes, bytes]:
        """Return all records of a small bucket."""
        return dict(chain.from_iterable(self.view.chunks(bucket, _CHUNK)))


class MetaRecords:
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


@contextmanager
def open_source(path: Path, timeout: float) -> Iterator[AnyDatabase]:
    """Open a database of etcd or Kvorum for reading, with a lock that prevents writes.

    Raises BoltError, BackendError or OSError if the database is damaged, cannot be read, or is in
    use for longer than ``timeout`` seconds.
    """
    if is_image(path):
        with _shared_lock(path, timeout):
            try:
                check_file(path, records=True)
            except CorruptError as error:
                raise CorruptError(f"the database {path} is damaged: {error}") from error
            size = image_size(path)
            with foreign_view(path, size, lock=False) as view:
                yield AnyDatabase(path, False, size, view)
    else:
        with patiently(lambda: BoltFile(path), timeout) as file:
            yield AnyDatabase(path, True, file.db_size, BoltView(file))


@contextmanager
def _shared_lock(path: Path, timeout: float) -> Iterator[None]:
    """Hold a lock that several readers can share. Members hold an exclusive lock on their
    database."""
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        patiently(lambda: _lock_shared(path, fd), timeout)
        yield
    finally:
        os.close(fd)


def _lock_shared(path: Path, fd: int) -> None:
    try:
        fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        raise LockedError(f"the database {path} is in use by another process") from None


More = Mapping[Bucket, list[Item]]
"""Records to append to each bucket."""


def copy(source: AnyDatabase, target: Path, *, to_etcd: bool, more: More | None = None) -> None:
    """Copy a database to a new file, in the format of etcd or Kvorum. If this fails, an incomplete
    file remains."""
    if source.is_etcds and to_etcd and not more and not source.newest:
        shutil.copyfile(source.path, target)
        # Other users may be able to read a backup, but not a member's database.
        target.chmod(0o600)
        # Remove the checksum at the end of a backup.
        os.truncate(target, source.size)
    else:
        rewrite(source, target, to_etcd=to_etcd, more=more)


def rewrite(source: AnyDatabase, target: Path, *, to_etcd: bool, more: More | None = None) -> None:
    """Copy a database like `copy`, but without its free pages."""
    if to_etcd:
        write_bolt(source.view, target, more)
    elif source.is_etcds and not more and not source.newest:
        convert_bolt(source.path, target)
    else:
        write_database(target, _batches(source.view, more or {}))


def _batches(view: DatabaseView, more: More) -> Iterator[tuple[Bucket, list[Item]]]:
    for bucket in Bucket:
        for chunk in view.chunks(bucket, _CHUNK):
            yield bucket, chunk
        yield bucket, more.get(bucket, [])


@contextmanager
def replacing(path: Path) -> Iterator[Path]:
    """Return the path for a new file. At the end, it replaces the file at ``path``; after an error,
    it is deleted."""
    # Members delete files with such names when they start.
    unfinished = path.with_name(f"{TEMPORARY_PREFIX}-{path.name}")
    remove_partial(unfinished)
    try:
        yield unfinished
        durable_rename(unfinished, path)
    except BaseException:
        remove_partial(unfinished)
        raise


def change(path: Path, changes: Mapping[Bucket, BucketWrites]) -> None:
    """Change small buckets of a database in place, in one transaction. Raises BoltError,
    BackendError."""
    if not is_image(path):
        change_bolt(path, changes)
        return
    database = Database(path)
    try:
        database.write(changes.items())
    finally:
        database.close()
        path.with_name(path.name + LOCK_SUFFIX).unlink(missing_ok=True)
