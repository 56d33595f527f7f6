"""Tests what is read from the disk when a database is not in the page cache."""

from __future__ import annotations

import os
import random
import shutil
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from harness.cold_files import count_cached_bytes, evict, measure_reads
from harness.compaction_runner import run_compaction_sync
from harness.prerequisites import skip_unless
from harness.random_seeds import parametrize_seeds
from kvorum._common.types import LeaseID
from kvorum._member.backend import Backend, Bucket, lmdb_pages, readahead
from kvorum._member.backend.bulk_load import write_database
from kvorum._member.backend.integrity_check import (
    BadPageError,
    _check_large_file,
    check_free_list,
)
from kvorum._member.backend.lmdb_pages import PAGE_BYTES
from kvorum._member.backend.page_cache import Extent, ScanCache
from kvorum._member.backend.raw_file_copy import RawFileCopy
from kvorum._member.backend.readahead import WINDOW_BYTES
from kvorum._member.backend.repack_subprocess import repack
from kvorum._member.mvcc.revision import encode_rev_key
from kvorum._member.mvcc.store import Store
from kvorum._member.server.repair.compare.scrub_subprocess import scrub_database

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the hints are only for Linux")

KEYS = 4000
LARGE_VALUE_BYTES = 1_000_000
VALUE_SIZES = (100, 1500, 3500, 9000, 70_000)


def write_random_values(store: Store, rng: random.Random, count: int, keys: int) -> None:
    for _ in range(count):
        store.put(b"%05d" % rng.randrange(keys), rng.randbytes(rng.choice(VALUE_SIZES)), LeaseID(0))
        if rng.random() < 0.02:
            store.backend.commit_now()
    store.changes.clear()
    store.backend.commit_now()


