"""django-redis's ``IGNORE_EXCEPTIONS``."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from time import monotonic

import pytest

from harness.django_caches import CacheFactory, get_client, make_url
from harness.member_process import MemberProcess
from harness.polling import HANG_SECONDS, wait_for
from kvorum import InvalidRequest
from tests.e2e.django_cache.visits import make_site_script
from tests.e2e.local.stores import Machine

OPTIONS = {"IGNORE_EXCEPTIONS": True}


def test_reads_miss_quickly_while_a_logout_waits(
    member: MemberProcess, make_cache: CacheFactory
) -> None:
    cache = make_cache(make_url(member.endpoint), OPTIONS=OPTIONS)
    cache.set_many({"session": 1, "other": 2})
    wait_for(lambda: asyncio.run(cache.aget("session")) == 1, "a read")
    member.pause()
    with ThreadPoolExecutor(1) as pool:
        logout, started_at = pool.submit(cache.delete, "session"), monotonic()
        assert [cache.get("other", default=7) for _ in range(100)] == [7] * 100
        assert (cache.get_many(["other"]), "other" in cache) == ({}, False)
        assert asyncio.run(cache.aget("other", 7)) == 7
        assert monotonic() - started_at < HANG_SECONDS / 2
        assert not logout.done()
        member.resume()
        assert logout.result()
    wait_for(lambda: cache.get_many(["session", "other"]) == {"other": 2}, "a read")


def test_writes_log_an_outage(
    member: MemberProcess, make_cache: CacheFactory, caplog: pytest.LogCaptureFixture
) -> None:
    cache = make_cache(make_url(member.endpoint, timeout=0.1), OPTIONS=OPTIONS)
    member.pause()
    assert [cache.set("a", 1), cache.incr("a"), cache.decr("a"), cache.clear()] == [None] * 4
    assert [cache.add("a", 1), cache.touch("a"), asyncio.run(cache.adelete("a"))] == [False] * 3
    assert (cache.set_many({"a": 1}), cache.get_or_set("a", 5)) == (["a"], 5)
    assert "cache.delete has failed" in caplog.text
    member.resume()


def test_pages_and_new_sessions_do_not_wait_again(
    member: MemberProcess, make_cache: CacheFactory, caplog: pytest.LogCaptureFixture
) -> None:
    page = "views.decorators.cache.cache_page.a"
    cache = make_cache(make_url(member.endpoint, timeout=0.1), OPTIONS=OPTIONS)
    member.pause()
    assert cache.get(page) is None
    cache.set(page, "page")
    assert not any(cache.add("session", 1) for _ in range(100))
    assert "cache.set" not in caplog.text
    assert 0 < caplog.text.count("cache.add") < 50
    member.resume()
    wait_for(lambda: cache.get(page) or cache.set(page, "page"), "the page to be cached")
    wait_for(lambda: cache.add("other", 1) or cache.get("other"), "an entry to be added")


def test_other_errors_are_raised(member: MemberProcess, make_cache: CacheFactory) -> None:
    cache = make_cache(make_url(member.endpoint), OPTIONS=OPTIONS)
    with pytest.raises(ValueError, match="not found"):
        cache.incr("missing")
    get_client(cache).put("format", "99")
    with pytest.raises(InvalidRequest, match="later release"):
        cache.set("key", 1)


def test_setting_applies_to_a_local_store(machine: Machine) -> None:
    script = """
settings.DJANGO_REDIS_IGNORE_EXCEPTIONS = True
assert "get" in vars(cache._connections["default"])
while not visit(1):
    pass
print("cached")
"""
    assert machine.run(make_site_script("data", 100) + script) == "cached"
