"""Tests for the etcdserverpb.KV service on a running member."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from harness.embedded_member import (
    MemberClient,
    async_test,
    read_stream_message,
    run_embedded_member,
    to_grpc_status,
    txn_op,
    wait_for_stream_end,
)
from harness.grpc_client import COMPACT, DELETE_RANGE, HASH_KV, LEASE_GRANT, PUT, RANGE, TXN
from harness.grpc_streams import open_server_stream
from harness.held_failpoint import hold_at_failpoint
from kvorum._common import errors, failpoint, scheduler
from kvorum._common.errors import Code
from kvorum._common.types import LeaseID
from kvorum._member.server.kv.range_requests import KEYS_PER_STEP
from kvorum._member.server.responses import chunked_reads
from kvorum._member.wal.log import WriteSyncDurations
from kvorum._wire.http2.client.calls import StreamCall
from kvorum._wire.pb import etcdserverpb as pb

pytestmark = pytest.mark.realtime

RANGE_STREAM_PATH = "/etcdserverpb.KV/RangeStream"
ALL_KEYS = {"key": b"\0", "range_end": b"\0"}


# Range, Put, DeleteRange, Txn


@async_test
async def test_response_header_has_member_id_and_revision(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (member, client):
        server = member.server
        for response in (
            await client.call(PUT, key=b"a"),
            await client.call(RANGE, key=b"a"),
            await client.call(RANGE, key=b"a", serializable=True),
            await client.call(DELETE_RANGE, key=b"b"),
            await client.call(TXN, success=[txn_op("range", key=b"a")]),
        ):
            assert response.header == pb.ResponseHeader(
                cluster_id=server.state.cluster.id, member_id=server.id, revision=2, raft_term=2
            )


@async_test
@pytest.mark.interpreted_only
async def test_large_range_does_not_block_other_clients(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(chunked_reads, "INLINE_SECONDS", 0.0)
    monkeypatch.setattr(scheduler, "TIME_SLICE_SECONDS", 0.0)
    async with run_embedded_member(tmp_path) as (member, client):
        store = member.server.state.store
        for number in range(KEYS_PER_STEP + 1):
            store.put(b"%05d" % number, b"", LeaseID(0))
        other_client = client.new_connection()
        await other_client.put(b"first")
        for serializable in (False, True):
            read_task = asyncio.create_task(
                client.call(RANGE, **ALL_KEYS, serializable=serializable)
            )
            while not store.active_reads:  # noqa: ASYNC110 - no event to wait on
                await asyncio.sleep(0)
            await other_client.call(RANGE, key=b"first", serializable=True)  # needs no disk I/O
            assert store.active_reads  # the large read is still running
            await other_client.put(b"second")
            assert len((await read_task).kvs) == KEYS_PER_STEP + 2 + serializable
        await other_client.close()


@async_test
async def test_read_only_txn_bypasses_log(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (member, client):
        await client.put(b"a")
        applier = member.server.consensus.applier
        before = applier.index
        for serializable in (True, False):
            ranges = [txn_op("range", key=b"a", serializable=serializable)]
            response = await client.call(TXN, success=ranges)
            assert response.responses[0].response_range.kvs[0].key == b"a"
        assert applier.index == before
        await client.call(
            TXN, success=[txn_op("range", key=b"a"), txn_op("delete_range", key=b"a")]
        )
        assert applier.index == before + 1


@pytest.mark.parametrize(
    ("rpc", "fields", "error"),
    [
        (RANGE, {}, errors.EmptyKey),
        (RANGE, {"key": b"a", "sort_order": 9}, errors.InvalidSortOption),
        (RANGE, {"key": b"a", "revision": 99}, errors.FutureRev),
        (RANGE, {"key": b"a", "revision": 99, "serializable": True}, errors.FutureRev),
        (RANGE, {"key": b"a", "revision": 2}, errors.Compacted),
        (PUT, {}, errors.EmptyKey),
        (PUT, {"key": b"a", "ignore_value": True, "value": b"v"}, errors.ValueProvided),
        (PUT, {"key": b"a", "ignore_lease": True, "lease": 1}, errors.LeaseProvided),
        (PUT, {"key": b"x", "ignore_value": True}, errors.KeyNotFound),
        (PUT, {"key": b"a", "lease": 77}, errors.LeaseNotFound),
        (PUT, {"key": b"a", "value": bytes(2048)}, errors.RequestTooLarge),
        (DELETE_RANGE, {"range_end": b"\0"}, errors.EmptyKey),
        (TXN, {"success": [pb.RequestOp()]}, errors.KeyNotFound),
        (TXN, {"success": [txn_op("put", key=b"a")] * 2}, errors.DuplicateKey),
        (TXN, {"success": [txn_op("range", key=b"a")] * 5}, errors.TooManyOps),
        (TXN, {"compare": [pb.Compare()]}, errors.EmptyKey),
        (TXN, {"success": [txn_op("range", key=b"a", revision=99)]}, errors.FutureRev),
        (
            TXN,
            {"success": [txn_op("range", key=b"a", revision=2, serializable=True)]},
            errors.Compacted,
        ),
        (TXN, {"success": [txn_op("put", key=b"x", lease=77)]}, errors.LeaseNotFound),
        (COMPACT, {"revision": 3}, errors.Compacted),
        (COMPACT, {"revision": 99}, errors.FutureRev),
        (COMPACT, {"revision": 99, "physical": True}, errors.FutureRev),
        (COMPACT, {"revision": 3, "physical": True}, errors.Compacted),
    ],
)
@async_test
async def test_invalid_requests_are_rejected(
    tmp_path: Path, rpc: Any, fields: dict[str, Any], error: type[errors.EtcdError]
) -> None:
    async with run_embedded_member(tmp_path, max_txn_ops=4, max_request_bytes=2000) as (
        member,
        client,
    ):
        for _ in range(3):
            await client.put(b"a")
        await client.call(COMPACT, revision=3)
        assert await client.expect_error(rpc, **fields) == to_grpc_status(error)
        assert await client.put(b"a") == 5  # nothing was written, and the member still works
        assert not member.server.failure.done()


# Deadlines


@async_test
@pytest.mark.interpreted_only
async def test_write_is_applied_after_its_deadline_expires(tmp_path: Path) -> None:
    """The client gets the error immediately, but the entry is in the log and is still applied."""
    async with run_embedded_member(tmp_path) as (member, client):
        # Forces the next write onto the WAL thread.
        member.server.consensus.writer._last_times = WriteSyncDurations(0.0, 1.0)
        with (
            hold_at_failpoint("walBeforeSync"),
            pytest.raises(Exception, match="deadline exceeded"),
        ):
            await client.unary(PUT.path, pb.PutRequest(key=b"k").SerializeToString(), timeout=0.5)
        assert (await client.call(RANGE, key=b"k")).count in (0, 1)
        assert await client.put(b"after") == 3
        assert (await client.call(RANGE, key=b"k")).count == 1
        assert member.server.consensus.proposer.pending == {}


# Compact


@async_test
async def test_physical_compaction_responds_after_completion(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path, compaction_batch_limit=10) as (member, client):
        for number in range(100):
            await client.put(b"k", b"%d" % number)
        failpoint.enable("compactBeforeCommitBatch", "1*sleep(50)")
        try:
            response = await client.call(COMPACT, revision=90, physical=True)
        finally:
            failpoint.disable("compactBeforeCommitBatch")
        server = member.server
        assert response.header.revision == 101
        assert not server.state.store.compactions
        remaining = server.state.backend.range("key", b"", None)
        assert len(remaining) == 12
        with server.state.backend.read_view() as view:
            assert view.get("meta", b"finishedCompactRev") == (90).to_bytes(
                8, "big"
            ) + b"_" + bytes(8)


# RangeStream


async def open_range_stream(client: MemberClient, **fields: Any) -> StreamCall:
    request = pb.RangeRequest(**fields).SerializeToString()
    return await open_server_stream(client, RANGE_STREAM_PATH, request)


async def read_chunks(stream: StreamCall) -> list[pb.RangeResponse]:
    chunks = []
    while (message := await read_stream_message(stream, pb.RangeStreamResponse)) is not None:
        chunks.append(message.range_response)
    return chunks


async def put_keys(client: MemberClient, count: int, size: int = 1) -> None:
    await asyncio.gather(*(client.put(b"k%04d" % i, bytes(size)) for i in range(count)))


@async_test
async def test_range_stream_matches_range(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (_, client):
        await put_keys(client, 137)
        for fields in (
            {},
            {"serializable": True},
            {"keys_only": True},
            {"revision": 50},
            {"limit": 1},
            {"limit": 10},
            {"limit": 11},
            {"limit": 136},
            {"limit": 137},
            {"limit": 138},
            {"limit": -1},
            {"key": b"k0007", "range_end": b""},
            {"key": b"k0100", "range_end": b"k0110"},
            {"key": b"z"},
            {"count_only": True},
            {"count_only": True, "limit": 3},
            {"sort_order": 1},
        ):
            request: dict[str, Any] = {**ALL_KEYS, **fields}
            expected = await client.call(RANGE, **request)
            chunks = await read_chunks(await open_range_stream(client, **request))
            *others, last = chunks
            assert all(chunk.kvs and not chunk.HasField("header") for chunk in others), fields
            assert not any(chunk.more or chunk.count for chunk in others)
            assert [kv for chunk in chunks for kv in chunk.kvs] == list(expected.kvs), fields
            assert (last.header, last.more) == (expected.header, expected.more), fields
            assert last.count == expected.count, fields


@async_test
async def test_chunks_start_small_and_grow_toward_max_request_size(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path, max_request_bytes=20_000) as (_, client):
        await put_keys(client, 300, 100)
        sizes = [
            len(chunk.kvs)
            for chunk in await read_chunks(await open_range_stream(client, **ALL_KEYS))
        ]
        # Each key takes about 110 bytes, and the target size of a chunk is 20,000 bytes.
        assert sizes[:4] == [10, 20, 40, 80]
        assert sum(sizes) == 300
        assert max(sizes) <= 160


@pytest.mark.slow
@async_test
async def test_range_stream_reads_at_fixed_revision(tmp_path: Path) -> None:
    """Concurrent writes do not affect the results, whether their keys sort before or after the
    stream's current position."""
    async with run_embedded_member(tmp_path) as (_, client):
        await put_keys(client, 200, 100_000)
        stream = await open_range_stream(client, **ALL_KEYS)
        first = (await read_stream_message(stream, pb.RangeStreamResponse)).range_response
        assert [kv.key for kv in first.kvs] == [b"k%04d" % i for i in range(10)]
        await client.call(DELETE_RANGE, key=b"k0150", range_end=b"k0160")
        await client.put(b"k0190", b"changed")
        await client.put(b"k0000", b"changed")
        await client.put(b"k0195x", b"new")
        chunks = [first, *await read_chunks(stream)]
        kvs = [kv for chunk in chunks for kv in chunk.kvs]
        assert [kv.key for kv in kvs] == [b"k%04d" % i for i in range(200)]
        assert {kv.value for kv in kvs} == {bytes(100_000)}
        assert (chunks[-1].header.revision, chunks[-1].count) == (201, 200)


