"""The store: all revisions of all keys, which are written and read through the index.

Each transaction that changes something gets the next main revision. Sub revisions number its
changes in the order of execution.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Generator, Iterable
from functools import partial
from typing import Final

from google_crc32c import value as crc32c

from kvorum._common import errors, failpoint
from kvorum._common.key_ranges import KeyRangeSet
from kvorum._common.sorting import sort_in_batches
from kvorum._common.types import LeaseID, Revision
from kvorum._member.backend import (
    Backend,
    Bucket,
    CorruptRecordError,
    RevisionSorter,
    ViewClosedError,
)
from kvorum._member.backend.tracked_view import TrackedView
from kvorum._member.mvcc.compaction import Compaction
from kvorum._member.mvcc.hash import HashRevisionScope, KeyValueHash, hash_records
from kvorum._member.mvcc.index.file_manager import IndexFileManager
from kvorum._member.mvcc.index.key_index import live_revisions
from kvorum._member.mvcc.index.layered_index import (
    KEYS_PER_PAGE,
    OPEN_RANGE_END,
    LayeredIndex,
    LiveKeys,
)
from kvorum._member.mvcc.kv_codec import encode_key_value, encode_tombstone
from kvorum._member.mvcc.revision import (
    REV_SEPARATOR,
    SCHEDULED_COMPACT_KEY,
    encode_rev_key,
    main_revision,
    pack_rev,
    rev_lower_bound,
)
from kvorum._member.mvcc.store_reader import (
    BYTES_PER_STEP,
    NO_COMPACTION,
    BulkDelete,
    KeyChange,
    StoreReader,
    StoreSnapshot,
    split_by_size,
)

MAX_HASHES: Final = 10
"""How many hashes of compactions are saved, as in etcd."""


class OperationCounters:
    """Counts operations since startup for the metrics, according to etcd's rules.

    A put, a range and a delete of a range each count as one operation. ``txns`` counts the
    transactions with more than one operation. ``written`` (puts and deletes) and ``deleted`` count
    changed keys. ``put_bytes`` is the total size of the keys and values that were put.

    Counting must not slow down single puts and ranges. Therefore the number of puts is ``written -
    deleted``, and the number of single ranges comes from the number of calls. A put that keeps the
    value or lease of its key must look it up; this lookup is not counted.
    """

    def __init__(self) -> None:
        self.put_bytes = 0
        self.ranges = 0
        self.deletes = 0
        self.txns = 0
        self.written = 0
        self.deleted = 0

    @property
    def puts(self) -> int:
        return self.written - self.deleted

    def count_reads(self, ranges: int) -> None:
        """Count a transaction that has read `ranges` ranges without a `WriteTxn`."""
        self.ranges += ranges
        if ranges > 1:
            self.txns += 1


class Store(StoreReader):
    """All keys with their history. ``changes`` and ``bulk_deletes`` collect all changes for the
    watchers until `take_changes` is called."""

    def __init__(self, backend: Backend) -> None:
        super().__init__(backend)
        self.backend = backend
        self.changes: list[KeyChange] = []
        self.bulk_deletes: list[BulkDelete] = []
        self.operations = OperationCounters()
        self.compactions: deque[Compaction] = deque()
        """The unfinished compactions, oldest first. The task that runs them also removes them."""
        self.hashed_views: list[TrackedView] = []  # one for each running `hash_kv`
        self.hashes: list[KeyValueHash] = []
        self.index_manager = IndexFileManager(self)
        self._reset()

    def _reset(self) -> None:
        """Empty the store, and abandon all operations on the old content."""
        self.rev = Revision(1)
        self.compact_rev = self.intact_rev = NO_COMPACTION
        self.index = LayeredIndex()
        self.changes.clear()
        self.bulk_deletes.clear()
        for job in self.compactions:
            job.abandoned = True
        self.compactions = deque()  # the task that runs the old compactions empties the old queue
        self.active_reads: set[object] = set()
        """A token for each read that continues while others write. Each compaction waits for the
        reads that started before it. `restore` replaces this set, which tells a read that the
        store's content was replaced."""
        assert not self.in_write_txn, "a transaction is open"
        self.cached_counts.clear()

    def restore(self) -> None:
        """Read the state from the backend, at startup or after its content was replaced.

        If a compaction did not finish, it is scheduled again.
        """
        self._reset()
        finished, scheduled = self.load_compaction_markers()
        self.index_manager.restore(finished, scheduled)
        if scheduled > max(finished, 0):  # etcd does not resume a compaction at 0
            # Some of the records that its hash must cover may already be deleted.
            self.compact(scheduled, save_hash=False)

    # Writing

    def put(self, key: bytes, value: bytes, lease: LeaseID) -> Revision:
        """Put a key in a separate transaction, and return its revision.

        The caller must have checked that the lease exists. Once writing has started, nothing may
        fail, because otherwise members would differ.
        """
        main: Revision = self.rev + 1  # type: ignore[assignment] # Revision() would be a call
        self.changes.append(self._put(main, 0, key, value, lease))
        self.rev = main
        return main

    def _put(self, main: int, sub: int, key: bytes, value: bytes, lease: LeaseID) -> KeyChange:
        rev = pack_rev(main, REV_SEPARATOR, sub)
        create_rev, version, previous = self.index.put(key, rev, main, lease)
        record = encode_key_value(key, create_rev, main, version, value, lease)
        self.backend.put_revision(rev, record)
        self.operations.put_bytes += len(key) + len(value)
        return rev, key, record, previous

    def take_changes(self) -> tuple[list[KeyChange], list[BulkDelete]]:
        """Return the changes of the revisions that were completed since the last call, in order."""
        changes, self.changes = self.changes, []
        bulk_deletes, self.bulk_deletes = self.bulk_deletes, []
        self.operations.written += len(changes)
        for bulk in bulk_deletes:
            self.operations.written += bulk.count
        return changes, bulk_deletes

    def begin_write(self) -> WriteTxn:
        """Start a transaction. There can be only one at a time, and nothing else may write."""
        return WriteTxn(self)

    # Compaction

    def compact(self, rev: int, *, save_hash: bool = True) -> Compaction:
        """Make everything before `rev` unreadable immediately, and schedule its deletion.

        Raises errors.Compacted if `rev` has already been compacted, and errors.FutureRev if it is
        higher than the newest revision.
        """
        if rev <= self.compact_rev:
            raise errors.Compacted
        if rev > self.rev:
            raise errors.FutureRev
        backend = self.backend
        # etcd saves no hash while the previous compaction is running, so a slower member's HashKV
        # differs. Compactions run in order, so this one will find the same records on all members.
        job = Compaction(self, rev, self.compact_rev, save_hash=save_hash)
        # From here on, reads are refused, although the records still exist.
        self.compact_rev = Revision(rev)
        backend.put(Bucket.META, SCHEDULED_COMPACT_KEY, encode_rev_key(rev))
        job.failpoint_delay += failpoint.evaluate("compactBeforeCommitScheduledCompact").delay
        # The marker must be on disk before the first deletion. See compaction.py.
        backend.commit_soon()
        job.failpoint_delay += failpoint.evaluate("compactAfterCommitScheduledCompact").delay
        self.compactions.append(job)
        return job

    # Hashes

    def save_compaction_hash(self, value: KeyValueHash) -> None:
        """Save the hash of a compaction. If there are too many, drop the oldest one."""
        self.hashes = sorted([*self.hashes, value], key=lambda h: h.rev)[-MAX_HASHES:]

    async def hash_kv(
        self, rev: int = 0, *, repair: bool = True, background: bool = False
    ) -> tuple[KeyValueHash, Revision]:
        """Return the hash of all revisions up to `rev` (0: now), and the store's revision.

        If the hash of a compaction at `rev` is saved, this returns it. Its ``compact_rev`` is
        the revision of the previous compaction. Raises errors.Compacted if `rev` is lower than the
        compaction revision, errors.FutureRev if it is higher than the newest revision, and
        errors.CorruptRecord. Without `repair`, a corrupt record raises CorruptRecordError at once.
        `background` is for routine checks: see `ReadView`.
        """
        while True:
            try:
                return await self._hash_kv(rev, background)
            except ViewClosedError:
                continue  # the file had to grow; its size doubles each time, so this ends
            except CorruptRecordError as error:
                if not repair:
                    raise
                await self.backend.observer.wait_for_repair(error)

    async def _hash_kv(self, rev: int, background: bool) -> tuple[KeyValueHash, Revision]:
        # As in etcd, a saved hash is returned even if its revision has since been compacted.
        for saved in self.hashes:
            if saved.rev == rev > 0:  # a hash for a compaction at 0 is not the one for "now"
                return saved, self.rev
        if rev > self.rev:
            raise errors.FutureRev
        while True:
            current, compact_rev = self.rev, self.compact_rev
            hash_rev = rev if rev > 0 else current
            if hash_rev < compact_rev:
                raise errors.Compacted
            superseded = await self._find_superseded(hash_rev, compact_rev)
            await self.backend.commit()
            if compact_rev == self.compact_rev:
                break
            # A compaction has started in the meantime, so "now" is a later revision.
        # There is no await between reading the compaction revision and creating the view. Therefore
        # everything missing from the view was deleted by compactions up to that revision.
        spec = HashRevisionScope(hash_rev, compact_rev, superseded=superseded)
        with self.backend.read_view() as view:
            view.is_background = background
            tracked = TrackedView(view, view.count(Bucket.KEY))
            compute_hash = partial(hash_records, tracked, spec)
            self.hashed_views.append(tracked)
            try:
                value = await self.backend.run_in_thread(compute_hash, "hash_rev")
            finally:
                self.hashed_views.remove(tracked)
        return value, current

    async def _find_superseded(self, hash_rev: int, compact_rev: int) -> RevisionSorter | None:
        """Return the revisions up to `compact_rev` that do not count for a hash at `hash_rev`.

        These are the revisions that a compaction at `hash_rev` would delete. But if it would not
        keep any keys, everything counts that the last compaction has left. This is a quirk of etcd:
        see hash.py. Returns None if there was no compaction yet.
        """
        if compact_rev < 0:
            return None
        # The last compaction may still be deleting revisions, which must not change the hash.
        keep_rev = hash_rev if await self.has_keys_at(hash_rev) else compact_rev
        return await self.index_manager.find_superseded(keep_rev, compact_rev)

    async def has_keys_at(self, rev: int) -> bool:
        """Whether there were any keys at a revision.

        As in etcd, this ignores keys that were deleted and put again in that revision.
        """
        index = self.index
        for _, entries in index.iter_batches(b"", OPEN_RANGE_END, rev_lower_bound(rev + 1)):
            if any(
                main_revision(key_rev) < rev or not index.is_recreated_in_txn(key_rev)
                for key_rev in live_revisions(entries)
            ):
                return True
            await self.backend.sleep(0)
        return False


