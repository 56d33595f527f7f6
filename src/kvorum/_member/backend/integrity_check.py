"""Checks an LMDB file that no process writes to, without the risk of crashing.

LMDB kills the process when it finds an invalid page. So the pages of a small file are first checked
in Python. That is too slow for a large file, which is read by another process instead. If that
process crashes, the file is corrupt.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from operator import lt
from pathlib import Path
from typing import Final

import lmdb

from kvorum._common.disk_errors import describe_read_error
from kvorum._common.interpreter import can_spawn_python
from kvorum._common.worker_processes import Worker, WorkerError
from kvorum._member.backend import bucket_checksums, lmdb_pages
from kvorum._member.backend.bucket import Bucket
from kvorum._member.backend.database import ENV_OPEN_LOCK
from kvorum._member.backend.errors import (
    BadPageError,
    CorruptDatabaseError,
    CorruptRecordError,
    UnreadablePageError,
)
from kvorum._member.backend.lmdb_engine import open_lmdb
from kvorum._member.backend.page_cache import CAN_PREFETCH, disable_readahead
from kvorum._member.backend.read_view import take_size_limited_chunk
from kvorum._member.backend.readahead import Readahead
from kvorum._member.backend.row_checksums import all_checksums_match, checksum_matches

SMALL_FILE_ROWS: Final = 10_000
"""A file with at most this many rows is checked in this process, in up to 50 ms."""
CRASH_EXIT_CODES: Final = (-signal.SIGABRT, -signal.SIGBUS, -signal.SIGSEGV, -signal.SIGFPE)
"""The exit codes of a process that LMDB has crashed. Other signals say nothing about the file."""
_CHUNK_ROWS: Final = 1000
_RECORDS_TABLE: Final = Bucket.KEY.encode()
_MAX_TABLES: Final = 64


class RecordChecksumError(CorruptDatabaseError):
    """Raised when some records have wrong checksums, and everything else is intact."""


@contextmanager
def blame_crash_on_file() -> Iterator[None]:
    """Raise BadPageError if LMDB crashes a worker within the ``with`` block."""
    try:
        yield
    except WorkerError as error:
        if error.exit_code in CRASH_EXIT_CODES:
            raise BadPageError("it has a page that cannot be read") from error
        raise


def is_small_file(path: Path) -> bool:
    """Whether a file can be checked in no noticeable time. Raises CorruptDatabaseError, OSError."""
    return lmdb_pages.LAYOUT_SUPPORTED and lmdb_pages.count_rows(path) <= SMALL_FILE_ROWS


def check_file_integrity(path: Path, *, check_records: bool) -> None:
    """Raise CorruptDatabaseError unless all pages of a file are valid, and all rows are in order.

    With ``check_records``, the file must also be a database with all tables and valid checksums.
    Raises OSError if the check cannot run.
    """
    if is_small_file(path) or not can_spawn_python():
        _check_pages(path)
        if check_records:
            with _open_for_pages(path) as fd:
                _check_rows(path, fd, check_records=True)
        return
    try:
        with blame_crash_on_file(), Worker(raises=(CorruptDatabaseError,)) as worker:
            worker.call(_check_large_file, path, check_records=check_records)
    except WorkerError as error:
        raise OSError(f"cannot check {path}: {error}") from error


def _check_large_file(path: Path, *, check_records: bool) -> None:
    with _open_for_pages(path) as fd:
        _check_rows(path, fd, check_records=check_records)
        check_free_list(fd)


@contextmanager
def _open_for_pages(path: Path) -> Iterator[int]:
    with path.open("rb", buffering=0) as file:
        disable_readahead(file.fileno())
        yield file.fileno()


def _check_pages(path: Path) -> None:
    from lmdb.verify import VerifyError, verify

    try:
        problems = verify(os.fspath(path), subdir=False)  # type: ignore[no-untyped-call]
    except VerifyError as error:
        problems = [str(error)]
    except OSError as error:
        raise UnreadablePageError(describe_read_error(error)) from error
    if problems:
        # The library's messages can contain keys, which do not belong in a log.
        raise CorruptDatabaseError("it has invalid or outdated pages")
    if lmdb_pages.LAYOUT_SUPPORTED:
        lmdb_pages.load_overflow_pages(path)


def _check_rows(path: Path, fd: int, *, check_records: bool) -> None:
    try:
        with ENV_OPEN_LOCK:
            env = open_lmdb(
                os.fsencode(path),
                readonly=True,
                lock=False,
                max_dbs=_MAX_TABLES,
                readahead=not CAN_PREFETCH,
            )
        try:
            _check_tables(env, fd, check_records=check_records)
        finally:
            with ENV_OPEN_LOCK:
                env.close()
    except lmdb.Error as error:
        raise CorruptDatabaseError(str(error)) from error


def _check_tables(env: lmdb.Environment, fd: int, *, check_records: bool) -> None:
    corrupt_keys: list[bytes] = []
    with env.begin() as txn:
        for name, _ in txn.cursor():
            readahead = Readahead(fd, name)
            for keys, values in _iter_checked_chunks(txn, env.open_db(name, txn, create=False)):
                readahead.advance(keys[-1])
                if name != _RECORDS_TABLE:
                    continue
                check_overflow_pages(fd, keys[0], keys[-1])
                if check_records and not all_checksums_match(keys, values):
                    corrupt_keys += [
                        k for k, v in zip(keys, values, strict=True) if not checksum_matches(k, v)
                    ]
        if check_records:
            dbs = {bucket: env.open_db(bucket.encode(), txn, create=False) for bucket in Bucket}
            table = env.open_db(bucket_checksums.TABLE_NAME.encode(), txn, create=False)
            bucket_checksums.verify_bucket_checksums(txn, table, dbs)
    if corrupt_keys:
        raise RecordChecksumError(str(CorruptRecordError(corrupt_keys)))


def _iter_checked_chunks(
    txn: lmdb.Transaction[bytes], db: lmdb._Database
) -> Iterator[tuple[Sequence[bytes], Sequence[bytes]]]:
    """Yield the keys and values of a table. Raises CorruptDatabaseError unless they are in order,
    and as many as LMDB has counted."""
    rows, last_key, count = iter(txn.cursor(db)), b"", 0
    while chunk := take_size_limited_chunk(rows, _CHUNK_ROWS):
        keys, values = zip(*chunk, strict=True)
        if not all(map(lt, (last_key, *keys), keys)):
            raise CorruptDatabaseError("its rows are out of order")
        yield keys, values
        last_key, count = keys[-1], count + len(keys)
    if count != txn.stat(db)["entries"]:
        raise CorruptDatabaseError("it has missing or outdated rows")


def check_overflow_pages(fd: int, first: bytes, last: bytes) -> None:
    """Raise BadPageError unless the pages of the records from ``first`` to ``last`` are valid. If
    the file is in use, the caller must hold a read transaction."""
    if lmdb_pages.LAYOUT_SUPPORTED:
        with _blame_pages():
            lmdb_pages.PageReader(fd).check_overflow_pages(_RECORDS_TABLE, first, last)


def check_free_list(fd: int) -> None:
    """Raise BadPageError unless the free pages and those in use add up. The pages of the records
    are left to `check_overflow_pages`, so that a scan of them is the only one."""
    if lmdb_pages.LAYOUT_SUPPORTED:
        with _blame_pages():
            lmdb_pages.PageReader(fd).check_page_count(_RECORDS_TABLE)


@contextmanager
def _blame_pages() -> Iterator[None]:
    try:
        yield
    except BadPageError:
        raise
    except CorruptDatabaseError as error:
        raise BadPageError(str(error)) from error
