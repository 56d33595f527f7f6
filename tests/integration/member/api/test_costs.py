"""Requests that are cheap to send, and expensive to serve."""

from __future__ import annotations

import asyncio
import gc
import tracemalloc
from collections.abc import Awaitable, Sequence
from pathlib import Path

import pytest

from kvorum.common.pb import etcdserverpb as pb
from kvorum.embed import Member
from tests.harness.embedded import serving, story
from tests.harness.loops import until
from tests.harness.rpc import AUTH_ENABLE, AUTHENTICATE, DELETE_RANGE, PUT, TXN, rpc_of

USER_ADD, USER_GRANT = (
    rpc_of("Auth", name, f"Auth{name}") for name in ("UserAdd", "UserGrantRole")
)


async def most_in_log(member: Member, calls: Sequence[Awaitable[object]]) -> int:
    """Make the calls at once, and return the most proposals that were waiting at any time."""
    responses, most = asyncio.gather(*calls), 0
    while not responses.done():
        most = max(most, len(member.server.consensus.proposer.waiting))
        await asyncio.sleep(0)
    await responses
    return most


@pytest.mark.slow
@story
async def test_a_client_has_few_expensive_writes_in_the_log(tmp_path: Path) -> None:
    """Deleted keys stay in the index for a while, and each delete has to visit them."""
    async with serving(tmp_path) as (member, client):
        for start in range(0, 10_000, 100):
            puts = [pb.PutRequest(key=b"k%d" % n) for n in range(start, start + 100)]
            await client.call(TXN, success=[pb.RequestOp(request_put=put) for put in puts])
        await client.call(DELETE_RANGE, key=b"k", range_end=b"l")
        deletes = [client.call(DELETE_RANGE, key=b"k", range_end=b"l") for _ in range(100)]
        assert 0 < await most_in_log(member, deletes) <= 2


@story
async def test_a_client_has_few_writes_in_the_log_that_read_large_values(tmp_path: Path) -> None:
    async with serving(tmp_path) as (member, client):
        await client.call(PUT, key=b"large", value=bytes(1 << 20))
        put = pb.RequestOp(request_put=pb.PutRequest(key=b"small"))
        get = pb.RequestOp(request_range=pb.RangeRequest(key=b"large"))
        writes = [client.call(TXN, success=[put, get]) for _ in range(30)]
        assert 0 < await most_in_log(member, writes) <= 9


@pytest.mark.slow
@story
async def test_canceled_logins_are_freed_without_the_garbage_collector(tmp_path: Path) -> None:
    async with serving(tmp_path) as (member, client):
        await client.call(USER_ADD, name="root", password="password")
        await client.call(USER_GRANT, user="root", role="root")
        await client.call(AUTH_ENABLE)
        passwords = member.server.users.logins.passwords
        passwords._nobody = passwords._nobody.replace(b"%02d" % passwords.cost, b"11", 1)
        gc.disable()
        tracemalloc.start()
        try:
            for _ in range(10):
                login = client.call(AUTHENTICATE, password="x" * (1 << 20))
                task = asyncio.ensure_future(login)
                await until(lambda: passwords._wanted)
                task.cancel()
                await until(lambda: not passwords._wanted)
            own = [tracemalloc.Filter(True, "*/kvorum/member/*", all_frames=True)]
            kept = sum(one.size for one in tracemalloc.take_snapshot().filter_traces(own).traces)
        finally:
            tracemalloc.stop()
            gc.enable()
        assert kept < 2 << 20
