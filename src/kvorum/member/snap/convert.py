"""Converts etcd's database file, in bolt format, to Kvorum's backend file, and back."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from itertools import chain
from operator import itemgetter
from pathlib import Path

from kvorum.common.bolt.errors import BoltError
from kvorum.common.bolt.reader import BoltFile
from kvorum.common.types import Item
from kvorum.member.backend import Bucket
from kvorum.member.backend.bucket import etcds_items
from kvorum.member.backend.bulk import BucketItems, write_database
from kvorum.member.backend.database import LOCK_SUFFIX
from kvorum.member.backend.view import DatabaseView
from kvorum.member.snap.bolt_writer import write_buckets

REVISION_SIZES = frozenset((17, 18))
"""The length of the keys in bucket ``key``: 17 bytes for a revision, or 18 if it is a deletion."""

WRITTEN_ITEMS = 500
"""The number of items to lay out at a time."""

PROGRESS_PAGES = 1024
"""The minimum number of pages to read between two calls of a progress callback."""

_key_of = itemgetter(0)

ReportProgress = Callable[[int, int], object]
"""Called with the number of bytes read so far, and the size of the file in bytes.

If it raises an exception, the conversion stops.
"""


def _no_progress(done: int, total: int) -> None: ...


def convert_bolt(source: Path, target: Path, progress: ReportProgress = _no_progress) -> int:
    """Write the whole content of a bolt file to a new backend file. Return the number of keys.

    This blocks, so call it in a thread. Memory use does not grow with the file. When it returns,
    the target is complete and synced. If it raises an exception, the target is deleted. If the
    process is killed, an incomplete target may remain, so use a temporary name and rename the file
    afterwards.

    Raises:
        BoltError: the source is not a valid bolt file, or contains something that etcd never
        writes.
        FileExistsError: ``target`` already exists.
        OpenError, CommitError, OSError: the source cannot be read, or the target cannot be written.
    """
    with BoltFile(source) as file:
        reading = _Reading(file, progress)
        write_database(target, reading.batches())
        return reading.entries


def write_bolt(
    view: DatabaseView, target: Path, more: Mapping[Bucket, list[Item]] | None = None
) -> None:
    """Write the whole content of a view to a new bolt file, and sync it.

    ``more`` contains items to add at the end of each bucket. `kvorum.member.snap.bolt_export`
    produces the same file as a stream of bytes.

    Raises:
        FileExistsError: ``target`` already exists.
        OSError, BackendError: the target cannot be written, or the view cannot be read. In this
        case, the target is deleted.
    """
    last = more or {}
    chunks = {
        bucket.encode(): chain(
            etcds_items(bucket, view.chunks(bucket, WRITTEN_ITEMS)), [last.get(bucket, [])]
        )
        for bucket in sorted(Bucket)
    }
    write_buckets(target, chunks)


def remove_partial(target: Path) -> None:
    """Delete what a killed conversion may have left at ``target``. Raises OSError."""
    # LMDB creates a lock file next to each database that it opens.
    for path in (target, target.with_name(target.name + LOCK_SUFFIX)):
        path.unlink(missing_ok=True)


class _Reading:
    """Reads a bolt file for `write_database`, and checks that etcd can have written it.

    ``entries`` counts the keys.
    """

    def __init__(self, file: BoltFile, progress: ReportProgress) -> None:
        self.entries = 0
        self._file = file
        self._progress = progress
        self._buckets = {bucket.value.encode(): bucket for bucket in Bucket}

    def batches(self) -> Iterator[BucketItems]:
        """Iterate over the items of the file by bucket, with a list for each leaf."""
        file = self._file
        for name in file.buckets():
            # Refusing a file is better than losing a part of it.
            if name not in self._buckets:
                raise BoltError(file.path, f"it contains a bucket that etcd does not use: {name!r}")
        reported = 0
        for name, items in file.batches():
            bucket = self._buckets[name]
            if bucket is Bucket.KEY:
                self._check_revisions(items)
            self.entries += len(items)
            yield bucket, items
            if file.pages_read - reported >= PROGRESS_PAGES:
                reported = file.pages_read
                self._progress(reported * file.page_size, file.db_size)
        self._progress(file.db_size, file.db_size)

    def _check_revisions(self, items: list[Item]) -> None:
        # Check all keys at once, because a call for each key would take longer than everything
        # else.
        if not REVISION_SIZES.issuperset(map(len, map(_key_of, items))):
            wrong = next(key for key, _ in items if len(key) not in REVISION_SIZES)
            raise BoltError(
                self._file.path, f"bucket key contains {wrong!r}, which is not a revision"
            )
