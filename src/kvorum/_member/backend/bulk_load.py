"""Writes a complete database from a snapshot."""

from __future__ import annotations

import os
from collections.abc import Iterable
from operator import itemgetter
from pathlib import Path
from typing import Final

import lmdb

from kvorum._common.fsync import fsync_directory
from kvorum._common.tuning import advise_cache
from kvorum._common.types import KeyValuePair
from kvorum._member.backend.bucket import Bucket
from kvorum._member.backend.database import LOCK_SUFFIX, Database
from kvorum._member.backend.errors import CommitError

BATCH_BYTES: Final = 1 << 20
"""How many bytes one transaction writes. They are in memory until the transaction is committed."""
_ITEM_OVERHEAD_BYTES: Final = 64
"""The number of bytes counted for each item in addition to its value."""

BucketItems = tuple[Bucket, list[KeyValuePair]]

_get_value: Final = itemgetter(1)


def write_database(path: Path, batches: Iterable[BucketItems]) -> None:
    """Write the items of buckets to a new database file, and sync it.

    If revisions are in ascending order, this is faster and uses less space. A file that cannot be
    completed is deleted. Call this in a thread, because it can take a long time.

    Raises:
        FileExistsError: there already is a file at `path`.
        DatabaseOpenError: the file cannot be created.
        CommitError: the file cannot be written.
    """
    path.touch(mode=0o600, exist_ok=False)
    try:
        # Sync the file only once, at the end, because an incomplete file is useless.
        database = Database(path, synced=False)
        try:
            _write_batches(database, batches)
            database.sync()
        except lmdb.Error as error:
            raise CommitError(f"cannot write the database {path}: {error}") from error
        finally:
            database.close()
        path.with_name(path.name + LOCK_SUFFIX).unlink(missing_ok=True)
        fsync_directory(path.parent)
    except BaseException:
        path.unlink(missing_ok=True)
        path.with_name(path.name + LOCK_SUFFIX).unlink(missing_ok=True)
        raise


def _write_batches(database: Database, batches: Iterable[BucketItems]) -> None:
    """Write the items in transactions of about `BATCH_BYTES`."""
    pending: dict[Bucket, list[KeyValuePair]] = {}
    size = written = 0
    for bucket, items in batches:
        pending.setdefault(bucket, []).extend(items)
        size += sum(map(len, map(_get_value, items))) + _ITEM_OVERHEAD_BYTES * len(items)
        if size >= BATCH_BYTES:
            database.write_with_map_growth(database.append, pending.items())
            pending, size = {}, 0
            written = _start_writeback(database.fd, written)
    database.write_with_map_growth(database.append, pending.items())


def _start_writeback(fd: int, start: int) -> int:
    """Let the disk write the file from ``start`` on, so that the final sync has little left to do.
    Return the end of the file."""
    end = os.fstat(fd).st_size
    # With this advice, Linux starts to write the changed pages. It keeps those in its cache.
    advise_cache(fd, start, end - start, "DONTNEED")
    return end
