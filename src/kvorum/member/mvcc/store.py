"""The store: all revisions of all keys, which are written and read through the index.

Each transaction that changes something gets the next main revision. Sub revisions number its
changes in the order of execution. Neither reads nor writes ever block: values that are not in
memory are read from LMDB's memory map.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from functools import partial
from operator import itemgetter
from typing import Any, Final, Protocol

from kvorum.common import errors, failpoint
from kvorum.common.types import LeaseID, Revision
from kvorum.member.backend import Backend, Bucket, CorruptRecord, SortedRevisions, ViewLostError
from kvorum.member.mvcc.compaction import Compaction
from kvorum.member.mvcc.hash import HashSpec, KeyValueHash, hash_records
from kvorum.member.mvcc.index import PAGE, TO_THE_END, Deletion, LayeredIndex
from kvorum.member.mvcc.indexer import Indexer
from kvorum.member.mvcc.kv import encode
from kvorum.member.mvcc.reading import NO_COMPACTION, Change, Moment, StoreReader
from kvorum.member.mvcc.revision import (
    FINISHED,
    SCHEDULED,
    SEPARATOR,
    before,
    main_of,
    pack_rev,
    rev_key,
)

MAX_HASHES: Final = 10
"""How many hashes of compactions are saved, as in etcd."""

_REVISION: Final[Any] = itemgetter(0)
_KEY: Final[Any] = itemgetter(1)
_RECORD: Final[Any] = itemgetter(2)
"""Parts of a `Deletion`. With these, a loop over all of them runs in C."""


class LeaseAttacher(Protocol):
    """Manages which keys are attached to which lease. The lessor implements this."""

    def attach(self, lease: LeaseID, key: bytes) -> None:
        """Record that a key was put with a lease.

        The key may already be attached to this lease or to another one. Raises errors.LeaseNotFound
        if the lease does not exist.
        """

    def detach(self, key: bytes) -> None:
        """Record that a key was deleted, or put without a lease.

        The key may not have been attached to a lease.
        """

    def detach_all(self, keys: Iterable[bytes]) -> None:
        """Record that many keys were deleted."""

    def restored(self, held: Callable[[int], Iterable[bytes]]) -> None:
        """Record that the keys were read from scratch. ``held`` returns the keys that the index
        file lists under a lease, and is called when they are needed."""


class NoLeases:
    """Replaces the lessor in a store without leases."""

    def attach(self, lease: LeaseID, key: bytes) -> None: ...

    def detach(self, key: bytes) -> None: ...
    def detach_all(self, keys: Iterable[bytes]) -> None: ...
    def restored(self, held: Callable[[int], Iterable[bytes]]) -> None: ...


class Operations:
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
    """All keys with their history. ``changes`` collects all changes for the watchers until
    `take_changes` is called."""

    def __init__(self, backend: Backend, leases: LeaseAttacher | None = None) -> None:
        super().__init__(backend)
        self.backend = backend
        self.leases: LeaseAttacher = NoLeases() if leases is None else leases
        self.changes: list[Change] = []
        self.operations = Operations()
        self.compactions: deque[Compaction] = deque()
        """The unfinished compactions, oldest first. The task that runs them also removes them."""
        self.hashes: list[KeyValueHash] = []
        self.indexer = Indexer(self)
        self._reset()

    def _reset(self) -> None:
        """Empty the store, and abandon all operations on the old content."""
        self.rev = Revision(1)
        self.compact_rev = NO_COMPACTION
        self.index = LayeredIndex()
        self.changes.clear()
        for job in self.compactions:
            job.abandoned = True
        self.compactions = deque()  # the task that runs the old compactions empties the old queue
        self.reads: set[object] = set()
        """A mark for each read that continues while others write. Each compaction waits for the
        reads that started before it. `restore` replaces this set, which tells a read that the
        store's content was replaced."""
        self.writing = False
        """Whether a `WriteTxn` is open."""
        self.largest = 0

    def restore(self) -> None:
        """Read the state from the backend, at startup or after its content was replaced.

        The lessor must already have its leases, because this attaches keys to them. If a compaction
        did not finish, it is scheduled again.
        """
        self._reset()
        finished, scheduled = self.read_marks()
        self.indexer.restore(finished, scheduled)
        # If the last compaction did not finish, it is scheduled again.
        if scheduled > max(finished, 0):  # etcd does not resume a compaction at 0
            self.compact(scheduled)

    def attach_keys(self) -> None:
        """Tell the lessor which keys have leases, after reading the index."""
        self.leases.restored(self.index.held)
        for key, lease in self.index.leased():
            with suppress(errors.LeaseNotFound):  # etcd also starts if a lease is missing
                self.leases.attach(LeaseID(lease), key)

    # Writing

    def put(self, key: bytes, value: bytes, lease: LeaseID) -> Revision:
        """Put a key in a separate transaction, and return its revision.

        The caller must have checked that the lease exists. Once writing has started, nothing may
        fail, because otherwise members would differ.
        """
        main: Revision = self.rev + 1  # type: ignore[assignment] # Revision() would be a call
        self._put(main, 0, key, value, lease)
        self.rev = main
        return main

    def _put(self, main: int, sub: int, key: bytes, value: bytes, lease: LeaseID) -> None:
        rev = pack_rev(main, SEPARATOR, sub)
        created, version, previous = self.index.put(key, rev, main, lease)
        record = encode(key, created, main, version, value, lease)
        self.backend.put_revision(rev, record)
        self.operations.put_bytes += len(key) + len(value)
        if len(record) > self.largest:
            self.largest = len(record)
        # The attachment is not stored, because it follows from the put in the same way on every
        # member.
        if lease:
            self.leases.attach(lease, key)
        elif previous is not None:
            # A key that did not exist cannot be attached to a lease.
            self.leases.detach(key)
        self.changes.append((rev, key, record, previous))

    def _record_deleted(self, deleted: list[Deletion]) -> int:
        """Write the tombstones of keys that the index has deleted, and return their number.

        There may be a hundred thousand, and this blocks all other requests. Therefore each step
        handles all keys at once where possible.
        """
        if deleted:
            self.backend.put_tombstones(list(map(_REVISION, deleted)), list(map(_RECORD, deleted)))
            self.leases.detach_all(map(_KEY, deleted))
            self.changes += deleted
        return len(deleted)

    def take_changes(self) -> list[Change]:
        """Return the changes since the last call, in revision order."""
        assert not self.writing, "a transaction is open"
        changes, self.changes = self.changes, []
        self.operations.written += len(changes)
        return changes

    def write(self) -> WriteTxn:
        """Start a transaction.

        There can be only one at a time, and `WriteTxn.end` must be called before the event loop
        continues.
        """
        return WriteTxn(self)

    # Compaction

    def compact(self, rev: int) -> Compaction:
        """Make everything before `rev` unreadable immediately, and schedule its deletion.

        Raises errors.Compacted if `rev` has already been compacted, and errors.FutureRev if it is
        higher than the newest revision.
        """
        if rev <= self.compact_rev:
            raise errors.Compacted
        if rev > self.rev:
            raise errors.FutureRev
        backend = self.backend
        # As in etcd, the hash of a compaction is saved only if the previous compaction has
        # finished.
        complete = backend.get(Bucket.META, SCHEDULED) == backend.get(Bucket.META, FINISHED)
        job = Compaction(self, rev, self.compact_rev, hashed=complete)
        # From here on, reads are refused, although the records still exist.
        self.compact_rev = Revision(rev)
        backend.put(Bucket.META, SCHEDULED, rev_key(rev))
        job.delay += failpoint.evaluate("compactBeforeCommitScheduledCompact").delay
        # The mark must be on disk before the first deletion. See compaction.py.
        backend.commit_soon()
        job.delay += failpoint.evaluate("compactAfterCommitScheduledCompact").delay
        self.compactions.append(job)
        return job

    # Hashes

    def keep_hash(self, value: KeyValueHash) -> None:
        """Save the hash of a compaction. If there are too many, drop the oldest one."""
        self.hashes = sorted([*self.hashes, value], key=lambda h: h.rev)[-MAX_HASHES:]

    async def hash_kv(self, rev: int = 0) -> tuple[KeyValueHash, Revision]:
        """Return the hash of all revisions up to `rev` (0: now), and the store's revision.

        If the hash of a compaction at `rev` is saved, this returns it. Its ``compact_rev`` is
        the revision of the previous compaction. Raises errors.Compacted if `rev` is lower than the
        compaction revision, errors.FutureRev if it is higher than the newest revision, and
        errors.DamagedRecord.
        """
        while True:
            try:
                return await self._hash_kv(rev)
            except ViewLostError:
                continue  # the file had to grow; its size doubles each time, so this ends
            except CorruptRecord as error:
                await self.backend.until_repaired(error)

    async def _hash_kv(self, rev: int) -> tuple[KeyValueHash, Revision]:
        # As in etcd, a saved hash is returned even if its revision has since been compacted.
        for stored in self.hashes:
            if stored.rev == rev > 0:  # a hash for a compaction at 0 is not the one for "now"
                return stored, self.rev
        if rev > self.rev:
            raise errors.FutureRev
        while True:
            current, compacted = self.rev, self.compact_rev
            at = rev if rev > 0 else current
            if at < compacted:
                raise errors.Compacted
            gone = await self._superseded(at, compacted)
            await self.backend.commit()
            if compacted == self.compact_rev:
                break
            # A compaction has started in the meantime, so "now" is a later revision.
        # There is no await between reading the compaction revision and creating the view. Therefore
        # everything missing from the view was deleted by compactions up to that revision.
        spec = HashSpec(at, compacted, gone=gone)
        with self.backend.read_view() as view:
            work = partial(hash_records, view, spec)
            return await self.backend.in_thread(work, "hash_rev"), current

    async def _superseded(self, at: int, compacted: int) -> SortedRevisions | None:
        """Return the revisions up to `compacted` that do not count for a hash at `at`.

        These are the revisions that a compaction at `at` would delete. But if it would not keep any
        keys, everything counts that the last compaction has left. This is a quirk of etcd: see
        hash.py. Returns None if there was no compaction yet.
        """
        if compacted < 0:
            return None
        # The last compaction may still be deleting revisions, which must not change the hash.
        kept = at if await self.has_keys_at(at) else compacted
        return await self.indexer.superseded(kept, compacted)

    async def has_keys_at(self, rev: int) -> bool:
        """Whether there were any keys at a revision.

        As in etcd, this ignores keys that were deleted and put again in that revision.
        """
        index = self.index
        for some in index.slices(b"", TO_THE_END, before(rev + 1), PAGE):
            if any(main_of(found) < rev or not index.is_reborn(found) for found in some):
                return True
            await self.backend.pause(0)
        return False


