"""The layers of a bucket: its uncommitted writes in memory, on top of the content of LMDB.

=========  =======================================================
overlay    written since the last commit started; None is a delete
frozen     being written by the running commit
LMDB       committed
=========  =======================================================

A read uses the first layer that contains the key, from top to bottom. For example::

    overlay  {b: None}      frozen  {a: 2}      LMDB  {a: 1, b: 1, c: 1}      reads see a=2, c=1
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Iterable, Iterator
from functools import partial
from heapq import merge
from typing import Final

import lmdb

from kvorum.common.types import Item
from kvorum.member.backend.bucket import Bucket, loaded_item, stored_key
from kvorum.member.backend.database import DAMAGED
from kvorum.member.backend.errors import CorruptError
from kvorum.member.backend.sums import loaded
from kvorum.member.backend.view import ViewSource, on_corrupt_row, stored_range, stored_rows

MISSING: Final = b"missing"
"""The result for a key that a layer does not contain, because None would mean a delete.

Compare it using ``is``, because a value may consist of the same bytes.
"""


class Layers:
    """The layers of one bucket. ``source`` is the database below them."""

    def __init__(self, bucket: Bucket, database: ViewSource) -> None:
        self.bucket = bucket
        self.source = database
        self.overlay: dict[bytes, bytes | None] = {}
        self.frozen: dict[bytes, bytes | None] = {}
        self.revs: list[bytes] = []
        """For the bucket of revisions: the keys in the overlay, in ascending order. This lets a
        scan find its range quickly, however many writes are not committed yet."""
        self.frozen_revs: list[bytes] = []

    def get(self, txn: lmdb.Transaction[bytes], key: bytes) -> bytes | None:
        """Return the value of a key, or None if it does not exist."""
        value = self.overlay.get(key, MISSING)
        if value is MISSING:
            value = self.frozen.get(key, MISSING)
        if value is not MISSING or not key:  # LMDB refuses to search for an empty key
            return None if value is MISSING else value
        place = stored_key(key)
        try:
            stored = txn.get(place, None, self.source.dbs[self.bucket])
        except (*DAMAGED, lmdb.BadDbiError) as error:
            why = f"the database {self.source.path} is damaged: {error}"
            raise self.source.report(CorruptError(why)) from error
        if stored is None:
            return None
        corrupt = on_corrupt_row(self.source, self.bucket)
        return loaded_item(*next(loaded([(place, stored)], corrupt)))[1]

    def scan(self, txn: lmdb.Transaction[bytes], lo: bytes, hi: bytes | None) -> Iterator[Item]:
        """Iterate over the pairs with lo <= key < hi (None: no upper limit), in key order."""
        if self.bucket is Bucket.KEY:
            return self._scan_revisions(txn, lo, hi)
        stored = stored_range(txn, self.source, self.bucket, lo=lo, hi=hi)
        changes = self._changes(lo, hi)
        if not changes:
            return stored
        fresh = sorted((key, value) for key, value in changes.items() if value is not None)
        return merge(_without(stored, changes, changes), fresh)

    def _scan_revisions(
        self, txn: lmdb.Transaction[bytes], lo: bytes, hi: bytes | None
    ) -> Iterator[Item]:
        """Like `scan`, for the bucket of revisions."""
        over, frozen = self.overlay, self.frozen
        if not over and not frozen:
            return stored_rows(txn, self.source, self.bucket, lo=lo, hi=hi)
        # Find the range in each layer by bisection.
        fresh = [
            (rev, value)
            for revs, layer in ((self.frozen_revs, frozen), (self.revs, over))
            for rev in revs[bisect_left(revs, lo) : None if hi is None else bisect_left(revs, hi)]
            if (value := layer[rev]) is not None and (layer is over or rev not in over)
        ]
        fresh.sort()  # a repaired record in the overlay is older than the frozen ones
        visible = partial(_without, one=over, other=frozen)
        old = stored_rows(txn, self.source, self.bucket, lo=lo, hi=hi, visible=visible)
        return merge(old, fresh) if fresh else old

    def _changes(self, lo: bytes, hi: bytes | None) -> dict[bytes, bytes | None]:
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

    def freeze(self) -> dict[bytes, bytes | None]:
        """Turn the overlay into the frozen layer, for a commit.

        There can be only one commit at a time.
        """
        assert not self.frozen, f"bucket {self.bucket} is being committed already"
        # Move the dict instead of copying it, however large it is.
        self.frozen, self.overlay = self.overlay, {}
        self.frozen_revs, self.revs = self.revs, []
        return self.frozen

    def landed(self) -> None:
        """Drop the frozen layer, which is now in LMDB."""
        assert self.frozen, f"bucket {self.bucket} was not being committed"
        self.frozen, self.frozen_revs = {}, []


# This must be a generator function. mypyc turns a generator expression into a complete list, so a
# watch that catches up would read the whole remaining history for every chunk.


def _without(
    items: Iterator[Item], one: dict[bytes, bytes | None], other: dict[bytes, bytes | None]
) -> Iterator[Item]:
    """Iterate over the ``items`` whose key is neither in ``one`` nor in ``other``."""
    for item in items:
        if item[0] not in one and item[0] not in other:
            yield item
