"""Tests for locks and elections on one member: queue order, cancellation and lost leases."""

from __future__ import annotations

import asyncio
import json
import random
from pathlib import Path
from typing import Any

import pytest

from harness.embedded_member import (
    MemberClient,
    async_test,
    read_stream_message,
    run_embedded_member,
    wait_for_stream_end,
)
from harness.grpc_client import LEASE_GRANT, LEASE_REVOKE, RANGE, RpcMethod
from kvorum._common.errors import Code
from kvorum._member.api.method_table import METHODS
from kvorum._wire.http2.core import RpcError
from kvorum._wire.pb import v3electionpb as electionpb
from kvorum.embed import Member

pytestmark = pytest.mark.realtime


def make_rpc(path: str) -> RpcMethod:
    method = METHODS[path]
    return RpcMethod(method.path, method.request, method.response)


LOCK, UNLOCK = make_rpc("/v3lockpb.Lock/Lock"), make_rpc("/v3lockpb.Lock/Unlock")
CAMPAIGN = make_rpc("/v3electionpb.Election/Campaign")
PROCLAIM = make_rpc("/v3electionpb.Election/Proclaim")
LEADER = make_rpc("/v3electionpb.Election/Leader")
RESIGN = make_rpc("/v3electionpb.Election/Resign")
OBSERVE_PATH = "/v3electionpb.Election/Observe"


async def grant_lease(client: MemberClient, lease_id: int) -> int:
    await client.call(LEASE_GRANT, ID=lease_id, TTL=600)
    return lease_id


async def list_queue_keys(client: MemberClient, name: bytes) -> list[bytes]:
    """Return the keys under `name` in creation order."""
    response = await client.call(RANGE, key=name + b"/", range_end=name + b"0")
    return [kv.key for kv in sorted(response.kvs, key=lambda kv: kv.create_revision)]


async def wait_for_queue_length(client: MemberClient, name: bytes, count: int) -> None:
    """Wait until the queue has exactly `count` keys."""
    while len(await list_queue_keys(client, name)) != count:  # noqa: ASYNC110 - polls the server
        await asyncio.sleep(0.002)


def start_call(client: MemberClient, method: RpcMethod, **fields: Any) -> asyncio.Task[Any]:
    return asyncio.create_task(client.call(method, **fields))


