"""Writes the index to its file, and rebuilds the file if it is lost.

The file lags behind. The missing changes are in memory, and after a restart they are read from the
records. Two conditions must therefore hold at all times, even after a power failure:

- The index contains nothing that is missing from the records. Therefore a memtable is written only
  after its records have been committed.
- A compaction deletes a record only if the index on disk knows the revision after it. Otherwise, a
  restart would find a key at a revision that no longer exists. Therefore the index is written
  before a compaction deletes anything.

Both files contain an ID that shows that they belong together (``database_index_pairing.py``). Long
operations are split into steps, and others can write to the file between two steps.
"""

from __future__ import annotations

import gc
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Final, TypeVar

import google_crc32c
from sortedcontainers import SortedList

from kvorum._common.log import get_logger
from kvorum._common.types import RevKey
from kvorum._member.backend import (
    BackendError,
    Bucket,
    CorruptIndexFileError,
    RevisionSorter,
    ViewClosedError,
)
from kvorum._member.backend.bucket import INDEX_OWNER_KEY
from kvorum._member.backend.derived_index_file import IndexFileTransaction, generate_random_id
from kvorum._member.backend.hash import iter_throttled
from kvorum._member.backend.read_view import take_size_limited_chunk
from kvorum._member.mvcc.index.database_index_pairing import (
    NO_DATABASE_ID,
    DatabaseIndexPairing,
    decode_database_identity,
)
from kvorum._member.mvcc.index.disk_index import (
    INDEX_TABLES,
    PRUNED_TABLES,
    DiskIndex,
    IndexCheckpoint,
    count_flushed_parts,
    plan_flush_steps,
    prune_compacted_rows,
    scan_superseded_revisions,
    write_database_id,
)
from kvorum._member.mvcc.index.index_subprocess import MemtableWriter, SubprocessIndexWriter
from kvorum._member.mvcc.index.layered_index import IndexMismatchError, LayeredIndex
from kvorum._member.mvcc.index.memtable import IndexLayer, Memtable
from kvorum._member.mvcc.revision import main_revision

if TYPE_CHECKING:
    from kvorum._member.mvcc.store import Store

FLUSH_THRESHOLD_CHANGES: Final = 30_000
"""The number of changes in memory at which the index is written. A restart must read as many
records, which takes about 0.1 s."""
FLUSH_THRESHOLD_BYTES: Final = 128 << 20
"""The index is also written when the records that it lacks reach this size. After a reboot, reading
them takes a second on a typical cloud volume."""
MAX_UNFLUSHED_CHANGES: Final = 4 * FLUSH_THRESHOLD_CHANGES
"""The maximum number of changes that can wait for a running write. Beyond that, no more are
accepted. Writing them takes about two seconds, and no client should wait much longer than that."""
REBUILD_FLUSH_CHANGES: Final = 10 * FLUSH_THRESHOLD_CHANGES
"""The number of changes to write at a time while the whole index is being rebuilt. Each write of
keys in random order rewrites most of the file's pages."""
SUBPROCESS_MIN_CHANGES: Final = 10_000
"""For fewer changes than this, starting a subprocess takes longer than writing them."""
SUBPROCESS_MIN_FILE_BYTES: Final = 16 << 20
"""If the file has at least this size in bytes, a subprocess handles the steps of a
compaction."""
_RECORDS_PER_CHUNK: Final = 1000
_ITEMS_FREED_PER_STEP: Final = 4000
"""How many keys and revisions are freed at a time."""

T = TypeVar("T")
lg = get_logger(__name__)


