"""Copies and changes databases of etcd and Kvorum, in either format."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from kvorum._common.fsync import durable_rename
from kvorum._common.progress import report_phase
from kvorum._common.types import KeyValuePair
from kvorum._hosting.provisioning.source_database import CHUNK_RECORDS, SourceDatabase
from kvorum._member.backend import Bucket
from kvorum._member.backend.bulk_load import write_database
from kvorum._member.backend.database import LOCK_SUFFIX, BucketWrites, Database
from kvorum._member.backend.lmdb_header import is_lmdb_file
from kvorum._member.backend.read_view import DatabaseView
from kvorum._member.snap.bolt_convert import (
    convert_bolt_to_backend,
    export_view_to_bolt,
    remove_partial_database,
)
from kvorum._member.snap.bolt_edit import update_bolt_buckets
from kvorum._member.snap.snapshotter import TEMPORARY_PREFIX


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


ExtraRecords = Mapping[Bucket, list[KeyValuePair]]
"""Records to append to each bucket."""


def copy_database(
    source: SourceDatabase, target: Path, *, to_etcd: bool, extra: ExtraRecords | None = None
) -> None:
    """Copy a database to a new file without free pages, in the format of etcd or Kvorum. If this
    fails, an incomplete file remains.

    Even a bolt file is laid out again, because Kvorum has written backups whose trees crash etcd.
    """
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
        for chunk in view.chunks(bucket, CHUNK_RECORDS):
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
