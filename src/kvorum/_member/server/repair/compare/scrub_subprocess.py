"""The local part of a scrub.

LMDB kills the process when it finds an invalid page, so this runs in a subprocess. The member keeps
writing to both files.
"""

from __future__ import annotations

import time
from pathlib import Path
from typing import Final

import lmdb

from kvorum._member.backend import (
    INDEX_FILE_NAME,
    BackendError,
    CorruptDatabaseError,
    CorruptIndexFileError,
    CorruptRecordError,
)
from kvorum._member.backend.cross_process_reader import ReadOnlyDatabase, ReadOnlyIndexFile
from kvorum._member.backend.integrity_check import check_free_list, check_overflow_pages
from kvorum._member.backend.readahead import pause_background_scan
from kvorum._member.mvcc.cross_process_store_reader import CrossProcessStoreReader
from kvorum._member.mvcc.index.disk_index import INDEX_TABLES
from kvorum._member.mvcc.index.layered_index import IndexMismatchError
from kvorum._member.mvcc.integrity_checks import check_store_integrity, iter_corrupt_revisions

FINDINGS: Final = (
    CorruptDatabaseError,
    CorruptIndexFileError,
    IndexMismatchError,
    lmdb.CorruptedError,
)
"""What `scrub_database` raises if something other than a record looks wrong."""


class _ScrubbedDatabase(ReadOnlyDatabase):
    """Collects the revisions of the corrupt records that are read."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.corrupt: set[bytes] = set()

    def report_corruption(self, error: BackendError) -> BackendError:
        if isinstance(error, CorruptRecordError):
            self.corrupt.update(error.revisions)
        return error


def scrub_database(path: Path, *, is_urgent: bool) -> list[bytes]:
    """Return the revisions of corrupt records. Raises one of the `FINDINGS`. An urgent scrub, of a
    database that is known to be corrupt, makes no pauses."""
    database = _ScrubbedDatabase(path)
    readonly = CrossProcessStoreReader(
        database, ReadOnlyIndexFile(path.with_name(INDEX_FILE_NAME), INDEX_TABLES)
    )
    try:
        _check_files(readonly, is_urgent=is_urgent)
    except (CorruptRecordError, *FINDINGS):
        # Corrupt records may be the cause. The member scrubs again after it has repaired them.
        _find_corrupt_records(readonly, database.corrupt)
        if not database.corrupt:
            raise
    finally:
        readonly.end_transactions()
        database.close()
    return sorted(database.corrupt)


def _check_files(readonly: CrossProcessStoreReader, *, is_urgent: bool) -> None:
    fd, started_at = readonly.database.fd, time.monotonic()
    readonly.refresh()
    for revs in check_store_integrity(readonly.store):
        if revs:
            check_overflow_pages(fd, revs[0], revs[-1])
        # LMDB cannot reuse pages while a transaction is open, so each step gets a new one.
        readonly.end_transactions()
        if not is_urgent:
            # A lower priority would not spare the disk, and would starve it on a busy machine.
            pause_background_scan(time.monotonic() - started_at)
        started_at = time.monotonic()
        readonly.refresh()
    check_free_list(fd)


def _find_corrupt_records(readonly: CrossProcessStoreReader, corrupt: set[bytes]) -> None:
    """Check only the records, because reading the index needs the newest of them."""
    reader = readonly.store.reader
    readonly.end_transactions()
    reader.begin_read(readonly.database)
    for revisions in iter_corrupt_revisions(reader):
        corrupt.update(revisions)
        reader.end_read()
        reader.begin_read(readonly.database)
