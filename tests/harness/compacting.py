"""The physical part of a compaction, without a server."""

from __future__ import annotations

from functools import partial
from typing import Any

from kvorum.member.backend import SortedRevisions
from kvorum.member.mvcc import stored
from kvorum.member.mvcc.compaction import BATCH_LIMIT, Compaction
from kvorum.member.mvcc.store import Store


async def carried_out(job: Compaction, **settings: Any) -> None:
    """Do all of it; ``settings`` are those of `Compaction.run_rest`."""
    await job.wait_for_reads()
    await job.run_index()
    await job.run_rest(**settings)


def carry_out(job: Compaction, batch_limit: int = BATCH_LIMIT) -> None:
    """Do all of it at once, but for the hash. The store's backend has no loop."""
    store = job._store
    store.indexer.write_now()
    if not job.abandoned:
        found = SortedRevisions(store.backend.path.parent)
        start: bytes | None = None if store.index.stored is None else b""
        while start is not None:
            start = store.indexer._find_some(found, start, job.rev, job.rev)
        found.sort(iter)
        job.found(found)
    while not job.delete_step(batch_limit):
        pass


def forget_now(store: Store, rev: int) -> None:
    """As `Indexer.forget`, in this thread."""
    index, file = store.index, store.backend.derived
    for name in stored.FORGETFUL:
        start: bytes | None = b""
        while start is not None:
            work = partial(stored.forget, name=name, start=start, main=rev)
            start = file.write(work)
            index.stored = stored.StoredIndex(file.view())
    index.forget(rev)
