"""A cache that has used up its share of a quota of 48 MiB."""

from __future__ import annotations

import os
import random
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from typing import Any, Final

import pytest

from harness.django_caches import CacheFactory, get_client, make_url
from harness.member_process import MemberFactory, MemberProcess
from harness.polling import wait_for
from harness.server_binaries import EtcdBinaries
from kvorum import Client, OutcomeUnknown, Put
from kvorum._toolkit.cache_budget import SHARE
from kvorum._toolkit.cache_eviction import Round
from kvorum._toolkit.cache_space import Footprint, get_weight
from kvorum._toolkit.layouts.cache import get_entry_key, get_size_key
from kvorum._toolkit.space import OVERHEAD_BYTES, get_usage
from kvorum.integrations.django.cache import KvorumCache
from kvorum.integrations.django.cache_entries import Record, describe, encode_value
from tests.e2e.django_cache.visits import QUOTA, make_site_script
from tests.e2e.local.stores import Machine

LIMIT: Final = SHARE * QUOTA


@pytest.fixture
def cache(member: MemberProcess, make_cache: CacheFactory) -> KvorumCache:
    return make_cache(make_url(member.endpoint))


def count_for(shares: float, size: int) -> int:
    return int(shares * LIMIT / Footprint.of(size).stored_bytes)


