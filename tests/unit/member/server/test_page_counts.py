"""Checks counts and lists at old revisions against a model."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from harness.compaction_runner import run_compaction_sync
from harness.store_steps import (
    delete_range,
    execute_range,
    run_steps,
)
from kvorum._member.mvcc import store as store_module
from kvorum._member.mvcc import store_reader
from kvorum._member.mvcc.index import count_history
from kvorum._member.mvcc.store import Store
from kvorum._member.server.kv.range_requests import read_range
from kvorum._wire.pb import etcdserverpb as pb
from tests.unit.member.server.caller_and_store_fixtures import open_store_fixture
from tests.unit.member.server.kv_model import SAMPLE_KEYS, KVModel, evaluate_range
from tests.unit.member.server.test_range_requests import (
    LEASE_IDS,
    add_random_txn_changes,
    write_random_revision,
)


def read_during_writes(
    rng: random.Random, store: Store, model: KVModel, request: pb.RangeRequest
) -> bytes:
    steps = read_range(store.snapshot(request.revision), request)
    while True:
        if rng.random() < 0.3:
            write_random_revision(rng, store, model)
        try:
            next(steps)
        except StopIteration as end:
            return b"".join(end.value)


def check_list(rng: random.Random, store: Store, model: KVModel, request: pb.RangeRequest) -> None:
    while True:
        page = pb.RangeResponse.FromString(
            execute_range(store, request)
            if rng.random() < 0.3
            else read_during_writes(rng, store, model, request)
        )
        assert page == evaluate_range(model, request), request
        if not page.more:
            return
        request.key = page.kvs[-1].key + b"\0"
        count = store.snapshot(request.revision).get_known_count(request.key, request.range_end)
        assert count == page.count - len(page.kvs)
        if rng.random() < 0.05 and request.revision > store.compact_rev:
            run_compaction_sync(store.compact(request.revision))


def test_page_counts_match_model_while_keys_change(tmp_path: Path, seed: int) -> None:
    rng, model = random.Random(seed), KVModel()
    with open_store_fixture(tmp_path) as state:
        store = state.store
        for lease in filter(None, LEASE_IDS):
            state.lessor.grant(lease, 100)
        for _ in range(50):
            first_page = pb.RangeRequest(key=b"\0", range_end=b"\0", limit=1)
            first_kvs = pb.RangeResponse.FromString(execute_range(store, first_page)).kvs
            start = first_kvs[0].key + b"\0" if first_kvs else b"\0"
            # A page in the middle of a transaction has a count that is true at no revision.
            write = store.begin_write()
            rev = model.rev + 1
            add_random_txn_changes(rng, write, model)
            run_steps(read_range(write.snapshot(), first_page))
            write.put(b"zzz", b"", LEASE_IDS[0])
            model.put(rev, b"zzz", b"", LEASE_IDS[0])
            write.end()
            for key, end in ((start, b"\0"), (b"\0", rng.choice(SAMPLE_KEYS)), (start, b"z")):
                limit = rng.randint(2, 4)
                request = pb.RangeRequest(key=key, range_end=end, limit=limit, revision=rev)
                write_random_revision(rng, store, model)
                check_list(rng, store, model, request)
            write = store.begin_write()
            write.delete_key(b"zzz")
            model.delete(write.end(), b"zzz")


def delete_random_range(rng: random.Random, store: Store, model: KVModel) -> None:
    start, end = sorted(rng.sample(SAMPLE_KEYS, 2))
    kvs = evaluate_range(model, pb.RangeRequest(key=start, range_end=end)).kvs
    write = store.begin_write()
    delete_range(write, start, end)
    rev = write.end()
    for kv in kvs:
        model.delete(rev, kv.key)


def check_old_revisions(rng: random.Random, store: Store, model: KVModel) -> int:
    """Return how many of the counts needed no scan."""
    known = 0
    for _ in range(10):
        start, end = sorted(rng.sample(SAMPLE_KEYS, 2))
        request = pb.RangeRequest(
            key=start,
            range_end=rng.choice([end, end, b"\0", b""]),
            revision=max(1, store.compact_rev, store.rev - int(rng.expovariate(0.1))),
            limit=rng.randrange(4),
            keys_only=True,
        )
        expected = evaluate_range(model, request)
        count = store.snapshot(request.revision).get_known_count(start, request.range_end)
        assert count in (None, expected.count), request
        assert pb.RangeResponse.FromString(execute_range(store, request)) == expected, request
        known += count is not None
    return known


@pytest.mark.interpreted_only
@pytest.mark.parametrize("history_bytes", [2000, count_history.MAX_HISTORY_BYTES])
def test_old_counts_match_model_across_flushes_and_restarts(
    tmp_path: Path, seed: int, monkeypatch: pytest.MonkeyPatch, history_bytes: int
) -> None:
    monkeypatch.setattr(count_history, "MAX_HISTORY_BYTES", history_bytes)
    for module in (store_module, store_reader):
        monkeypatch.setattr(module, "BYTES_PER_STEP", 1)  # a delete is large from its second key
    rng, model, known = random.Random(seed), KVModel(), 0
    with open_store_fixture(tmp_path) as state:
        store = state.store
        for _ in range(200):
            write_random_revision(rng, store, model)
            match rng.randrange(40):
                case 0 | 1:
                    store.backend.commit_now()
                    store.index_manager.flush_blocking()
                case 2 if store.rev - 5 > max(store.compact_rev, 0):
                    run_compaction_sync(store.compact(store.rev - 5))
                    store.compactions.clear()
                case 3:
                    store.backend.commit_now()
                    store.restore()
                case 4 | 5 | 6:
                    delete_random_range(rng, store, model)
            known += check_old_revisions(rng, store, model)
    assert known > 700
