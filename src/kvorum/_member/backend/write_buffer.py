"""The layers of a bucket: its uncommitted writes in memory, on top of the content of LMDB.

=========  =======================================================
overlay    written since the last commit started; None is a delete
frozen     being written by the running commit
LMDB       committed
=========  =======================================================

A read uses the first layer that contains the key, from top to bottom. For example::

    overlay  {b: None}      frozen  {a: 2}      LMDB  {a: 1, b: 1, c: 1}      reads see a=2, c=1

All layers hold records in their stored form: see ``record_compression.py``. The tombstones of a
large delete are `PackedRecords` instead. They are new, so no layer has them.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Iterable, Iterator
from functools import partial
from heapq import merge
from operator import attrgetter
from typing import Final

import lmdb

from kvorum._common.types import KeyValuePair
from kvorum._member.backend.bucket import Bucket, decode_lmdb_item, encode_lmdb_key
from kvorum._member.backend.database import LMDB_CORRUPTION_ERRORS, BucketWrites
from kvorum._member.backend.errors import CorruptDatabaseError
from kvorum._member.backend.packed_records import PackedRecords
from kvorum._member.backend.read_view import (
    ReadViewSource,
    iter_committed_range,
    iter_verified_rows,
    make_corrupt_row_reporter,
)
from kvorum._member.backend.row_checksums import verify_and_strip_checksums

_get_last: Final = attrgetter("last")
MISSING: Final = b"missing"
"""The result for a key that a layer does not contain, because None would mean a delete.

