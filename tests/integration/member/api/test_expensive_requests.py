"""Tests for requests that are cheap to send but expensive to serve."""

from __future__ import annotations

import asyncio
import gc
import tracemalloc
from collections.abc import Awaitable, Sequence
from pathlib import Path

import pytest

from kvorum.embed import Member
from kvorum.pb import etcdserverpb as pb
from tests.harness.async_runner import poll_until
from tests.harness.embedded_member import async_test, run_embedded_member
from tests.harness.grpc_client import (
    AUTH_ENABLE,
    AUTHENTICATE,
    DELETE_RANGE,
    PUT,
    TXN,
    make_rpc_method,
)

USER_ADD, USER_GRANT = (
    make_rpc_method("Auth", name, f"Auth{name}") for name in ("UserAdd", "UserGrantRole")
)


async def measure_peak_pending_proposals(member: Member, calls: Sequence[Awaitable[object]]) -> int:
    """Make the calls concurrently and return the peak number of pending proposals."""
    responses, peak = asyncio.gather(*calls), 0
    while not responses.done():
        peak = max(peak, len(member.server.consensus.proposer.pending))
        await asyncio.sleep(0)
    await responses
    return peak


@pytest.mark.slow
@async_test
async def test_pending_expensive_writes_are_limited_per_client(tmp_path: Path) -> None:
    """These deletes are expensive because deleted keys stay in the index for a while, so each
    request has to scan them again."""
    async with run_embedded_member(tmp_path) as (member, client):
        for start in range(0, 10_000, 100):
            puts = [pb.PutRequest(key=b"k%d" % n) for n in range(start, start + 100)]
            await client.call(TXN, success=[pb.RequestOp(request_put=put) for put in puts])
        await client.call(DELETE_RANGE, key=b"k", range_end=b"l")
        deletes = [client.call(DELETE_RANGE, key=b"k", range_end=b"l") for _ in range(100)]
        assert 0 < await measure_peak_pending_proposals(member, deletes) <= 2


@async_test
async def test_pending_writes_that_read_large_values_are_limited_per_client(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (member, client):
        await client.call(PUT, key=b"large", value=bytes(1 << 20))
        put = pb.RequestOp(request_put=pb.PutRequest(key=b"small"))
        get = pb.RequestOp(request_range=pb.RangeRequest(key=b"large"))
        writes = [client.call(TXN, success=[put, get]) for _ in range(30)]
        assert 0 < await measure_peak_pending_proposals(member, writes) <= 9


@pytest.mark.slow
@async_test
async def test_canceled_logins_are_freed_without_the_garbage_collector(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (member, client):
        await client.call(USER_ADD, name="root", password="password")
        await client.call(USER_GRANT, user="root", role="root")
        await client.call(AUTH_ENABLE)
        passwords = member.server.authn.logins.hasher
        passwords._dummy_hash = passwords._dummy_hash.replace(b"%02d" % passwords.cost, b"11", 1)
        gc.disable()
        tracemalloc.start()
        try:
            for _ in range(10):
                login = client.call(AUTHENTICATE, password="x" * (1 << 20))
                task = asyncio.ensure_future(login)
                await poll_until(lambda: passwords._pending)
                task.cancel()
                await poll_until(lambda: not passwords._pending)
            filters = [tracemalloc.Filter(True, "*/kvorum/member/*", all_frames=True)]
            retained_bytes = sum(
                trace.size for trace in tracemalloc.take_snapshot().filter_traces(filters).traces
            )
        finally:
            tracemalloc.stop()
            gc.enable()
        assert retained_bytes < 2 << 20
