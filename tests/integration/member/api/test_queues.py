"""Locks and elections at one member: who waits, who gives up, and who has gone."""

from __future__ import annotations

import asyncio
import json
import random
from pathlib import Path
from typing import Any

import pytest

from kvorum.common.errors import Code
from kvorum.common.h2.core import RpcError
from kvorum.common.pb import v3electionpb as electionpb
from kvorum.embed import Member
from kvorum.member.api.methods import METHODS
from tests.harness.embedded import Client, ending, read, serving, story
from tests.harness.rpc import LEASE_GRANT, LEASE_REVOKE, RANGE, Rpc


def rpc(path: str) -> Rpc:
    row = METHODS[path]
    return Rpc(row.path, row.request, row.response)


LOCK, UNLOCK = rpc("/v3lockpb.Lock/Lock"), rpc("/v3lockpb.Lock/Unlock")
CAMPAIGN = rpc("/v3electionpb.Election/Campaign")
PROCLAIM = rpc("/v3electionpb.Election/Proclaim")
LEADER = rpc("/v3electionpb.Election/Leader")
RESIGN = rpc("/v3electionpb.Election/Resign")
OBSERVE = "/v3electionpb.Election/Observe"


async def lease(client: Client, number: int) -> int:
    await client.call(LEASE_GRANT, ID=number, TTL=600)
    return number


async def keys(client: Client, name: bytes) -> list[bytes]:
    """In the order in which they were made."""
    found = await client.call(RANGE, key=name + b"/", range_end=name + b"0")
    return [kv.key for kv in sorted(found.kvs, key=lambda kv: kv.create_revision)]


async def until_waiting(client: Client, name: bytes, count: int) -> None:
    """Until so many keys stand in a queue."""
    while len(await keys(client, name)) != count:  # noqa: ASYNC110 - it is the server's state
        await asyncio.sleep(0.002)


def begin(client: Client, method: Rpc, **fields: Any) -> asyncio.Task[Any]:
    return asyncio.create_task(client.call(method, **fields))


@story
async def test_the_lock_goes_round_in_order(tmp_path: Path) -> None:
    async with serving(tmp_path) as (_, client):
        waiting = []
        for number in range(1, 6):
            await lease(client, number)
            waiting.append(begin(client, LOCK, name=b"l", lease=number))
            await until_waiting(client, b"l", number)
        for number, task in enumerate(waiting, 1):
            got = await task
            assert got.key == b"l/%x" % number
            assert not any(later.done() for later in waiting[number:])
            await client.call(UNLOCK, key=got.key)
        assert await keys(client, b"l") == []


@story
async def test_who_holds_a_lock_gets_it_again(tmp_path: Path) -> None:
    async with serving(tmp_path) as (_, client):
        await lease(client, 1)
        first = await client.call(LOCK, name=b"l", lease=1)
        assert (await client.call(LOCK, name=b"l", lease=1)).key == first.key


@story
async def test_a_waiter_without_a_lease_never_gets_the_lock(tmp_path: Path) -> None:
    async with serving(tmp_path) as (_, client):
        for number in (1, 2, 3):
            await lease(client, number)
        held = await client.call(LOCK, name=b"l", lease=1)
        second = begin(client, LOCK, name=b"l", lease=2)
        await until_waiting(client, b"l", 2)
        third = begin(client, LOCK, name=b"l", lease=3)
        await until_waiting(client, b"l", 3)
        await client.call(LEASE_REVOKE, ID=2)
        with pytest.raises(RpcError, match="UNKNOWN: mutex: session is expired"):
            await second
        assert not third.done()
        await client.call(UNLOCK, key=held.key)
        assert (await third).key == b"l/3"


@story
async def test_a_call_that_ends_leaves_the_queue(tmp_path: Path) -> None:
    """By a cancel, by a time-out and by a connection that is closed."""
    async with serving(tmp_path) as (member, client):
        await lease(client, 1)
        held = await client.call(LOCK, name=b"l", lease=1)
        other = client.another()
        cancelled = begin(client, LOCK, name=b"l")
        await until_waiting(client, b"l", 2)
        closed = begin(other, LOCK, name=b"l")
        await until_waiting(client, b"l", 3)
        writer = await ask_by_http(member, "/v3/lock/lock", name="bA==")
        await until_waiting(client, b"l", 4)
        with pytest.raises(RpcError, match="DEADLINE_EXCEEDED"):
            await begin(client, LOCK, name=b"l", timeout=0.2)
        cancelled.cancel()
        writer.close()
        await other.close()
        await until_waiting(client, b"l", 1)
        assert await keys(client, b"l") == [held.key]
        await asyncio.gather(cancelled, closed, return_exceptions=True)


