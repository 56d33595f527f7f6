"""Tests that if a crash interrupts a compaction, the compaction is run again and gives the same
result as an uninterrupted one."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

import pytest

from harness.compaction_runner import run_compaction
from harness.store_steps import (
    list_records,
)
from kvorum._common import failpoint
from kvorum._common.types import LeaseID
from kvorum._member.backend import Backend
from kvorum._member.mvcc.store import Store

NO_LEASE = LeaseID(0)
FAILPOINT_EXIT_CODE = 2
COMPACT_REVISION = 60


async def open_store(path: Path) -> Store:
    store = Store(Backend(path, loop=asyncio.get_running_loop(), batch_interval=3600))
    store.restore()
    return store


def populate_store(store: Store) -> None:
    for i in range(80):
        store.put(b"%d" % (i % 7), b"%d" % i, NO_LEASE)
        if i % 9 == 0:
            txn = store.begin_write()
            txn.delete_key(b"%d" % (i % 7))
            txn.end()


async def capture_visible_state(store: Store) -> list[object]:
    """Return the KV hash and the keys at every revision that clients can still read."""
    kv_hash, _ = await store.hash_kv(store.rev)
    revs = range(COMPACT_REVISION, store.rev + 1)
    return [kv_hash, *(list_records(store, b"\x00", b"\x00", rev=rev) for rev in revs)]


async def compute_state_without_crash(path: Path) -> list[object]:
    store = await open_store(path)
    populate_store(store)
    await run_compaction(store.compact(COMPACT_REVISION), sleep=0)
    result = await capture_visible_state(store)
    result.append(list(store.backend.scan("key")))
    store.backend.close()
    return result


COMPACTION_FAILPOINTS = {
    "compactBeforeCommitScheduledCompact": False,
    "compactAfterCommitScheduledCompact": False,
    "compactAfterAcquiredBatchTxLock": True,
    "compactBeforeCommitBatch": True,
    "compactAfterCommitBatch": True,
    "compactBeforeSetFinishedCompact": True,
    "compactAfterSetFinishedCompact": True,
}
"""Maps each failpoint to True if the scheduled compact revision has been written to disk by that
point.

At the second failpoint, etcd has already committed the revision but Kvorum has not. This is safe
because the compaction request is in the Raft log.
"""


@pytest.mark.parametrize("name", COMPACTION_FAILPOINTS)
def test_compaction_completes_after_crash(tmp_path: Path, name: str) -> None:
    async def crash_during_compaction() -> None:
        store = await open_store(tmp_path / "kvorum.mdb")
        populate_store(store)
        await store.backend.commit()
        failpoint.enable(name, "2*off->panic" if "Batch" in name else "panic")
        await run_compaction(store.compact(COMPACT_REVISION), batch_limit=10, sleep=0)

    pid = os.fork()
    if pid == 0:
        try:
            os.dup2(os.open(os.devnull, os.O_WRONLY), 2)
            asyncio.run(crash_during_compaction())
        finally:
            os._exit(99)
    _, status = os.waitpid(pid, 0)
    assert os.waitstatus_to_exitcode(status) == FAILPOINT_EXIT_CODE

    async def recover_and_verify() -> None:
        store = await open_store(tmp_path / "kvorum.mdb")
        assert [job.rev for job in store.compactions] == [COMPACT_REVISION] * COMPACTION_FAILPOINTS[
            name
        ]
        job = (
            store.compactions[0] if COMPACTION_FAILPOINTS[name] else store.compact(COMPACT_REVISION)
        )
        (tmp_path / "other").mkdir()
        expected = await compute_state_without_crash(tmp_path / "other" / "kvorum.mdb")
        store.hashes.clear()
        assert await capture_visible_state(store) == expected[:-1]
        await run_compaction(job, sleep=0)
        store.hashes.clear()
        assert await capture_visible_state(store) == expected[:-1]
        assert list(store.backend.scan("key")) == expected[-1]
        store.backend.close()

    asyncio.run(recover_and_verify())
