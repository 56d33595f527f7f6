"""Storage: etcd's buckets in a single LMDB file.

`Backend` collects writes in memory and commits them in the background. `Bucket` contains the names
of the buckets. `ReadView` is a consistent view for readers in other threads.

Start reading with ``bucket.py`` (how keys are stored), then ``database.py`` (how the file is opened
and written), ``write_buffer.py``, ``committer.py`` and ``backend.py``.
"""

from kvorum.member.backend.backend import DB_FILE_NAME, INDEX_FILE_NAME, Backend
from kvorum.member.backend.bucket import LMDB_MAX_KEY_BYTES, Bucket
from kvorum.member.backend.derived_index_file import (
    IndexFileTransaction,
    KeyIndexFile,
    KeyValueColumns,
    Throttle,
    split_into_chunks,
)
from kvorum.member.backend.errors import (
    BackendError,
    CommitError,
    CorruptDatabaseError,
    CorruptIndexFileError,
    CorruptRecordError,
    DatabaseLockedError,
    DatabaseOpenError,
    DefragError,
    ViewClosedError,
)
from kvorum.member.backend.external_revision_sort import (
    RevisionSorter,
    SortedRevisionReader,
)
from kvorum.member.backend.read_view import ReadView

__all__ = [
    "DB_FILE_NAME",
    "INDEX_FILE_NAME",
    "LMDB_MAX_KEY_BYTES",
    "Backend",
    "BackendError",
    "Bucket",
    "CommitError",
    "CorruptDatabaseError",
    "CorruptIndexFileError",
    "CorruptRecordError",
    "DatabaseLockedError",
    "DatabaseOpenError",
    "DefragError",
    "IndexFileTransaction",
    "KeyIndexFile",
    "KeyValueColumns",
    "ReadView",
    "RevisionSorter",
    "SortedRevisionReader",
    "Throttle",
    "ViewClosedError",
    "split_into_chunks",
]
