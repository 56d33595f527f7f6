"""Compaction: deletes revisions that can no longer be read from the backend and the index.

The work is done in small steps, with pauses for other work, in four phases:

1. The index is written to its file. Then a thread searches it for revisions that need not be kept
   (``stored.superseded``).
2. A thread computes the compaction's hash, from a view that was created before any deletion.
3. The revisions are deleted from the backend in order, with a commit after each batch. The last
   batch also contains the mark ``finishedCompactRev``.
4. The revisions are removed from the index.

A crash at any point does no harm. The mark ``scheduledCompactRev`` reaches the disk no later than
the first deletion. If the two marks differ at startup, the whole compaction is repeated.

As in etcd, a batch covers a thousand consecutive records, and deletes those that need not be kept.
Where most records are kept, a compaction therefore takes its time and leaves the disk to other
work. Unlike in etcd, it does not read the records again.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import TYPE_CHECKING, Any, Final

from kvorum.common import errors, failpoint
from kvorum.member.backend import (
    Bucket,
    CorruptRecord,
    RevisionReader,
    SortedRevisions,
    ViewLostError,
)
from kvorum.member.mvcc.hash import HashSpec, hash_records
from kvorum.member.mvcc.revision import FINISHED, before, is_tombstone, rev_key

if TYPE_CHECKING:
    from kvorum.member.mvcc.store import Store

BATCH_LIMIT: Final = 1000
"""How many records a batch covers, whether deleted or kept (etcd's --compaction-batch-limit)."""
SLEEP: Final = 0.01
"""The pause between two batches, in seconds (etcd's --compaction-sleep-interval)."""

Timed = Callable[[], AbstractContextManager[Any]]


class Compaction:
    """One compaction at revision `rev`.

    ``deleted`` counts the deleted records. ``done`` is set after the last phase, and ``abandoned``
    if the compaction is stopped because the store's content was replaced. ``delay`` is the time
    that failpoints want the compaction to wait, in seconds.
    """

    def __init__(self, store: Store, rev: int, previous: int, *, hashed: bool) -> None:
        """`previous` is the revision of the previous compaction, or -1 if there was none.

        `hashed` specifies whether the store should save the hash of this compaction.
        """
        assert previous < rev <= store.rev, (previous, rev, store.rev)
        self.rev = rev
        self.deleted = 0
        self.delay = 0.0
        self.done = False
        self.abandoned = False
        self._store = store
        self._previous = previous
        self._hashed = hashed
        # Only current reads matter, because later ones cannot see what is being compacted.
        self._reads = frozenset(store.reads)
        self._gone: SortedRevisions | None = None
        """The revisions to delete from the backend, once they have been found."""
        self._doomed: RevisionReader | None = None
        """The revisions that have not been deleted yet."""
        self._next = b""  # the revision at which the next batch starts

    # Called by the task that runs the compactions one after another.

    async def wait_for_reads(self) -> None:
        """Wait for the long reads that started before this compaction.

        They may need revisions that it deletes. Later reads cannot request anything before `rev`.
        """
        while not self._reads.isdisjoint(self._store.reads):
            await self._store.backend.pause(SLEEP)

    async def run_index(self) -> None:
        """Find the revisions to delete."""
        await self._rest()
        # If the content is replaced in the meantime, the compaction is abandoned.
        with suppress(ViewLostError):
            if not self.abandoned:
                self.found(await self._store.indexer.superseded(self.rev, self.rev))

    def found(self, gone: SortedRevisions) -> None:
        """Set the revisions to delete."""
        self._gone, self._doomed = gone, RevisionReader(gone)

    async def run_rest(
        self, batch_limit: int = BATCH_LIMIT, sleep: float = SLEEP, timed: Timed = nullcontext
    ) -> None:
        """Compute the hash, then delete revisions from the backend in batches of `batch_limit`
        records.

        Each batch is followed by a commit and a pause of `sleep` seconds. Each batch with its
        commit runs within ``timed()``.
        """
        backend = self._store.backend
        if self._hashed and not self.abandoned:
            # The hash is optional, and must not keep a compaction from deleting a damaged record.
            with suppress(CorruptRecord, errors.DamagedRecord):
                await self._keep_hash()
        await backend.commit()  # the size of batches is based on the committed records
        while True:
            with timed():
                finished = self.delete_step(batch_limit)
                await self._rest()
                if finished:
                    break
                await failpoint.passed("compactBeforeCommitBatch")
                await backend.commit()
                await failpoint.passed("compactAfterCommitBatch")
            await backend.pause(sleep)
        await backend.commit()
        with suppress(ViewLostError):
            if not self.abandoned:
                await self._store.indexer.forget(self.rev)

    async def _keep_hash(self) -> None:
        # If no keys are kept, all records count. This is a quirk of etcd: see hash.py.
        gone = self._gone if await self._keeps_any() else None
        spec = HashSpec(self.rev, self._previous, gone=gone)
        value = await self._store.backend.read_committed(lambda view: hash_records(view, spec))
        # A snapshot from a leader may have replaced the content while the hash was being computed.
        if not self.abandoned:
            self._store.keep_hash(value)

    async def _keeps_any(self) -> bool:
        """Whether any revision up to ``rev`` is kept.

        Tombstones at exactly this revision are kept.
        """
        store = self._store
        written = store.backend.scan(Bucket.KEY, before(self.rev), before(self.rev + 1))
        if any(is_tombstone(rev) for rev, _ in written):
            return True
        return await store.has_keys_at(self.rev)

    async def _rest(self) -> None:
        """Wait for as long as a failpoint requires."""
        delay, self.delay = self.delay, 0.0
        if delay:
            await self._store.backend.pause(delay)

    def delete_step(self, batch_limit: int = BATCH_LIMIT) -> bool:
        """Delete one batch. Return whether it was the last one.

        The last batch also marks the compaction as finished.
        """
        if self.abandoned:
            return True
        assert self._doomed is not None, "nobody has looked for what is to be deleted"
        self.delay += failpoint.evaluate("compactAfterAcquiredBatchTxLock").delay
        backend = self._store.backend
        end = before(self.rev + 1)
        # As in etcd, kept records also count, which makes the batches smaller and the pauses more
        # frequent.
        last = backend.nth_revision(self._next, batch_limit)
        full = last is not None and last < end
        # The next batch starts right after the last record of this one.
        self._next = last + b"\0" if last is not None and full else end
        batch = self._doomed.take_below(self._next)
        if batch:
            backend.delete_revisions(batch)
            self.deleted += len(batch)
        if full:
            return False
        self.delay += failpoint.evaluate("compactBeforeSetFinishedCompact").delay
        assert self.rev <= self._store.compact_rev, (self.rev, self._store.compact_rev)
        # The mark must be in the same commit as the last deletions. Otherwise, a restart could
        # repeat them.
        backend.put(Bucket.META, FINISHED, rev_key(self.rev))
        self.delay += failpoint.evaluate("compactAfterSetFinishedCompact").delay
        self.done = True
        return True