def fill(cache: KvorumCache, keys: Iterable[Any], size: int, timeout: int | None = 3600) -> None:
    keys = iter(keys)
    while batch := list(islice(keys, min(200_000 // size, 40) or 1)):
        assert cache.set_many({key: random.randbytes(size) for key in batch}, timeout) == []


def check_share(cache: KvorumCache) -> None:
    """The entries take about their share, and no size or part is left without its entry."""
    db = get_client(cache)
    entries = {one.key: describe(one.raw) for one in db.range(prefix="entries/")}
    assert 0.7 < sum(one.stored_bytes for one in entries.values()) / LIMIT < 1.3
    sizes = list(db.range(prefix="sizes/"))
    assert sum(int(one.raw) for one in sizes) < QUOTA / 4, "1.0.0rc1 would store nothing"
    assert {get_entry_key(one.key) for one in sizes} <= entries.keys()
    owners = {one.key.removeprefix("parts/").partition("#")[0] for one in db.range(prefix="parts/")}
    assert owners <= entries.keys()


@pytest.mark.parametrize(
    ("size", "timeout"), [(1000, 3600), (2100, None), (100_000, 3600), (1_600_000, None)]
)
def test_oldest_entries_are_evicted(
    cache: KvorumCache, db: Client, size: int, timeout: int | None
) -> None:
    full = count_for(1, size)
    for start in range(0, 2 * full, full // 2):
        fill(cache, range(start, start + full // 2), size, timeout)
        db.cluster.compact(db.revision())
    assert not cache.get_many(range(full // 2))
    assert len(cache.get_many(range(start, start + full // 2))) == full // 2
    check_share(cache)
    wait_for(lambda: get_usage(db).used < 1.3 * LIMIT, "the pages to be free")


def test_eviction_on_etcd(
    members: MemberFactory, etcd35: EtcdBinaries, make_cache: CacheFactory
) -> None:
    """It also allows fewer operations than a batch of victims has."""
    member = members(etcd35.etcd, flags=[f"--quota-backend-bytes={QUOTA}", "--max-txn-ops=12"])
    cache = make_cache(make_url(member.start().endpoint) + f"&quota-backend-bytes={QUOTA}")
    total = count_for(1.5, 4200)
    fill(cache, range(total), 4200)
    assert [cache.has_key(0), cache.has_key(total - 1)] == [False, True]
    check_share(cache)


def test_writers_evict_under_any_prefix(member: MemberProcess, make_cache: CacheFactory) -> None:
    url, keys = make_url(member.endpoint), range(count_for(0.4, 20_000))
    idle = make_cache(url, KEY_PREFIX="idle")
    fill(idle, keys, 20_000, None)
    # Two threads share each client.
    caches = [make_cache(url + str(number % 2), KEY_PREFIX=str(number)) for number in range(4)]
    with ThreadPoolExecutor(len(caches)) as pool:
        list(pool.map(lambda cache: fill(cache, keys, 20_000), caches))
    fill(caches[0], range(-len(keys), 0), 20_000)
    assert not idle.get_many(keys)
    check_share(idle)


@pytest.mark.parametrize(("kept", "flood"), [(1500, 50_000), (50_000, 1500)])
def test_each_class_keeps_its_half(cache: KvorumCache, kept: int, flood: int) -> None:
    keys = [f"kept-{number}" for number in range(count_for(0.35, kept))]
    fill(cache, keys, kept)
    fill(cache, range(count_for(1.2, flood)), flood)
    assert len(cache.get_many(keys)) == len(keys)
    assert not cache.has_key(0)
    check_share(cache)


def test_entries_that_are_written_again_stay(cache: KvorumCache) -> None:
    cache.set_many({"counter": 0, "touched": 0, "idle": 0}, None)
    for number in range(20):
        fill(cache, (f"{number}-{one}" for one in range(count_for(0.08, 1500))), 1500)
        assert cache.incr("counter") == number + 1
        assert cache.touch("touched")
    assert not cache.has_key("idle")


def test_entry_that_changes_during_its_eviction_stays(
    member: MemberProcess, make_cache: CacheFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    url, delete, rewritten = make_url(member.endpoint), Round._delete_batch, []
    cache, other = make_cache(url), get_client(make_cache(url + "1"))

    def overtake(self: Round, view: Any) -> Any:
        if not rewritten:
            rewritten.append(self._victims[0].key)
            other.put(rewritten[0], other.get(rewritten[0]).raw)
        return delete(self, view)

    monkeypatch.setattr(Round, "_delete_batch", overtake)
    fill(cache, range(count_for(1.4, 50_000)), 50_000)
    assert other.get(rewritten[0])
    check_share(cache)


def test_failed_eviction_does_not_fail_the_write(
    cache: KvorumCache, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    delete = Round._delete_batch

    def lose_response(self: Round, view: Any) -> Any:
        victims = list(self._victims)
        yield from delete(self, view)
        self._victims = victims
        raise OutcomeUnknown("the response was lost")

    with monkeypatch.context() as patch:
        patch.setattr(Round, "_delete_batch", lose_response)
        assert all(cache.add(number, bytes(100_000)) for number in range(count_for(1.2, 100_000)))
    assert "could not evict" in caplog.text
    fill(cache, range(-count_for(0.5, 100_000), 0), 100_000)
    check_share(cache)


def test_forked_process_evicts(member: MemberProcess, machine: Machine) -> None:
    """Another thread is evicting at the time of the fork."""
    script = """
cache.set("first", bytes(10_000))
cache._store._budget._evictor().lock.acquire()
if pid := os.fork():
    os.waitpid(pid, 0)
    print(cache.has_key("first"), cache.has_key(15))
else:
    for number in range(16):
        cache.set(number, bytes(1_000_000))
    os._exit(0)
"""
    assert machine.run(make_site_script(make_url(member.endpoint), 0) + script) == "False True"


def test_value_beyond_the_share_is_stored(cache: KvorumCache) -> None:
    cache.set_many({"small": 1, "large": bytes(10_000)})
    cache.set("huge", value := bytes(int(1.1 * LIMIT)))
    assert cache.get_many(["small", "large", "huge"]) == {"small": 1, "huge": value}


@pytest.mark.parametrize("size", [1500, 2500, 50_000])
def test_entries_of_the_previous_release_are_evicted(cache: KvorumCache, size: int) -> None:
    """Their weights have no class, and count bytes instead of pages."""
    cache.set("first", 1)
    db, old = (
        get_client(cache),
        [f"entries/0/{os.urandom(16).hex()}" for _ in range(count_for(0.6, size))],
    )
    for start in range(0, len(old), 20):
        ops = []
        for key in old[start : start + 20]:
            ops.append(Put(key, Record.create(float("inf"), encode_value(bytes(size))).encode()))
            if weight := get_weight(key, size + OVERHEAD_BYTES, QUOTA):
                ops.append(Put(get_size_key(key), str(weight)))
        db.commit(*ops)
    fill(cache, range(count_for(1.5, size)), size)
    assert db.count(prefix="entries/0/") == 0
    check_share(cache)


def test_eviction_starts_over_after_a_restore(cache: KvorumCache, db: Client) -> None:
    fill(cache, range(count_for(1.3, 100_000)), 100_000)
    get_client(cache).delete("generation")
    db.cluster.compact(db.revision())
    fill(cache, range(count_for(1.3, 100_000)), 100_000)
    check_share(cache)


@pytest.mark.parametrize("visits", [200, 400])
def test_cached_pages_leave_a_throttle_exact(
    member: MemberProcess, machine: Machine, visits: int
) -> None:
    """After 200 visits, the cache is full, and after 400 the history too."""
    script = f"""
first = count_logins("first")
for number in range({visits}):
    visit(number)
print(first, count_logins("first"), count_logins("second"), visit({visits} - 1), visit(0))
"""
    output = machine.run(make_site_script(make_url(member.endpoint), 100_000) + script)
    assert output.splitlines()[-1] == f"5 0 5 {visits == 200} False"


def test_tiny_entries_of_pages_count_as_large(cache: KvorumCache) -> None:
    keys = ["views.decorators.cache.cache_header.a", "template.cache.b", "views.decorators.cache.c"]
    cache.set(keys[0], [])
    cache.set_many({keys[1]: "", "other": ""})
    assert cache.add(keys[2], [])
    assert all(map(cache.touch, keys))
    fill(cache, range(count_for(1.5, 100_000)), 100_000)
    assert cache.get_many([*keys, "other"]) == {"other": ""}


def test_long_throttles_count_as_small(cache: KvorumCache) -> None:
    """The pages first fill the cache, and then the history."""
    keys, times = ["throttle_user_1", "allauth:rl:login:ip:a"], [0.5] * 1000
    cache.set_many(dict.fromkeys([*keys, "other"], times))
    assert cache.touch(keys[0])
    number = 0
    while not cache.set_many({number: random.randbytes(100_000)}):
        number += 1
    assert list(cache.get_many([*keys, "other"])) == keys
    cache.set(keys[0], [*times, 1.5])
    assert cache.get(keys[0]) == [*times, 1.5]
