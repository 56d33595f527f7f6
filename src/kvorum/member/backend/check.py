"""Checks an LMDB file that no process writes to, without the risk of crashing.

LMDB kills the process when it finds an invalid page. So the pages of a small file are first checked
in Python. That is too slow for a large file, which is read by another process instead:
``python -m kvorum.member.backend.check FILE KIND``. If that process crashes, the file is damaged.
"""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Iterator, Sequence
from operator import lt
from pathlib import Path
from typing import Final

import lmdb

from kvorum.common.helpers import run
from kvorum.common.process import has_interpreter
from kvorum.member.backend import pages, totals
from kvorum.member.backend.bucket import Bucket
from kvorum.member.backend.database import ENVIRONMENTS
from kvorum.member.backend.errors import CorruptError, CorruptRecord
from kvorum.member.backend.sums import are_sound, is_sound
from kvorum.member.backend.view import take_bounded

SMALL_FILE_ROWS: Final = 10_000
"""A file with at most this many rows is checked in this process, in up to 50 ms."""
EXIT_DAMAGED: Final = 3
"""The exit code of a checking process that has found damage."""
EXIT_WRONG_CHECKSUM: Final = 4
"""The exit code if the only damage is in rows whose checksums show it."""
CRASH_CODES: Final = (-signal.SIGABRT, -signal.SIGBUS, -signal.SIGSEGV, -signal.SIGFPE)
"""The exit codes of a process that LMDB has crashed. Other signals say nothing about the file."""
_CHUNK_ROWS: Final = 64
_MAX_TABLES: Final = 64


class CorruptRecords(CorruptError):
    """Raised when some records have wrong checksums, and everything else is intact."""


def is_small(path: Path) -> bool:
    """Whether a file can be checked in no noticeable time. Raises CorruptError, OSError."""
    return pages.SUPPORTED and pages.count_rows(path) <= SMALL_FILE_ROWS


def check_file(path: Path, *, records: bool) -> None:
    """Raise CorruptError unless all pages of a file are valid, and all rows are in order.

    With ``records``, the file must also be a database with all tables and valid checksums. Raises
    OSError if the check cannot run.
    """
    if is_small(path) or not has_interpreter():
        _check_pages(path)
        if records:
            _check_rows(path, records=True)
        return
    done = run(__name__, str(path), "records" if records else "pages")
    if done.code == EXIT_DAMAGED:
        raise CorruptError(done.reason)
    if done.code == EXIT_WRONG_CHECKSUM:
        raise CorruptRecords(done.reason)
    if done.code in CRASH_CODES:
        raise CorruptError("it has a page that cannot be read")
    if done.code:
        raise OSError(f"cannot check {path}: {done.reason or f'exit code {done.code}'}")


def _check_pages(path: Path) -> None:
    from lmdb.verify import VerifyError, verify

    try:
        problems = verify(os.fspath(path), subdir=False)  # type: ignore[no-untyped-call]
    except VerifyError as error:
        problems = [str(error)]
    if problems:
        # The library's messages can contain keys, which do not belong in a log.
        raise CorruptError("it has invalid or outdated pages")


def _check_rows(path: Path, *, records: bool) -> None:
    try:
        with ENVIRONMENTS:
            env = lmdb.open(
                os.fsencode(path), subdir=False, readonly=True, lock=False, max_dbs=_MAX_TABLES
            )
        try:
            _check_tables(env, records=records)
        finally:
            with ENVIRONMENTS:
                env.close()
    except lmdb.Error as error:
        raise CorruptError(str(error)) from error


def _check_tables(env: lmdb.Environment, *, records: bool) -> None:
    damaged: list[bytes] = []
    with env.begin() as txn:
        for name, _ in txn.cursor():
            for keys, values in _chunks(txn, env.open_db(name, txn, create=False)):
                if records and name == Bucket.KEY.encode() and not are_sound(keys, values):
                    damaged += [k for k, v in zip(keys, values, strict=True) if not is_sound(k, v)]
        if records:
            dbs = {bucket: env.open_db(bucket.encode(), txn, create=False) for bucket in Bucket}
            table = env.open_db(totals.TABLE.encode(), txn, create=False)
            if txn.stat(table)["entries"]:
                totals.verify(txn, table, dbs)
    if damaged:
        raise CorruptRecords(str(CorruptRecord(damaged)))


def _chunks(
    txn: lmdb.Transaction[bytes], db: lmdb._Database
) -> Iterator[tuple[Sequence[bytes], Sequence[bytes]]]:
    """Yield the keys and values of a table. Raises CorruptError unless they are in order, and as
    many as LMDB has counted."""
    rows, last, count = iter(txn.cursor(db)), b"", 0
    while chunk := take_bounded(rows, _CHUNK_ROWS):
        keys, values = zip(*chunk, strict=True)
        if not all(map(lt, (last, *keys), keys)):
            raise CorruptError("its rows are out of order")
        yield keys, values
        last, count = keys[-1], count + len(keys)
    if count != txn.stat(db)["entries"]:
        raise CorruptError("it has missing or outdated rows")


def check_free_list(env: lmdb.Environment) -> None:
    """Raise CorruptError unless the free pages and those in use add up. The list has no name, but
    LMDB counts it when it creates a compact copy. This reads the whole file."""
    try:
        with open(os.devnull, "wb") as nowhere:
            env.copyfd(nowhere.fileno(), compact=True)
    except (lmdb.IncompatibleError, lmdb.CorruptedError, lmdb.PageNotFoundError) as error:
        raise CorruptError("its list of free pages is outdated") from error


def main(path: str, kind: str) -> None:
    try:
        _check_rows(Path(path), records=kind == "records")
        with lmdb.open(os.fsencode(path), subdir=False, readonly=True, lock=False) as env:
            check_free_list(env)
    except (CorruptError, lmdb.Error) as error:
        print(error, file=sys.stderr)
        sys.exit(EXIT_WRONG_CHECKSUM if isinstance(error, CorruptRecords) else EXIT_DAMAGED)


if __name__ == "__main__":
    main(*sys.argv[1:])
