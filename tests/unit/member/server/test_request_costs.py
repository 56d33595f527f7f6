"""Counts what requests really cost, in bytes read, index entries and steps."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from harness.compaction_runner import run_compaction_sync
from harness.store_steps import delete_range, run_steps
from kvorum._common.key_ranges import KeyRangeSet
from kvorum._common.types import LeaseID
from kvorum._member.mvcc.index import count_history
from kvorum._member.mvcc.index.layered_index import KEYS_PER_PAGE
from kvorum._member.mvcc.store import Store
from kvorum._member.mvcc.store_reader import BYTES_PER_STEP
from kvorum._member.server.kv.range_requests import (
    STREAM_CHUNK_BYTES,
    EvictableChunk,
    read_first_kvs,
    read_range,
)
from kvorum._member.server.kv.request_limits import TxnReadsTooMuchError
from kvorum._member.server.kv.request_parser import from_message
from kvorum._member.server.kv.txn import (
    OPS_PER_STEP,
    DeferredResponse,
    execute_read_txn,
    execute_write_txn,
)
from kvorum._member.server.kv.txn_compares import SCANNED_KEY_BYTES, MeteredReader
from kvorum._wire.pb import etcdserverpb as pb
from tests.unit.member.server.caller_and_store_fixtures import open_store_fixture
from tests.unit.member.server.test_txn import delete_op, make_compare, make_txn, put_op, range_op

pytestmark = pytest.mark.interpreted_only  # compiled code does not call the counting wrappers

LARGE_BYTES = BYTES_PER_STEP // 2
MAX_STEP_BYTES = BYTES_PER_STEP + 2 * LARGE_BYTES


@dataclass
class Cost:
    steps: int = 0
    read_bytes: int = 0
    scanned_keys: int = 0


class CostMeter:
    """Counts the records that a store loads, and the index entries that it goes through."""

    def __init__(self, store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
        self.store = store
        self._cost = Cost()
        for name in ("_load_record", "get_revision"):
            monkeypatch.setattr(
                store.backend, name, self._count_bytes(getattr(store.backend, name))
            )
        read_page = store.index._read_page

        def count_keys(*args: Any, **kwargs: Any) -> Any:
            page = read_page(*args, **kwargs)
            self._cost.scanned_keys += len(page[0])
            return page

        monkeypatch.setattr(store.index, "_read_page", count_keys)

    def _count_bytes(self, load: Any) -> Any:
        def load_and_count(*args: Any) -> Any:
            record = load(*args)
            self._cost.read_bytes += len(record or b"")
            return record

        return load_and_count

    def measure(self, steps: Iterator[Any]) -> Cost:
        """Run the steps, and check that each of them is short."""
        self.store.backend.record_cache.clear()
        cost = self._cost = Cost()
        is_done = False
        while not is_done:
            read_bytes, scanned_keys = cost.read_bytes, cost.scanned_keys
            is_done = isinstance(next(steps, b""), bytes | DeferredResponse)
            cost.steps += 1
            assert cost.read_bytes - read_bytes <= MAX_STEP_BYTES
            assert cost.scanned_keys - scanned_keys <= 2 * KEYS_PER_PAGE
        self._cost = Cost()
        return cost

    def measure_range(self, **fields: Any) -> Cost:
        request = pb.RangeRequest(key=b"k", range_end=b"l", **fields)
        return self.measure(read_range(self.store.snapshot(), request))

    def measure_write(self, request: pb.TxnRequest) -> Cost:
        return self.measure(execute_write_txn(self.store, from_message(request), bool))

    def put_keys(self, count: int, size: int = 0) -> None:
        for number in range(count):
            self.store.put(b"k%06d" % number, bytes(size), LeaseID(0))

    def flush(self) -> None:
        self.store.backend.commit_now()
        self.store.index_manager.flush_blocking()


@pytest.fixture
def meter(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[CostMeter]:
    with open_store_fixture(tmp_path) as state:
        yield CostMeter(state.store, monkeypatch)


@pytest.mark.parametrize("limit", [0, 500])
def test_large_value_elsewhere_does_not_change_cost_of_list(meter: CostMeter, limit: int) -> None:
    meter.put_keys(3000, 300)
    before = meter.measure_range(limit=limit)
    meter.store.put(b"other", bytes(1 << 20), LeaseID(0))
    assert meter.measure_range(limit=limit) == before
    assert before.steps < 20


def test_list_of_large_values_reads_each_once(meter: CostMeter) -> None:
    meter.put_keys(20, LARGE_BYTES)
    assert meter.measure_range().read_bytes // LARGE_BYTES == 20


@pytest.mark.parametrize("is_compacted", [False, True])
def test_keys_are_listed_without_their_records(meter: CostMeter, is_compacted: bool) -> None:
    meter.put_keys(20, LARGE_BYTES)
    meter.flush()
    if is_compacted:
        run_compaction_sync(meter.store.compact(meter.store.rev))
    assert meter.measure_range(keys_only=True).read_bytes == 0
    request = pb.RangeRequest(key=b"k", range_end=b"l", keys_only=True, limit=20)
    assert meter.measure(read_first_kvs(meter.store.snapshot(), request)).read_bytes == 0


def test_evicted_keys_are_reloaded_in_steps(meter: CostMeter) -> None:
    meter.put_keys(20, LARGE_BYTES)
    request = pb.RangeRequest(key=b"k", range_end=b"l", keys_only=True)
    steps = read_range(meter.store.snapshot(), request)
    (chunk,) = (step for step in steps if isinstance(step, EvictableChunk))
    assert meter.measure(chunk.reload()).steps >= 10
    assert run_steps(chunk.reload()) == chunk.data


def test_gets_between_other_operations_are_read_in_steps(meter: CostMeter) -> None:
    meter.put_keys(1, 100)
    request = from_message(make_txn(*[range_op(b"k000000"), range_op(b"missing")] * 64))
    steps = execute_read_txn(meter.store, meter.store.snapshot(), request, 0)
    assert meter.measure(steps).steps >= 2 * 128 // OPS_PER_STEP


def test_long_keys_are_listed_in_steps(meter: CostMeter) -> None:
    for number in range(20):
        meter.store.put(b"k%02d" % number + bytes(LARGE_BYTES), b"", LeaseID(0))
    assert meter.measure_range(keys_only=True).steps >= 10
    request = pb.RangeRequest(key=b"k", range_end=b"l", keys_only=True, limit=20)
    kvs, has_more = run_steps(read_first_kvs(meter.store.snapshot(), request))
    assert (len(kvs), has_more) == (STREAM_CHUNK_BYTES // LARGE_BYTES, True)


def test_any_page_of_old_list_scans_only_its_own_keys(meter: CostMeter) -> None:
    meter.put_keys(5000)
    store, snapshot = meter.store, meter.store.snapshot()
    meter.measure_write(make_txn(delete_op(b"k001", b"k002"), put_op(b"k9")))
    meter.flush()
    store.put(b"k8", b"", LeaseID(0))
    for start in (b"k003", b"k", b"k0015"):
        request = pb.RangeRequest(key=start, range_end=b"l", limit=100)
        assert meter.measure(read_range(snapshot, request)).scanned_keys == 100


def test_list_older_than_count_history_is_scanned_once(
    meter: CostMeter, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(count_history, "MAX_HISTORY_BYTES", 0)
    meter.put_keys(5000)
    snapshot = meter.store.snapshot()
    meter.store.put(b"other", b"", LeaseID(0))
    pages = [pb.RangeRequest(key=key, range_end=b"l", limit=100) for key in (b"k", b"k000099\0")]
    assert [meter.measure(read_range(snapshot, page)).scanned_keys for page in pages] == [5000, 100]


@pytest.mark.parametrize("target", ["VERSION", "CREATE", "MOD"])
def test_revisions_are_sorted_and_compared_without_records(meter: CostMeter, target: str) -> None:
    meter.put_keys(20, LARGE_BYTES)
    cost = meter.measure_range(sort_target=target, sort_order=1, min_create_revision=3, limit=1)
    assert cost.read_bytes // LARGE_BYTES == 1
    compares = [make_compare(target, "LESS", 100, b"k000001", end) for end in (b"", b"l")]
    request = pb.TxnRequest(compare=compares, success=[put_op(b"k000001", ignore_lease=True)])
    assert meter.measure_write(request).read_bytes == 0


@pytest.mark.parametrize("is_flushed", [False, True])
def test_deleted_keys_cost_one_short_page_in_empty_range(
    meter: CostMeter, is_flushed: bool
) -> None:
    meter.put_keys(12_000)
    meter.measure_write(make_txn(delete_op(b"k", b"l")))
    if is_flushed:
        meter.flush()
    compares = [make_compare(target, "EQUAL", 0, b"k", b"l") for target in ("VERSION", "LEASE")]
    request = pb.TxnRequest(compare=compares, success=[delete_op(b"k", b"l"), put_op(b"done")])
    run_steps(MeteredReader(meter.store.snapshot(), 1).read_all_input(from_message(request)))
    assert meter.measure_write(request).scanned_keys <= 64
    assert meter.store.get(b"done")


def test_deleted_keys_in_index_file_are_not_scanned(meter: CostMeter) -> None:
    meter.put_keys(5000)
    write = meter.store.begin_write()
    delete_range(write, b"k", b"k004999")
    write.end()
    meter.flush()
    assert meter.measure_range().scanned_keys == 1


def test_limit_counts_bytes_that_compares_read(meter: CostMeter) -> None:
    """A value is read completely, however short the one is that it is compared with."""
    meter.put_keys(20, LARGE_BYTES)
    compare = make_compare("VALUE", "NOT_EQUAL", b"x", b"k", b"l")
    request = from_message(pb.TxnRequest(compare=[compare] * 3))
    reader = MeteredReader(meter.store.snapshot(), 0)
    cost = meter.measure(reader.read_all_input(request))
    assert reader.read_bytes == cost.read_bytes + cost.scanned_keys * SCANNED_KEY_BYTES
    assert cost.read_bytes // LARGE_BYTES == 60
    store = meter.store
    run_steps(execute_read_txn(store, store.snapshot(), request, reader.read_bytes))
    with pytest.raises(TxnReadsTooMuchError, match="--max-txn-read-bytes"):
        run_steps(execute_read_txn(store, store.snapshot(), request, reader.read_bytes - 1))


@pytest.mark.parametrize(
    "expensive",
    [
        make_txn(*(put_op(b"k%06d" % number, ignore_value=True) for number in range(9))),
        pb.TxnRequest(compare=[make_compare("LEASE", "EQUAL", 0, b"k000000")] * 9),
        pb.TxnRequest(compare=[make_compare("VALUE", "EQUAL", b"fails at once", b"k", b"l")]),
    ],
)
def test_limit_covers_what_write_might_read_later(
    meter: CostMeter, expensive: pb.TxnRequest
) -> None:
    """Neither a branch that is not taken now, nor a compare that fails early, hides the cost."""
    meter.put_keys(20, LARGE_BYTES)
    request = from_message(make_txn(orelse=[pb.RequestOp(request_txn=expensive)]))
    with pytest.raises(TxnReadsTooMuchError):
        meter.measure(
            MeteredReader(meter.store.snapshot(), 8 * LARGE_BYTES).read_all_input(request)
        )
    meter.measure_write(expensive)  # applying has no limit, only short steps


def test_write_reads_nothing_for_its_response(meter: CostMeter) -> None:
    meter.put_keys(3, LARGE_BYTES)
    ops = (range_op(b"k", b"l"), put_op(b"k000000", prev_kv=True), delete_op(b"k000001", b"", True))
    assert meter.measure_write(make_txn(*ops)) == Cost(steps=1)


def test_overlapping_deletes_scan_each_key_about_once(meter: CostMeter) -> None:
    meter.put_keys(10_000)
    ops = []
    for number in range(20):
        ops += [put_op(b"j%d" % number), delete_op(b"j", b"k%06d" % (9000 + number))]
    assert meter.measure_write(make_txn(*ops)).scanned_keys < 9020 + 20 * KEYS_PER_PAGE
    assert len(meter.store.index) == 10_000 - 9019


def test_stream_chunk_skips_deleted_keys_in_steps(meter: CostMeter) -> None:
    meter.put_keys(5000)
    meter.measure_write(make_txn(delete_op(b"k", b"l")))
    request = pb.RangeRequest(key=b"k", range_end=b"l", limit=1)
    assert meter.measure(read_first_kvs(meter.store.snapshot(), request)).steps >= 5


def test_prefix_is_found_not_empty_during_its_delete(meter: CostMeter) -> None:
    meter.put_keys(5000)
    store, write = meter.store, meter.store.begin_write()
    delete_range(write, b"k", b"l")
    request = from_message(pb.TxnRequest(compare=[make_compare("VERSION", "EQUAL", 0, b"k", b"l")]))
    assert meter.measure(execute_read_txn(store, store.snapshot(), request, 1)).scanned_keys <= 1
    assert (
        meter.measure(MeteredReader(store.snapshot(), 1).read_all_input(request)).scanned_keys == 0
    )
    write.end()


def test_large_writes_take_many_steps(meter: CostMeter) -> None:
    puts = [put_op(b"k%06d" % number) for number in range(20 * OPS_PER_STEP)]
    assert meter.measure_write(make_txn(*puts)).steps >= 20
    assert meter.measure_write(make_txn(delete_op(b"k", b"l"))).scanned_keys == len(puts)
    for number in range(20):
        meter.store.put(b"k%d" % number + bytes(LARGE_BYTES), b"", LeaseID(0))
    assert meter.measure_write(make_txn(delete_op(b"k", b"l"))).steps >= 10


def test_check_of_lease_skips_permitted_keys(meter: CostMeter) -> None:
    store, permitted = meter.store, KeyRangeSet()
    permitted.add(b"k", b"l")
    for number in range(5000):
        store.put(b"k%06d" % number, b"", LeaseID(7))
        if number == 2500:
            meter.flush()
    assert list(store.index.iter_lease_keys(7, permitted)) == [[], []]  # the file and the memory
    store.put(b"z", b"", LeaseID(7))
    assert list(store.index.iter_lease_keys(7, permitted)) == [[], [], [b"z"]]
