"""The cache in a store that its history or other data fills."""

from __future__ import annotations

import random
from concurrent.futures import ThreadPoolExecutor
from itertools import count

import pytest

from harness.django_caches import CacheFactory, make_url
from harness.member_process import MemberFactory, MemberProcess
from harness.polling import HANG_SECONDS, wait_for
from harness.server_binaries import EtcdBinaries
from kvorum import Client, QuotaExceeded
from kvorum._toolkit import space
from kvorum._toolkit.space import Level, has_room
from kvorum.integrations.django.cache import KvorumCache
from tests.e2e.celery.workers import SiteFactory
from tests.e2e.django_cache.visits import QUOTA


def test_overwriting_leaves_locks_and_tasks_working(
    member: MemberProcess, db: Client, make_cache: CacheFactory, make_site: SiteFactory
) -> None:
    url, site = make_url(member.endpoint), make_site(f"etcd://{member.endpoint}/")
    site.start_worker()

    def overwrite(number: int) -> int:
        cache, dropped = make_cache(url + str(number)), 0  # each has its own connections
        for _ in range(60):
            value = random.randbytes(1_000_000)
            is_dropped = bool(cache.set_many({number: value}))
            assert cache.get(number) == (None if is_dropped else value)
            dropped += is_dropped
        return dropped

    with ThreadPoolExecutor(3) as pool:
        assert all(pool.map(overwrite, range(3)))
    with db.lock("lock", timeout=0):
        assert site.send("repeat", "a", 3).get(HANG_SECONDS) == "aaa"
    assert not db.cluster.status()[0].alarms
    cache = make_cache(url)
    assert not cache.add("large", bytes(2_000_000))
    assert [cache.add("counter", 1), cache.add("counter", 1), cache.incr("counter")] == [1, 0, 2]

    # Writers that compete leave some room, which one alone can still use.
    mixed = {"small": 1, "large": bytes(1_000_000), "later": 2}
    assert wait_for(lambda: cache.set_many(mixed) or None, "a dropped write") == ["large"]
    assert cache.get_many(["small", "large", "later"]) == {"small": 1, "later": 2}

    db.cluster.compact(db.revision())
    wait_for(lambda: cache.add("large", bytes(2_000_000)), "the history to be freed")


def write_pages_until_dropped(cache: KvorumCache) -> int:
    """Return how many were stored."""
    return next(one for one in count() if cache.set_many({one % 10: random.randbytes(100_000)}))


def test_pages_fill_the_store_without_a_pause(
    member: MemberProcess, make_cache: CacheFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(space, "SleepStep", lambda _: pytest.fail("a write has paused"))
    stored = write_pages_until_dropped(make_cache(make_url(member.endpoint)))
    assert stored * 100_000 > 0.65 * QUOTA


def test_many_writers_leave_room_for_tasks_on_etcd(
    members: MemberFactory, etcd35: EtcdBinaries, make_cache: CacheFactory
) -> None:
    """It reports its size late. Each writer has its own connections."""
    option = f"quota-backend-bytes={QUOTA}"
    member = members(etcd35.etcd, flags=[f"--{option}", "--unsafe-no-fsync"]).start()
    caches = [make_cache(f"{make_url(member.endpoint)}&{option}") for _ in range(16)]
    with ThreadPoolExecutor(len(caches)) as pool:
        list(pool.map(write_pages_until_dropped, caches))
    with Client(member.endpoint, timeout=HANG_SECONDS) as db:
        db.cluster.compact(1)  # this commits all writes
        assert space.get_usage(db).used < Level.NEW_WORK * QUOTA


def test_full_store(member: MemberProcess, db: Client, make_cache: CacheFactory) -> None:
    cache = make_cache(url := make_url(member.endpoint))
    cache.set_many({"counter": 1, "replaced": 1, "touched": 1, "deleted": 1})
    while has_room(db, Level.RESERVE, 1 << 20):
        db.put("other data", bytes(1 << 20))
    wait_for(lambda: not cache.add(random.random(), 1), "the cache to notice")
    assert not cache.add("new", 1)
    with pytest.raises(QuotaExceeded):
        cache.incr("counter")
    assert make_cache(url, OPTIONS={"IGNORE_EXCEPTIONS": True}).incr("counter") is None
    cache.set("replaced", 2)
    assert not cache.touch("touched", 1000)
    assert cache.delete("deleted")
    assert cache.get_many(["new", "counter", "replaced", "touched", "deleted"]) == {"counter": 1}