class IndexFileManager:
    """Manages the file that contains most of a store's index."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._backend = store.backend
        self._file = store.backend.index_file
        self._file.is_backlogged = lambda: store.index.unflushed_changes >= FLUSH_THRESHOLD_CHANGES
        self._writer: SubprocessIndexWriter | None = None
        self._database_id = NO_DATABASE_ID
        """The ID of the database, which is written to the index with the next write."""
        # Whether both files have the ID, and the former one is no longer valid.
        self._id_committed = False
        self._flushed_put_bytes = 0  # the store's `put_bytes` when the last write started

    @property
    def unflushed_bytes(self) -> int:
        """The size of the records that a restart would have to read, without tombstones."""
        return self._store.operations.put_bytes - self._flushed_put_bytes

    def _begin_flush(self) -> list[IndexLayer]:
        self._flushed_put_bytes = self._store.operations.put_bytes
        return self._store.index.begin_flush()

    def enable_subprocess(self) -> None:
        """Use a subprocess for future writes to the file.

        It keeps running until `stop_subprocess` is called.
        """
        self._writer = self._file.subprocess = SubprocessIndexWriter(self._file)

    async def stop_subprocess(self) -> None:
        """Stop the subprocess until there is something to write again."""
        if self._writer is not None:
            await self._backend.run_shielded(self._close_writer(self._writer))

    async def _close_writer(self, writer: SubprocessIndexWriter) -> None:
        async with self._file.lock:
            await self._file.run_in_thread(writer.close)

    # Startup

    def restore(self, finished_rev: int, scheduled_rev: int) -> None:
        """Open the index of the store, and read the records that it lacks.

        `finished_rev` is the revision of the last compaction that has deleted all its records, and
        `scheduled_rev` that of the last one that may have deleted some.
        """
        try:
            self._open_and_replay(finished_rev, scheduled_rev)
        except (IndexMismatchError, CorruptIndexFileError) as error:
            lg.warn("the index does not match the database", error=str(error))
            self._discard_index()
            self._open_and_replay(finished_rev, scheduled_rev)
        self._file.received_path.unlink(missing_ok=True)

    def _open_and_replay(self, finished_rev: int, scheduled_rev: int) -> None:
        identity = decode_database_identity(self._backend.get(Bucket.META, INDEX_OWNER_KEY))
        self._database_id = identity.id
        self._replay_records_after(
            self._open_matching_index(finished_rev, identity), finished_rev, scheduled_rev
        )
        self._rotate_database_id()

    def _rotate_database_id(self) -> None:
        """Give the database a new ID.

        The index gets it with the next write, which follows a commit. Until then, the database
        still accepts the index with the old ID.
        """
        disk, self._database_id, self._id_committed = (
            self._store.index.disk,
            generate_random_id(),
            False,
        )
        previous_id = NO_DATABASE_ID if disk is None else disk.read_database_id()
        identity = DatabaseIndexPairing(self._database_id, previous_id, self._file.count_commits())
        self._backend.put(Bucket.META, INDEX_OWNER_KEY, identity.encode())

    async def commit_database_id(self) -> None:
        """Make the database accept the index only with the new ID, and no longer with the former
        one.

        Raises BackendError if this cannot be written, and ViewClosedError if the store's content is
        replaced in the meantime.
        """
        index, database_id = self._store.index, self._database_id
        if index.disk is None or self._id_committed:
            return
        # If the member is killed after this commit, the database still accepts the index in its
        # current state.
        await self._backend.commit()
        write = partial(self._file.write, partial(write_database_id, database_id=database_id))
        await self._backend.run_shielded(self._run_in_file_thread(index, write))
        self._backend.put(
            Bucket.META, INDEX_OWNER_KEY, DatabaseIndexPairing(database_id, database_id).encode()
        )
        self._id_committed = True

    def _open_matching_index(self, finished_rev: int, identity: DatabaseIndexPairing) -> bytes:
        """Open the index if it belongs to the database.

        Return the last revision that it contains.
        """
        store = self._store
        # If one index does not match, there may be another one, received from a leader.
        while self._file.open(INDEX_TABLES):
            disk = DiskIndex(self._file.refresh_view())
            checkpoints = disk.read_checkpoints()
            if (
                checkpoints
                and identity.matches_index(checkpoints[0].database_id, self._file.count_commits())
                and all(
                    self._matches_database(checkpoint, finished_rev) for checkpoint in checkpoints
                )
            ):
                store.index = LayeredIndex(disk, partial_flush_rev=checkpoints[-1].last_rev)
                return checkpoints[0].last_rev
            lg.warn("the index does not belong to the database", path=str(self._file.path))
            self._discard_index()
        return b""

    def _matches_database(self, checkpoint: IndexCheckpoint, finished_rev: int) -> bool:
        """Whether the index was built from these records.

        If there was a compaction after the last revision in the index, records that it needs are
        missing.
        """
        record = self._backend.get_revision(checkpoint.last_rev)
        return (
            record is not None
            and _crc32c(record) == checkpoint.crc
            and finished_rev <= checkpoint.main
        )

    def _discard_index(self) -> None:
        self._file.remove()
        self._store.index = LayeredIndex()

    def _replay_records_after(self, last: bytes, finished_rev: int, scheduled_rev: int) -> None:
        """Read the records after the revision `last`. Raises CorruptDatabaseError if some are
        missing."""
        store, count = self._store, 0
        records = store.iter_records_after(last, store.rev, max(finished_rev, scheduled_rev))
        readahead = self._backend.start_readahead()
        self._flushed_put_bytes = store.operations.put_bytes
        with _gc_disabled():
            while chunk := take_size_limited_chunk(records, _RECORDS_PER_CHUNK):
                readahead.advance(chunk[-1][0])
                count += len(chunk)
                self._flushed_put_bytes -= sum([len(record) for _, record in chunk])
                store.index.replay_records(chunk, verify=bool(last))
                if store.index.unflushed_changes >= REBUILD_FLUSH_CHANGES:
                    rev, record = chunk[-1]
                    # This also covers everything that compactions have deleted until now.
                    main = max(main_revision(rev), finished_rev)
                    checkpoint = IndexCheckpoint(
                        RevKey(rev), _crc32c(record), main, self._database_id
                    )
                    self._flush_blocking(checkpoint)
                    self._log_rebuild_progress(main_revision(rev))
        # An index without these records would hide that their keys are lost.
        if not last and count < self._backend.count_revisions():
            raise self._backend.report_corruption("some of its records are missing")

    def _log_rebuild_progress(self, main: int) -> None:
        newest = main_revision(self._backend.get_last_revision() or b"")
        lg.info("building the index", revision=main, newest_revision=newest)

    # Writing

    def flush_blocking(self) -> None:
        """Write the current content of the index in this thread.

        All records must have been committed.
        """
        if self._store.index.unflushed_changes:
            self._flush_blocking(self._current_checkpoint())

    def _flush_blocking(self, checkpoint: IndexCheckpoint) -> None:
        index = self._store.index
        layers = self._begin_flush()
        while layers:
            memtable = layers.pop(0).to_memtable()
            covered = self._checkpoint_after(memtable) if layers else checkpoint
            self._write_memtable(memtable, covered, paced=False)
            index.finish_flush(memtable, DiskIndex(self._file.refresh_view()))

    async def flush(self, on_started: Callable[[], None] = lambda: None) -> None:
        """Write the current content of the index, and wait until it is on disk.

        ``on_started`` is called once that content no longer counts as ``unflushed_changes``.
        Raises BackendError.
        """
        await self._backend.run_shielded(self._flush(on_started))

    async def _flush(self, on_started: Callable[[], None]) -> None:
        async with self._file.lock:
            while self._store.in_write_txn:
                await self._backend.commit()  # which waits for the end of the transaction
            if not self._store.index.unflushed_changes:
                return
            checkpoint = self._current_checkpoint()
            layers = self._begin_flush()
            on_started()
            await self._backend.commit()
            try:
                await self._write_layers(layers, checkpoint)
            except (BackendError, OSError) as error:
                # Whoever asked for it, the member must stop. A layer may be partly written, and
                # another attempt would count its keys twice.
                self._file.check_open()
                self._backend.observer.on_fatal_error(error)
                raise

    async def _write_layers(self, layers: list[IndexLayer], checkpoint: IndexCheckpoint) -> None:
        index = self._store.index
        while layers:
            memtable = await self._file.run_in_thread(layers.pop(0).to_memtable)
            covered = self._checkpoint_after(memtable) if layers else checkpoint
            await self._file.run_in_thread(
                partial(self._write_memtable, memtable, covered, paced=True)
            )
            assert index is self._store.index, "the index was replaced while it was written"
            index.finish_flush(memtable, DiskIndex(self._file.refresh_view()))
            await self._free_memtable(memtable)

    def _checkpoint_after(self, memtable: Memtable) -> IndexCheckpoint:
        """Return what the file covers with a layer that may end in the middle of a revision."""
        return self._make_checkpoint(memtable.last_rev, main_revision(memtable.last_rev) - 1)

    def _current_checkpoint(self) -> IndexCheckpoint:
        """Return what the index currently covers."""
        store = self._store
        assert not store.in_write_txn, "a transaction is open"
        return self._make_checkpoint(RevKey(self._backend.get_last_revision() or b""), store.rev)

    def _make_checkpoint(self, last: RevKey, main: int) -> IndexCheckpoint:
        # A corrupt record must not stop the member, because it may be repaired. Its checksum is
        # wrong then, so a start before the next flush rebuilds the index.
        record = self._backend.get_revision_if_intact(last) or b""
        return IndexCheckpoint(last, _crc32c(record), main, self._database_id)

    def _write_memtable(
        self, memtable: Memtable, checkpoint: IndexCheckpoint, *, paced: bool
    ) -> None:
        """Write a memtable to the file, creating the file if necessary."""
        if self._store.index.disk is None:
            self._file.create(INDEX_TABLES)
        parts_done = 0
        if paced and self._writer is not None and len(memtable) >= SUBPROCESS_MIN_CHANGES:
            try:
                for _ in range(self._writer.send_memtable(memtable, checkpoint)):
                    self._file.check_open()
                    self._writer.call(MemtableWriter.write)
                return
            except OSError as error:
                self._file.check_open()  # which would have stopped the process
                lg.warn("the process that writes the index has failed", error=error)
            parts_done = self._file.read(
                partial(count_flushed_parts, flush_id=self._writer.write_id)
            )
        for step in plan_flush_steps(memtable, checkpoint, self._file.get_throttle(paced))[
            parts_done:
        ]:
            self._file.write(step, throttled=paced)

    async def _free_memtable(self, memtable: Memtable) -> None:
        """Free the memory of a memtable in steps, because freeing it all at once would block
        everything else."""
        # The lists cannot be emptied in steps. But freeing them is fast while other objects still
        # refer to their keys.
        memtable.added = memtable.deleted = SortedList()
        for changes in (memtable.older, memtable.newest):
            # A list can free many items at a time, but a dictionary only one or all of them.
            references = [*changes, *changes.values()]
            changes.clear()
            while references:
                del references[-_ITEMS_FREED_PER_STEP:]
                await self._backend.sleep(0)

    # Compactions and hashes

    async def find_superseded(self, main: int, max_rev: int) -> RevisionSorter:
        """Write the index, and find the revisions up to `max_rev` that a compaction at `main` need
        not keep.

        See `disk_index.scan_superseded_revisions`. Raises ViewClosedError if the store's content is
        replaced in the meantime.
        """
        await self.flush()
        await self.commit_database_id()
        index, revisions = self._store.index, RevisionSorter(self._file.path.parent)
        start: bytes | None = None if index.disk is None else b""
        while start is not None:
            find = partial(self._find_superseded_batch, revisions, start, main, max_rev)
            start = await self._backend.run_shielded(self._run_in_file_thread(index, find))
        await self.stop_subprocess()
        await self._backend.run_in_thread(lambda: revisions.sort(iter_throttled))
        return revisions

    def _find_superseded_batch(
        self, revisions: RevisionSorter, start: bytes, main: int, max_rev: int
    ) -> bytes | None:
        step = partial(scan_superseded_revisions, start=start, main=main, max_rev=max_rev)
        batch, next_start = self._run_compaction_step(step, writes=False)
        revisions.add(batch)
        return next_start

    def _run_compaction_step(self, step: Callable[[IndexFileTransaction], T], *, writes: bool) -> T:
        """Run one step of a compaction, in the subprocess if the file is large."""
        if self._writer is not None and self._file.path.stat().st_size >= SUBPROCESS_MIN_FILE_BYTES:
            try:
                return self._writer.call(MemtableWriter.run_compaction_step, step, writes=writes)
            except OSError as error:
                self._file.check_open()
                lg.warn("the process that compacts the index has failed", error=error)
                self._file.clear_stale_readers()
        run = self._file.write if writes else self._file.read
        return run(step, throttled=True)

    async def prune_compacted(self, main: int) -> None:
        """Remove from the index what a compaction has deleted. The deletions must be on disk."""
        index = self._store.index
        for name in PRUNED_TABLES if index.disk is not None else ():
            start: bytes | None = b""
            while start is not None:
                step = partial(prune_compacted_rows, name=name, start=start, main=main)
                function = partial(self._run_compaction_step, step, writes=True)
                start = await self._backend.run_shielded(self._run_in_file_thread(index, function))
        index.compact_memory(main)
        await self.stop_subprocess()

    async def _run_in_file_thread(self, index: LayeredIndex, function: Callable[[], T]) -> T:
        """Run ``function`` in the file's thread, and use the new state of the file after it."""
        async with self._file.lock:
            if index is not self._store.index:
                raise ViewClosedError(f"{self._file.path} was replaced")
            result = await self._file.run_in_thread(function)
            index.disk = DiskIndex(self._file.refresh_view())
            return result


def _crc32c(record: bytes) -> int:
    return int(google_crc32c.value(record))


@contextmanager
def _gc_disabled() -> Iterator[None]:
    """Disable the garbage collector, which would scan a million new objects again and again."""
    enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if enabled:
            gc.enable()
