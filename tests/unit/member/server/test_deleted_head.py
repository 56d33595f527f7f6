"""A scan skips the deleted keys at the start of a range, and never a key that exists. Nor does
the shortcut for short lists."""

from __future__ import annotations

import random

import pytest

from harness.random_seeds import parametrize_seeds
from harness.store_steps import execute_range, run_steps
from kvorum._member.server.kv.range_requests import read_range
from kvorum._member.server.kv.short_lists import is_short_list, try_short_list
from kvorum._wire.pb import etcdserverpb as pb
from tests.unit.member.server.test_queue_ranges import (  # noqa: F401 - fixtures
    NO_LEASE,
    delete_key,
    meter,
    store,
)

HEADER = b"\n\0"


@pytest.mark.interpreted_only
@pytest.mark.parametrize("limit", [0, 4])
def test_head_of_a_queue_costs_the_same_after_many_jobs(meter, limit):  # noqa: F811
    for number in range(500):
        meter.store.put(b"k%06d" % number, b"", NO_LEASE)
        assert meter.measure_range(limit=limit).scanned_keys < 60
        delete_key(meter.store, b"k%06d" % number)


@parametrize_seeds(20)
def test_random_queue_matches_a_model(store, seed):  # noqa: F811
    rng, keys, history, short_lists = random.Random(seed), set(), {}, 0
    for number in range(1, 600):
        if keys and rng.random() < 0.48:
            keys.remove(key := min(keys) if rng.random() < 0.9 else rng.choice(sorted(keys)))
            delete_key(store, key)
        else:  # sometimes among the deleted ones
            keys.add(key := b"k%04d" % (number if rng.random() < 0.95 else rng.randrange(number)))
            store.put(key, b"", NO_LEASE)
        history[store.rev] = sorted(keys)
        revision = store.rev if rng.random() < 0.8 else rng.choice(list(history))
        limit = rng.choice([0, 1, 5, 64])
        request = pb.RangeRequest(key=b"k", range_end=b"l", limit=limit, keys_only=number % 2)
        parts = run_steps(read_range(store.snapshot(revision), request))
        response = pb.RangeResponse.FromString(b"".join(parts))
        assert [pair.key for pair in response.kvs] == history[revision][: limit or None]
        assert response.count == len(history[revision])
        if is_short_list(request) and (short := try_short_list(store, request, HEADER)):
            assert short == HEADER + execute_range(store, request)
            short_lists += 1
    assert store.scan_starts
    assert short_lists


def test_short_list_of_large_values_is_left_to_the_steps(store):  # noqa: F811
    for key in b"k1", b"k2", b"k3":
        store.put(key, bytes(20_000), NO_LEASE)
    assert not try_short_list(store, pb.RangeRequest(key=b"k", range_end=b"l", limit=3), HEADER)
