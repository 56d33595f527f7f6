"""Runs the local part of a scrub: ``python -m kvorum.member.server.repair.scrub_subprocess FILE
PACE``. It prints the revisions of corrupt records. For anything else that looks wrong, it exits
with `EXIT_CORRUPT`, or with `EXIT_BAD_PAGES` if the member cannot check that while it runs.

LMDB kills the process when it finds an invalid page, so this runs in a subprocess. The member keeps
writing to both files.
"""

from __future__ import annotations

import sys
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
from kvorum.member.backend.integrity_check import (
    EXIT_BAD_PAGES,
    EXIT_CORRUPT,
    check_free_list,
)
from kvorum.member.mvcc.cross_process_store_reader import CrossProcessStoreReader
from kvorum.member.mvcc.index.disk_index import INDEX_TABLES
from kvorum.member.mvcc.index.layered_index import IndexMismatchError
from kvorum.member.mvcc.integrity_checks import check_store_integrity, iter_corrupt_revisions

DUTY_CYCLE: Final = 0.2
"""The share of a core that a routine scrub uses at most. Its priority is not lowered, because it
would then hardly run on a busy machine."""
URGENT_PACE: Final = "urgent"
"""The pace of a scrub without pauses, for a database that is known to be corrupt."""


def scrub_database(path: Path, *, is_urgent: bool) -> None:
    """Print the revisions of corrupt records. For any other corruption, raise one of the errors
    that `main` handles."""
    readonly = CrossProcessStoreReader(
        ReadOnlyDatabase(path), ReadOnlyIndexFile(path.with_name(INDEX_FILE_NAME), INDEX_TABLES)
    )

    def throttle(step_started_at: float) -> None:
        # LMDB cannot reuse pages while a transaction is open, so each step gets a new one.
        readonly.end_transactions()
        if not is_urgent:
            time.sleep((time.process_time() - step_started_at) * (1 / DUTY_CYCLE - 1))

    reader, is_intact = readonly.store.reader, True
    started_at = time.process_time()
    reader.begin_read(readonly.database)
    for revisions in iter_corrupt_revisions(reader):
        for rev in revisions:
            is_intact = False
            print(rev.hex())
        throttle(started_at)
        started_at = time.process_time()
        reader.begin_read(readonly.database)
    # Reading the index needs the newest records. The member scrubs again after the repair.
    if is_intact:
        readonly.refresh()
        for _ in check_store_integrity(readonly.store):
            throttle(started_at)
            started_at = time.process_time()
            readonly.refresh()
    readonly.end_transactions()
    try:
        check_free_list(readonly.database.env)
    except CorruptDatabaseError as error:
        print(error, file=sys.stderr)
        sys.exit(EXIT_BAD_PAGES)


def main(path: str, pace: str) -> None:
    try:
        scrub_database(Path(path), is_urgent=pace == URGENT_PACE)
    except CorruptRecordError as error:
        print(*(rev.hex() for rev in error.revisions))
    except (
        CorruptDatabaseError,
        CorruptIndexFileError,
        IndexMismatchError,
        lmdb.CorruptedError,
    ) as error:
        print(error, file=sys.stderr)
        sys.exit(EXIT_CORRUPT)


if __name__ == "__main__":
    main(*sys.argv[1:])
