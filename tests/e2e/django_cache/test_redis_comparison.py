"""The same random calls have the same outcomes on Kvorum and on Django's Redis backend."""

from __future__ import annotations

import asyncio
import random
import shutil
from collections.abc import Iterator
from decimal import Decimal
from pathlib import Path
from typing import Any, Final

import pytest
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache
from django.core.cache.backends.redis import RedisCache
from redis import ResponseError

from harness.django_caches import CacheFactory, make_url
from harness.member_process import MemberProcess
from harness.prerequisites import skip_unless
from tests.e2e.celery.comparison.deployments import run_redis

KEYS: Final = ("a", "b", 7, "é/#", ("a", 1), "", "with space", "x" * 300, "template.cache.a")
VALUES: Final = (0, 5, -3, None, "", "text", b"12", [1, {"a": None}], bytes(5000), bytes(2 << 20))
TIMEOUTS: Final = (DEFAULT_TIMEOUT, None, 0, -1, 3600, 3600.5, "3600", "0", Decimal(3600), 1e10)
"""None ends during the test. Redis's backend rounds a timeout below a second to 0, and ours not."""
PARAMS: Final = {
    "KEY_PREFIX": "shop",
    "TIMEOUT": 3600,
    "OPTIONS": {"pool_class": "redis.BlockingConnectionPool", "max_connections": 5},
}


@pytest.fixture
def redis(tmp_path: Path) -> Iterator[RedisCache]:
    skip_unless(bool(shutil.which("redis-server")), "needs redis-server")
    with run_redis(tmp_path) as url:
        cache = RedisCache([url], PARAMS)
        yield cache
        cache._cache.get_client(write=True).connection_pool.disconnect()


def choose_call(rng: random.Random) -> tuple[str, tuple[Any, ...]]:
    key, keys = rng.choice(KEYS), rng.sample(KEYS, rng.randrange(4))
    value = rng.choices(VALUES, [10] * (len(VALUES) - 1) + [1])[0]
    timeout = rng.choice(TIMEOUTS)
    calls = {
        "get": (key, "default"),
        "get_many": (keys,),
        "has_key": (key,),
        "set": (key, value, timeout),
        "set_many": (dict.fromkeys(keys, value) or rng.choice([{}, None]), timeout),
        "add": (key, value, timeout),
        "get_or_set": (key, value, timeout),
        "incr": (key, rng.choice([1, 1, 0, -4, "3"])),
        "decr": (key, rng.choice([1, 2])),
        "touch": (key, timeout),
        "delete": (key,),
        "delete_many": (keys or rng.choice([(), None]),),
        "incr_version": (key, 1),
        "clear": (),
    }
    name = rng.choices(list(calls), [10] * (len(calls) - 1) + [1])[0]
    return name, calls[name]


def get_outcome(cache: BaseCache, name: str, args: tuple[Any, ...], version: int | None) -> Any:
    try:
        result = getattr(cache, name)(*args, **({"version": version} if args else {}))
        return asyncio.run(result) if asyncio.iscoroutine(result) else result
    except ValueError:
        return "missing"
    except (TypeError, ResponseError):
        return "not a number"


@pytest.mark.filterwarnings("ignore::django.core.cache.CacheKeyWarning")
def test_random_calls_match_redis(
    member: MemberProcess, redis: RedisCache, make_cache: CacheFactory, seed: int
) -> None:
    rng, cache = random.Random(seed), make_cache([make_url(member.endpoint)], **PARAMS)
    for _ in range(800):
        (name, args), version = choose_call(rng), rng.choice([None, None, None, 2])
        expected = get_outcome(redis, name, args, version)
        if name == "clear":
            expected = None  # as for Django's other backends
        elif name == "touch" and args[1] is None:
            expected = redis.has_key(args[0], version)  # Redis says whether it had a timeout
        actual = get_outcome(cache, rng.choice(["", "a"]) + name, args, version)
        assert actual == expected, (name, args[:1])
    for version in 1, 2, 3:
        assert cache.get_many(KEYS, version) == redis.get_many(KEYS, version)
