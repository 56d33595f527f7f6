"""Converts etcd's database file, in bolt format, to Kvorum's backend file, and back."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from itertools import chain
from operator import itemgetter
from pathlib import Path

from kvorum._common.types import KeyValuePair
from kvorum._member.backend import Bucket
from kvorum._member.backend.bucket import exclude_kvorum_keys
from kvorum._member.backend.bulk_load import BucketItems, write_database
from kvorum._member.backend.database import LOCK_SUFFIX
from kvorum._member.backend.read_view import DatabaseView
from kvorum._member.snap.bolt_writer import write_bolt_file
from kvorum._wire.bolt.errors import BoltError
from kvorum._wire.bolt.reader import BoltFile

REVISION_KEY_SIZES = frozenset((17, 18))
"""The length of the keys in bucket ``key``: 17 bytes for a revision, or 18 if it is a deletion."""

ITEMS_PER_BATCH = 500
"""The number of items to lay out at a time."""

PROGRESS_INTERVAL_PAGES = 1024
"""The minimum number of pages to read between two calls of a progress callback."""

_item_key = itemgetter(0)

ProgressCallback = Callable[[int, int], object]
"""Called with the number of bytes read so far, and the size of the file in bytes.

If it raises an exception, the conversion stops.
"""


def _ignore_progress(done: int, total: int) -> None: ...


def convert_bolt_to_backend(
    source: Path, target: Path, progress: ProgressCallback = _ignore_progress
) -> int:
    """Write the whole content of a bolt file to a new backend file. Return the number of keys.

    This blocks, so call it in a thread. Memory use does not grow with the file. When it returns,
    the target is complete and synced. If it raises an exception, the target is deleted. If the
    process is killed, an incomplete target may remain, so use a temporary name and rename the file
    afterwards.

    Raises:
        BoltError: the source is not a valid bolt file, or contains something that etcd never
        writes.
        FileExistsError: ``target`` already exists.
        DatabaseOpenError, CommitError, OSError: the source cannot be read, or the target cannot be
        written.
    """
    with BoltFile(source) as file:
        reader = _ValidatingBoltReader(file, progress)
        write_database(target, reader.iter_batches())
        return reader.key_count


def export_view_to_bolt(
    view: DatabaseView, target: Path, extra_items: Mapping[Bucket, list[KeyValuePair]] | None = None
) -> None:
    """Write the whole content of a view to a new bolt file, and sync it.

    ``extra_items`` contains items to add at the end of each bucket.
    `kvorum._member.snap.bolt_export` produces the same file as a stream of bytes.

    Raises:
        FileExistsError: ``target`` already exists.
        OSError, BackendError: the target cannot be written, or the view cannot be read. In this
        case, the target is deleted.
    """
    extra = extra_items or {}
    chunks = {
        bucket.encode(): chain(
            exclude_kvorum_keys(bucket, view.chunks(bucket, ITEMS_PER_BATCH)),
            [extra.get(bucket, [])],
        )
        for bucket in sorted(Bucket)
    }
    write_bolt_file(target, chunks)


def remove_partial_database(target: Path) -> None:
    """Delete what a killed conversion may have left at ``target``. Raises OSError."""
    # LMDB creates a lock file next to each database that it opens.
    for path in (target, target.with_name(target.name + LOCK_SUFFIX)):
        path.unlink(missing_ok=True)


class _ValidatingBoltReader:
    """Reads a bolt file for `write_database`, and checks that etcd could have written it.

    ``key_count`` counts the keys.
    """

    def __init__(self, file: BoltFile, progress: ProgressCallback) -> None:
        self.key_count = 0
        self._file = file
        self._progress = progress
        self._buckets = {bucket.value.encode(): bucket for bucket in Bucket}

    def iter_batches(self) -> Iterator[BucketItems]:
        """Iterate over the items of the file by bucket, with a list for each leaf."""
        file = self._file
        for name in file.buckets():
            # Refusing a file is better than losing a part of it.
            if name not in self._buckets:
                raise BoltError(file.path, f"it contains a bucket that etcd does not use: {name!r}")
        reported_pages = 0
        for name, items in file.iter_leaf_batches():
            bucket = self._buckets[name]
            if bucket is Bucket.KEY:
                self._validate_revision_keys(items)
            self.key_count += len(items)
            yield bucket, items
            if file.pages_read - reported_pages >= PROGRESS_INTERVAL_PAGES:
                reported_pages = file.pages_read
                self._progress(reported_pages * file.page_size, file.db_size)
        self._progress(file.db_size, file.db_size)

    def _validate_revision_keys(self, items: list[KeyValuePair]) -> None:
        # Check all keys at once, because a call for each key would take longer than everything
        # else.
        if not REVISION_KEY_SIZES.issuperset(map(len, map(_item_key, items))):
            bad_key = next(key for key, _ in items if len(key) not in REVISION_KEY_SIZES)
            raise BoltError(
                self._file.path, f"bucket key contains {bad_key!r}, which is not a revision"
            )
