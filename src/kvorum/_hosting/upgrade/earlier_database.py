"""Reads and checks the rows of a database of any version.

The pages are read without LMDB, which could crash at a damaged one, and whose map would count the
whole file as the memory of this process.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from google.protobuf.message import DecodeError

from kvorum._common.types import KeyValuePair
from kvorum._member.backend import Bucket, CorruptDatabaseError, lmdb_pages
from kvorum._member.backend.bucket import decode_lmdb_item
from kvorum._member.backend.format_version import WITHOUT_CHECKSUMS, WITHOUT_TOTALS
from kvorum._member.backend.record_compression import decompress_record
from kvorum._member.backend.row_checksums import CHECKSUM_BYTES, checksum_matches
from kvorum._member.mvcc.revision import REV_KEY_LEN, main_revision
from kvorum._wire.pb import mvccpb


def check_pages(path: Path) -> None:
    """Raise CorruptDatabaseError unless each page is either free or in use. Raises OSError."""
    with lmdb_pages.open_pages(path) as reader:
        reader.check_page_count(Bucket.KEY.encode())


def iter_rows(path: Path, version: int, bucket: Bucket) -> Iterator[KeyValuePair]:
    """Yield the keys and values of a bucket as a member would read them. Raises
    CorruptDatabaseError and OSError."""
    for key, value in _iter_stored_rows(path, bucket):
        if version > WITHOUT_CHECKSUMS:
            if not checksum_matches(key, value):
                raise CorruptDatabaseError(f"a row of the table {bucket} has a wrong checksum")
            value = value[:-CHECKSUM_BYTES]
        elif bucket is Bucket.KEY:
            _check_record(key, value)
        if bucket is not Bucket.KEY:
            yield decode_lmdb_item(key, value)
        else:
            yield key, decompress_record(value) if version > WITHOUT_TOTALS else value


def _iter_stored_rows(path: Path, bucket: Bucket) -> Iterator[KeyValuePair]:
    with lmdb_pages.open_pages(path) as reader:
        tree, previous, count = reader.find_table(bucket.encode()), b"", 0
        for key, value in reader.iter_items(tree):
            if key <= previous:
                raise CorruptDatabaseError(f"the table {bucket} has rows out of order")
            yield key, value
            previous, count = key, count + 1
    if count != tree.rows:
        raise CorruptDatabaseError(f"the table {bucket} has missing or outdated rows")


def _check_record(revision: bytes, record: bytes) -> None:
    """Find as much damage as is possible without a checksum. A tombstone has one more byte in its
    key, and no revision in its record."""
    if len(revision) not in (REV_KEY_LEN, REV_KEY_LEN + 1):
        raise CorruptDatabaseError("the key of a record is damaged")
    main = main_revision(revision)
    try:
        is_valid = mvccpb.KeyValue.FromString(record).mod_revision in (0, main)
    except DecodeError:
        is_valid = False
    if not is_valid:
        raise CorruptDatabaseError(f"the record of revision {main} is damaged")
