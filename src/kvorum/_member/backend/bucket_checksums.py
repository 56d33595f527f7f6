"""Detects outdated pages, whose rows all have valid checksums.

If a disk loses a write, or returns an earlier version of a page, rows go missing or come back. So
each transaction also updates one row of totals: for each small bucket, the sum of its rows'
checksums, and for the bucket ``key``, its last revision. A bucket that does not match its total is
corrupt. The bucket ``key`` needs no sum, because records never change and revisions are
consecutive (`kvorum._member.mvcc.integrity_checks`).
"""

from __future__ import annotations

from collections.abc import Mapping
from struct import Struct
from typing import Final

import lmdb

from kvorum._common.stored_formats import DATABASE
from kvorum._member.backend.bucket import Bucket
from kvorum._member.backend.errors import CorruptDatabaseError
from kvorum._member.backend.row_checksums import CHECKSUM_BYTES, append_checksums, checksum_matches

TABLE_NAME: Final = "checksums"
"""The name of the LMDB database that contains the totals."""
VERSION_KEY: Final = b"version"
"""The other row of that table: see `format_version`."""
SMALL_BUCKETS: Final = tuple(sorted(set(Bucket) - {Bucket.KEY}))

_ROW_KEY: Final = b"totals"
_TOTALS_STRUCT: Final = Struct(f">{len(SMALL_BUCKETS)}Q")
_MODULUS: Final = 1 << 64

BucketHandles = Mapping[Bucket, "lmdb._Database"]


def extract_checksum(stored: bytes | None) -> int:
    """Return the checksum at the end of a stored value, or 0 for a row that does not exist."""
    return 0 if stored is None else int.from_bytes(stored[-CHECKSUM_BYTES:], "little")


def init_bucket_checksums(
    txn: lmdb.Transaction[bytes], table: lmdb._Database, dbs: BucketHandles
) -> None:
    """Write the version and the totals of a new database. Raises CorruptDatabaseError."""
    [(key, stored)] = append_checksums({VERSION_KEY: DATABASE.version.to_bytes(4, "big")})
    txn.put(key, stored, db=table)
    _write_bucket_checksums(
        txn, table, dbs, [_sum_row_checksums(txn, dbs, bucket) for bucket in SMALL_BUCKETS]
    )


def update_bucket_checksums(
    txn: lmdb.Transaction[bytes],
    table: lmdb._Database,
    dbs: BucketHandles,
    deltas: Mapping[Bucket, int],
) -> None:
    """Update the totals at the end of a transaction. ``deltas`` has the change of each bucket's
    sum. Raises CorruptDatabaseError."""
    totals, _ = _read_bucket_checksums(txn, table)
    _write_bucket_checksums(
        txn, table, dbs, [total + deltas.get(bucket, 0) for bucket, total in totals.items()]
    )


def verify_bucket_checksums(
    txn: lmdb.Transaction[bytes], table: lmdb._Database, dbs: BucketHandles
) -> None:
    """Raise CorruptDatabaseError unless all buckets match their totals. This reads every row of the
    small buckets, and the last row of ``key``."""
    totals, last_rev = _read_bucket_checksums(txn, table)
    if not all(checksum_matches(key, stored) for key, stored in txn.cursor(table)):
        raise CorruptDatabaseError("its version is damaged")
    for bucket, total in totals.items():
        if _sum_row_checksums(txn, dbs, bucket) != total:
            raise CorruptDatabaseError(f"the table {bucket} has missing or outdated rows")
    if _read_last_revision(txn, dbs) != last_rev:
        raise CorruptDatabaseError("the newest records are missing")


def _read_bucket_checksums(
    txn: lmdb.Transaction[bytes], table: lmdb._Database
) -> tuple[dict[Bucket, int], bytes]:
    stored = txn.get(_ROW_KEY, None, table)
    if stored is None or not checksum_matches(_ROW_KEY, stored):
        raise CorruptDatabaseError("the checksums of the tables are damaged")
    totals = dict(zip(SMALL_BUCKETS, _TOTALS_STRUCT.unpack_from(stored), strict=True))
    return totals, stored[_TOTALS_STRUCT.size : -CHECKSUM_BYTES]


def _write_bucket_checksums(
    txn: lmdb.Transaction[bytes], table: lmdb._Database, dbs: BucketHandles, totals: list[int]
) -> None:
    row = _TOTALS_STRUCT.pack(*(total % _MODULUS for total in totals)) + _read_last_revision(
        txn, dbs
    )
    [(key, stored)] = append_checksums({_ROW_KEY: row})
    txn.put(key, stored, db=table)


def _sum_row_checksums(txn: lmdb.Transaction[bytes], dbs: BucketHandles, bucket: Bucket) -> int:
    total = 0
    for key, stored in txn.cursor(dbs[bucket]):
        if not checksum_matches(key, stored):
            raise CorruptDatabaseError(f"a row of the table {bucket} is damaged")
        total += extract_checksum(stored)
    return total % _MODULUS


def _read_last_revision(txn: lmdb.Transaction[bytes], dbs: BucketHandles) -> bytes:
    cursor = txn.cursor(dbs[Bucket.KEY])
    return cursor.key() if cursor.last() else b""
