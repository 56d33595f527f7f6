"""Tests that check the results of range requests against a model, which keeps a dict of keys for
every revision."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from harness.compaction_runner import run_compaction_sync
from harness.store_steps import (
    delete_range,
    execute_range,
    run_steps,
)
from kvorum._common.types import LeaseID
from kvorum._member.backend import CorruptDatabaseError
from kvorum._member.mvcc.index.layered_index import LayeredIndex
from kvorum._member.mvcc.kv_codec import decode_key
from kvorum._member.mvcc.revision import encode_rev_key
from kvorum._member.mvcc.store import Store, WriteTxn
from kvorum._member.mvcc.store_reader import StoreSnapshot
from kvorum._member.server.kv.range_requests import (
    execute_get,
    is_simple_get,
    read_first_kvs,
    read_range,
)
from kvorum._wire.pb import etcdserverpb as pb
from tests.unit.member.server.caller_and_store_fixtures import StoreFixture, open_store_fixture
from tests.unit.member.server.kv_model import (
    SAMPLE_KEYS,
    KVModel,
    evaluate_range,
    generate_range_request,
)

LEASE_IDS = (LeaseID(0), LeaseID(7), LeaseID(-3))


@dataclass
class StoreWithModel:
    """A store and a model that have both received the same few hundred random changes. The store
    may still have an open transaction."""

    store: Store
    snapshot_at: Callable[[int], StoreSnapshot]
    model: KVModel


@pytest.fixture
def state(tmp_path: Path) -> Iterator[StoreFixture]:
    with open_store_fixture(tmp_path) as state:
        yield state


@pytest.fixture(params=["store", "transaction"])
def modeled_store(state: StoreFixture, request: pytest.FixtureRequest) -> Iterator[StoreWithModel]:
    """A store that was compacted at revision 40. Depending on the parameter, tests read from it
    either inside or outside a write transaction."""
    rng = random.Random(5)
    model, store = KVModel(), state.store
    for lease in filter(None, LEASE_IDS):
        state.lessor.grant(lease, 100)
    for _ in range(150):
        write_random_revision(rng, store, model)
    model.compact_revision = 40
    run_compaction_sync(store.compact(40))
    if request.param == "store":
        yield StoreWithModel(store, store.snapshot, model)
        return
    write = store.begin_write()
    add_random_txn_changes(rng, write, model)
    yield StoreWithModel(store, write.snapshot, model)
    write.end()


def write_random_revision(rng: random.Random, store: Store, model: KVModel) -> None:
    if rng.random() < 0.4:
        write = store.begin_write()
        add_random_txn_changes(rng, write, model)
        write.end()
    else:
        key, value, lease = generate_random_kv(rng)
        model.put(store.put(key, value, lease), key, value, lease)


def add_random_txn_changes(rng: random.Random, write: WriteTxn, model: KVModel) -> None:
    """Change up to three distinct keys in a single revision."""
    rev = model.rev + 1
    for key in rng.sample(SAMPLE_KEYS, 3):
        _, value, lease = generate_random_kv(rng)
        if rng.random() < 0.5:
            write.put(key, value, lease)
            model.put(rev, key, value, lease)
        elif write.delete_key(key):
            model.delete(rev, key)


def generate_random_kv(rng: random.Random) -> tuple[bytes, bytes, LeaseID]:
    value = bytes(rng.randrange(3) for _ in range(rng.randrange(3)))
    return rng.choice(SAMPLE_KEYS), value, rng.choice(LEASE_IDS)


@pytest.mark.slow
def test_random_ranges_match_model(modeled_store: StoreWithModel) -> None:
    rng = random.Random(7)
    rejected = 0
    store = modeled_store.store
    for _ in range(4000):
        request = generate_range_request(rng)
        expected = evaluate_range(modeled_store.model, request)
        if isinstance(expected, type):
            rejected += 1
            with pytest.raises(expected):
                modeled_store.snapshot_at(request.revision)
            continue
        if request.revision > store.rev:
            continue  # a transaction cannot ask for its own revision
        body = b"".join(run_steps(read_range(modeled_store.snapshot_at(request.revision), request)))
        assert pb.RangeResponse.FromString(body) == expected, request
        if is_simple_get(request) and not store.in_write_txn:
            assert execute_get(store, request, b"") == body, request
    assert 100 < rejected < 1000


@pytest.mark.interpreted_only
@pytest.mark.parametrize(
    ("fields", "expected_reads"),
    [
        ({"sort_order": 2, "limit": 1}, 1),
        ({"sort_order": 2, "sort_target": pb.RangeRequest.MOD, "limit": 1}, 1),
        ({"min_mod_revision": 100}, 2),
        ({"max_mod_revision": 3, "sort_order": 2}, 2),
    ],
)
def test_only_needed_records_are_read(
    state: StoreFixture,
    monkeypatch: pytest.MonkeyPatch,
    fields: dict[str, Any],
    expected_reads: int,
) -> None:
    """The last key and the most recently modified key can both be found from the index, without
    reading every record."""
    for number in range(100):
        state.store.put(b"%03d" % number, b"", LeaseID(0))
    loads: list[int] = []
    get_revisions = state.backend.get_revisions

    def count_loads(revs: Sequence[bytes], max_bytes: int, **options: Any) -> list[bytes]:
        loads.append(len(revs))
        return get_revisions(revs, max_bytes, **options)

    monkeypatch.setattr(state.backend, "get_revisions", count_loads)
    execute_range(state.store, pb.RangeRequest(key=b"0", range_end=b"\0", **fields))
    assert sum(loads) == expected_reads


@pytest.mark.interpreted_only
def test_reading_first_page_does_not_count_keys(
    state: StoreFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A range stream reads many pages at the same revision. Counting the keys for each page would
    scan the index every time."""
    for number in range(9):
        state.store.put(b"%d" % number, b"", LeaseID(0))
    monkeypatch.setattr(state.store.index, "count", None)
    request = pb.RangeRequest(key=b"0", range_end=b"\0", limit=3, revision=5)
    for start, expected, more in (
        (b"0", [b"0", b"1", b"2"], True),
        (b"1", [b"1", b"2", b"3"], False),
    ):
        request.key = start
        kvs, has_more = run_steps(read_first_kvs(state.store.snapshot(5), request))
        assert ([decode_key(kv) for kv in kvs], has_more) == (expected, more)


