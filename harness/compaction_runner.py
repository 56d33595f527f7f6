"""Runs physical compaction without a server."""

from __future__ import annotations

from functools import partial
from typing import Any

from kvorum._member.backend import RevisionSorter
from kvorum._member.mvcc.compaction import COMPACTION_BATCH_LIMIT, Compaction
from kvorum._member.mvcc.index import disk_index
from kvorum._member.mvcc.store import Store


async def run_compaction(job: Compaction, **settings: Any) -> None:
    """Run all compaction phases. ``settings`` is passed to `Compaction.hash_and_delete`."""
    await job.wait_for_reads()
    await job.find_superseded()
    await job.hash_and_delete(**settings)


def run_compaction_sync(job: Compaction, batch_limit: int = COMPACTION_BATCH_LIMIT) -> None:
    """Compact synchronously, without computing the hash. Use this for backends that have no event
    loop."""
    find_superseded_sync(job)
    while not job.delete_batch(batch_limit):
        pass


def find_superseded_sync(job: Compaction) -> None:
    """Run the equivalent of `Compaction.find_superseded` in the calling thread."""
    store = job._store
    store.index_manager.flush_blocking()
    if not job.abandoned:
        revisions = RevisionSorter(store.backend.path.parent)
        start: bytes | None = None if store.index.disk is None else b""
        while start is not None:
            start = store.index_manager._find_superseded_batch(revisions, start, job.rev, job.rev)
        revisions.sort(iter)
        job.set_superseded(revisions)


def prune_index_sync(store: Store, rev: int) -> None:
    """Run the equivalent of `IndexFileManager.prune_compacted` in the calling thread."""
    index, file = store.index, store.backend.index_file
    for name in disk_index.PRUNED_TABLES:
        start: bytes | None = b""
        while start is not None:
            prune = partial(disk_index.prune_compacted_rows, name=name, start=start, main=rev)
            start = file.write(prune)
            index.disk = disk_index.DiskIndex(file.refresh_view())
    index.compact_memory(rev)
