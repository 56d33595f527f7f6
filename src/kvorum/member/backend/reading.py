"""The reading half of the backend, which can run in any process.

The process that owns the database adds what only it can have: uncommitted writes in memory
(``backend.py``). Another process sees what is committed, through its own memory map of the same
file (``foreign.py``).
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import islice
from pathlib import Path
from typing import Final

import lmdb

from kvorum.common.types import Item
from kvorum.member.backend import totals
from kvorum.member.backend.bucket import Bucket
from kvorum.member.backend.errors import BackendError, CorruptError, CorruptRecord
from kvorum.member.backend.layers import MISSING, Layers
from kvorum.member.backend.recent import RecentRecords
from kvorum.member.backend.sums import SIZE, are_sound, is_sound
from kvorum.member.backend.view import ViewSource

FEW: Final = 8
"""Reads of fewer records than this are not cached, because caching would cost more than it
saves."""


class BackendReader:
    """Reads the buckets of a database. Call its methods only from the thread that created it.

    Buckets are specified by `Bucket` or as plain text. All reads can raise CorruptRecord and
    CorruptError, after reporting them to the owner of the file.
    """

    def __init__(self, path: Path, database: ViewSource) -> None:
        self.path = path
        self._layers: dict[str, Layers] = {b: Layers(b, database) for b in Bucket}
        self._key = self._layers[Bucket.KEY]
        self._recent = RecentRecords()
        self.begin_read(database)

    def begin_read(self, database: ViewSource) -> None:
        """Open the LMDB transaction for all reads until the next call."""
        self._txn = database.env.begin(db=database.dbs[Bucket.KEY])
        # Look up the method only once for all reads with this transaction.
        self._get = self._txn.get

    def end_read(self) -> None:
        """Close the transaction. Nothing can be read until `begin_read`."""
        self._txn.abort()

    def get(self, bucket: str, key: bytes) -> bytes | None:
        """Return the value of a key, or None if it does not exist."""
        return self._layers[bucket].get(self._txn, key)

    def get_revision(self, rev_key: bytes) -> bytes | None:
        """Return the record of a revision, or None if it does not exist. Used to read single
        keys."""
        # This does the same as `get`, in fewer steps.
        layers = self._key
        value = layers.overlay.get(rev_key, MISSING)
        if value is MISSING:
            value = layers.frozen.get(rev_key, MISSING)
            if value is MISSING:
                return self._verified(rev_key)
        return value

    def _verified(self, rev: bytes) -> bytes | None:
        """Return the committed record of a revision."""
        try:
            stored = self._get(rev)
        except lmdb.Error as error:
            raise self.broken(error) from error
        if stored is None:
            return None
        if not is_sound(rev, stored):
            raise self._key.source.report(CorruptRecord([rev]))
        return stored[:-SIZE]

    def need_revision(self, rev_key: bytes) -> bytes:
        """Like `get_revision`, for a revision in the index. Raises CorruptError if its record does
        not exist."""
        record = self._recent.get(rev_key)
        if record is None:
            record = self.get_revision(rev_key)
            if record is None:
                raise self._missing(rev_key)
            self._recent.keep(rev_key, record)
        return record

    def get_revisions(self, rev_keys: Sequence[bytes]) -> list[bytes]:
        """Return the records of many revisions, in the given order.

        Raises CorruptError if a revision does not exist.
        """
        if len(rev_keys) < FEW:
            return self.load_revisions(rev_keys)
        return self._recent.get_many(rev_keys, self.load_revisions)

    def load_revisions(self, rev_keys: Sequence[bytes]) -> list[bytes]:
        """Like `get_revisions`, but without caching.

        Otherwise, a read that goes through a large store in parts would evict the records that are
        needed again.
        """
        over, frozen = self._key.overlay, self._key.frozen
        # If everything is committed, there is only one place to look.
        if not over and not frozen:
            return self._stored(rev_keys)
        fresh = [over.get(rev) or frozen.get(rev) for rev in rev_keys]
        stored = iter(self._stored([k for k, new in zip(rev_keys, fresh, strict=True) if not new]))
        return [new or next(stored) for new in fresh]

    def _stored(self, revs: Sequence[bytes]) -> list[bytes]:
        """Return the records of committed revisions."""
        try:
            found = list(map(self._get, revs))
        except lmdb.Error as error:
            raise self.broken(error) from error
        if None in found:
            raise self._missing(revs[found.index(None)])
        if not are_sound(revs, found):  # type: ignore[arg-type] # None was excluded
            # Report all of them, so that they are repaired together.
            rows = zip(revs, found, strict=True)
            damaged = [rev for rev, stored in rows if not is_sound(rev, stored or b"")]
            raise self._key.source.report(CorruptRecord(damaged))
        return [stored[:-SIZE] for stored in found]  # type: ignore[index]

    def intact_revision(self, rev_key: bytes) -> bytes | None:
        """Like `get_revision`, but also return None if the record is damaged."""
        try:
            return self.get_revision(rev_key)
        except CorruptRecord:
            return None

    def is_damaged(self, rev_key: bytes) -> bool:
        """Whether a revision has a record with a wrong checksum. This does not report it."""
        if rev_key in self._key.overlay or rev_key in self._key.frozen:
            return False
        try:
            stored = self._get(rev_key)
        except lmdb.Error as error:
            raise self.broken(error) from error
        return stored is not None and not is_sound(rev_key, stored)

    def count_revisions(self) -> int:
        """Return the number of committed records according to LMDB, without reading them."""
        return self._txn.stat(self._key.source.dbs[Bucket.KEY])["entries"]

    def _missing(self, rev: bytes) -> BackendError:
        return self.broken(f"revision {rev.hex()} is in the index, but has no record")

    def broken(self, why: object) -> BackendError:
        """Report that more than single records are damaged, and return the error to raise."""
        return self._key.source.report(CorruptError(f"the database {self.path} is damaged: {why}"))

    def check_totals(self) -> None:
        """Read the committed rows of all small buckets, and compare them with their totals."""
        source = self._key.source
        try:
            totals.verify(self._txn, source.totals_db, source.dbs)
        except (CorruptError, lmdb.Error) as error:
            raise self.broken(error) from error

    def committed_revisions(self, start: bytes, count: int) -> list[bytes]:
        """Return the first ``count`` committed revisions from ``start`` on, in the order in which
        they are stored. This does not read the records."""
        try:
            cursor = self._key_cursor()
            if not cursor.set_range(start):
                return []
            return list(islice(cursor.iternext(keys=True, values=False), count))
        except lmdb.Error as error:
            raise self.broken(error) from error

    def _key_cursor(self) -> lmdb.Cursor[bytes]:
        return self._txn.cursor(self._key.source.dbs[Bucket.KEY])

    def nth_revision(self, start: bytes, count: int) -> bytes | None:
        """Return the last of ``count`` committed revisions, starting at ``start``, or None if there
        are fewer.

        This does not read the records.
        """
        revs = self.committed_revisions(start, count)
        return revs[-1] if len(revs) == count else None

    def range(self, bucket: str, lo: bytes, hi: bytes | None, limit: int = 0) -> list[Item]:
        """Return the pairs with lo <= key < hi (None: no upper limit), at most `limit` (0: all)."""
        return list(islice(self.scan(bucket, lo, hi), limit or None))

    def last_revision(self) -> bytes | None:
        """Return the highest revision that has a record, or None if there is none."""
        layers, cursor = self._key, self._key_cursor()
        # A layer can consist of repaired records, which are older than the committed ones.
        newest = [*layers.revs[-1:], *layers.frozen_revs[-1:]]
        if cursor.last():
            newest.append(cursor.key())
        return max(newest) if newest else None

    def scan(self, bucket: str, lo: bytes = b"", hi: bytes | None = None) -> Iterator[Item]:
        """Like `range`, but iterate over the pairs.

        Finish the iteration before anything is written, and before the event loop continues: a
        commit ends the LMDB transaction that this reads from.
        """
        return self._layers[bucket].scan(self._txn, lo, hi)
