"""Compaction: deletes revisions that can no longer be read from the backend and the index.

The work is done in small steps, with pauses for other work, in four phases:

1. The index is written to its file. Then a thread searches it for revisions that need not be kept
   (``disk_index.scan_superseded_revisions``).
2. A thread computes the compaction's hash, from a view that was created before any deletion. This
   reads every record, so it is optional for a large database.
3. The revisions are deleted from the backend in order, with a commit after each batch. The last
   batch also contains the marker ``finishedCompactRev``.
4. The revisions are removed from the index.

A crash at any point does no harm. The marker ``scheduledCompactRev`` reaches the disk no later than
the first deletion. If the two markers differ at startup, the whole compaction is repeated.

As in etcd, a batch covers a thousand consecutive records, and deletes those that need not be kept.
Unlike in etcd, it does not read the records, and skips the commit of a batch without deletions.
In a large or cold database, even listing the kept records would read most of the file from the
disk. There, a batch is simply the next thousand records to delete.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

from kvorum._common import errors, failpoint
from kvorum._common.step_timer import StepTimer
from kvorum._common.types import Revision
from kvorum._member.backend import (
    Bucket,
    CorruptRecordError,
    RevisionSorter,
    SortedRevisionReader,
    ViewClosedError,
)
from kvorum._member.mvcc.hash import HashRevisionScope, hash_records
from kvorum._member.mvcc.revision import (
    FINISHED_COMPACT_KEY,
    encode_rev_key,
    is_tombstone,
    rev_lower_bound,
)

if TYPE_CHECKING:
    from kvorum._member.mvcc.store import Store

COMPACTION_BATCH_LIMIT: Final = 1000
"""How many records a batch covers, whether deleted or kept (etcd's --compaction-batch-limit)."""
SLEEP_INTERVAL_SECONDS: Final = 0.01
"""The pause between two batches, in seconds (etcd's --compaction-sleep-interval)."""
LARGE_DATABASE_BYTES: Final = 256 << 20
"""Above this size, a compaction computes its hash only if the member is set to compare it, and
skips the records that it keeps. Smaller databases have etcd's timing, which etcd's tests expect."""
_REVISIONS_PER_CHECK: Final = 8
"""How many revisions are listed between two looks at the clock, which cost as much as a row."""

TimerFactory = Callable[[], AbstractContextManager[Any]]


class Compaction:
    """One compaction at revision `rev`.

    ``deleted`` counts the deleted records. ``done`` is set after the last phase, and ``abandoned``
    if the compaction is stopped because the store's content was replaced. ``failpoint_delay`` is
    the time that failpoints want the compaction to wait, in seconds.
    """

    def __init__(self, store: Store, rev: int, previous_rev: int, *, save_hash: bool) -> None:
        """`previous_rev` is the revision of the previous compaction, or -1 if there was none.

        `save_hash` specifies whether the store should save the hash of this compaction.
        """
        assert previous_rev < rev <= store.rev, (previous_rev, rev, store.rev)
        self.rev = rev
        self.deleted = 0
        self.failpoint_delay = 0.0
        self.done = False
        self.abandoned = False
        self._store = store
        self._previous_rev = previous_rev
        self._should_save_hash = save_hash
        # Only current reads matter, because later ones cannot see what is being compacted.
        self._earlier_reads = frozenset(store.active_reads)
        self._superseded: RevisionSorter | None = None
        """The revisions to delete from the backend, once they have been found."""
        self._remaining: SortedRevisionReader | None = None
        """The revisions that have not been deleted yet."""
        self._next_start = b""  # the revision at which the next batch starts
        self._is_cold = False  # whether listing the records had to wait for the disk

    def measure(self) -> float:
        """Return the fraction of the superseded revisions that have been deleted."""
        return self.deleted / max(self._superseded.count, 1) if self._superseded else 0.0

    # Called by the task that runs the compactions one after another.

    async def wait_for_reads(self) -> None:
        """Wait for the long reads that started before this compaction.

        They may need revisions that it deletes. Later reads cannot request anything before `rev`.
        """
        while not self._earlier_reads.isdisjoint(self._store.active_reads):
            await self._store.backend.sleep(SLEEP_INTERVAL_SECONDS)

    async def find_superseded(self) -> None:
        """Find the revisions to delete."""
        await self._wait_for_failpoint()
        # If the content is replaced in the meantime, the compaction is abandoned.
        with suppress(ViewClosedError):
            if not self.abandoned:
                self.set_superseded(
                    await self._store.index_manager.find_superseded(self.rev, self.rev)
                )

    def set_superseded(self, superseded: RevisionSorter) -> None:
        """Set the revisions to delete."""
        self._superseded, self._remaining = superseded, SortedRevisionReader(superseded)

    async def hash_and_delete(
        self,
        batch_limit: int = COMPACTION_BATCH_LIMIT,
        sleep: float = SLEEP_INTERVAL_SECONDS,
        timer: TimerFactory = nullcontext,
        *,
        always_hash: bool = False,
    ) -> None:
        """Compute the hash, then delete revisions from the backend in batches of `batch_limit`
        records.

        Each batch commits its deletions, and then pauses for `sleep` seconds. Each batch with its
        commit runs within ``timer()``.
        """
        backend = self._store.backend
        wants_hash = always_hash or backend.size_in_use() <= LARGE_DATABASE_BYTES
        if wants_hash and self._should_save_hash and not self.abandoned:
            # The hash is optional, and must not keep a compaction from deleting a corrupt record.
            with suppress(CorruptRecordError, errors.CorruptRecord):
                await self._compute_and_save_hash()
        await backend.commit()  # the size of batches is based on the committed records
        while True:
            deleted_before = self.deleted
            with timer():
                finished = self.delete_batch(batch_limit)
                await self._wait_for_failpoint()
                if finished:
                    break
                await failpoint.hit_async("compactBeforeCommitBatch")
                if self.deleted > deleted_before:
                    await backend.commit()
                await failpoint.hit_async("compactAfterCommitBatch")
            await backend.sleep(sleep)
        await backend.commit()
        with suppress(ViewClosedError):
            if not self.abandoned:
                await self._store.index_manager.prune_compacted(self.rev)

    async def _compute_and_save_hash(self) -> None:
        # If no keys are kept, all records count. This is a quirk of etcd: see hash.py.
        superseded = self._superseded if await self._retains_any_revision() else None
        spec = HashRevisionScope(self.rev, self._previous_rev, superseded=superseded)
        value = await self._store.backend.read_committed(lambda view: hash_records(view, spec))
        # A snapshot from a leader may have replaced the content while the hash was being computed.
        if not self.abandoned:
            self._store.save_compaction_hash(value)

    async def _retains_any_revision(self) -> bool:
        """Whether any revision up to ``rev`` is kept.

        Tombstones at exactly this revision are kept.
        """
        store = self._store
        records = store.backend.scan(
            Bucket.KEY, rev_lower_bound(self.rev), rev_lower_bound(self.rev + 1)
        )
        if any(is_tombstone(rev) for rev, _ in records):
            return True
        return await store.has_keys_at(self.rev)

    async def _wait_for_failpoint(self) -> None:
        """Wait for as long as a failpoint requires."""
        delay, self.failpoint_delay = self.failpoint_delay, 0.0
        if delay:
            await self._store.backend.sleep(delay)

    def delete_batch(self, batch_limit: int = COMPACTION_BATCH_LIMIT) -> bool:
        """Delete one batch. Return whether it was the last one.

        The last batch also marks the compaction as finished.
        """
        if self.abandoned:
            return True
        assert self._remaining is not None, "nobody has looked for what is to be deleted"
        self.failpoint_delay += failpoint.evaluate("compactAfterAcquiredBatchTxLock").delay
        self._store.intact_rev = Revision(self.rev)
        backend = self._store.backend
        if self._is_cold or backend.size_in_use() > LARGE_DATABASE_BYTES:
            batch = self._remaining.take(batch_limit)
            has_more = bool(batch)
            self._next_start = batch[-1] + b"\0" if batch else self._next_start
        else:
            # As in etcd, kept records also count, which makes the batches smaller and the pauses
            # more frequent.
            last, end = self._find_end_of_batch(batch_limit), rev_lower_bound(self.rev + 1)
            has_more = last is not None and last < end
            self._next_start = last + b"\0" if last is not None and has_more else end
            batch = self._remaining.take_below(self._next_start)
        if batch:
            backend.delete_revisions(batch)
            self.deleted += len(batch)
        if has_more:
            return False
        self.failpoint_delay += failpoint.evaluate("compactBeforeSetFinishedCompact").delay
        assert self.rev <= self._store.compact_rev, (self.rev, self._store.compact_rev)
        # The marker must be in the same commit as the last deletions. Otherwise, a restart could
        # repeat them.
        backend.put(Bucket.META, FINISHED_COMPACT_KEY, encode_rev_key(self.rev))
        self.failpoint_delay += failpoint.evaluate("compactAfterSetFinishedCompact").delay
        self.done = True
        return True

    def _find_end_of_batch(self, batch_limit: int) -> bytes | None:
        """Return the last revision of the next batch, or None if it reaches the end of the table.
        A batch is shorter if its revisions have to be read from the disk."""
        timer = StepTimer()
        revs = self._store.backend.iter_committed_revisions(self._next_start)
        for start in range(0, batch_limit, _REVISIONS_PER_CHECK):
            count = min(_REVISIONS_PER_CHECK, batch_limit - start)
            listed = list(islice(revs, count))
            if len(listed) < count:
                return None
            self._is_cold = timer.is_over()
            if self._is_cold:
                break
        return listed[-1]