@async_test
async def test_lock_is_granted_in_request_order(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (_, client):
        waiters = []
        for lease_id in range(1, 6):
            await grant_lease(client, lease_id)
            waiters.append(start_call(client, LOCK, name=b"l", lease=lease_id))
            await wait_for_queue_length(client, b"l", lease_id)
        for lease_id, task in enumerate(waiters, 1):
            lock = await task
            assert lock.key == b"l/%x" % lease_id
            assert not any(later.done() for later in waiters[lease_id:])
            await client.call(UNLOCK, key=lock.key)
        assert await list_queue_keys(client, b"l") == []


@async_test
async def test_lock_holder_can_reacquire_lock(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (_, client):
        await grant_lease(client, 1)
        first = await client.call(LOCK, name=b"l", lease=1)
        assert (await client.call(LOCK, name=b"l", lease=1)).key == first.key


@async_test
async def test_waiter_with_revoked_lease_never_gets_lock(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (_, client):
        for lease_id in (1, 2, 3):
            await grant_lease(client, lease_id)
        lock = await client.call(LOCK, name=b"l", lease=1)
        second = start_call(client, LOCK, name=b"l", lease=2)
        await wait_for_queue_length(client, b"l", 2)
        third = start_call(client, LOCK, name=b"l", lease=3)
        await wait_for_queue_length(client, b"l", 3)
        await client.call(LEASE_REVOKE, ID=2)
        with pytest.raises(RpcError, match="UNKNOWN: mutex: session is expired"):
            await second
        assert not third.done()
        await client.call(UNLOCK, key=lock.key)
        assert (await third).key == b"l/3"


@async_test
async def test_aborted_call_leaves_queue(tmp_path: Path) -> None:
    """A waiting call is removed from the queue if it is canceled, times out or loses its
    connection."""
    async with run_embedded_member(tmp_path) as (member, client):
        await grant_lease(client, 1)
        lock = await client.call(LOCK, name=b"l", lease=1)
        other_client = client.new_connection()
        canceled = start_call(client, LOCK, name=b"l")
        await wait_for_queue_length(client, b"l", 2)
        closed = start_call(other_client, LOCK, name=b"l")
        await wait_for_queue_length(client, b"l", 3)
        writer = await send_http_request(member, "/v3/lock/lock", name="bA==")
        await wait_for_queue_length(client, b"l", 4)
        with pytest.raises(RpcError, match="DEADLINE_EXCEEDED"):
            await start_call(client, LOCK, name=b"l", timeout=0.2)
        canceled.cancel()
        writer.close()
        await other_client.close()
        await wait_for_queue_length(client, b"l", 1)
        assert await list_queue_keys(client, b"l") == [lock.key]
        await asyncio.gather(canceled, closed, return_exceptions=True)


@async_test
async def test_call_canceled_during_key_creation_leaves_no_key(tmp_path: Path) -> None:
    """Each call is canceled at a random point after it arrives and before it joins the queue."""
    async with run_embedded_member(tmp_path) as (_, client):
        await grant_lease(client, 1)
        lock = await client.call(LOCK, name=b"l", lease=1)
        rng = random.Random(1)
        # With the default leases, the keys would also disappear after a minute.
        await asyncio.gather(*(client.call(LEASE_GRANT, ID=id, TTL=3600) for id in range(3, 103)))
        tasks = [start_call(client, LOCK, name=b"l", lease=id) for id in range(3, 103)]
        for task in rng.sample(tasks, len(tasks)):
            await asyncio.sleep(rng.choice((0, 0, 0.0003)))
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        # Once this request completes, all earlier requests have been applied.
        await grant_lease(client, 2)
        await wait_for_queue_length(client, b"l", 1)
        assert await list_queue_keys(client, b"l") == [lock.key]


async def send_http_request(member: Member, path: str, **fields: Any) -> asyncio.StreamWriter:
    """Send a request without waiting for the response."""
    port = member.config.listen_client_urls[0].port
    _, writer = await asyncio.open_connection("127.0.0.1", port)
    body = json.dumps(fields).encode()
    headers = f"POST {path} HTTP/1.1\r\nhost: a\r\ncontent-length: {len(body)}\r\n\r\n"
    writer.write(headers.encode() + body)
    return writer


@async_test
async def test_election_supports_campaign_proclaim_resign_and_observe(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (_, client):
        for lease_id in (1, 2, 3):
            await grant_lease(client, lease_id)
        observer = await client.open_stream(OBSERVE_PATH)
        await observer.send(electionpb.LeaderRequest(name=b"e").SerializeToString())
        with pytest.raises(RpcError, match="election: no leader"):
            await client.call(LEADER, name=b"e")
        campaign = await client.call(CAMPAIGN, name=b"e", lease=1, value=b"one")
        assert (campaign.leader.key, campaign.leader.lease) == (b"e/1", 1)
        second = start_call(client, CAMPAIGN, name=b"e", lease=2, value=b"two")
        await wait_for_queue_length(client, b"e", 2)
        third = start_call(client, CAMPAIGN, name=b"e", lease=3, value=b"three")
        await wait_for_queue_length(client, b"e", 3)
        assert (await read_stream_message(observer, electionpb.LeaderResponse)).kv.value == b"one"
        await client.call(PROCLAIM, leader=campaign.leader, value=b"still one")
        assert (
            await read_stream_message(observer, electionpb.LeaderResponse)
        ).kv.value == b"still one"
        await client.call(LEASE_REVOKE, ID=2)
        with pytest.raises(RpcError, match="session is expired"):
            await second
        await client.call(RESIGN, leader=campaign.leader)
        await client.call(RESIGN, leader=campaign.leader)
        assert (await third).leader.key == b"e/3"
        assert (await read_stream_message(observer, electionpb.LeaderResponse)).kv.value == b"three"
        assert (await client.call(LEADER, name=b"e")).kv.value == b"three"
        with pytest.raises(RpcError, match="election: not leader"):
            await client.call(PROCLAIM, leader=campaign.leader, value=b"one again")
        observer.cancel()


@async_test
async def test_observer_receives_every_proclaimed_value(tmp_path: Path) -> None:
    """The leader sends more updates than can be buffered for an observer."""
    async with run_embedded_member(tmp_path) as (_, client):
        await grant_lease(client, 1)
        campaign = await client.call(CAMPAIGN, name=b"e", lease=1, value=b"0")
        observer = await client.open_stream(OBSERVE_PATH)
        await observer.send(electionpb.LeaderRequest(name=b"e").SerializeToString())
        assert (await read_stream_message(observer, electionpb.LeaderResponse)).kv.value == b"0"
        count = 300
        proclaims = (
            client.call(PROCLAIM, leader=campaign.leader, value=b"%d" % n) for n in range(count)
        )
        await asyncio.gather(*proclaims)
        responses = [
            await read_stream_message(observer, electionpb.LeaderResponse) for _ in range(count)
        ]
        assert {response.kv.value for response in responses} == {b"%d" % n for n in range(count)}
        observer.cancel()


@async_test
async def test_observe_rejects_second_request(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (_, client):
        observer = await client.open_stream(OBSERVE_PATH)
        for _ in range(2):
            await observer.send(electionpb.LeaderRequest(name=b"e").SerializeToString())
        assert (await wait_for_stream_end(observer))[0] == Code.INTERNAL
