"""Tests for requests that need far more memory than the member's budget allows."""

from __future__ import annotations

import asyncio
import gc
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from harness.async_runner import poll_until
from harness.embedded_member import (
    MemberClient,
    async_test,
    make_member_config,
    read_stream_message,
    run_embedded_member,
    to_grpc_status,
    txn_op,
    wait_for_stream_end,
)
from harness.grpc_client import (
    COMPACT,
    DELETE_RANGE,
    LOCK,
    PUT,
    RANGE,
    TXN,
    UNLOCK,
    WATCH_PATH,
    RpcMethod,
)
from harness.polling import HANG_SECONDS
from kvorum import AsyncClient, Unavailable
from kvorum._common import errors
from kvorum._member.config import ConfigError
from kvorum._member.server.responses import chunked_reads
from kvorum._wire.http2.client.calls import StreamCall
from kvorum._wire.http2.server import ServerCall
from kvorum._wire.http2.server.memory_budget import MemoryAccount, MemoryBudget
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb import v3electionpb, v3lockpb
from kvorum._wire.pb.wire_encoding import encode_delimited
from kvorum.embed import Member

pytestmark = pytest.mark.realtime

BUDGET_BYTES = 48 << 20
MEMBER_SETTINGS: dict[str, Any] = {
    "max_request_bytes": 220_000,
    "memory_budget_bytes": BUDGET_BYTES,
}
LARGE_VALUES = [bytes([number % 256]) * 200_000 for number in range(300)]
"""Values whose total size exceeds the budget."""
ALL_KEYS: dict[str, Any] = {"key": b"k", "range_end": b"l"}


@asynccontextmanager
async def start_populated_member(
    directory: Path, count: int
) -> AsyncIterator[tuple[Member, MemberClient, MemoryBudget]]:
    """Start a member and store the first `count` items of `LARGE_VALUES` in it.

    On exit, assert that the member stayed within its memory budget and released all the memory that
    it had reserved.
    """
    async with run_embedded_member(directory, **MEMBER_SETTINGS) as (member, client):
        for number, value in enumerate(LARGE_VALUES[:count]):
            await client.put(b"k%03d" % number, value)
        budget, peak = member.server.budget, 0

        async def track_peak_usage() -> None:
            nonlocal peak
            while True:
                peak = max(peak, budget.used)
                await asyncio.sleep(0)

        sampler = asyncio.ensure_future(track_peak_usage())
        try:
            yield member, client, budget
        finally:
            sampler.cancel()
        assert peak <= BUDGET_BYTES
        await client.close()
        await poll_until(lambda: budget.used == budget.calls == 0)


async def start_call(
    client: MemberClient, path: str, request: Any, *, read_responses: bool = True
) -> StreamCall:
    stream = await client.open_stream(path)
    if not read_responses:
        stream.rpc.pause_reading()
    stream.rpc.send(request.SerializeToString())
    if path != WATCH_PATH:
        stream.rpc.close_send()
    return stream


async def create_watch(client: MemberClient, **fields: Any) -> StreamCall:
    stream = await start_call(client, WATCH_PATH, pb.WatchRequest(create_request=fields))
    assert (await read_stream_message(stream, pb.WatchResponse)).created
    return stream


def test_budget_must_fit_largest_request(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="--memory-budget-bytes must be at least 134217728"):
        make_member_config(tmp_path, memory_budget_bytes=BUDGET_BYTES)
    assert make_member_config(tmp_path).memory_budget == 256 << 20
    assert make_member_config(tmp_path, max_request_bytes=10 << 20).memory_budget == 672 << 20


@pytest.mark.slow
@pytest.mark.parametrize(
    ("path", "message"),
    [
        (LOCK.path, v3lockpb.LockRequest(name=b"held")),
        ("/v3electionpb.Election/Campaign", v3electionpb.CampaignRequest(name=b"held")),
        ("/v3electionpb.Election/Observe", v3electionpb.LeaderRequest(name=b"held")),
        ("/etcdserverpb.KV/RangeStream", pb.RangeRequest(**ALL_KEYS)),
        (RANGE.path, pb.RangeRequest(**ALL_KEYS)),
        ("/etcdserverpb.Watch/Watch", pb.WatchRequest(create_request=ALL_KEYS)),
    ],
)
@async_test
async def test_canceled_call_is_freed_without_gc(tmp_path: Path, path: str, message: Any) -> None:
    """In a reference cycle, its memory would be unavailable to other calls."""
    async with start_populated_member(tmp_path, len(LARGE_VALUES)) as (member, client, budget):

        def is_call_alive() -> bool:
            return any(
                issubclass(type(item), ServerCall)
                and item.account.budget is budget
                and item.path == path
                for item in gc.get_objects()
            )

        await client.put(b"held/owner")
        gc.disable()
        try:
            stream = await start_call(client, path, message, read_responses=False)
            await poll_until(lambda: member.server.state.hub.streams or budget.buffered > 1 << 20)
            assert is_call_alive()
            stream.rpc.cancel()
            await asyncio.wait_for(poll_until(lambda: not is_call_alive()), HANG_SECONDS)
        finally:
            gc.enable()


