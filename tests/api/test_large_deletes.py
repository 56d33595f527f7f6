"""Large deletes are prepared before they are proposed, while other writes continue."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from support.embedded import op, serving, story
from support.loops import until
from support.rpc import DELETE_RANGE, RANGE, TXN

from kvorum.member.api.rpc import kv, large_deletes
from kvorum.member.mvcc import index

pytestmark = pytest.mark.plain
PUTS = [op("put", key=b"k%03d" % number) for number in range(100)]


@pytest.fixture(autouse=True)
def small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kv, "MIN_KEYS", 50)
    monkeypatch.setattr(index, "PAGE", 10)
    monkeypatch.setattr(large_deletes, "PREPARE_SECONDS", 60.0)


@story
async def test_a_put_overtakes_the_delete_and_is_deleted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    prepare = index.LayeredIndex.prepare_delete
    async with serving(tmp_path) as (member, client):
        await client.call(TXN, success=PUTS)
        keys = member.server.state.store.index
        with monkeypatch.context() as patch:
            patch.setattr(keys, "prepare_delete", lambda *bounds: prepare(keys, *bounds) and False)
            delete = asyncio.ensure_future(client.call(DELETE_RANGE, key=b"k", range_end=b"l"))
            await until(lambda: any(not plan.unread for plan in keys._plans.values()))
            revision = await client.put(b"k050a")
        response = await delete
        assert (response.deleted, response.header.revision) == (101, revision + 1)
        assert not (await client.call(RANGE, key=b"k", range_end=b"l")).kvs
        assert not keys._plans


@story
async def test_the_preparation_of_a_branch_that_is_not_taken_is_freed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(large_deletes, "KEEP_SECONDS", 0.01)
    async with serving(tmp_path) as (member, client):
        await client.call(TXN, success=PUTS)
        await client.call(TXN, failure=[op("delete_range", key=b"k", range_end=b"l")])
        await until(lambda: not member.server.state.store.index._plans)
        assert (await client.call(RANGE, key=b"k", range_end=b"l")).count == 100
