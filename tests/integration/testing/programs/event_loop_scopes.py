"""Sample user tests: the fixtures work with any event loop scope, and in synchronous tests."""

from __future__ import annotations

import asyncio

import grpc
import pytest

from kvorum.testing import Cluster, Member

STATUS_PATH = "/etcdserverpb.Maintenance/Status"


async def fetch_status(endpoint: str) -> bytes:
    async with grpc.aio.insecure_channel(endpoint) as channel:
        response: bytes = await channel.unary_unary(STATUS_PATH)(b"", timeout=10)
        return response


@pytest.mark.asyncio
async def test_member_works_with_function_scoped_loop(kvorum: Member) -> None:
    assert await fetch_status(kvorum.endpoint)


@pytest.mark.asyncio(loop_scope="module")
async def test_member_works_with_module_scoped_loop(kvorum: Member) -> None:
    assert await fetch_status(kvorum.endpoint)


def test_member_works_without_event_loop(kvorum: Member) -> None:
    with grpc.insecure_channel(kvorum.endpoint) as channel:
        assert channel.unary_unary(STATUS_PATH)(b"", timeout=10)


@pytest.mark.asyncio(loop_scope="module")
async def test_cluster_fails_over_in_async_test(kvorum_cluster: Cluster) -> None:
    assert all(await asyncio.gather(*map(fetch_status, kvorum_cluster.endpoints)))
    leader = await asyncio.to_thread(kvorum_cluster.leader)
    leader.kill()
    new_leader = await asyncio.to_thread(kvorum_cluster.leader)
    assert new_leader is not leader
    assert await fetch_status(new_leader.endpoint)
