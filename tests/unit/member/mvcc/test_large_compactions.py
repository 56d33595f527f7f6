"""Tests that compacting a large store does not spend time on the records that it keeps."""

from __future__ import annotations

from pathlib import Path

import pytest

from harness.backend_helpers import run_with_backend
from harness.compaction_runner import run_compaction
from kvorum._common.types import LeaseID
from kvorum._member.backend import Backend
from kvorum._member.mvcc import compaction
from kvorum._member.mvcc.store import Store


def make_store(backend: Backend) -> Store:
    """Return a store with 100 records, of which only the last but one is superseded."""
    store = Store(backend)
    store.restore()
    for number in range(100):
        store.put(b"%d" % min(number, 98), b"", LeaseID(0))
    return store


@pytest.mark.parametrize("always_hash", [False, True])
def test_large_database_is_hashed_only_on_request(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, always_hash: bool
) -> None:
    async def scenario(backend: Backend) -> None:
        store = make_store(backend)
        await run_compaction(store.compact(store.rev), always_hash=always_hash)
        assert bool(store.hashes) == always_hash

    monkeypatch.setattr(compaction, "LARGE_DATABASE_BYTES", 0)
    run_with_backend(tmp_path, scenario)


def test_large_database_has_no_batches_for_kept_records(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(backend: Backend) -> None:
        store = make_store(backend)
        job = store.compact(store.rev)
        await job.find_superseded()
        await backend.commit()
        batches = 0
        while not job.delete_batch(1):
            batches += 1
        await backend.commit()
        assert batches == job.deleted > 0
        assert backend.count_revisions() == len(store.index.next_live_keys(b"", 100_000))

    monkeypatch.setattr(compaction, "LARGE_DATABASE_BYTES", 0)
    run_with_backend(tmp_path, scenario)
