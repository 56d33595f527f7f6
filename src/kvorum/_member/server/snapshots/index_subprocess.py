"""Builds the index of an etcd database before the database is used, in a separate process.

This takes seconds per million keys. If the member did it itself, it would block the event loop all
that time. A busy leader would drop the entries that come next, and the member would need yet
another database.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from kvorum._common.interpreter import can_spawn_python
from kvorum._common.log import get_logger
from kvorum._common.worker_processes import Worker
from kvorum._member.backend import DB_FILE_NAME, INDEX_FILE_NAME, Backend
from kvorum._member.mvcc.store import Store

MIN_DATABASE_BYTES: Final = 16 << 20
"""If a database has fewer bytes, its index is built when the database is used."""
NICENESS: Final = 5
"""Lowers the priority, so that the member's own process gets the processor first."""
lg = get_logger()


def build_index_in_subprocess(
    database: Path, target: Path, *, should_stop: Callable[[], bool]
) -> None:
    """Build the index of a large database in another process.

    ``database`` must be a file that the next start does not need, because the other process keeps
    it open and locked even if the member is killed.

    If this fails, or ``should_stop`` has returned true, there is no index, and it is built when the
    database is used.
    """
    if database.stat().st_size < MIN_DATABASE_BYTES or not can_spawn_python():
        return
    lg.info("building the index of the received database", path=str(database))
    try:
        with TemporaryDirectory(prefix="tmp-", dir=database.parent) as directory:
            os.link(database, Path(directory, DB_FILE_NAME))
            with Worker(should_stop=should_stop, niceness=NICENESS) as worker:
                worker.call(_build_index, Path(directory))
            Path(directory, INDEX_FILE_NAME).rename(target)
    except OSError as error:
        if not should_stop():
            lg.warn(
                "the index will be built later, which blocks the member for a while", error=error
            )


def _build_index(directory: Path) -> None:
    """Create the index next to the database, in a directory that no other process uses."""
    backend = Backend(directory / DB_FILE_NAME)
    try:
        store = Store(backend)
        store.restore()
        backend.commit_now()
        store.index_manager.flush_blocking()
    finally:
        backend.close()
