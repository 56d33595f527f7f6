"""Checks what the requests of locks cost, and that they return the same as a scan."""

from __future__ import annotations

import random
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.compaction_runner import prune_index_sync, run_compaction_sync
from harness.random_seeds import parametrize_seeds
from harness.store_steps import delete_range, execute_range, run_steps
from kvorum._common.types import LeaseID
from kvorum._member.mvcc import store as store_module
from kvorum._member.mvcc import store_reader
from kvorum._member.mvcc.index import count_history, creation_order, layered_index
from kvorum._member.mvcc.store import Store, WriteTxn
from kvorum._member.mvcc.store_reader import StoreSnapshot
from kvorum._member.server.kv import queue_ranges
from kvorum._member.server.kv.range_requests import ReadSteps, read_range
from kvorum._wire.pb import etcdserverpb as pb
from tests.unit.member.server.caller_and_store_fixtures import open_store_fixture
from tests.unit.member.server.test_request_costs import CostMeter

NO_LEASE = LeaseID(0)
KEYS = [b"%c%d" % (letter, digit) for letter in b"abc" for digit in range(40)] + [b"b" * 600]
RANGES = [(b"a", b"b"), (b"b", b"c"), (b"a3", b"b5"), (b"b", b"\0"), (b"\0", b"\0"), (b"c", b"a")]
OLDEST = {"sort_target": "CREATE", "sort_order": "ASCEND", "limit": 1}
NEWEST = {"sort_target": "CREATE", "sort_order": "DESCEND", "limit": 2}


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    with open_store_fixture(tmp_path) as state:
        yield state.store


@pytest.fixture
def meter(store: Store, monkeypatch: pytest.MonkeyPatch) -> CostMeter:
    return CostMeter(store, monkeypatch)


def delete_key(store: Store, key: bytes) -> None:
    write = store.begin_write()
    assert write.delete_key(key) == 1
    write.end()


def load_order(meter: CostMeter) -> int:
    """Return how many keys that has scanned."""
    return sum(meter.measure_range(**OLDEST).scanned_keys for _ in range(2))


# Costs


@pytest.mark.interpreted_only
def test_handovers_scan_no_waiters(meter: CostMeter) -> None:
    meter.put_keys(5000)
    assert load_order(meter) == 2 * 5000
    for number in range(150):
        delete_key(meter.store, b"k%06d" % number)
        assert meter.measure_range(**NEWEST, max_create_revision=number + 3).scanned_keys == 0
        meter.store.put(b"k-new%d" % number, b"", NO_LEASE)
        assert meter.measure_range(**OLDEST).scanned_keys == 0
        assert meter.measure_range(**NEWEST).scanned_keys == 0
        if number == 100:
            meter.flush()
            run_compaction_sync(meter.store.compact(meter.store.rev))
            prune_index_sync(meter.store, meter.store.rev)


@pytest.mark.interpreted_only
def test_free_lock_does_not_scan_its_former_holders(meter: CostMeter) -> None:
    scanned_keys = []
    for number in range(200):
        meter.store.put(b"k%d" % number, b"", NO_LEASE)
        scanned_keys.append(meter.measure_range(**OLDEST).scanned_keys)
        delete_key(meter.store, b"k%d" % number)
    assert not any(scanned_keys[queue_ranges.MIN_SCANNED_KEYS + 1 :])


@pytest.mark.interpreted_only
def test_short_queue_takes_no_memory(meter: CostMeter) -> None:
    meter.put_keys(3)
    load_order(meter)
    assert meter.store.index.creation_orders.size_bytes == 0


@pytest.mark.interpreted_only
def test_request_continues_loading_where_another_has_stopped(meter: CostMeter) -> None:
    meter.put_keys(3000)
    meter.measure_range(**NEWEST)
    request = pb.RangeRequest(key=b"k", range_end=b"l", **NEWEST)
    abandoned = read_range(meter.store.snapshot(), request)
    next(abandoned)
    assert meter.measure_range(**NEWEST).scanned_keys == 3000 - layered_index.KEYS_PER_PAGE


@pytest.mark.interpreted_only
def test_burst_of_joins_causes_few_scans(meter: CostMeter) -> None:
    """A busy member takes one step of each response, and leaves the others for later."""
    meter.put_keys(2500)
    request = pb.RangeRequest(key=b"k", range_end=b"l", **NEWEST)
    reads = [read_range(meter.store.snapshot(rev), request) for rev in range(2400, 2500)]
    for steps in reads:
        next(steps)
    assert sum(meter.measure(steps).scanned_keys > 0 for steps in reads) <= 4


@pytest.mark.interpreted_only
def test_late_response_uses_newer_order(meter: CostMeter) -> None:
    meter.put_keys(100)
    delete_key(meter.store, b"k000000")
    load_order(meter)
    request = pb.RangeRequest(key=b"k", range_end=b"l", **OLDEST)
    assert meter.measure(read_range(meter.store.snapshot(50), request)).scanned_keys == 0
    assert meter.measure_range(**OLDEST).scanned_keys == 0


@pytest.mark.interpreted_only
def test_order_that_is_far_behind_is_not_updated_in_one_step(meter: CostMeter) -> None:
    meter.put_keys(500)
    load_order(meter)
    meter.put_keys(501 + creation_order.MAX_UPDATES)
    assert meter.measure_range(**OLDEST).scanned_keys == 501 + creation_order.MAX_UPDATES


