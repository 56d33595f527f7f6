"""Tests for the expiry of entries in the proxy's range cache."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock, patch

import pytest

from harness.embedded_member import async_test
from kvorum._operations.proxy.range_cache import RangeCache
from kvorum._wire.pb import etcdserverpb as pb


@pytest.mark.parametrize("clear", [False, True])
@async_test
async def test_old_timer_does_not_remove_newer_entry(clear: bool) -> None:
    cache, request = RangeCache(), pb.RangeRequest(key=b"k")
    fetch = AsyncMock(return_value=b"response")
    with patch("kvorum._operations.proxy.range_cache.TTL_SECONDS", 0.02):
        await cache.get_or_fetch((b"k", ()), request, fetch)
    if clear:
        cache.clear()
    else:
        cache.invalidate(pb.PutRequest(key=b"k"))
    with patch("kvorum._operations.proxy.range_cache.TTL_SECONDS", 60):
        await cache.get_or_fetch((b"k", ()), request, fetch)
    await asyncio.sleep(0.04)
    assert cache.entries
