"""Recognizes the version of a database file, which also stands for the rest of the directory
``member``::

    1  no table ``checksums``, and no row has a checksum
    2  every row has a checksum, and the table ``checksums`` is empty
    3  that table has the totals, and in newer files the row ``version``

Every later version must keep that row. It is not in a bucket, so no hash or snapshot includes it.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from kvorum._common.stored_formats import DATABASE, describe_earlier, describe_later
from kvorum._member.backend import bucket_checksums, lmdb_pages
from kvorum._member.backend.bucket import HISTORY_ID_KEY, RECORD_CHECKSUM_KEY, Bucket
from kvorum._member.backend.errors import CorruptDatabaseError, DatabaseFormatError
from kvorum._member.backend.lmdb_pages import PageReader, Tree
from kvorum._member.backend.row_checksums import CHECKSUM_BYTES, checksum_matches

WITHOUT_CHECKSUMS: Final = 1
WITHOUT_TOTALS: Final = 2
_WITH_TOTALS: Final = 3
_BUCKET_NAMES: Final = frozenset(bucket.encode() for bucket in Bucket)


def read_database_version(path: Path) -> int:
    """Return the version of a file, which may be in use. A damaged file can resemble an earlier
    version in one respect, so each version needs two. Raises CorruptDatabaseError, OSError."""
    if not lmdb_pages.LAYOUT_SUPPORTED:
        return DATABASE.version
    with lmdb_pages.open_pages(path) as reader:
        tables = dict(reader.iter_tables())
        totals = tables.pop(bucket_checksums.TABLE_NAME.encode(), None)
        if totals is not None and (rows := dict(reader.iter_items(totals))):
            return _parse_version(rows.get(bucket_checksums.VERSION_KEY))
        if tables.keys() == _BUCKET_NAMES:
            if totals is None and not _has_checksums(reader, tables):
                return WITHOUT_CHECKSUMS
            meta = dict(reader.iter_items(tables[Bucket.META.encode()]))
            if totals is not None and meta.keys().isdisjoint((HISTORY_ID_KEY, RECORD_CHECKSUM_KEY)):
                return WITHOUT_TOTALS
    raise CorruptDatabaseError("one of its tables is missing or empty")


def _parse_version(stored: bytes | None) -> int:
    if stored is None:
        return _WITH_TOTALS
    if not checksum_matches(bucket_checksums.VERSION_KEY, stored):
        raise CorruptDatabaseError("its version is damaged")
    return int.from_bytes(stored[:-CHECKSUM_BYTES], "big")


def _has_checksums(reader: PageReader, tables: dict[bytes, Tree]) -> bool:
    """Whether the first row of any table has a valid checksum."""
    first_rows = (next(reader.iter_items(tree), None) for tree in tables.values())
    return any(row and checksum_matches(*row) for row in first_rows)


def has_other_version(path: Path) -> bool:
    """Whether a file is from an earlier or a later release. See `check_database_version`."""
    return _guess_version(path) != DATABASE.version


def check_database_version(path: Path) -> None:
    """Raise DatabaseFormatError for a file of an earlier or a later release. Call this before any
    check for damage. A file that is missing or cannot be read is left to those checks."""
    version, what = _guess_version(path), f"the database {path}"
    if version > DATABASE.version:
        raise DatabaseFormatError(describe_later(what))
    if version < DATABASE.version:
        location = Path(os.path.abspath(path))
        if location.match("member/snap/kvorum.mdb"):
            location = location.parents[2]
        raise DatabaseFormatError(describe_earlier(what, str(location)))


def _guess_version(path: Path) -> int:
    with suppress(CorruptDatabaseError, OSError):
        return read_database_version(path)
    return DATABASE.version