Compare it using ``is``, because a value may consist of the same bytes.
"""


class BucketWriteBuffer:
    """The layers of one bucket. ``source`` is the database below them."""

    def __init__(self, bucket: Bucket, database: ReadViewSource) -> None:
        self.bucket = bucket
        self.source = database
        self.overlay: dict[bytes, bytes | None] = {}
        self.frozen: dict[bytes, bytes | None] = {}
        self.revs: list[bytes] = []
        """For the bucket of revisions: the keys in the overlay, in ascending order. This lets a
        scan find its range quickly, however many writes are not committed yet."""
        self.frozen_revs: list[bytes] = []
        self.packed: list[PackedRecords] = []
        """In ascending order. The first ``_frozen_packed`` belong to the running commit."""
        self._frozen_packed = 0

    def get(self, txn: lmdb.Transaction[bytes], key: bytes) -> bytes | None:
        """Return the value of a key, or None if it does not exist."""
        value = self.overlay.get(key, MISSING)
        if value is MISSING:
            value = self.frozen.get(key, MISSING)
        if value is not MISSING or not key:  # LMDB refuses to search for an empty key
            return None if value is MISSING else value
        lmdb_key = encode_lmdb_key(key)
        try:
            stored = txn.get(lmdb_key, None, self.source.dbs[self.bucket])
        except (*LMDB_CORRUPTION_ERRORS, lmdb.BadDbiError) as error:
            message = f"the database {self.source.path} is damaged: {error}"
            raise self.source.report_corruption(CorruptDatabaseError(message)) from error
        if stored is None:
            return self.find_packed(key)
        on_corrupt = make_corrupt_row_reporter(self.source, self.bucket)
        return decode_lmdb_item(
            *next(verify_and_strip_checksums([(lmdb_key, stored)], on_corrupt))
        )[1]

    def find_packed(self, rev: bytes) -> bytes | None:
        i = bisect_left(self.packed, rev, key=_get_last)
        if i == len(self.packed) or rev < self.packed[i].first:
            return None
        return self.packed[i].unpack().get(rev)

    def scan(
        self, txn: lmdb.Transaction[bytes], lo: bytes, hi: bytes | None
    ) -> Iterator[KeyValuePair]:
        """Iterate over the pairs with lo <= key < hi (None: no upper limit), in key order."""
        if self.bucket is Bucket.KEY:
            return self._scan_revisions(txn, lo, hi)
        stored = iter_committed_range(txn, self.source, self.bucket, lo=lo, hi=hi)
        changes = self._get_uncommitted_writes(lo, hi)
        if not changes:
            return stored
        uncommitted = sorted((key, value) for key, value in changes.items() if value is not None)
        return merge(_exclude_keys(stored, changes, changes), uncommitted)

    def _scan_revisions(
        self, txn: lmdb.Transaction[bytes], lo: bytes, hi: bytes | None
    ) -> Iterator[KeyValuePair]:
        """Like `scan`, for the bucket of revisions."""
        overlay, frozen = self.overlay, self.frozen
        if not overlay and not frozen:
            return iter_verified_rows(txn, self.source, self.bucket, lo=lo, hi=hi)
        visible = partial(_exclude_keys, first=overlay, second=frozen)
        committed = iter_verified_rows(
            txn, self.source, self.bucket, lo=lo, hi=hi, row_filter=visible
        )
        return merge(
            committed,
            _exclude_keys(_iter_layer(frozen, self.frozen_revs, lo, hi), overlay, overlay),
            _iter_layer(overlay, self.revs, lo, hi),
            _iter_packed(self.packed, lo, hi),
        )

    def _get_uncommitted_writes(self, lo: bytes, hi: bytes | None) -> dict[bytes, bytes | None]:
        """Return the uncommitted writes in a range."""
        if not self.overlay and not self.frozen:
            return {}
        # The overlay comes last, because its writes are newer.
        return {
            key: value
            for layer in (self.frozen, self.overlay)
            for key, value in layer.items()
            if key >= lo and (hi is None or key < hi)
        }

    def add_revs(self, revs: Iterable[bytes]) -> None:
        """Record that these revisions were put into the overlay."""
        for rev in revs:
            # New revisions always increase, but tools and repairs write in any order.
            if self.revs and rev <= self.revs[-1]:
                if rev not in self.revs:
                    insort(self.revs, rev)
            else:
                self.revs.append(rev)

    def freeze(self) -> list[BucketWrites | PackedRecords]:
        """Turn the overlay into the frozen layer, and return what a commit must write.

        There can be only one commit at a time.
        """
        assert not self.frozen, f"bucket {self.bucket} is being committed already"
        # Move the dict instead of copying it, however large it is.
        self.frozen, self.overlay = self.overlay, {}
        self.frozen_revs, self.revs = self.revs, []
        self._frozen_packed = len(self.packed)
        return [self.frozen, *self.packed]

    def drop_frozen_layer(self) -> None:
        """Drop the frozen layer, which is now in LMDB."""
        self.frozen, self.frozen_revs = {}, []
        del self.packed[: self._frozen_packed]
        self._frozen_packed = 0


# These must be generator functions. mypyc turns a generator expression into a complete list, so a
# watch that catches up would read the whole remaining history for every chunk.


def _iter_layer(
    layer: dict[bytes, bytes | None], revs: list[bytes], lo: bytes, hi: bytes | None
) -> Iterator[KeyValuePair]:
    """Iterate over the records of a layer with lo <= revision < hi, given its sorted ``revs``."""
    for i in range(bisect_left(revs, lo), len(revs) if hi is None else bisect_left(revs, hi)):
        value = layer[revs[i]]
        if value is not None:
            yield revs[i], value


def _iter_packed(
    packed: list[PackedRecords], lo: bytes, hi: bytes | None
) -> Iterator[KeyValuePair]:
    for i in range(bisect_left(packed, lo, key=_get_last), len(packed)):
        for rev, record in packed[i].unpack().items():
            if hi is not None and rev >= hi:
                return
            if rev >= lo:
                yield rev, record


def _exclude_keys(
    items: Iterator[KeyValuePair],
    first: dict[bytes, bytes | None],
    second: dict[bytes, bytes | None],
) -> Iterator[KeyValuePair]:
    """Iterate over the ``items`` whose key is in neither ``first`` nor ``second``."""
    for item in items:
        if item[0] not in first and item[0] not in second:
            yield item