@pytest.mark.interpreted_only
def test_range_that_is_too_large_is_scanned_once_per_request(
    meter: CostMeter, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in (creation_order, queue_ranges):
        monkeypatch.setattr(module, "MAX_ORDER_BYTES", 10_000)
    meter.put_keys(100)
    assert load_order(meter) == 2 * 100


def test_memory_is_limited_and_freed_by_a_compaction(store: Store) -> None:
    cache = store.index.creation_orders
    for number in range(12):
        for waiter in range(64):
            store.put(b"%02d/%d" % (number, waiter) + bytes(1 << 14), b"", NO_LEASE)
        request = pb.RangeRequest(key=b"%02d/" % number, range_end=b"%02d0" % number, **OLDEST)
        assert execute_range(store, request) == execute_range(store, request)
        assert 1 << 20 < cache.size_bytes <= creation_order.MAX_ORDER_BYTES
    store.put(b"other", b"", NO_LEASE)
    run_compaction_sync(store.compact(store.rev))
    prune_index_sync(store, store.rev)
    assert cache.size_bytes == 0


# Results


class RandomReader:
    """Keeps several reads in progress, and compares each result with that of a scan."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._reads: list[tuple[ReadSteps, pb.RangeResponse]] = []

    def start(self, snapshot: StoreSnapshot) -> None:
        request = self._make_request(snapshot.rev)
        assert queue_ranges.is_queue_request(request)
        self._reads.append((read_range(snapshot, request), self._scan(snapshot, request)))

    def _make_request(self, rev: int) -> pb.RangeRequest:
        rng = self._rng
        key, end = rng.choice(RANGES)
        recent = rev - rng.randrange(30)
        return pb.RangeRequest(
            key=key,
            range_end=end,
            sort_target="CREATE",
            sort_order=rng.choice(["ASCEND", "DESCEND"]),
            limit=rng.choice([1, 1, 2, queue_ranges.MAX_QUEUE_LIMIT]),
            keys_only=rng.random() < 0.3,
            min_create_revision=rng.choice([0, 0, 0, -1, recent - rng.randrange(-1, 10)]),
            max_create_revision=rng.choice([0, 0, recent, recent, -1, (1 << 63) - 1]),
        )

    def _scan(self, snapshot: StoreSnapshot, request: pb.RangeRequest) -> pb.RangeResponse:
        scan = pb.RangeRequest(min_mod_revision=1)  # every key passes this filter
        scan.MergeFrom(request)
        assert not queue_ranges.is_queue_request(scan)
        return pb.RangeResponse.FromString(b"".join(run_steps(read_range(snapshot, scan))))

    def take_steps(self, count: int) -> None:
        for _ in range(count):
            if self._reads:
                self._take_step(self._rng.randrange(len(self._reads)))

    def finish(self) -> None:
        while self._reads:
            self.take_steps(1)

    def _take_step(self, position: int) -> None:
        steps, expected = self._reads[position]
        try:
            next(steps)
            return
        except StopIteration as end:
            response = pb.RangeResponse.FromString(b"".join(end.value))
        assert response == expected
        del self._reads[position]


def change_randomly(rng: random.Random, write: WriteTxn) -> None:
    choice = rng.random()
    if choice < 0.7:
        write.put(rng.choice(KEYS), rng.randbytes(2), NO_LEASE)
    elif choice < 0.97:
        write.delete_key(rng.choice(KEYS))
    else:
        delete_range(write, *sorted(rng.sample(KEYS, 2)))


def maintain_randomly(rng: random.Random, store: Store, reader: RandomReader) -> None:
    match rng.randrange(60):
        case 0 | 1:
            store.backend.commit_now()
            store.index_manager.flush_blocking()
        case 2 | 3 if store.rev - 3 > max(store.compact_rev, 0):
            reader.finish()
            run_compaction_sync(store.compact(store.rev - rng.randrange(3)))
            prune_index_sync(store, store.compact_rev)
            store.compactions.clear()
        case 4:
            reader.finish()
            store.backend.commit_now()
            store.restore()


def compare_with_scans(rng: random.Random, store: Store) -> None:
    reader = RandomReader(rng)
    for key in rng.sample(KEYS, len(KEYS)):
        store.put(key, b"", NO_LEASE)
    for _ in range(300):
        write = store.begin_write()
        for _ in range(rng.choice([1, 1, 2, 6])):
            change_randomly(rng, write)
            if rng.random() < 0.3:
                reader.start(rng.choice([write.snapshot(), store.snapshot()]))
            reader.take_steps(rng.randrange(4))
        write.end()
        old_rev = max(1, store.compact_rev, store.rev - rng.randrange(10))
        reader.start(store.snapshot(rng.choice([0, 0, 0, old_rev])))
        reader.take_steps(rng.randrange(30))
        maintain_randomly(rng, store, reader)
    reader.finish()


@parametrize_seeds(10)
def test_results_are_those_of_a_scan(store: Store, seed: int) -> None:
    compare_with_scans(random.Random(seed), store)


@pytest.mark.interpreted_only
@parametrize_seeds(20)
def test_results_are_those_of_a_scan_with_tiny_limits(
    store: Store, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    rng = random.Random(seed)
    monkeypatch.setattr(layered_index, "KEYS_PER_PAGE", 10)
    monkeypatch.setattr(queue_ranges, "MIN_SCANNED_KEYS", 10)
    monkeypatch.setattr(count_history, "MAX_HISTORY_BYTES", rng.choice([2000, 100_000]))
    monkeypatch.setattr(creation_order, "MAX_ORDER_BYTES", rng.choice([10_000, 30_000, 100_000]))
    monkeypatch.setattr(creation_order, "MAX_UPDATES", rng.choice([3, 1000]))
    for module in (store_module, store_reader):
        monkeypatch.setattr(module, "BYTES_PER_STEP", 1)  # a delete is large from its second key
    compare_with_scans(rng, store)
