"""Storage: etcd's buckets in a single LMDB file.

`Backend` collects writes in memory and commits them in the background. `Bucket` contains the names
of the buckets. `ReadView` is a consistent view for readers in other threads.

Start reading with ``bucket.py`` (how keys are stored), then ``database.py`` (how the file is opened
and written), ``write_buffer.py``, ``committer.py`` and ``backend.py``.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

from kvorum._member.backend.bucket import LMDB_MAX_KEY_BYTES, Bucket
from kvorum._member.backend.errors import (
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
from kvorum._member.file_names import DB_FILE_NAME

if TYPE_CHECKING:
    from kvorum._member.backend.backend import INDEX_FILE_NAME, Backend
    from kvorum._member.backend.derived_index_file import (
        IndexFileTransaction,
        KeyIndexFile,
        KeyValueColumns,
        Throttle,
        split_into_chunks,
    )
    from kvorum._member.backend.external_revision_sort import RevisionSorter, SortedRevisionReader
    from kvorum._member.backend.read_view import ReadView
else:
    # These names are loaded on first use, so that reading a backup needs neither LMDB nor asyncio.
    _EXPORTS_BY_MODULE = {
        "backend": "INDEX_FILE_NAME Backend",
        "derived_index_file": (
            "IndexFileTransaction KeyIndexFile KeyValueColumns Throttle split_into_chunks"
        ),
        "external_revision_sort": "RevisionSorter SortedRevisionReader",
        "read_view": "ReadView",
    }

    def __getattr__(name):
        for module, names in _EXPORTS_BY_MODULE.items():
            if name in names.split():
                return getattr(import_module(f"{__name__}.{module}"), name)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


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
