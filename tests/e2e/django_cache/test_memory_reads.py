"""The cache reads a store of ``embed.local`` from shared memory."""

import os
import sys

import pytest

from harness.django_caches import get_client
from harness.polling import HANG_SECONDS
from kvorum import embed
from tests.e2e.django_cache.visits import make_site_script
from tests.e2e.local.memory.probes import from_memory

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux shares the memory")


@pytest.fixture
def cache(machine, make_cache):
    with embed.local(machine.data_dir, timeout=HANG_SECONDS) as db:
        yield make_cache(db)


@pytest.mark.parametrize("size", [10, 100_000, 2_500_000])
def test_value_is_read_until_it_is_replaced_or_cleared(cache, size):
    for value in os.urandom(size), os.urandom(size):
        cache.set("key", value)
        assert cache.get("key") == from_memory(cache.get, "key") == value
        assert from_memory(cache.get_many, ["key", "missing"]) == {"key": value}
    cache.clear()
    assert cache.get("key") is from_memory(cache.get, "key") is None


def test_missing_key_has_its_default_until_it_is_written(cache):
    assert from_memory(cache.get, "key", "default") == "default"
    assert not from_memory(cache.has_key, "key")
    cache.set("key", None)
    assert cache.get("key", "default") is from_memory(cache.get, "key", "default") is None
    assert from_memory(cache.has_key, "key")


def test_writes_of_another_process_are_seen_at_once(cache, machine):
    values = {"replaced": "old", "counter": 1, "deleted": 1, "large": bytes(2_000_000)}
    cache.set_many(values)
    keys = [*values, "added"]
    assert from_memory(cache.get_many, keys) == values
    script = """
cache.set_many({"replaced": "new", "added": 1, "large": b"x" * 2_000_000})
cache.incr("counter")
cache.incr("counter")
cache.delete("deleted")
"""
    machine.run(make_site_script("data", 0) + script)
    expected = {"replaced": "new", "counter": 3, "added": 1, "large": b"x" * 2_000_000}
    assert cache.get_many(keys) == from_memory(cache.get_many, keys) == expected


def test_value_that_has_lost_a_part_is_not_read_in_part(cache):
    """A part's lease can end before that of its head."""
    cache.set("key", bytes(2_000_000))
    from_memory(cache.get, "key")
    db = get_client(cache)
    *_, part = (one.key for one in db.range(prefix="parts/"))
    db.delete(part)
    db.cluster.compact(db.revision())
    assert from_memory(db.get, part) is None
    assert cache.get("key") is None
