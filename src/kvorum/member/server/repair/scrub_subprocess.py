"""Runs the local part of a scrub: ``python -m kvorum.member.server.repair.scrub_subprocess FILE
PACE``. It prints the revisions of damaged records, and exits with `EXIT_DAMAGED` for other damage.

LMDB kills the process when it finds an invalid page, so this runs in a separate one. The member
keeps writing to both files.
"""

from __future__ import annotations

import os
import sys
import time
from pathlib import Path
from typing import Final

import lmdb

from kvorum.member.backend import INDEX_NAME, CorruptError, CorruptRecord, DamagedFile
from kvorum.member.backend.check import EXIT_DAMAGED, EXIT_WRONG_CHECKSUM, check_free_list
from kvorum.member.backend.foreign import ForeignDatabase, ForeignTables
from kvorum.member.mvcc.index import Mismatch
from kvorum.member.mvcc.integrity import check_store, damaged_records
from kvorum.member.mvcc.replica import Replica
from kvorum.member.mvcc.stored import TABLES

DUTY_CYCLE: Final = 0.2
"""The share of time in which a routine scrub works."""
URGENT: Final = "urgent"
"""The pace of a scrub without pauses, for a database that is known to be damaged."""


def scrub(path: Path, *, is_urgent: bool) -> None:
    """Raises one of the errors in `main` if more than single records are damaged."""
    replica = Replica(ForeignDatabase(path), ForeignTables(path.with_name(INDEX_NAME), TABLES))

    def pause(since: float) -> None:
        # LMDB cannot reuse pages while a transaction is open, so each step gets a new one.
        replica.rest()
        if not is_urgent:
            time.sleep((time.perf_counter() - since) * (1 / DUTY_CYCLE - 1))

    reader, is_intact = replica.store.reader, True
    began = time.perf_counter()
    reader.begin_read(replica.database)
    for revisions in damaged_records(reader):
        for rev in revisions:
            is_intact = False
            print(rev.hex())
        pause(began)
        began = time.perf_counter()
        reader.begin_read(replica.database)
    # Reading the index needs the newest records. The member scrubs again after the repair.
    if is_intact:
        replica.refresh()
        for _ in check_store(replica.store):
            pause(began)
            began = time.perf_counter()
            replica.refresh()
    replica.rest()
    check_free_list(replica.database.env)


def main(path: str, pace: str) -> None:
    if pace != URGENT:
        os.nice(19)
    try:
        scrub(Path(path), is_urgent=pace == URGENT)
    except CorruptRecord as error:
        print(*(rev.hex() for rev in error.revisions))
    except (CorruptError, DamagedFile, Mismatch, lmdb.CorruptedError) as error:
        print(error, file=sys.stderr)
        is_harmless = isinstance(error, DamagedFile) and error.is_harmless
        sys.exit(EXIT_WRONG_CHECKSUM if is_harmless else EXIT_DAMAGED)


if __name__ == "__main__":
    main(*sys.argv[1:])