@pytest.mark.slow
@async_test
async def test_slow_reader_blocks_only_its_own_stream(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (_, client):
        await put_keys(client, 400, 100_000)
        # This failpoint adds no delay. It is enabled only to count the chunks.
        failpoint.enable("beforeRangeStreamChunk", "sleep(0)")
        try:
            stream = await open_range_stream(client, **ALL_KEYS)
            stream.rpc.pause_reading()
            other_client = client.new_connection()
            for number in range(100):
                await other_client.put(b"x%d" % number)
            chunks_while_paused = failpoint.get_failpoint_status("beforeRangeStreamChunk")[1]
            stream.rpc.resume_reading()
            chunks = await read_chunks(stream)
            assert sum(len(chunk.kvs) for chunk in chunks) == 400
            assert (
                chunks_while_paused
                < failpoint.get_failpoint_status("beforeRangeStreamChunk")[1] / 2
            )
            await other_client.close()
        finally:
            failpoint.disable("beforeRangeStreamChunk")


@async_test
async def test_range_stream_fails_when_its_revision_is_compacted(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (_, client):
        await put_keys(client, 400, 100_000)
        stream = await open_range_stream(client, **ALL_KEYS)
        stream.rpc.pause_reading()
        await client.put(b"new")
        await client.put(b"newer")
        await client.call(COMPACT, revision=403)
        stream.rpc.resume_reading()
        assert await wait_for_stream_end(stream) == to_grpc_status(errors.Compacted)


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({}, to_grpc_status(errors.EmptyKey)),
        ({"key": b"a", "sort_target": 9}, to_grpc_status(errors.InvalidSortOption)),
        (
            {"key": b"a", "sort_order": 2},
            (Code.UNIMPLEMENTED, "RangeStream does not support custom sort orders"),
        ),
        (
            {"key": b"a", "sort_order": 1, "sort_target": 1},
            (Code.UNIMPLEMENTED, "RangeStream does not support custom sort orders"),
        ),
        (
            # etcd accepts this request, but then returns some keys twice and omits others, because
            # it starts each chunk after the last key that it sent.
            {"key": b"a", "sort_target": 1},
            (Code.UNIMPLEMENTED, "RangeStream does not support custom sort orders"),
        ),
        (
            {"key": b"a", "max_create_revision": 1},
            (Code.UNIMPLEMENTED, "RangeStream does not support revision filters"),
        ),
        ({"key": b"a", "revision": 9}, to_grpc_status(errors.FutureRev)),
        ({"key": b"a", "revision": 9, "count_only": True}, to_grpc_status(errors.FutureRev)),
        ({"key": b"a", "revision": 2, "serializable": True}, to_grpc_status(errors.Compacted)),
    ],
)
@async_test
async def test_invalid_range_streams_are_rejected(
    tmp_path: Path, fields: dict[str, Any], expected: tuple[Code, str]
) -> None:
    async with run_embedded_member(tmp_path) as (_, client):
        await client.put(b"a")
        await client.put(b"a")
        await client.call(COMPACT, revision=3)
        assert await wait_for_stream_end(await open_range_stream(client, **fields)) == expected


# HashKV


@async_test
async def test_hash_kv_depends_only_on_history(tmp_path: Path) -> None:
    async with (
        run_embedded_member(tmp_path / "a") as (_, a),
        run_embedded_member(tmp_path / "b") as (_, b),
    ):
        for client in (a, b):
            await client.call(LEASE_GRANT, ID=5, TTL=100)
            for number in range(30):
                await client.put(b"k%d" % (number % 7), b"%d" % number, lease=5 * (number % 2))
            await client.call(DELETE_RANGE, key=b"k3")
        for revision in (0, 1, 10, 32):
            first = await a.call(HASH_KV, revision=revision)
            second = await b.call(HASH_KV, revision=revision)
            assert (first.hash, first.compact_revision) == (second.hash, second.compact_revision)
            assert first.hash_revision == (revision or 32)
        await a.put(b"k3")
        assert (await a.call(HASH_KV)).hash != (await b.call(HASH_KV)).hash
        assert await a.expect_error(HASH_KV, revision=99) == to_grpc_status(errors.FutureRev)
        await a.call(COMPACT, revision=20, physical=True)
        assert await a.expect_error(HASH_KV, revision=19) == to_grpc_status(errors.Compacted)
        assert (await a.call(HASH_KV)).compact_revision == 20
