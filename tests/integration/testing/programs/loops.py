"""A user's tests: members serve whichever loop a test runs on, and those that run on none."""

from __future__ import annotations

import asyncio

import grpc
import pytest

from kvorum.testing import Cluster, Member

STATUS = "/etcdserverpb.Maintenance/Status"


async def ask(endpoint: str) -> bytes:
    async with grpc.aio.insecure_channel(endpoint) as channel:
        answer: bytes = await channel.unary_unary(STATUS)(b"", timeout=10)
        return answer


@pytest.mark.asyncio
async def test_on_a_loop_of_its_own(kvorum: Member) -> None:
    assert await ask(kvorum.endpoint)


@pytest.mark.asyncio(loop_scope="module")
async def test_on_the_loop_of_the_module(kvorum: Member) -> None:
    assert await ask(kvorum.endpoint)


def test_in_the_thread_of_the_test(kvorum: Member) -> None:
    with grpc.insecure_channel(kvorum.endpoint) as channel:
        assert channel.unary_unary(STATUS)(b"", timeout=10)


@pytest.mark.asyncio(loop_scope="module")
async def test_a_cluster(kvorum_cluster: Cluster) -> None:
    assert all(await asyncio.gather(*map(ask, kvorum_cluster.endpoints)))
    leader = await asyncio.to_thread(kvorum_cluster.leader)
    leader.kill()
    following = await asyncio.to_thread(kvorum_cluster.leader)
    assert following is not leader
    assert await ask(following.endpoint)