class WriteTxn:
    """A write transaction. Its first change increases the store's revision.

    Reads from the store see its changes before it ends, but no other request can read in the
    meantime. ``ranges`` counts such reads.
    """

    def __init__(self, store: Store) -> None:
        assert not store.writing, "a transaction inside a transaction"
        store.writing = True
        self.store = store
        self.ranges = 0
        self._main = Revision(store.rev + 1)
        self._sub = 0  # the sub revision of the next change, and therefore the number of changes
        self._deletes = 0
        self._deleted = 0

    def put(self, key: bytes, value: bytes, lease: LeaseID) -> Revision:
        """Put a key, and return the revision of the transaction. The lease must exist."""
        assert self.store.writing, "the transaction has ended"
        self.store._put(self._main, self._sub, key, value, lease)
        self.store.rev = self._main
        self._sub += 1
        return self._main

    def delete_range(self, key: bytes, end: bytes) -> int:
        """Delete the live keys of a range, in key order, and return their number."""
        assert self.store.writing, "the transaction has ended"
        return self._delete(self.store.index.delete(key, end, self._main, self._sub))

    def delete_keys(self, keys: Collection[bytes]) -> int:
        """Delete individual keys in the given order, and return how many of them were live.

        As in etcd, each key counts as an operation.
        """
        assert self.store.writing, "the transaction has ended"
        self._deletes += len(keys) - 1
        return self._delete(self.store.index.delete_keys(keys, self._main, self._sub))

    def _delete(self, in_index: list[Deletion]) -> int:
        """Write and count what the index has deleted."""
        deleted = self.store._record_deleted(in_index)
        if deleted:
            self.store.rev = self._main
        self._sub += deleted
        self._deletes += 1
        self._deleted += deleted
        return deleted

    def moment(self, rev: int = 0) -> Moment:
        """Like `Store.moment`, but "now" includes the changes made so far, and not later ones."""
        store = self.store
        main = store._readable(rev)
        now = pack_rev(self._main, SEPARATOR, self._sub)
        return Moment(store, store.rev, now if main == store.rev else before(main + 1))

    def end(self) -> Revision:
        """End the transaction, and return the store's new revision."""
        store = self.store
        assert store.writing, "the transaction has ended"
        assert store.rev == self._main - (not self._sub), (store.rev, self._main, self._sub)
        store.writing = False
        self._report(store.operations)
        return store.rev

    def _report(self, operations: Operations) -> None:
        """Add this transaction to the store's counters."""
        puts = self._sub - self._deleted
        others = self.ranges + self._deletes
        # Most transactions contain only puts, which are not counted here: see `Operations`.
        if others:
            operations.ranges += self.ranges
            operations.deletes += self._deletes
            operations.deleted += self._deleted
        if puts + others > 1:
            operations.txns += 1