class WriteTxn:
    """A write transaction, which may span many iterations of the event loop.

    Until it ends, the store's revision stays the same, readers of the store do not see its changes,
    and the backend commits nothing. ``ranges`` counts the reads of the transaction.
    """

    def __init__(self, store: Store) -> None:
        assert not store.in_write_txn, "a transaction inside a transaction"
        store.in_write_txn = store.backend.holds_commits = True
        self.store = store
        self.ranges = 0
        self._main = Revision(store.rev + 1)
        self._sub = 0  # the sub revision of the next change, and therefore the number of changes
        self._deletes = 0
        self._deleted = 0
        self._changes: list[KeyChange] = []
        self._bulk_deletes: list[BulkDelete] = []
        self._emptied: KeyRangeSet | None = None  # see `LayeredIndex.iter_live_keys`

    @property
    def rev(self) -> Revision:
        """The revision that the store would have if the transaction ended now."""
        return self._main if self._sub else self.store.rev

    def put(self, key: bytes, value: bytes, lease: LeaseID) -> Revision:
        """Put a key, and return the revision of the transaction. The lease must exist."""
        assert self.store.in_write_txn, "the transaction has ended"
        self._changes.append(self.store._put(self._main, self._sub, key, value, lease))
        self._sub += 1
        if self._emptied is not None:
            self._emptied.discard(key)
        return self._main

    def delete_key(self, key: bytes) -> int:
        """Delete one key, and return how many were deleted."""
        self._deletes += 1
        live = self.store.index.find_live_keys([key])
        return self._write_tombstones(live, None) if live[0] else 0

    def delete_range(self, key: bytes, end: bytes) -> Generator[None, None, int]:
        """Delete the live keys of a range, in key order and in steps. Return their number."""
        self._deletes += 1
        if self._emptied is None:
            self._emptied = KeyRangeSet()
        return self._delete_in_steps(self.store.index.iter_live_keys(key, end, self._emptied))

    def delete_lease_keys(self, lease: LeaseID) -> Generator[None, None, int]:
        """Delete the keys of a lease, in key order and in steps. Return their number."""
        index = self.store.index
        batches = sort_in_batches(index.iter_lease_keys(lease), KEYS_PER_PAGE)
        deleted = yield from self._delete_in_steps(index.iter_live_keys_among(batches))
        self._deletes += deleted  # as in etcd, each key counts as an operation
        return deleted

    def _delete_in_steps(self, pages: Iterable[LiveKeys]) -> Generator[None, None, int]:
        count = size = 0
        bulk: BulkDelete | None = None
        for live in split_by_size(pages):
            keys = live[0]
            if keys:
                if bulk is None and (count >= KEYS_PER_PAGE or size >= BYTES_PER_STEP):
                    bulk = BulkDelete(self._main, keys[0])
                    self._bulk_deletes.append(bulk)
                count += self._write_tombstones(live, bulk)
                size += sum(map(len, keys))
            yield
        return count

    def _write_tombstones(self, live: LiveKeys, bulk: BulkDelete | None) -> int:
        """Delete these keys, and return their number."""
        store, keys = self.store, live[0]
        assert store.in_write_txn, "the transaction has ended"
        tombstones = store.index.delete(live, self._main, self._sub, as_run=bulk is not None)
        records = [encode_tombstone(key) for key in keys]
        store.backend.put_tombstones(tombstones, records, packed=bulk is not None)
        if bulk is None:
            for i, previous in enumerate(live_revisions(live[1])):
                self._changes.append((tombstones[i], keys[i], records[i], previous))
        else:
            bulk.last_key = keys[-1]
            bulk.count += len(keys)
            bulk.checksum += sum(map(crc32c, records))
        self._sub += len(keys)
        self._deleted += len(keys)
        return len(keys)

    def snapshot(self, rev: int = 0) -> StoreSnapshot:
        """Like `Store.snapshot`, but "now" includes the changes made so far, and not later ones."""
        if rev > 0:
            return self.store.snapshot(rev)
        return StoreSnapshot(self.store, self.rev, pack_rev(self._main, REV_SEPARATOR, self._sub))

    def end(self) -> Revision:
        """Make the changes visible, and return the store's new revision."""
        store = self.store
        assert store.in_write_txn, "the transaction has ended"
        assert store.rev == self._main - 1, (store.rev, self._main)  # nothing else has written
        store.rev = self.rev
        store.in_write_txn = store.backend.holds_commits = False
        store.changes += self._changes
        store.bulk_deletes += self._bulk_deletes
        self._update_counters(store.operations)
        return store.rev

    def _update_counters(self, operations: OperationCounters) -> None:
        """Add this transaction to the store's counters."""
        puts = self._sub - self._deleted
        non_puts = self.ranges + self._deletes
        # Most transactions contain only puts, which are not counted here: see `OperationCounters`.
        if non_puts:
            operations.ranges += self.ranges
            operations.deletes += self._deletes
            operations.deleted += self._deleted
        if puts + non_puts > 1:
            operations.txns += 1
