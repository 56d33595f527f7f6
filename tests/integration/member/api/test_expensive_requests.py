"""Tests for requests that are cheap to send but expensive to serve."""

from __future__ import annotations

import asyncio
import gc
import time
import tracemalloc
from collections.abc import Awaitable, Iterator, Sequence
from itertools import islice
from pathlib import Path

import pytest

from harness.async_runner import poll_until
from harness.embedded_member import async_test, run_embedded_member, to_grpc_status
from harness.grpc_client import (
    AUTH_ENABLE,
    AUTHENTICATE,
    DELETE_RANGE,
    PUT,
    TXN,
    make_rpc_method,
)
from harness.store_steps import run_steps
from kvorum._common import errors
from kvorum._member.server.apply import applier
from kvorum._member.server.kv.request_parser import ITEMS_PER_STEP, from_message, parse_large_txn
from kvorum._member.server.kv.validate import validate_in_steps
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.embed import Member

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


@pytest.mark.realtime
@async_test
async def test_pending_writes_that_compare_large_values_are_limited_per_client(
    tmp_path: Path,
) -> None:
    async with run_embedded_member(tmp_path) as (member, client):
        await client.call(PUT, key=b"large", value=bytes(1 << 20))
        put = pb.RequestOp(request_put=pb.PutRequest(key=b"small"))
        compare = pb.Compare(key=b"large", target=pb.Compare.VALUE, result=pb.Compare.NOT_EQUAL)
        writes = [client.call(TXN, compare=[compare], success=[put]) for _ in range(30)]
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
            filters = [tracemalloc.Filter(True, "*/kvorum/_member/*", all_frames=True)]
            retained_bytes = sum(
                trace.size for trace in tracemalloc.take_snapshot().filter_traces(filters).traces
            )
        finally:
            tracemalloc.stop()
            gc.enable()
        assert retained_bytes < 2 << 20


def make_nested_txn(ops: Iterator[pb.RequestOp], width: int, depth: int) -> pb.TxnRequest:
    if depth == 1:
        return pb.TxnRequest(success=islice(ops, width))
    nested = (make_nested_txn(ops, width, depth - 1) for _ in range(width))
    return pb.TxnRequest(success=[pb.RequestOp(request_txn=txn) for txn in nested])


@pytest.mark.slow
@async_test
async def test_nested_txn_has_only_etcds_limits(tmp_path: Path) -> None:
    keys = [b"%05d" % number for number in range(25**3)]
    puts = [pb.RequestOp(request_put=pb.PutRequest(key=key)) for key in keys]
    deletes = [pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=key)) for key in keys]
    async with run_embedded_member(tmp_path) as (member, client):
        for ops, revision, count in ((puts, 2, len(keys)), (deletes, 3, 0)):
            response = await client.call(TXN, success=make_nested_txn(iter(ops), 25, 3).success)
            assert response.header.revision == revision
            assert len(member.server.state.store.index) == count
        for ops, width, error in (
            ([*deletes[:-1], puts[0]], 25, errors.DuplicateKey),
            (puts, 43, errors.TooManyOps),
        ):
            request = make_nested_txn(iter(ops), width, 3)
            assert await client.expect_error(TXN, success=request.success) == to_grpc_status(error)


def test_large_txn_is_parsed_and_validated_in_steps() -> None:
    deletes = (pb.DeleteRangeRequest(key=b"%d" % number) for number in range(20**3))
    message = make_nested_txn((pb.RequestOp(request_delete_range=op) for op in deletes), 20, 3)
    message.failure.add().request_put.key = b"0"  # only a repeated key needs the full check
    assert max(parse_large_txn(message.SerializeToString(), 128)) < ITEMS_PER_STEP + 10
    request = run_steps(parse_large_txn(message.SerializeToString(), 128))
    assert list(map(type, request.steps)) == list(map(type, from_message(message).steps))
    assert len(list(validate_in_steps(request, 128))) >= len(request.steps) // ITEMS_PER_STEP


@pytest.mark.realtime
@pytest.mark.interpreted_only
@async_test
async def test_request_does_not_time_out_while_it_is_applied(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with run_embedded_member(tmp_path) as (member, client):
        for batch in range(100):
            puts = [pb.PutRequest(key=b"key/%d/%d" % (batch, n)) for n in range(128)]
            await client.call(TXN, success=[pb.RequestOp(request_put=put) for put in puts])
        # The time slice ends after each step, however fast the machine is.
        monkeypatch.setattr(applier, "perf_counter", lambda: time.perf_counter() + 3600)
        deletion = asyncio.ensure_future(client.call(DELETE_RANGE, key=b"key/", range_end=b"key0"))
        while not member.server.consensus.applier.has_open_entry:
            assert not deletion.done(), "the deletion must take several steps"
            await asyncio.sleep(0)
        with monkeypatch.context() as patch:
            patch.setattr(type(member.config), "request_timeout", 0)
            member.server._expire_requests()
        assert (await deletion).deleted == 12_800
