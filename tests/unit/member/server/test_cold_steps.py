"""If reads wait for the disk, requests take more and shorter steps, and have the same results."""

from __future__ import annotations

import random
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from harness.compaction_runner import find_superseded_sync
from kvorum._common import step_timer
from kvorum._common.types import LeaseID
from kvorum._member.backend.derived_index_file import ChecksummedIndexTable
from kvorum._member.backend.reader import BackendReader
from kvorum._member.mvcc.store import Store
from kvorum._member.server.kv.range_requests import EvictableChunk, read_first_kvs, read_range
from kvorum._member.server.kv.request_parser import from_message
from kvorum._member.server.kv.txn import OPS_PER_STEP, execute_write_txn
from kvorum._wire.pb import etcdserverpb as pb
from tests.unit.member.server.caller_and_store_fixtures import open_store_fixture
from tests.unit.member.server.test_txn import make_compare, put_op

pytestmark = pytest.mark.interpreted_only

KEYS = [b"k%04d" % number for number in range(1500)]
LEASE = LeaseID(7)
MAX_READS_PER_STEP = 5 * OPS_PER_STEP


def fill(store: Store) -> None:
    rng = random.Random(0)
    for _ in range(2):
        for key in rng.sample(KEYS, len(KEYS)):
            store.put(key, rng.randbytes(20), LEASE)
    store.take_changes()
    store.backend.commit_now()
    store.index_manager.flush_blocking()


def list_old_revision(store: Store) -> Iterator[Any]:
    request = pb.RangeRequest(key=b"k", range_end=b"l", sort_order=pb.RangeRequest.DESCEND)
    parts = yield from read_range(store.snapshot(len(KEYS)), request)
    return b"".join(parts)


def read_stream_chunk(store: Store) -> Iterator[Any]:
    return read_first_kvs(store.snapshot(), pb.RangeRequest(key=b"k", range_end=b"l", limit=900))


def list_compacted_keys(store: Store) -> Iterator[Any]:
    store.compact(store.rev)
    request = pb.RangeRequest(key=b"k", range_end=b"l", keys_only=True)
    parts = yield from read_range(store.snapshot(), request)
    return b"".join(parts)


def reload_chunk(store: Store) -> Iterator[Any]:
    revs = store.backend.list_committed_revisions(b"", 900)
    records = [record for _, record in store.backend.range("key", b"", None, 900)]
    return EvictableChunk(store, revs, records, b"\x12", None).reload()


def compare_and_put(store: Store) -> Iterator[Any]:
    compares = [make_compare("VERSION", "EQUAL", 2, key) for key in KEYS[::12]]
    compares.append(make_compare("LEASE", "EQUAL", LEASE, b"k", b"l"))
    request = pb.TxnRequest(compare=compares, success=[put_op(key) for key in KEYS[::12]])
    yield from execute_write_txn(store, from_message(request), bool)
    return store.take_changes()


def revoke_lease(store: Store) -> Iterator[Any]:
    write = store.begin_write()
    yield from write.delete_lease_keys(LEASE)
    write.end()
    changes, bulk_deletes = store.take_changes()
    return changes, [vars(bulk) for bulk in bulk_deletes]


def compact(store: Store) -> Iterator[Any]:
    job = store.compact(store.rev)
    find_superseded_sync(job)
    while not job.delete_batch():
        yield
    store.backend.commit_now()
    return job.deleted, store.backend.range("key", b"", None)


class SlowDisk:
    """Counts the lookups of records and of index rows. Each of them is a fault."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.reads = 0
        monkeypatch.setattr(step_timer, "MAX_STEP_SECONDS", 0)
        monkeypatch.setattr(step_timer, "count_major_faults", lambda: self.reads)
        for owner, name in ((BackendReader, "_get"), (ChecksummedIndexTable, "get")):
            monkeypatch.setattr(owner, name, self._count(getattr(owner, name)))
        open_cursor = BackendReader._open_key_cursor
        monkeypatch.setattr(
            BackendReader,
            "_open_key_cursor",
            lambda reader: CountingCursor(open_cursor(reader), self),
        )
        iterate = BackendReader.iter_committed_revisions
        monkeypatch.setattr(
            BackendReader,
            "iter_committed_revisions",
            lambda *arguments: map(self._count(bytes), iterate(*arguments)),
        )

    def _count(self, read: Any) -> Any:
        def count_and_read(*arguments: Any) -> Any:
            self.reads += 1
            return read(*arguments)

        return count_and_read


class CountingCursor:
    def __init__(self, cursor: Any, disk: SlowDisk) -> None:
        self._cursor = cursor
        self.set_key = disk._count(cursor.set_key)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._cursor, name)


def run_to_end(steps: Iterator[Any], disk: SlowDisk | None = None) -> Any:
    while True:
        before = disk.reads if disk else 0
        try:
            next(steps)
        except StopIteration as stop:
            return stop.value
        finally:
            assert disk is None or disk.reads - before <= MAX_READS_PER_STEP


@pytest.mark.parametrize(
    "work",
    [
        list_old_revision,
        list_compacted_keys,
        read_stream_chunk,
        reload_chunk,
        compare_and_put,
        revoke_lease,
        compact,
    ],
)
def test_slow_disk_changes_only_the_steps(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, work: Any
) -> None:
    results = []
    for name in ("warm", "cold"):
        (tmp_path / name).mkdir()
        with open_store_fixture(tmp_path / name) as state:
            fill(state.store)
            disk = SlowDisk(monkeypatch) if name == "cold" else None
            results.append(run_to_end(work(state.store), disk))
    assert results[0] == results[1]
