"""Large deletes are prepared before they are proposed, while other writes continue."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

import pytest

from kvorum.common.h2.core import RpcError
from kvorum.member.api.rpc import kv, large_deletes
from kvorum.member.mvcc import index
from kvorum.member.server.kv import refusals, validate
from tests.harness.embedded import op, serving, status, story
from tests.harness.loops import until
from tests.harness.rpc import DELETE_RANGE, LEASE_GRANT, PUT, RANGE, TXN

pytestmark = pytest.mark.interpreted_only
PUTS = [op("put", key=b"k%03d" % number) for number in range(100)]


@pytest.fixture(autouse=True)
def small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kv, "MIN_KEYS", 50)
    monkeypatch.setattr(large_deletes, "MIN_KEYS", 50)
    monkeypatch.setattr(large_deletes, "PACED_KEYS", 50)
    monkeypatch.setattr(index, "PAGE", 10)
    monkeypatch.setattr(large_deletes, "PREPARE_SECONDS", 60.0)


@contextmanager
def never_prepared(keys: index.LayeredIndex) -> Iterator[None]:
    prepare = keys.prepare_delete
    with patch.object(keys, "prepare_delete", lambda *bounds: prepare(*bounds) and False):
        yield


@story
async def test_a_put_overtakes_the_delete_and_is_deleted(tmp_path: Path) -> None:
    async with serving(tmp_path) as (member, client):
        await client.call(TXN, success=PUTS)
        keys = member.server.state.store.index
        with never_prepared(keys):
            delete = asyncio.ensure_future(client.call(DELETE_RANGE, key=b"k", range_end=b"l"))
            await until(lambda: any(not plan.unread for plan in keys._plans.values()))
            revision = await client.put(b"k050a")
        response = await delete
        assert (response.deleted, response.header.revision) == (101, revision + 1)
        assert not (await client.call(RANGE, key=b"k", range_end=b"l")).kvs
        assert not keys._plans


@story
async def test_a_delete_whose_range_outgrows_the_limit_is_refused_and_freed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(validate, "MAX_DELETED", 100)
    async with serving(tmp_path) as (member, client):
        await client.call(TXN, success=PUTS)
        keys = member.server.state.store.index
        with never_prepared(keys):
            delete = asyncio.ensure_future(client.call(DELETE_RANGE, key=b"k", range_end=b"l"))
            await until(lambda: bool(keys._plans))
            await client.put(b"k050a")
        with pytest.raises(RpcError, match="delete"):
            await delete
        await until(lambda: not keys._plans)
        assert (await client.call(RANGE, key=b"k", range_end=b"l")).count == 101


@story
async def test_a_branch_that_is_not_taken_is_not_prepared(tmp_path: Path) -> None:
    async with serving(tmp_path) as (member, client):
        await client.call(TXN, success=PUTS)
        with patch.object(member.server.state.store.index, "prepare_delete") as prepare:
            await client.call(TXN, failure=[op("delete_range", key=b"k", range_end=b"l")])
        prepare.assert_not_called()


@pytest.mark.slow
@story
async def test_repeated_deletes_wait_only_while_others_write(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(large_deletes, "KEYS_PER_SECOND", 0.001)
    monkeypatch.setattr(large_deletes, "MAX_DELAY", 3600.0)
    now = asyncio.get_running_loop().time
    async with serving(tmp_path) as (member, client):
        for _ in range(2):
            await client.call(TXN, success=PUTS)
            alone = client.call(DELETE_RANGE, key=b"k", range_end=b"l", timeout=3600)
            await asyncio.wait_for(alone, 60)
        await client.call(TXN, success=PUTS)
        keys, started = member.server.state.store.index, now()
        with never_prepared(keys):
            delete = asyncio.ensure_future(
                client.call(DELETE_RANGE, key=b"k", range_end=b"l", timeout=6)
            )
            await until(lambda: bool(keys._plans))
            await client.put(b"other")
        assert (await delete).deleted == 100
        assert now() - started > 2.9  # half of its timeout


@story
async def test_a_put_overtakes_concurrent_deletes(tmp_path: Path) -> None:
    async with serving(tmp_path) as (member, client):
        await client.call(TXN, success=PUTS)
        keys, delete = member.server.state.store.index, op("delete_range", key=b"k", range_end=b"l")
        with never_prepared(keys):
            deletes = asyncio.gather(*(client.call(TXN, success=[delete]) for _ in range(3)))
            await until(lambda: bool(keys._plans))
            revision = await client.put(b"other")
        assert [response.header.revision for response in await deletes] == [revision + 1] * 3


@story
async def test_the_length_of_the_keys_is_limited_too(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(validate, "MAX_BYTES", 2000)
    monkeypatch.setattr(kv, "MAX_BYTES", 2000)
    a, b, c = (letter * 1000 for letter in (b"a", b"b", b"c"))
    async with serving(tmp_path) as (_, client):
        await client.call(LEASE_GRANT, ID=5, TTL=600)
        await client.call(TXN, success=[op("put", key=key, lease=5) for key in (a, b)])
        assert await client.error(PUT, key=c, lease=5) == status(refusals.TooManyAttached)
        await client.put(c)
        refusal = await client.error(DELETE_RANGE, key=b"a", range_end=b"z")
        assert refusal == status(refusals.TooLargeDeleted)
        await client.call(DELETE_RANGE, key=a)
        await client.call(PUT, key=c, lease=5)
        assert (await client.call(DELETE_RANGE, key=b"a", range_end=b"z")).deleted == 2
