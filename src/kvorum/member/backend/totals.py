"""Detects outdated pages, whose rows all have valid checksums.

If a disk loses a write, or returns an earlier version of a page, rows go missing or come back. So
each transaction also updates one row of totals: for each small bucket, the sum of its rows'
checksums, and for the bucket ``key``, its last revision. A bucket that does not match its total is
damaged. The bucket ``key`` needs no sum, because records never change and revisions are
consecutive (`kvorum.member.mvcc.integrity`).
"""

from __future__ import annotations

from collections.abc import Mapping
from struct import Struct
from typing import Final

import lmdb

from kvorum.member.backend.bucket import Bucket
from kvorum.member.backend.errors import CorruptError
from kvorum.member.backend.sums import SIZE, is_sound, with_sums

TABLE: Final = "checksums"
"""The name of the LMDB database that contains the totals."""
SMALL_BUCKETS: Final = tuple(sorted(set(Bucket) - {Bucket.KEY}))

_ROW: Final = b"totals"
_SUMS: Final = Struct(f">{len(SMALL_BUCKETS)}Q")
_MODULUS: Final = 1 << 64

Handles = Mapping[Bucket, "lmdb._Database"]


def checksum_of(stored: bytes | None) -> int:
    """Return the checksum at the end of a stored value, or 0 for a row that does not exist."""
    return 0 if stored is None else int.from_bytes(stored[-SIZE:], "little")


def initialize(txn: lmdb.Transaction[bytes], table: lmdb._Database, dbs: Handles) -> None:
    """Write the totals of a database that has none yet. Raises CorruptError."""
    _write(txn, table, dbs, [_sum_rows(txn, dbs, bucket) for bucket in SMALL_BUCKETS])


def update(
    txn: lmdb.Transaction[bytes], table: lmdb._Database, dbs: Handles, added: Mapping[Bucket, int]
) -> None:
    """Update the totals at the end of a transaction. ``added`` has the change of each bucket's sum.
    Raises CorruptError."""
    sums, _ = _read(txn, table)
    _write(txn, table, dbs, [total + added.get(bucket, 0) for bucket, total in sums.items()])


def verify(txn: lmdb.Transaction[bytes], table: lmdb._Database, dbs: Handles) -> None:
    """Raise CorruptError unless all buckets match their totals. This reads every row of the small
    buckets, and the last row of ``key``."""
    sums, last = _read(txn, table)
    for bucket, total in sums.items():
        if _sum_rows(txn, dbs, bucket) != total:
            raise CorruptError(f"the table {bucket} has missing or outdated rows")
    if _last_revision(txn, dbs) != last:
        raise CorruptError("the newest records are missing")


def _read(txn: lmdb.Transaction[bytes], table: lmdb._Database) -> tuple[dict[Bucket, int], bytes]:
    stored = txn.get(_ROW, None, table)
    if stored is None or not is_sound(_ROW, stored):
        raise CorruptError("the checksums of the tables are damaged")
    sums = dict(zip(SMALL_BUCKETS, _SUMS.unpack_from(stored), strict=True))
    return sums, stored[_SUMS.size : -SIZE]


def _write(
    txn: lmdb.Transaction[bytes], table: lmdb._Database, dbs: Handles, sums: list[int]
) -> None:
    row = _SUMS.pack(*(total % _MODULUS for total in sums)) + _last_revision(txn, dbs)
    [(key, stored)] = with_sums({_ROW: row})
    txn.put(key, stored, db=table)


def _sum_rows(txn: lmdb.Transaction[bytes], dbs: Handles, bucket: Bucket) -> int:
    total = 0
    for key, stored in txn.cursor(dbs[bucket]):
        if not is_sound(key, stored):
            raise CorruptError(f"a row of the table {bucket} is damaged")
        total += checksum_of(stored)
    return total % _MODULUS


def _last_revision(txn: lmdb.Transaction[bytes], dbs: Handles) -> bytes:
    cursor = txn.cursor(dbs[Bucket.KEY])
    return cursor.key() if cursor.last() else b""