@pytest.mark.parametrize("keys_only", [False, True])
def test_outdated_index_is_detected(state: StoreFixture, keys_only: bool) -> None:
    store = state.store
    store.put(b"a", b"", LeaseID(0))
    write = store.begin_write()
    write.delete_key(b"a")
    write.end()
    store.put(b"b", b"", LeaseID(0))
    run_compaction_sync(store.compact(store.rev))
    store.index = LayeredIndex()
    store.index.put(b"a", encode_rev_key(2), 2, 0)
    with pytest.raises(CorruptDatabaseError, match="is in the index, but has no record"):
        execute_range(store, pb.RangeRequest(key=b"a", range_end=b"z", keys_only=keys_only))


def test_descending_range_skips_deleted_keys(state: StoreFixture) -> None:
    store = state.store
    for number in range(100):
        store.put(b"%03d" % number, b"", LeaseID(0))
    write = store.begin_write()
    delete_range(write, b"003", b"098")
    write.end()
    request = pb.RangeRequest(key=b"0", range_end=b"099", sort_order=2, limit=3)
    response = pb.RangeResponse.FromString(execute_range(store, request))
    assert [kv.key for kv in response.kvs] == [b"098", b"002", b"001"]
    assert (response.more, response.count) == (True, 4)


def test_range_applies_filters_then_sort_then_limit(state: StoreFixture) -> None:
    """The values sort in the opposite order to the keys, so that the effect of each step is
    visible."""
    store = state.store
    for number in range(9):
        store.put(b"order%d" % number, b"%d" % (9 - number), LeaseID(0))
    first = store.rev - 8
    request = pb.RangeRequest(key=b"order", range_end=b"ordes", limit=2)
    request.sort_target = pb.RangeRequest.VALUE

    def run_query() -> tuple[list[bytes], bool, int]:
        response = pb.RangeResponse.FromString(execute_range(store, request))
        return [kv.key for kv in response.kvs], response.more, response.count

    # If no sort order is given, the limit is applied first. Only three key-value pairs (the limit
    # plus one) are read and then sorted.
    assert run_query() == ([b"order2", b"order1"], True, 9)
    request.sort_order = pb.RangeRequest.ASCEND
    assert run_query() == ([b"order8", b"order7"], True, 9)
    request.sort_order = pb.RangeRequest.DESCEND
    assert run_query() == ([b"order0", b"order1"], True, 9)
    request.min_mod_revision = first + 7
    assert run_query() == ([b"order7", b"order8"], False, 9)  # the count ignores filters
    request.limit = 1
    assert run_query() == ([b"order7"], True, 9)
    request.max_create_revision = first
    assert run_query() == ([], False, 9)
