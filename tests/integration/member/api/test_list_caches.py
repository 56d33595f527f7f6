"""Tests that a member drops what lists have cached when it must."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from harness.compressible_values import make_compressible_value
from harness.embedded_member import MemberClient, async_test, run_embedded_member, txn_op
from harness.grpc_client import RANGE, TXN

pytestmark = pytest.mark.realtime

KEY_COUNT = 100


async def write_keys(client: MemberClient, value: bytes) -> None:
    puts = [txn_op("put", key=b"k%03d" % i, value=value) for i in range(KEY_COUNT)]
    await client.call(TXN, success=puts)


async def list_twice(client: MemberClient, value: bytes) -> None:
    for _ in range(2):
        page = await client.call(RANGE, key=b"k", range_end=b"l", limit=KEY_COUNT - 1)
        assert {kv.value for kv in page.kvs} == {value}


@async_test
async def test_large_records_are_dropped_under_memory_pressure(tmp_path: Path) -> None:
    value = make_compressible_value(1)
    async with run_embedded_member(tmp_path) as (member, client):
        budget, cache = member.server.budget, member.server.state.backend.record_cache.large
        await write_keys(client, value)
        await list_twice(client, value)
        budget.on_usage_changed()
        assert cache.size > KEY_COUNT * len(value)
        budget.requests += budget.limit // 3
        budget.on_usage_changed()
        budget.requests -= budget.limit // 3
        assert cache.size == 0


@async_test
async def test_caches_are_dropped_when_database_is_replaced(tmp_path: Path) -> None:
    old, new = make_compressible_value(1), make_compressible_value(2)
    async with run_embedded_member(tmp_path / "other") as (other, client):
        await write_keys(client, new)
        other_path = other.server.state.backend.path
    async with run_embedded_member(tmp_path) as (member, client):
        backend, store = member.server.state.backend, member.server.state.store
        await write_keys(client, old)
        await list_twice(client, old)
        assert backend.record_cache.large.size
        assert len(store.cached_counts) == 1
        # Keep the membership and the position in the log.
        await backend.replace(shutil.copyfile(other_path, tmp_path / "received"), store.restore)
        assert not store.cached_counts
        await list_twice(client, new)
