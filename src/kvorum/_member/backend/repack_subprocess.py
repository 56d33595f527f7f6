"""Copies a database row by row, which fills the pages that a compaction has left partly empty.

This is a separate process, because a thread would compete with requests for the interpreter lock.
Rows are copied as they are stored, so a corrupt one still fails its checksum in the copy.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator
from contextlib import closing
from pathlib import Path
from typing import Final

import lmdb

from kvorum._member.backend.cross_process_reader import ReadOnlyDatabase
from kvorum._member.backend.database import MIN_MAP_BYTES
from kvorum._member.backend.errors import DefragError
from kvorum._member.backend.lmdb_engine import open_lmdb
from kvorum._member.backend.read_view import take_size_limited_chunk
from kvorum._member.backend.readahead import Readahead, pin_newest_commit

ROWS_PER_TXN: Final = 10_000
"""Limits memory use, and how long this process can outlive the member."""
SYNC_BYTES: Final = 4 << 20
"""The copy is synced after this many bytes. A sync of the log waits behind as many."""


def repack(path: Path, *, inode: int, map_size: int, copy_fd: int) -> Iterator[None]:
    """Copy one snapshot of the database to the empty file ``copy_fd``. The member syncs its
    end. Raises DefragError, OSError.

    This yields after each transaction, so that its worker ends if the member has exited. The
    snapshot would keep a restarted member from reusing free pages.
    """
    yield
    source = ReadOnlyDatabase(path, map_size)
    if source.inode != inode:
        raise DefragError(f"{path} was replaced by another program")
    # After a restart of the member, the copy's name could belong to another defragmentation.
    copy = open_lmdb(f"/dev/fd/{copy_fd}", lock=False, sync=False, max_dbs=len(source.dbs))
    with closing(source), copy, source.env.begin() as snapshot:
        pages = pin_newest_commit(source.fd)
        # This leaves ample room, without requiring as much address space as the source. The
        # minimum is for a small file from a machine with smaller pages.
        copy.set_mapsize(max(MIN_MAP_BYTES, 2 * path.stat().st_size))
        for name, table in source.dbs.items():
            readahead = Readahead(source.fd, name.encode(), pages)
            count = yield from _copy_table(snapshot.cursor(table), readahead, copy, name)
            # A corrupt page header can hide rows from the cursor.
            if count != snapshot.stat(table)["entries"]:
                raise DefragError(f"the table {name} has missing or outdated rows")


def _copy_table(
    cursor: lmdb.Cursor[bytes], readahead: Readahead, copy: lmdb.Environment, name: str
) -> Generator[None, None, int]:
    """Write all rows to a new table, and return their number."""
    table, rows, count = copy.open_db(name.encode()), iter(cursor), 0
    synced_pages, page_size = copy.info()["last_pgno"], copy.stat()["psize"]
    while chunk := take_size_limited_chunk(rows, ROWS_PER_TXN):
        yield
        readahead.advance(chunk[-1][0], wait=False)
        with copy.begin(write=True) as txn:
            _, added = txn.cursor(table).putmulti(chunk, append=True)
        # LMDB silently skips a key that is not above the previous one.
        if added != len(chunk):
            raise DefragError(f"the table {name} has rows out of order")
        count += added
        if (copy.info()["last_pgno"] - synced_pages) * page_size >= SYNC_BYTES:
            copy.sync(True)
            synced_pages = copy.info()["last_pgno"]
    return count
