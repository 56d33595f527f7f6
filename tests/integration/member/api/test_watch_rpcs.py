"""Tests for the etcdserverpb.Watch service on a running member.

Detailed watch semantics are tested separately.
"""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from harness.async_runner import poll_until
from harness.embedded_member import (
    MemberClient,
    async_test,
    make_member_config,
    read_stream_message,
    run_embedded_member,
    run_member_with_config,
    txn_op,
)
from harness.grpc_client import COMPACT, DELETE_RANGE, TXN, WATCH_PATH
from kvorum._member.api.rpc.watch import _GrpcWatchSink
from kvorum._member.backend.backend import INDEX_FILE_NAME
from kvorum._wire.http2.client.calls import StreamCall
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb import mvccpb

pytestmark = pytest.mark.realtime

ALL_KEYS = {"key": b"\0", "range_end": b"\0"}


async def create_watch(stream: StreamCall, **fields: Any) -> pb.WatchResponse:
    request = pb.WatchRequest(create_request=pb.WatchCreateRequest(**fields))
    await stream.send(request.SerializeToString())
    return await read_response(stream)


async def read_response(stream: StreamCall) -> pb.WatchResponse:
    message = await read_stream_message(stream, pb.WatchResponse)
    assert isinstance(message, pb.WatchResponse)
    return message


async def open_watch(client: MemberClient, **fields: Any) -> StreamCall:
    stream = await client.open_stream(WATCH_PATH)
    created = await create_watch(stream, **fields)
    assert created.created, created
    assert not created.canceled, created
    return stream


async def read_events(stream: StreamCall, count: int) -> list[tuple[int, bytes, int]]:
    """Read `count` events and return them as (type, key, revision) tuples."""
    events: list[tuple[int, bytes, int]] = []
    while len(events) < count:
        message = await read_response(stream)
        assert not message.canceled, message
        events += [(e.type, e.kv.key, e.kv.mod_revision) for e in message.events]
    assert len(events) == count
    return events


