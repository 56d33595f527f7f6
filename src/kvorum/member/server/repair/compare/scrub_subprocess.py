"""The local part of a scrub.

LMDB kills the process when it finds an invalid page, so this runs in a subprocess. The member keeps
writing to both files.
"""

from __future__ import annotations

import time
from pathlib import Path
from typing import Final

import lmdb

from kvorum.member.backend import (
    INDEX_FILE_NAME,
    CorruptDatabaseError,
    CorruptIndexFileError,
    CorruptRecordError,
)
from kvorum.member.backend.cross_process_reader import ReadOnlyDatabase, ReadOnlyIndexFile
from kvorum.member.backend.integrity_check import check_free_list
from kvorum.member.mvcc.cross_process_store_reader import CrossProcessStoreReader
from kvorum.member.mvcc.index.disk_index import INDEX_TABLES
from kvorum.member.mvcc.index.layered_index import IndexMismatchError
from kvorum.member.mvcc.integrity_checks import check_store_integrity, iter_corrupt_revisions

DUTY_CYCLE: Final = 0.2
"""The share of a core that a routine scrub uses at most. Its priority is not lowered, because it
would then hardly run on a busy machine."""
FINDINGS: Final = (
    CorruptDatabaseError,
    CorruptIndexFileError,
    IndexMismatchError,
    lmdb.CorruptedError,
)
"""What `scrub_database` raises if something other than a record looks wrong."""


def scrub_database(path: Path, *, is_urgent: bool) -> list[bytes]:
    """Return the revisions of corrupt records. Raises one of the `FINDINGS`. An urgent scrub, of a
    database that is known to be corrupt, makes no pauses."""
    corrupt: list[bytes] = []
    try:
        _check_files(path, corrupt, is_urgent=is_urgent)
    except CorruptRecordError as error:
        corrupt += error.revisions
    return corrupt


def _check_files(path: Path, corrupt: list[bytes], *, is_urgent: bool) -> None:
    readonly = CrossProcessStoreReader(
        ReadOnlyDatabase(path), ReadOnlyIndexFile(path.with_name(INDEX_FILE_NAME), INDEX_TABLES)
    )

    def throttle(step_started_at: float) -> None:
        # LMDB cannot reuse pages while a transaction is open, so each step gets a new one.
        readonly.end_transactions()
        if not is_urgent:
            time.sleep((time.process_time() - step_started_at) * (1 / DUTY_CYCLE - 1))

    reader = readonly.store.reader
    started_at = time.process_time()
    reader.begin_read(readonly.database)
    for revisions in iter_corrupt_revisions(reader):
        corrupt += revisions
        throttle(started_at)
        started_at = time.process_time()
        reader.begin_read(readonly.database)
    # Reading the index needs the newest records. The member scrubs again after the repair.
    if not corrupt:
        readonly.refresh()
        for _ in check_store_integrity(readonly.store):
            throttle(started_at)
            started_at = time.process_time()
            readonly.refresh()
    readonly.end_transactions()
    check_free_list(readonly.database.env)
