"""The store of another process, read from its files while it continues to write.

Three rules keep both files consistent with each other (see ``indexer.py``):

- The index contains nothing that is missing from the database. So the index is opened first.
- A compaction deletes only records that the index on disk no longer needs. So if the index has
  changed by the time the database is open, both are opened again.
- The index lags behind, and may be in the middle of a write. So the records after its last complete
  state are replayed, as at the start of a member.
"""

from __future__ import annotations

from typing import Final

from kvorum.common.types import Revision
from kvorum.member.backend import Bucket
from kvorum.member.backend.foreign import ForeignDatabase, ForeignTables
from kvorum.member.backend.reading import BackendReader
from kvorum.member.backend.view import take_bounded
from kvorum.member.mvcc.index import LayeredIndex
from kvorum.member.mvcc.reading import StoreReader
from kvorum.member.mvcc.stored import StoredIndex

_CHUNK: Final = 1000


class Replica:
    """``store`` has everything that was committed at the last `refresh`, and can be read until
    `rest`."""

    def __init__(self, database: ForeignDatabase, tables: ForeignTables) -> None:
        self.database = database
        self.store = StoreReader(BackendReader(database.path, database))
        self._tables = tables
        self._number = -1
        self._last = b""  # the newest record in the index
        self.rest()

    def use(self, database: ForeignDatabase) -> None:
        """Read another database from now on, which has replaced the present one."""
        self.rest()
        former, self.database = self.database, database
        self.store.reader = BackendReader(database.path, database)
        self._number = -1
        self.rest()
        former.close()

    def is_current(self) -> bool:
        """Whether the database has not been replaced."""
        return self.database.is_current()

    def refresh(self) -> None:
        """Read what was committed since the last call.

        Takes a few microseconds for each change, or for each change since the last write to the
        index if that was more recent. Raises BackendError.
        """
        store = self.store
        self.rest()
        while True:
            number, tables = self._tables.begin()
            store.reader.begin_read(self.database)
            if self._tables.is_current(number):
                break
            store.reader.end_read()
        stored = None if tables is None else StoredIndex(tables)
        if number == self._number:
            store.index.stored = stored  # the same content in another transaction
            self._replay(store.index)
        else:
            reached = [] if stored is None else stored.reached()
            index, self._last, store.largest = LayeredIndex(), b"", 0
            if reached:
                index = LayeredIndex(stored, doubtful=reached[-1].last)
                self._last, store.largest = reached[0].last, reached[0].largest
            self._replay(index)
            store.index.replace(index)
            self._number = number
        scheduled = store.read_marks()[1]
        # A compaction may have deleted some records already.
        store.compact_rev = Revision(max(store.compact_rev, scheduled))

    def _replay(self, index: LayeredIndex) -> None:
        """Add the records that the index lacks."""
        store = self.store
        records = store.reader.scan(Bucket.KEY, self._last + b"\0" if self._last else b"")
        while chunk := take_bounded(records, _CHUNK):
            store.largest = max(store.largest, index.replay(chunk))
            self._last = chunk[-1][0]

    def rest(self) -> None:
        """Close both transactions, so that the other process can reuse all pages."""
        self.store.reader.end_read()
        self._tables.end()
