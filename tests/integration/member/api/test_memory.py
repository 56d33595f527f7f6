"""A member with a small memory budget, and requests that need much more than it."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from kvorum.common import errors
from kvorum.common.config import ConfigError
from kvorum.common.h2.client.calls import StreamCall
from kvorum.common.h2.server.budget import Account, MemoryBudget
from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.pb import v3electionpb
from kvorum.common.pb.wire import delimited
from kvorum.embed import Member
from kvorum.member.server.kv import longreads
from tests.harness.embedded import Client, config_of, ending, op, read, serving, status, story
from tests.harness.loops import until
from tests.harness.rpc import COMPACT, DELETE_RANGE, LOCK, PUT, RANGE, TXN, UNLOCK, WATCH_PATH, Rpc

BUDGET = 48 << 20
SETTINGS: dict[str, Any] = {"max_request_bytes": 220_000, "memory_budget_bytes": BUDGET}
VALUES = [bytes([number % 256]) * 200_000 for number in range(300)]
"""Together, they are larger than the budget."""
ALL: dict[str, Any] = {"key": b"k", "range_end": b"l"}


@asynccontextmanager
async def filled(folder: Path, count: int) -> AsyncIterator[tuple[Member, Client, MemoryBudget]]:
    """A member with the first of `VALUES`. It must stay within its budget, and return all of it."""
    async with serving(folder, **SETTINGS) as (member, client):
        for number, value in enumerate(VALUES[:count]):
            await client.put(b"k%03d" % number, value)
        budget, peak = member.server.budget, 0

        async def sample() -> None:
            nonlocal peak
            while True:
                peak = max(peak, budget.used)
                await asyncio.sleep(0)

        sampler = asyncio.ensure_future(sample())
        try:
            yield member, client, budget
        finally:
            sampler.cancel()
        assert peak <= BUDGET
        await client.close()
        await until(lambda: budget.used == budget.calls == 0)


async def start(client: Client, path: str, request: Any, *, is_read: bool = True) -> StreamCall:
    stream = await client.stream(path)
    if not is_read:
        stream.rpc.pause_reading()
    stream.rpc.send(request.SerializeToString())
    if path != WATCH_PATH:
        stream.rpc.end()
    return stream


async def watch(client: Client, **fields: Any) -> StreamCall:
    stream = await start(client, WATCH_PATH, pb.WatchRequest(create_request=fields))
    assert (await read(stream, pb.WatchResponse)).created
    return stream


def test_the_largest_request_must_fit(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="--memory-budget-bytes must be at least 134217728"):
        config_of(tmp_path, memory_budget_bytes=BUDGET)
    assert config_of(tmp_path).memory_budget == 256 << 20
    assert config_of(tmp_path, max_request_bytes=10 << 20).memory_budget == 672 << 20


@pytest.mark.slow
@story
async def test_a_response_can_be_larger_than_the_budget(tmp_path: Path) -> None:
    """It shows one revision, although the keys are deleted and compacted while it is sent."""
    async with filled(tmp_path, len(VALUES)) as (member, client, budget):
        stream = await start(client, RANGE.path, pb.RangeRequest(**ALL), is_read=False)
        await until(lambda: member.server.state.long_reads._paused)
        deleted = await client.call(TXN, success=[op("delete_range", **ALL, prev_kv=True)])
        assert [kv.value for kv in deleted.responses[0].response_delete_range.prev_kvs] == VALUES
        await client.call(COMPACT, revision=await client.put(b"other"))
        stream.rpc.resume_reading()
        assert [kv.value for kv in (await read(stream, pb.RangeResponse)).kvs] == VALUES
        assert budget.evicted == 0


@pytest.mark.interpreted_only
@story
async def test_a_slow_reader_cannot_block_compaction(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(longreads, "COMPACTION_WAIT_SECONDS", 0.1)
    async with filled(tmp_path, 100) as (member, client, _):
        stream = await start(client, RANGE.path, pb.RangeRequest(**ALL), is_read=False)
        await until(lambda: member.server.state.long_reads._paused)
        await client.call(COMPACT, revision=await client.put(b"other"), physical=True)
        stream.rpc.resume_reading()
        assert await ending(stream) == status(errors.SlowReader)


@pytest.mark.slow
@story
async def test_clients_that_do_not_read_leave_room_for_others(tmp_path: Path) -> None:
    async with filled(tmp_path, 50) as (_, client, budget):
        strangers = [client.another() for _ in range(15)]
        for stranger in strangers:
            for _ in range(3):
                await start(stranger, RANGE.path, pb.RangeRequest(**ALL), is_read=False)
        await until(lambda: budget.waiting)
        assert [kv.value for kv in (await client.call(RANGE, **ALL)).kvs] == VALUES[:50]
        for stranger in strangers:
            await stranger.close()


@pytest.mark.parametrize(
    ("rpc", "fields"),
    [
        (TXN, {"success": [op("put", key=b"a"), op("range", key=b"k000")]}),
        (PUT, {"key": b"k000", "ignore_value": True, "prev_kv": True}),
    ],
    ids=["txn", "put"],
)
@pytest.mark.slow
@story
async def test_responses_to_writes_wait_for_room(
    tmp_path: Path, rpc: Rpc[Any], fields: dict[str, Any]
) -> None:
    async with filled(tmp_path, 1) as (member, client, budget):
        account = Account(budget)
        account.buffer(budget.soft_limit)
        store, slow = member.server.state.store, client.another()
        revision = store.rev
        response = asyncio.ensure_future(slow.call(rpc, **fields))
        await until(lambda: budget.waiting)
        assert store.rev == revision + 1
        account.close()
        assert VALUES[0] in (await response).SerializeToString()
        await slow.close()


@pytest.mark.slow
@story
async def test_what_cannot_be_sent_in_parts_is_refused_with_advice(tmp_path: Path) -> None:
    async with filled(tmp_path, 150) as (member, client, _):
        refusal = await client.error(RANGE, **ALL, sort_target="VALUE", sort_order="ASCEND")
        assert refusal == status(errors.ResponseExceedsBudget)
        port = member.config.listen_client_urls[0].port
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        body = json.dumps({"key": "aw==", "range_end": "bA=="})
        head = f"POST /v3/kv/range HTTP/1.1\r\nHost: a\r\nContent-Length: {len(body)}\r\n\r\n"
        writer.write((head + body).encode())
        response = (await reader.readuntil(b"}")).decode()
        writer.close()
        assert response.startswith("HTTP/1.1 429")
        assert errors.ResponseExceedsBudget.message in response


@pytest.mark.slow
@story
async def test_a_value_reaches_more_watchers_and_observers_than_fit(tmp_path: Path) -> None:
    observe, leader = "/v3electionpb.Election/Observe", v3electionpb.LeaderResponse
    async with filled(tmp_path, 0) as (_, client, budget):
        await client.put(b"k/1", VALUES[0])
        watches = [await watch(client, key=b"k/1") for _ in range(250)]
        request = v3electionpb.LeaderRequest(name=b"k")
        observers = [await start(client, observe, request) for _ in range(250)]
        for stream in observers:
            assert (await read(stream, leader)).kv.value == VALUES[0]
        await client.put(b"k/1", VALUES[1])
        for stream in watches:
            (event,) = (await read(stream, pb.WatchResponse)).events
            assert event.kv.value == VALUES[1]
        for stream in observers:
            assert (await read(stream, leader)).kv.value == VALUES[1]
        assert budget.evicted == 0


@pytest.mark.slow
@story
async def test_previous_values_arrive_in_steps_unless_one_revision_is_too_large(
    tmp_path: Path,
) -> None:
    async with filled(tmp_path, 200) as (_, client, _):
        first = await client.put(b"other") + 1
        for number in range(100):
            await client.call(DELETE_RANGE, key=b"k%03d" % number)
        last = (await client.call(DELETE_RANGE, **ALL)).header.revision
        stream = await watch(client, **ALL, prev_kv=True, start_revision=first)
        previous = []
        while not (response := await read(stream, pb.WatchResponse)).canceled:
            previous += [event.prev_kv.value for event in response.events]
        assert previous == VALUES[:100]
        assert response.compact_revision == last + 1
        assert response.cancel_reason == errors.ResponseExceedsBudget.message


@story
async def test_watches_are_refused_when_their_share_is_used_up(tmp_path: Path) -> None:
    async with filled(tmp_path, 0) as (member, client, _):
        stream = await watch(client, key=b"first")
        create = pb.WatchRequest(create_request={"key": bytes(200_000)}).SerializeToString()
        response = pb.WatchResponse()
        while not response.canceled:
            await stream.send(create)
            response = await read(stream, pb.WatchResponse)
        assert response.cancel_reason == errors.MemoryBudgetExhausted.message
        assert member.telemetry.memory.refused.read() == 1
        await stream.send(pb.WatchRequest(cancel_request={"watch_id": 1}).SerializeToString())
        await stream.send(create)
        assert (await read(stream, pb.WatchResponse)).watch_id == 1
        assert not (await read(stream, pb.WatchResponse)).canceled


@story
async def test_requests_with_too_many_fields_are_not_parsed(tmp_path: Path) -> None:
    async with filled(tmp_path, 0) as (_, client, _):
        # A single operation, because each of these replaces the one before it.
        operation = delimited(2, b"\x0a\x00\x12\x00" * 100_000)
        assert await client.raw_error(TXN.path, operation) == status(errors.TooManyOps)
        urls = delimited(1, b"http://a:1") * 10_000
        refusal = await client.raw_error("/etcdserverpb.Cluster/MemberAdd", urls)
        assert refusal == status(errors.RequestTooLarge)
        stream = await client.stream(WATCH_PATH)
        await stream.send(delimited(1, delimited(5, bytes(100_000))))
        assert await ending(stream) == status(errors.RequestTooLarge)


@story
async def test_a_dropped_response_does_not_look_like_a_refused_write(tmp_path: Path) -> None:
    async with filled(tmp_path, 150) as (_, client, _):
        in_order = op("range", **ALL, sort_target="VALUE", sort_order="ASCEND")
        refusal = await client.error(TXN, success=[op("put", key=b"written"), in_order])
        assert refusal == status(errors.ResponseDropped)
        assert (await client.call(RANGE, key=b"written")).count == 1


@pytest.mark.slow
@story
async def test_waiting_responses_do_not_keep_their_connection_from_being_read(
    tmp_path: Path,
) -> None:
    """They wait for its window updates."""
    async with filled(tmp_path, 1) as (_, client, budget):
        reads = [client.call(RANGE, key=b"k000") for _ in range(1500)]
        reads += [client.call(TXN, success=[op("range", key=b"k000")] * 30) for _ in range(30)]
        for response in asyncio.as_completed(reads):
            await response
        assert budget.evicted == 0


@story
async def test_a_client_with_its_share_can_still_unlock(tmp_path: Path) -> None:
    async with filled(tmp_path, 0) as (member, client, budget):
        held = await client.call(LOCK, name=b"job")
        (account,) = budget.accounts
        account.add_retained(BUDGET * 3 // 4)
        assert await ending(await client.stream(WATCH_PATH)) == status(errors.MemoryBudgetExhausted)
        await client.call(UNLOCK, key=held.key)
        assert member.server.state.store.get(held.key) is None


@pytest.mark.slow
@story
async def test_a_lock_is_not_granted_while_its_connection_is_closing(tmp_path: Path) -> None:
    async with filled(tmp_path, 0) as (member, client, _):
        held, leaving = await client.call(LOCK, name=b"job"), client.another()
        waiting = asyncio.ensure_future(leaving.call(LOCK, name=b"job"))
        await until(lambda: member.server.state.hub.watcher_total == 2)
        (stream,) = member.server.state.hub.streams
        stream.sink._call.conn.closed = True  # its calls have not been canceled yet
        await client.call(UNLOCK, key=held.key)
        await client.call(LOCK, name=b"job", timeout=20)
        await leaving.close()
        await asyncio.gather(waiting, return_exceptions=True)
