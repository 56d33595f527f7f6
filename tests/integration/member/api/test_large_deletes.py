"""Tests that a member prepares a large delete before proposing it, and keeps serving other writes
in the meantime."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

import pytest

from kvorum.http2.core import RpcError
from kvorum.member.api.rpc import kv, large_delete_queue
from kvorum.member.mvcc.index import layered_index
from kvorum.member.server.kv import request_limits, validate
from tests.harness.async_runner import poll_until
from tests.harness.embedded_member import async_test, run_embedded_member, to_grpc_status, txn_op
from tests.harness.grpc_client import DELETE_RANGE, LEASE_GRANT, PUT, RANGE, TXN

pytestmark = pytest.mark.interpreted_only
PUT_OPS = [txn_op("put", key=b"k%03d" % number) for number in range(100)]


@pytest.fixture(autouse=True)
def small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kv, "LARGE_DELETE_MIN_KEYS", 50)
    monkeypatch.setattr(large_delete_queue, "LARGE_DELETE_MIN_KEYS", 50)
    monkeypatch.setattr(large_delete_queue, "THROTTLE_MIN_KEYS", 50)
    monkeypatch.setattr(layered_index, "KEYS_PER_PAGE", 10)
    monkeypatch.setattr(large_delete_queue, "PREPARE_TIMEOUT_SECONDS", 60.0)


@contextmanager
def stall_delete_preparation(key_index: layered_index.LayeredIndex) -> Iterator[None]:
    prepare = key_index.prepare_delete
    with patch.object(key_index, "prepare_delete", lambda *bounds: prepare(*bounds) and False):
        yield


@async_test
async def test_key_put_during_preparation_is_deleted(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (member, client):
        await client.call(TXN, success=PUT_OPS)
        key_index = member.server.state.store.index
        with stall_delete_preparation(key_index):
            delete = asyncio.ensure_future(client.call(DELETE_RANGE, key=b"k", range_end=b"l"))
            await poll_until(
                lambda: any(not plan.unread_ranges for plan in key_index._delete_plans.values())
            )
            revision = await client.put(b"k050a")
        response = await delete
        assert (response.deleted, response.header.revision) == (101, revision + 1)
        assert not (await client.call(RANGE, key=b"k", range_end=b"l")).kvs
        assert not key_index._delete_plans


@async_test
async def test_delete_whose_range_outgrows_limit_is_rejected_and_freed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(validate, "MAX_DELETED_KEYS", 100)
    async with run_embedded_member(tmp_path) as (member, client):
        await client.call(TXN, success=PUT_OPS)
        key_index = member.server.state.store.index
        with stall_delete_preparation(key_index):
            delete = asyncio.ensure_future(client.call(DELETE_RANGE, key=b"k", range_end=b"l"))
            await poll_until(lambda: bool(key_index._delete_plans))
            await client.put(b"k050a")
        with pytest.raises(RpcError, match="delete"):
            await delete
        await poll_until(lambda: not key_index._delete_plans)
        assert (await client.call(RANGE, key=b"k", range_end=b"l")).count == 101


@async_test
async def test_delete_in_untaken_txn_branch_is_not_prepared(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (member, client):
        await client.call(TXN, success=PUT_OPS)
        with patch.object(member.server.state.store.index, "prepare_delete") as prepare:
            await client.call(TXN, failure=[txn_op("delete_range", key=b"k", range_end=b"l")])
        prepare.assert_not_called()


@pytest.mark.slow
@async_test
async def test_repeated_deletes_wait_only_while_others_write(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(large_delete_queue, "THROTTLE_KEYS_PER_SECOND", 0.001)
    monkeypatch.setattr(large_delete_queue, "MAX_THROTTLE_SECONDS", 3600.0)
    now = asyncio.get_running_loop().time
    async with run_embedded_member(tmp_path) as (member, client):
        for _ in range(2):
            await client.call(TXN, success=PUT_OPS)
            uncontended_delete = client.call(DELETE_RANGE, key=b"k", range_end=b"l", timeout=3600)
            await asyncio.wait_for(uncontended_delete, 60)
        await client.call(TXN, success=PUT_OPS)
        key_index, started_at = member.server.state.store.index, now()
        with stall_delete_preparation(key_index):
            delete = asyncio.ensure_future(
                client.call(DELETE_RANGE, key=b"k", range_end=b"l", timeout=6)
            )
            await poll_until(lambda: bool(key_index._delete_plans))
            await client.put(b"other")
        assert (await delete).deleted == 100
        assert now() - started_at > 2.9  # the delete was delayed by half of its timeout


@async_test
async def test_put_overtakes_concurrent_deletes(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (member, client):
        await client.call(TXN, success=PUT_OPS)
        key_index, delete = (
            member.server.state.store.index,
            txn_op("delete_range", key=b"k", range_end=b"l"),
        )
        with stall_delete_preparation(key_index):
            deletes = asyncio.gather(*(client.call(TXN, success=[delete]) for _ in range(3)))
            await poll_until(lambda: bool(key_index._delete_plans))
            revision = await client.put(b"other")
        assert [response.header.revision for response in await deletes] == [revision + 1] * 3


@async_test
async def test_total_key_size_is_limited_for_deletes_and_leases(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(validate, "MAX_PROCESSED_BYTES", 2000)
    monkeypatch.setattr(kv, "MAX_PROCESSED_BYTES", 2000)
    a, b, c = (letter * 1000 for letter in (b"a", b"b", b"c"))
    async with run_embedded_member(tmp_path) as (_, client):
        await client.call(LEASE_GRANT, ID=5, TTL=600)
        await client.call(TXN, success=[txn_op("put", key=key, lease=5) for key in (a, b)])
        assert await client.expect_error(PUT, key=c, lease=5) == to_grpc_status(
            request_limits.TooManyLeaseKeysError
        )
        await client.put(c)
        error = await client.expect_error(DELETE_RANGE, key=b"a", range_end=b"z")
        assert error == to_grpc_status(request_limits.DeletedKeysTooLargeError)
        await client.call(DELETE_RANGE, key=a)
        await client.call(PUT, key=c, lease=5)
        assert (await client.call(DELETE_RANGE, key=b"a", range_end=b"z")).deleted == 2
