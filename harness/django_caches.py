"""Creates Django's cache backends without settings."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from secrets import token_hex

import pytest

from harness.polling import HANG_SECONDS
from kvorum import Client
from kvorum.integrations.django.cache import KvorumCache

CacheFactory = Callable[..., KvorumCache]


def get_client(cache: KvorumCache) -> Client:
    """Return the backend's own client, which sees only the cache's keys."""
    return cache._store._db


def make_url(endpoint: str, timeout: float = HANG_SECONDS) -> str:
    """Return a URL with a new prefix."""
    return f"kvorum://{endpoint}/{token_hex(4)}/?timeout={timeout}"


@pytest.fixture
def make_cache() -> Iterator[CacheFactory]:
    caches: list[KvorumCache] = []

    def make(location: object, **params: object) -> KvorumCache:
        caches.append(KvorumCache(location, params))
        return caches[-1]

    yield make
    for cache in caches:
        get_client(cache).close()