@async_test
async def test_watchers_receive_events_for_their_keys(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (_, client):
        key_watch = await open_watch(client, key=b"a")
        range_watch = await open_watch(client, key=b"a", range_end=b"c", prev_kv=True)
        await client.put(b"a", b"1")
        await client.put(b"b")
        await client.put(b"c")
        ops = [txn_op("put", key=b"a", value=b"2"), txn_op("delete_range", key=b"b")]
        await client.call(TXN, success=ops)
        assert await read_events(key_watch, 2) == [(0, b"a", 2), (0, b"a", 5)]
        first, second, third = [await read_response(range_watch) for _ in range(3)]
        assert [len(r.events) for r in (first, second, third)] == [1, 1, 2]
        assert [e.prev_kv.value for e in third.events] == [b"1", b""]
        assert third.header.revision == 5


@pytest.mark.slow
@async_test
async def test_no_gap_between_historical_and_live_events(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (_, client):
        for number in range(500):
            await client.put(b"k%d" % (number % 10))
        stream = await open_watch(client, **ALL_KEYS, start_revision=100)
        writer = asyncio.ensure_future(put_keys(client, 500))
        events = await read_events(stream, 502 - 100 + 500)
        await writer
        assert [revision for _, _, revision in events] == list(range(100, 1002))


async def put_keys(client: MemberClient, count: int) -> None:
    for number in range(count):
        await client.put(b"n%d" % number)


@async_test
async def test_watch_at_compacted_revision_is_canceled(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (_, client):
        for _ in range(5):
            await client.put(b"k")
        await client.call(COMPACT, revision=4)
        stream = await client.open_stream(WATCH_PATH)
        created = await create_watch(stream, key=b"k", start_revision=2)
        assert created.created
        canceled = await read_response(stream)
        assert (canceled.canceled, canceled.compact_revision) == (True, 4)
        assert not (await create_watch(stream, key=b"k", start_revision=4)).canceled
        assert len(await read_events(stream, 3)) == 3


@async_test
async def test_half_closed_stream_still_receives_events(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (member, client):
        stream = await open_watch(client, key=b"k")
        await stream.close_send()
        await client.put(b"k")
        assert await read_events(stream, 1) == [(0, b"k", 2)]
        stream.cancel()
        await client.put(b"k")
        assert member.telemetry.mvcc.watchers.read() == 0


@async_test
async def test_progress_is_sent_periodically_and_on_request(tmp_path: Path) -> None:
    config = make_member_config(tmp_path, watch_progress_notify_interval=0.1)
    async with run_member_with_config(config) as (_, client):
        stream = await open_watch(client, key=b"k", progress_notify=True)
        await client.put(b"other")
        periodic = await read_response(stream)
        assert (len(periodic.events), periodic.watch_id) == (0, 0)
        quiet = await open_watch(client, key=b"k")
        request = pb.WatchRequest(progress_request=pb.WatchProgressRequest())
        await quiet.send(request.SerializeToString())
        on_demand = await read_response(quiet)
        assert (len(on_demand.events), on_demand.watch_id) == (0, -1)
        assert on_demand.header.revision == 2


@async_test
async def test_slow_reader_eventually_receives_all_events(tmp_path: Path) -> None:
    """Unread events are not buffered in memory; they are read from the store later."""
    async with run_embedded_member(tmp_path) as (member, client):
        other_clients = client.new_connection(), client.new_connection()
        slow, fast = [await open_watch(other_client, **ALL_KEYS) for other_client in other_clients]
        slow.rpc.pause_reading()
        read_task = asyncio.ensure_future(read_events(fast, 300))
        for number in range(300):
            await client.put(b"k%d" % (number % 20), bytes(30_000))
        assert [revision for _, _, revision in await read_task] == list(range(2, 302))
        unsent = max(
            call.backlog
            for listener in member._client_listeners.servers
            for link in listener.connections
            for call in link._core.streams.values()
        )
        assert unsent < 4_000_000  # far less than the 9 MB that the test wrote
        slow.rpc.resume_reading()
        assert [revision for _, _, revision in await read_events(slow, 300)] == list(range(2, 302))
        for other_client in other_clients:
            await other_client.close()


@async_test
async def test_client_may_create_many_watches_before_it_reads(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (_, client):
        other_client = client.new_connection()
        stream = await open_watch(other_client, key=b"k")
        stream.rpc.pause_reading()
        for _ in range(4):
            await client.put(b"k", bytes(1_400_000))
        request = pb.WatchRequest(create_request=pb.WatchCreateRequest(key=b"x"))
        for _ in range(1000):
            await stream.send(request.SerializeToString())
        await client.call(DELETE_RANGE, key=b"nothing")
        stream.rpc.resume_reading()
        created = 0
        while created < 1000:
            created += pb.WatchResponse.FromString(await stream.recv() or b"").created
        await other_client.close()


@async_test
async def test_large_responses_are_fragmented_on_request(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path, max_request_bytes=100_000) as (_, client):
        for number in range(60):
            await client.put(b"k%02d" % number, bytes(50_000))
        stream = await open_watch(client, **ALL_KEYS, start_revision=2, fragment=True)
        fragments = []
        while not fragments or sum(len(fragment.events) for fragment in fragments) < 60:
            fragments.append(await read_response(stream))
        assert max(fragment.ByteSize() for fragment in fragments) <= 100_000 + 512 * 1024
        assert [fragment.fragment for fragment in fragments[:1]] == [True]


@pytest.mark.interpreted_only
@async_test
async def test_watch_has_priority_on_its_connection(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    make_sink = Mock(wraps=_GrpcWatchSink)
    monkeypatch.setattr("kvorum._member.api.rpc.watch._GrpcWatchSink", make_sink)
    async with run_embedded_member(tmp_path) as (_, client):
        await open_watch(client, key=b"k")
        [call] = make_sink.call_args.args
        assert call.has_priority


@pytest.mark.parametrize("rebuilds_index", [False, True])
@async_test
async def test_delete_at_compaction_revision_survives_restart(
    tmp_path: Path, rebuilds_index: bool
) -> None:
    """A compaction leaves only the key's tombstone, and must keep it when it is resumed
    (etcd#19188)."""
    config = make_member_config(tmp_path)
    async with run_member_with_config(config) as (_, client):
        await client.put(b"k")
        revision = (await client.call(DELETE_RANGE, key=b"k")).header.revision
        await client.call(COMPACT, revision=revision, physical=True)
    async with run_member_with_config(config) as (member, _):
        # Without this marker, the next start repeats the compaction, as it does after a crash.
        backend = member.server.state.backend
        assert backend.get("meta", b"finishedCompactRev")
        backend.delete("meta", b"finishedCompactRev")
    if rebuilds_index:
        backend.path.with_name(INDEX_FILE_NAME).unlink()
    async with run_member_with_config(config) as (member, client):
        await poll_until(lambda: member.server.state.backend.get("meta", b"finishedCompactRev"))
        stream = await open_watch(client, key=b"k", start_revision=revision)
        assert await read_events(stream, 1) == [(mvccpb.Event.DELETE, b"k", revision)]