@pytest.fixture(scope="module")
def used_database(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a database of about 80 MB, whose records are not in the order of the file."""
    path, rng = tmp_path_factory.mktemp("readahead") / "kvorum.mdb", random.Random(0)
    with closing(Backend(path, synced=False)) as backend:
        store = Store(backend)
        store.restore()
        for _ in range(3):
            run_compaction_sync(store.compact(store.rev))
            write_random_values(store, rng, KEYS * 2 // 3, KEYS)
        store.put(b"large", rng.randbytes(LARGE_VALUE_BYTES), LeaseID(0))
        write_random_values(store, rng, 10, KEYS)
        store.index_manager.flush_blocking()
    return path


@pytest.fixture
def cold(used_database: Path) -> Path:
    evict(used_database)
    return used_database


@pytest.fixture
def store(cold: Path) -> Iterator[Store]:
    with closing(Backend(cold)) as backend:
        store = Store(backend)
        store.restore()
        yield store


@pytest.mark.slow
def test_random_reads_fetch_little_more_than_their_records(store: Store) -> None:
    with measure_reads() as reads:
        size = sum(len(store.get(b"%05d" % number) or b"") for number in range(0, KEYS, 20))
    assert size / 2 < reads.bytes < 1.5 * size


@pytest.mark.slow
@pytest.mark.parametrize("from_history", [False, True])
def test_large_value_is_not_read_page_by_page(store: Store, from_history: bool) -> None:
    with measure_reads() as reads:
        if from_history:
            *_, (_, _, record, _) = store.history(store.rev - 11, store.rev - 10)
        else:
            record = store.get(b"large")
    assert reads.bytes > len(record) > LARGE_VALUE_BYTES
    assert reads.faults < LARGE_VALUE_BYTES / PAGE_BYTES / 4


@pytest.mark.slow
def test_size_of_record_is_known_without_reading_it(store: Store) -> None:
    with measure_reads() as reads:
        size = store.backend.get_stored_size(encode_rev_key(store.rev - 10))
    assert size == len(store.get(b"large"))
    assert reads.bytes < 10 * PAGE_BYTES


def read_view(path: Path) -> None:
    with closing(Backend(path)) as backend, backend.read_view() as view:
        assert sum(1 for _ in view.items(Bucket.KEY)) == view.count(Bucket.KEY)


def read_raw_copy(path: Path) -> None:
    with closing(Backend(path)) as backend, closing(RawFileCopy(path, backend.read_view())) as copy:
        while copy.read(1 << 20):
            pass


def scrub(path: Path) -> None:
    assert scrub_database(path, is_urgent=True) == []


def check_closed_file(path: Path) -> None:
    _check_large_file(path, check_records=True)


def defragment(path: Path) -> None:
    with path.with_name("copy").open("w+b") as copy:
        list(repack(path, inode=path.stat().st_ino, map_size=1 << 30, copy_fd=copy.fileno()))


@pytest.mark.slow
@pytest.mark.parametrize("scan", [read_view, read_raw_copy, scrub, check_closed_file, defragment])
def test_scan_reads_file_once_in_large_pieces_and_leaves_cache_alone(cold: Path, scan) -> None:
    skip_unless(shutil.which("fincore"), "requires fincore")
    size = cold.stat().st_size
    with measure_reads() as reads:
        scan(cold)
    assert size / 2 < reads.bytes < 1.6 * size
    assert reads.faults < size / PAGE_BYTES / 20
    assert count_cached_bytes(cold) < 10 * WINDOW_BYTES < size / 3


@pytest.mark.slow
def test_scan_keeps_what_was_cached_before(cold: Path) -> None:
    skip_unless(shutil.which("fincore"), "requires fincore")
    half = cold.stat().st_size // PAGE_BYTES // 2 * PAGE_BYTES
    with cold.open("rb", buffering=0) as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_RANDOM)
        os.pread(file.fileno(), half, half)
        read_view(cold)
        with measure_reads() as reads:
            os.pread(file.fileno(), half, half)
    # A kernel with proactive reclaim (DAMON) evicts a few pages by itself.
    assert reads.bytes < half / 20


@pytest.mark.interpreted_only
def test_readahead_rests_while_the_rows_ahead_are_cached(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    faults, is_cached, loads = 0, True, []

    def find_uncached(cache: ScanCache, start: int, end: int) -> list[Extent]:
        loads.append(start)
        return [] if is_cached else [(start, end)]

    monkeypatch.setattr(readahead, "count_major_faults", lambda: faults)
    monkeypatch.setattr(readahead, "WINDOW_BYTES", PAGE_BYTES)
    monkeypatch.setattr(ScanCache, "_find_uncached", find_uncached)
    path = tmp_path / "kvorum.mdb"
    write_database(path, [(Bucket.KEY, [(encode_rev_key(i), bytes(1000)) for i in range(200)])])
    with closing(Backend(path)) as backend:
        scan = backend.start_readahead()

        def loads_at(revision: int) -> bool:
            loads.clear()
            scan.advance(encode_rev_key(revision))
            return bool(loads)

        assert not loads_at(0)
        faults += 1
        assert [loads_at(20), loads_at(40)] == [True, False]
        faults, is_cached = faults + 1, False
        assert [loads_at(60), loads_at(80)] == [True, True]


@pytest.mark.slow
def test_scan_keeps_its_readahead_during_a_compaction(cold: Path, tmp_path: Path) -> None:
    path = Path(shutil.copy(cold, tmp_path))
    with closing(Backend(path)) as backend, backend.read_view() as view:
        backend.delete_revisions(backend.list_committed_revisions(b"", KEYS))
        backend.commit_now()
        view.release_memory()
        evict(path)
        with measure_reads() as reads:
            assert sum(1 for _ in view.items(Bucket.KEY)) == view.count(Bucket.KEY)
    assert reads.faults < reads.bytes / PAGE_BYTES / 20


@parametrize_seeds(5)
def test_pages_add_up_after_random_commits(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    with closing(Backend(tmp_path / "kvorum.mdb", synced=False)) as backend:
        store = Store(backend)
        store.restore()
        for _ in range(10):
            with backend.read_view():  # makes the free list longer
                write_random_values(store, rng, rng.randrange(1, 150), 50)
            for _ in range(rng.randrange(30)):
                name = rng.randbytes(1)
                backend.put(Bucket.LEASE, name, rng.randbytes(rng.choice(VALUE_SIZES)))
            run_compaction_sync(store.compact(store.rev))
            backend.commit_now()
            check_free_list(backend.database.fd)
            pages = lmdb_pages.PageReader(backend.database.fd)
            pages.check_overflow_pages(b"key", b"", b"\xff")


@pytest.mark.parametrize("check", [scrub, check_closed_file])
@pytest.mark.parametrize("bucket", [Bucket.KEY, Bucket.LEASE])
def test_wrong_number_of_overflow_pages_is_detected(tmp_path: Path, check, bucket: Bucket) -> None:
    path, value = tmp_path / "kvorum.mdb", random.Random(0).randbytes(3 * PAGE_BYTES)
    with closing(Backend(path)) as backend:
        store = Store(backend)
        store.restore()
        store.put(b"key", value if bucket is Bucket.KEY else b"", LeaseID(0))
        backend.put(Bucket.LEASE, b"lease", value if bucket is Bucket.LEASE else b"")
    check(path)
    page = path.read_bytes().index(value) // PAGE_BYTES * PAGE_BYTES
    with path.open("r+b") as file:
        os.pwrite(file.fileno(), (5).to_bytes(4, sys.byteorder), page + 12)
    with pytest.raises(BadPageError):
        check(path)
