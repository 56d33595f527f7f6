"""A Lock, Campaign or Unlock call that has ended must not undo what a later call was granted."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from harness.async_runner import poll_until
from harness.embedded_member import MemberClient, async_test, run_embedded_member
from harness.grpc_client import LEASE_REVOKE, PUT, RANGE, STATUS, RpcMethod
from harness.inprocess_socket_cluster import run_three_member_cluster
from kvorum._wire.http2.core import RpcError
from kvorum.embed import Member
from tests.integration.member.api.test_lock_election_rpcs import (
    CAMPAIGN,
    LOCK,
    UNLOCK,
    grant_lease,
    list_queue_keys,
    start_call,
    wait_for_queue_length,
)

pytestmark = pytest.mark.realtime

both_methods = pytest.mark.parametrize("method", [LOCK, CAMPAIGN], ids=["lock", "campaign"])


@contextmanager
def pause_applying(member: Member) -> Iterator[None]:
    """Hold committed entries back, as during the installation of a snapshot."""
    raft = member.server.consensus.raft
    raft.applying._installing_index = raft.committed
    yield
    raft.applying._installing_index = None
    raft.wake()


async def start_proposal(
    member: Member, client: MemberClient, method: RpcMethod, **fields: Any
) -> asyncio.Task[Any]:
    """Start a call, and wait until the member has proposed its request."""
    pending = member.server.consensus.proposer.pending
    known = set(pending)
    task = start_call(client, method, **fields)
    await poll_until(lambda: pending.keys() - known)
    return task


async def cancel_call(client: MemberClient, task: asyncio.Task[Any]) -> None:
    """Cancel a call, and wait until the member knows."""
    task.cancel()
    await asyncio.wait([task])
    await client.call(STATUS)


async def list_keys_after_cleanup(client: MemberClient) -> list[bytes]:
    for _ in range(2):  # the first put follows the calls' requests, and the second their cleanup
        await client.put(b"other")
    return await list_queue_keys(client, b"l")


@both_methods
@async_test
async def test_retry_keeps_the_lock(tmp_path: Path, method: RpcMethod) -> None:
    async with run_embedded_member(tmp_path) as (member, client):
        await grant_lease(client, 1)
        with pause_applying(member):
            first = await start_proposal(member, client, method, name=b"l", lease=1)
            await cancel_call(client, first)
            retry = await start_proposal(member, client, method, name=b"l", lease=1)
        await retry
        assert await list_keys_after_cleanup(client) == [b"l/1"]


@both_methods
@async_test
async def test_retry_at_another_member_keeps_the_lock(tmp_path: Path, method: RpcMethod) -> None:
    async with run_three_member_cluster(tmp_path, election_timeout=1000) as cluster:
        name = cluster.follower_name()
        lagging, leader = cluster.clients[name], cluster.clients[cluster.leader_name()]
        await leader.call(LOCK, name=b"l", lease=await grant_lease(leader, 1))
        first = start_call(lagging, method, name=b"l", lease=await grant_lease(leader, 2))
        await wait_for_queue_length(lagging, b"l", 2)
        with pause_applying(cluster.members[name]):
            await leader.call(UNLOCK, key=b"l/1")
            await leader.call(method, name=b"l", lease=2)
            await cancel_call(lagging, first)
        assert await list_keys_after_cleanup(lagging) == [b"l/2"]


@both_methods
@pytest.mark.parametrize("is_revoked", [False, True])
@async_test
async def test_waiting_retry_fails_only_if_its_lease_ends(
    tmp_path: Path, method: RpcMethod, is_revoked: bool
) -> None:
    async with run_embedded_member(tmp_path) as (member, client):
        await client.call(LOCK, name=b"l", lease=await grant_lease(client, 1))
        await grant_lease(client, 2)
        with pause_applying(member):
            first = await start_proposal(member, client, method, name=b"l", lease=2)
            retry = await start_proposal(member, client, method, name=b"l", lease=2)
        if is_revoked:
            await client.call(LEASE_REVOKE, ID=2)
            for task in (first, retry):
                with pytest.raises(RpcError, match="session is expired"):
                    await task
        else:
            await cancel_call(client, first)
            await list_keys_after_cleanup(client)
            await client.call(UNLOCK, key=b"l/1")
            await retry
            assert await list_keys_after_cleanup(client) == [b"l/2"]


@async_test
async def test_call_without_lease_also_leaves_the_head_of_the_queue(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (member, client):
        await client.call(LOCK, name=b"l", lease=await grant_lease(client, 1))
        waiter = start_call(client, LOCK, name=b"l")
        await wait_for_queue_length(client, b"l", 2)
        with pause_applying(member):
            unlock = await start_proposal(member, client, UNLOCK, key=b"l/1")
            await cancel_call(client, waiter)
        await unlock
        assert await list_keys_after_cleanup(client) == []


@pytest.mark.slow
@async_test
async def test_calls_that_end_while_there_is_no_leader_have_no_effect(tmp_path: Path) -> None:
    async with run_three_member_cluster(tmp_path, election_timeout=1000) as cluster:
        member, client = cluster.members["a"], cluster.clients["a"]
        await client.call(LOCK, name=b"held", lease=await grant_lease(client, 1))
        await cluster.stop("b", "c")
        await poll_until(lambda: not member.server.consensus.raft.leader)
        for method, fields in (
            (UNLOCK, {"key": b"held/1"}),
            (LOCK, {"name": b"free", "lease": 1}),
            (PUT, {"key": b"canceled"}),
        ):
            await cancel_call(client, await start_proposal(member, client, method, **fields))
        patient = await start_proposal(member, client, PUT, key=b"patient")
        await cluster.start("b")
        await patient
        response = await client.call(RANGE, key=b"a", range_end=b"z")
        assert [kv.key for kv in response.kvs] == [b"held/1", b"patient"]