@story
async def test_a_call_that_ends_while_its_key_is_made(tmp_path: Path) -> None:
    """At any moment between its arrival and its place in the queue."""
    async with serving(tmp_path) as (_, client):
        await lease(client, 1)
        held = await client.call(LOCK, name=b"l", lease=1)
        moments = random.Random(1)
        begun = [begin(client, LOCK, name=b"l") for _ in range(100)]
        for each in moments.sample(begun, len(begun)):
            await asyncio.sleep(moments.choice((0, 0, 0.0003)))
            each.cancel()
        await asyncio.gather(*begun, return_exceptions=True)
        await lease(client, 2)  # in the log behind all that was asked before
        await until_waiting(client, b"l", 1)
        assert await keys(client, b"l") == [held.key]


async def ask_by_http(member: Member, path: str, **fields: Any) -> asyncio.StreamWriter:
    """Send a request, and do not wait for its answer."""
    port = member.config.listen_client_urls[0].port
    _, writer = await asyncio.open_connection("127.0.0.1", port)
    body = json.dumps(fields).encode()
    head = f"POST {path} HTTP/1.1\r\nhost: a\r\ncontent-length: {len(body)}\r\n\r\n"
    writer.write(head.encode() + body)
    return writer


@story
async def test_an_election(tmp_path: Path) -> None:
    async with serving(tmp_path) as (_, client):
        for number in (1, 2, 3):
            await lease(client, number)
        observer = await client.stream(OBSERVE)
        await observer.send(electionpb.LeaderRequest(name=b"e").SerializeToString())
        with pytest.raises(RpcError, match="election: no leader"):
            await client.call(LEADER, name=b"e")
        won = await client.call(CAMPAIGN, name=b"e", lease=1, value=b"one")
        assert (won.leader.key, won.leader.lease) == (b"e/1", 1)
        second = begin(client, CAMPAIGN, name=b"e", lease=2, value=b"two")
        await until_waiting(client, b"e", 2)
        third = begin(client, CAMPAIGN, name=b"e", lease=3, value=b"three")
        await until_waiting(client, b"e", 3)
        assert (await read(observer, electionpb.LeaderResponse)).kv.value == b"one"
        await client.call(PROCLAIM, leader=won.leader, value=b"still one")
        assert (await read(observer, electionpb.LeaderResponse)).kv.value == b"still one"
        await client.call(LEASE_REVOKE, ID=2)
        with pytest.raises(RpcError, match="session is expired"):
            await second
        await client.call(RESIGN, leader=won.leader)
        await client.call(RESIGN, leader=won.leader)
        assert (await third).leader.key == b"e/3"
        assert (await read(observer, electionpb.LeaderResponse)).kv.value == b"three"
        assert (await client.call(LEADER, name=b"e")).kv.value == b"three"
        with pytest.raises(RpcError, match="election: not leader"):
            await client.call(PROCLAIM, leader=won.leader, value=b"one again")
        observer.cancel()


@story
async def test_an_observer_hears_of_everything_a_leader_says(tmp_path: Path) -> None:
    """More than waits for it at once."""
    async with serving(tmp_path) as (_, client):
        await lease(client, 1)
        won = await client.call(CAMPAIGN, name=b"e", lease=1, value=b"0")
        observer = await client.stream(OBSERVE)
        await observer.send(electionpb.LeaderRequest(name=b"e").SerializeToString())
        assert (await read(observer, electionpb.LeaderResponse)).kv.value == b"0"
        count = 300
        said = (client.call(PROCLAIM, leader=won.leader, value=b"%d" % n) for n in range(count))
        await asyncio.gather(*said)
        heard = [await read(observer, electionpb.LeaderResponse) for _ in range(count)]
        assert {answer.kv.value for answer in heard} == {b"%d" % n for n in range(count)}
        observer.cancel()


@story
async def test_an_observer_sends_one_request(tmp_path: Path) -> None:
    async with serving(tmp_path) as (_, client):
        observer = await client.stream(OBSERVE)
        for _ in range(2):
            await observer.send(electionpb.LeaderRequest(name=b"e").SerializeToString())
        assert (await ending(observer))[0] == Code.INTERNAL
