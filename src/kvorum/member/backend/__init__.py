"""Storage: etcd's buckets in a single LMDB file.

`Backend` collects writes in memory and commits them in the background. `Bucket` contains the names
of the buckets. `ReadView` is a consistent view for readers in other threads.

Start reading with ``bucket.py`` (how keys are stored), then ``database.py`` (how the file is opened
and written), ``layers.py``, ``committer.py`` and ``backend.py``.
"""

from kvorum.member.backend.aside import Aside
from kvorum.member.backend.backend import FILE_NAME, INDEX_NAME, Backend
from kvorum.member.backend.bucket import KEY_LIMIT, Bucket
from kvorum.member.backend.derived import Columns, DerivedFile, Paced, Tables, cut
from kvorum.member.backend.errors import (
    BackendError,
    CommitError,
    CorruptError,
    CorruptRecord,
    DamagedFile,
    DefragError,
    LockedError,
    OpenError,
    ViewLostError,
)
from kvorum.member.backend.sorted_revisions import RevisionReader, SortedRevisions
from kvorum.member.backend.view import ReadView

__all__ = [
    "FILE_NAME",
    "INDEX_NAME",
    "KEY_LIMIT",
    "Aside",
    "Backend",
    "BackendError",
    "Bucket",
    "Columns",
    "CommitError",
    "CorruptError",
    "CorruptRecord",
    "DamagedFile",
    "DefragError",
    "DerivedFile",
    "LockedError",
    "OpenError",
    "Paced",
    "ReadView",
    "RevisionReader",
    "SortedRevisions",
    "Tables",
    "ViewLostError",
    "cut",
]