@pytest.mark.slow
@async_test
async def test_response_can_exceed_budget(tmp_path: Path) -> None:
    """The response reflects a single revision, even if the keys are deleted and compacted while it
    is being sent."""
    async with start_populated_member(tmp_path, len(LARGE_VALUES)) as (member, client, budget):
        stream = await start_call(
            client, RANGE.path, pb.RangeRequest(**ALL_KEYS), read_responses=False
        )
        await poll_until(lambda: member.server.state.chunked_reads._paused)
        deleted = await client.call(TXN, success=[txn_op("delete_range", **ALL_KEYS, prev_kv=True)])
        assert [
            kv.value for kv in deleted.responses[0].response_delete_range.prev_kvs
        ] == LARGE_VALUES
        await client.call(COMPACT, revision=await client.put(b"other"))
        stream.rpc.resume_reading()
        assert [
            kv.value for kv in (await read_stream_message(stream, pb.RangeResponse)).kvs
        ] == LARGE_VALUES
        assert budget.evicted == 0


@pytest.mark.interpreted_only
@async_test
async def test_slow_reader_cannot_block_compaction(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(chunked_reads, "COMPACTION_WAIT_SECONDS", 0.1)
    async with start_populated_member(tmp_path, 100) as (member, client, _):
        stream = await start_call(
            client, RANGE.path, pb.RangeRequest(**ALL_KEYS), read_responses=False
        )
        await poll_until(lambda: member.server.state.chunked_reads._paused)
        await client.call(COMPACT, revision=await client.put(b"other"), physical=True)
        stream.rpc.resume_reading()
        assert await wait_for_stream_end(stream) == to_grpc_status(
            errors.SlowClientBlockedCompaction
        )


@pytest.mark.slow
@async_test
async def test_stalled_readers_do_not_starve_other_clients(tmp_path: Path) -> None:
    async with start_populated_member(tmp_path, 50) as (_, client, budget):
        slow_clients = [client.new_connection() for _ in range(15)]
        for slow_client in slow_clients:
            for _ in range(3):
                await start_call(
                    slow_client, RANGE.path, pb.RangeRequest(**ALL_KEYS), read_responses=False
                )
        await poll_until(lambda: budget.waiting)
        assert [kv.value for kv in (await client.call(RANGE, **ALL_KEYS)).kvs] == LARGE_VALUES[:50]
        for slow_client in slow_clients:
            await slow_client.close()


@pytest.mark.parametrize(
    ("rpc", "fields"),
    [
        (TXN, {"success": [txn_op("put", key=b"a"), txn_op("range", key=b"k000")]}),
        (PUT, {"key": b"k000", "ignore_value": True, "prev_kv": True}),
    ],
    ids=["txn", "put"],
)
@pytest.mark.slow
@async_test
async def test_write_responses_wait_for_budget(
    tmp_path: Path, rpc: RpcMethod[Any], fields: dict[str, Any]
) -> None:
    async with start_populated_member(tmp_path, 1) as (member, client, budget):
        account = MemoryAccount(budget)
        account.add_buffered(budget.shares.soft_limit)
        store, slow_client = member.server.state.store, client.new_connection()
        revision = store.rev
        response = asyncio.ensure_future(slow_client.call(rpc, **fields))
        await poll_until(lambda: budget.waiting)
        assert store.rev == revision + 1
        account.close()
        assert LARGE_VALUES[0] in (await response).SerializeToString()
        await slow_client.close()


@pytest.mark.slow
@async_test
async def test_oversized_response_that_cannot_be_chunked_is_rejected(tmp_path: Path) -> None:
    async with start_populated_member(tmp_path, 150) as (member, client, _):
        error = await client.expect_error(
            RANGE, **ALL_KEYS, sort_target="VALUE", sort_order="ASCEND"
        )
        assert error == to_grpc_status(errors.ResponseExceedsMemoryBudget)
        port = member.config.listen_client_urls[0].port
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        body = json.dumps({"key": "aw==", "range_end": "bA=="})
        headers = f"POST /v3/kv/range HTTP/1.1\r\nHost: a\r\nContent-Length: {len(body)}\r\n\r\n"
        writer.write((headers + body).encode())
        response = (await reader.readuntil(b"}")).decode()
        writer.close()
        assert response.startswith("HTTP/1.1 429")
        assert errors.ResponseExceedsMemoryBudget.message in response


@pytest.mark.slow
@async_test
async def test_fanout_to_watchers_and_observers_can_exceed_budget(tmp_path: Path) -> None:
    observe_path, response_class = "/v3electionpb.Election/Observe", v3electionpb.LeaderResponse
    async with start_populated_member(tmp_path, 0) as (_, client, budget):
        await client.put(b"k/1", LARGE_VALUES[0])
        watches = [await create_watch(client, key=b"k/1") for _ in range(250)]
        request = v3electionpb.LeaderRequest(name=b"k")
        observers = [await start_call(client, observe_path, request) for _ in range(250)]
        for stream in observers:
            assert (await read_stream_message(stream, response_class)).kv.value == LARGE_VALUES[0]
        await client.put(b"k/1", LARGE_VALUES[1])
        for stream in watches:
            (event,) = (await read_stream_message(stream, pb.WatchResponse)).events
            assert event.kv.value == LARGE_VALUES[1]
        for stream in observers:
            assert (await read_stream_message(stream, response_class)).kv.value == LARGE_VALUES[1]
        assert budget.evicted == 0


@async_test
async def test_events_queued_for_observers_count_against_budget(tmp_path: Path) -> None:
    """Otherwise, all observers see the same free memory, and together they exceed the limit."""
    observe_path, response_class = "/v3electionpb.Election/Observe", v3electionpb.LeaderResponse
    async with start_populated_member(tmp_path, 0) as (_, client, budget):
        await client.put(b"k/1")
        request = v3electionpb.LeaderRequest(name=b"k")
        observers = [await start_call(client, observe_path, request) for _ in range(100)]
        for stream in observers:
            await read_stream_message(stream, response_class)
        other_client = MemoryAccount(budget)
        other_client.add_buffered(budget.shares.soft_limit - budget.used - (1 << 20))
        await client.put(b"k/1", LARGE_VALUES[1])
        for stream in observers:
            assert (await read_stream_message(stream, response_class)).kv.value == LARGE_VALUES[1]
        assert budget.evicted == 0
        other_client.close()


@pytest.mark.slow
@async_test
async def test_previous_values_arrive_in_batches_unless_single_revision_is_too_large(
    tmp_path: Path,
) -> None:
    async with start_populated_member(tmp_path, 200) as (_, client, _):
        first = await client.put(b"other") + 1
        for number in range(100):
            await client.call(DELETE_RANGE, key=b"k%03d" % number)
        last = (await client.call(DELETE_RANGE, **ALL_KEYS)).header.revision
        stream = await create_watch(client, **ALL_KEYS, prev_kv=True, start_revision=first)
        previous = []
        while not (response := await read_stream_message(stream, pb.WatchResponse)).canceled:
            previous += [event.prev_kv.value for event in response.events]
        assert previous == LARGE_VALUES[:100]
        assert response.compact_revision == last + 1
        assert response.cancel_reason == errors.ResponseExceedsMemoryBudget.message


@async_test
async def test_watches_are_rejected_when_watch_budget_is_exhausted(tmp_path: Path) -> None:
    async with start_populated_member(tmp_path, 0) as (member, client, _):
        stream = await create_watch(client, key=b"first")
        create = pb.WatchRequest(create_request={"key": bytes(200_000)}).SerializeToString()
        response = pb.WatchResponse()
        while not response.canceled:
            await stream.send(create)
            response = await read_stream_message(stream, pb.WatchResponse)
        assert response.cancel_reason == errors.MemoryBudgetExhausted.message
        assert member.telemetry.memory.refused.read() == 1
        await stream.send(pb.WatchRequest(cancel_request={"watch_id": 1}).SerializeToString())
        await stream.send(create)
        assert (await read_stream_message(stream, pb.WatchResponse)).watch_id == 1
        assert not (await read_stream_message(stream, pb.WatchResponse)).canceled


@async_test
async def test_client_reports_rejected_watch_as_temporary(tmp_path: Path) -> None:
    async with (
        start_populated_member(tmp_path, 0) as (member, _, budget),
        AsyncClient(member.client_url) as db,
    ):
        budget.retained += BUDGET_BYTES * 3 // 4
        with pytest.raises(Unavailable, match="memory for requests is used up"):
            async with db.watch("k" * 100_000):
                pass
        budget.retained -= BUDGET_BYTES * 3 // 4


@async_test
async def test_requests_with_too_many_fields_are_not_parsed(tmp_path: Path) -> None:
    async with start_populated_member(tmp_path, 0) as (_, client, _):
        # This parses as a single operation, because each oneof field replaces the previous one.
        operation = encode_delimited(2, b"\x0a\x00\x12\x00" * 100_000)
        assert await client.expect_raw_error(TXN.path, operation) == to_grpc_status(
            errors.TooManyOps
        )
        urls = encode_delimited(1, b"http://a:1") * 10_000
        error = await client.expect_raw_error("/etcdserverpb.Cluster/MemberAdd", urls)
        assert error == to_grpc_status(errors.RequestTooLarge)
        stream = await client.open_stream(WATCH_PATH)
        await stream.send(encode_delimited(1, encode_delimited(5, bytes(100_000))))
        assert await wait_for_stream_end(stream) == to_grpc_status(errors.RequestTooLarge)


@async_test
async def test_dropped_response_is_distinguishable_from_rejected_write(tmp_path: Path) -> None:
    async with start_populated_member(tmp_path, 150) as (_, client, _):
        sorted_range = txn_op("range", **ALL_KEYS, sort_target="VALUE", sort_order="ASCEND")
        error = await client.expect_error(
            TXN, success=[txn_op("put", key=b"written"), sorted_range]
        )
        assert error == to_grpc_status(errors.ExecutedButResponseDropped)
        assert (await client.call(RANGE, key=b"written")).count == 1


@pytest.mark.interpreted_only
@async_test
async def test_oversized_response_says_that_write_was_applied(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(chunked_reads, "MAX_RESPONSE_BYTES", 1000)
    async with start_populated_member(tmp_path, 150) as (_, client, _):
        error = await client.expect_error(
            TXN, success=[txn_op("put", key=b"written"), txn_op("range", **ALL_KEYS)]
        )
        assert error == to_grpc_status(errors.ExecutedButResponseTooLarge)
        assert (await client.call(RANGE, key=b"written", keys_only=True)).count == 1


@pytest.mark.slow
@async_test
async def test_pending_responses_do_not_pause_connection_reads(
    tmp_path: Path,
) -> None:
    """The member must keep reading from the connection, because it cannot send the pending
    responses until it receives the client's HTTP/2 window updates."""
    async with start_populated_member(tmp_path, 1) as (_, client, budget):
        reads = [client.call(RANGE, key=b"k000") for _ in range(1500)]
        reads += [client.call(TXN, success=[txn_op("range", key=b"k000")] * 30) for _ in range(30)]
        for response in asyncio.as_completed(reads):
            await response
        assert budget.evicted == 0


@async_test
async def test_client_at_its_budget_limit_can_still_unlock(tmp_path: Path) -> None:
    async with start_populated_member(tmp_path, 0) as (member, client, budget):
        lock = await client.call(LOCK, name=b"job")
        (account,) = budget.accounts
        account.add_retained(BUDGET_BYTES * 3 // 4)
        assert await wait_for_stream_end(await client.open_stream(WATCH_PATH)) == to_grpc_status(
            errors.MemoryBudgetExhausted
        )
        await client.call(UNLOCK, key=lock.key)
        assert member.server.state.store.get(lock.key) is None


@pytest.mark.slow
@async_test
async def test_lock_is_not_granted_to_closing_connection(tmp_path: Path) -> None:
    async with start_populated_member(tmp_path, 0) as (member, client, _):
        lock, closing_client = await client.call(LOCK, name=b"job"), client.new_connection()
        lock_task = asyncio.ensure_future(closing_client.call(LOCK, name=b"job"))
        await poll_until(lambda: member.server.state.hub.watcher_total == 2)
        (stream,) = member.server.state.hub.streams
        # Mark the connection as closed without canceling its calls.
        call = stream.sink._call
        call.conn.closed = True
        await client.call(UNLOCK, key=lock.key)
        await client.call(LOCK, name=b"job", timeout=HANG_SECONDS)
        call.fail(errors.Code.CANCELLED, "closed")  # otherwise, it would last until its deadline
        await closing_client.close()
        await asyncio.gather(lock_task, return_exceptions=True)
