"""The store of another process, read from its files while it continues to write.

Three rules keep both files consistent with each other (see ``index/file_manager.py``):

- The index contains nothing that is missing from the database. So the index is opened first.
- A compaction deletes only records that the index on disk no longer needs. So if the index has
  changed by the time the database is open, both are opened again.
- The index lags behind, and may be in the middle of a write. So the records after its last complete
  state are replayed, as at the start of a member.
"""

from __future__ import annotations

from typing import Final

from kvorum._common.types import Revision
from kvorum._member.backend import Bucket
from kvorum._member.backend.cross_process_reader import ReadOnlyDatabase, ReadOnlyIndexFile
from kvorum._member.backend.read_view import take_size_limited_chunk
from kvorum._member.backend.reader import BackendReader
from kvorum._member.mvcc.index.disk_index import DiskIndex
from kvorum._member.mvcc.index.layered_index import LayeredIndex
from kvorum._member.mvcc.store_reader import StoreReader

_RECORDS_PER_CHUNK: Final = 100


class CrossProcessStoreReader:
    """A read-only view of another process's store. ``store`` contains everything that was committed
    at the last `refresh`, and can be read until `end_transactions` is called."""

    def __init__(self, database: ReadOnlyDatabase, tables: ReadOnlyIndexFile) -> None:
        self.database = database
        self.store = StoreReader(BackendReader(database.path, database))
        self._tables = tables
        self._index_version = -1
        self._last_rev = b""  # the newest record in the index
        self.end_transactions()

    def switch_database(self, database: ReadOnlyDatabase) -> None:
        """Switch to a database that has replaced the current one."""
        self.end_transactions()
        previous, self.database = self.database, database
        self.store.reader = BackendReader(database.path, database)
        self._index_version = -1
        self.end_transactions()
        previous.close()

    def is_database_current(self) -> bool:
        """Whether the database has not been replaced."""
        return self.database.is_current()

    def refresh(self) -> None:
        """Read what was committed since the last call.

        Takes a few microseconds for each change, or for each change since the last write to the
        index if that was more recent. Raises BackendError.
        """
        store = self.store
        self.end_transactions()
        while True:
            version, tables = self._tables.begin_read()
            store.reader.begin_read(self.database)
            if self._tables.is_current(version):
                break
            store.reader.end_read()
        disk = None if tables is None else DiskIndex(tables)
        # A file has no checkpoint until its first write is complete, and is not used until then.
        if version == self._index_version:
            if store.index.disk is not None:
                store.index.disk = disk  # the same content in another transaction
            self._replay_new_records(store.index)
        else:
            self._reload_index(disk)
            self._index_version = version
        scheduled = store.load_compaction_markers()[1]
        # A compaction may have deleted some records already.
        store.compact_rev = Revision(max(store.compact_rev, scheduled))

    def _reload_index(self, disk: DiskIndex | None) -> None:
        """Start again from another state of the index file."""
        checkpoints = [] if disk is None else disk.read_checkpoints()
        index, self._last_rev, self._index_version = LayeredIndex(), b"", -1
        if checkpoints:
            index = LayeredIndex(disk, partial_flush_rev=checkpoints[-1].last_rev)
            self._last_rev = checkpoints[0].last_rev
            # Free the old changes first, because Python rarely returns the memory of small objects.
            # An index without a file has to wait: ending the transactions would not close it.
            self.store.index.replace_contents(index)
        try:
            self._replay_new_records(index)
        except BaseException:
            self.end_transactions()  # reads that are under way must not use a partial index
            raise
        self.store.index.replace_contents(index)

    def _replay_new_records(self, index: LayeredIndex) -> None:
        """Add the records that the index lacks."""
        store = self.store
        records = store.reader.scan(Bucket.KEY, self._last_rev + b"\0" if self._last_rev else b"")
        readahead = store.reader.start_readahead()
        while chunk := take_size_limited_chunk(records, _RECORDS_PER_CHUNK):
            readahead.advance(chunk[-1][0])
            index.replay_records(chunk)
            self._last_rev = chunk[-1][0]

    def end_transactions(self) -> None:
        """Close both transactions, so that the other process can reuse all pages."""
        self.store.reader.end_read()
        self._tables.end_read()
