"""A scan skips the deleted keys at the start of a range, and never a key that exists."""

from __future__ import annotations

import random

import pytest

from kvorum.member.server.kv.range_requests import read_range
from kvorum.pb import etcdserverpb as pb
from tests.harness.random_seeds import parametrize_seeds
from tests.harness.store_steps import run_steps
from tests.unit.member.server.test_queue_ranges import (  # noqa: F401 - fixtures
    NO_LEASE,
    delete_key,
    meter,
    store,
)


@pytest.mark.interpreted_only
@pytest.mark.parametrize("limit", [0, 4])
def test_head_of_a_queue_costs_the_same_after_many_jobs(meter, limit):  # noqa: F811
    for number in range(500):
        meter.store.put(b"k%06d" % number, b"", NO_LEASE)
        assert meter.measure_range(limit=limit).scanned_keys < 60
        delete_key(meter.store, b"k%06d" % number)


@parametrize_seeds(20)
def test_random_queue_matches_a_model(store, seed):  # noqa: F811
    rng, keys, history = random.Random(seed), set(), {}
    for number in range(1, 600):
        if keys and rng.random() < 0.48:
            keys.remove(key := min(keys) if rng.random() < 0.9 else rng.choice(sorted(keys)))
            delete_key(store, key)
        else:  # sometimes among the deleted ones
            keys.add(key := b"k%04d" % (number if rng.random() < 0.95 else rng.randrange(number)))
            store.put(key, b"", NO_LEASE)
        history[store.rev] = sorted(keys)
        revision = store.rev if rng.random() < 0.8 else rng.choice(list(history))
        limit = rng.choice([0, 1, 5])
        request = pb.RangeRequest(key=b"k", range_end=b"l", limit=limit, keys_only=number % 2)
        parts = run_steps(read_range(store.snapshot(revision), request))
        response = pb.RangeResponse.FromString(b"".join(parts))
        assert [pair.key for pair in response.kvs] == history[revision][: limit or None]
        assert response.count == len(history[revision])
    assert store.scan_starts
