"""Tests for Maintenance.Snapshot: format, consistency, slow clients and the concurrency limit."""

from __future__ import annotations

import asyncio
import hashlib
from pathlib import Path

import pytest

from harness.async_runner import poll_until
from harness.embedded_member import (
    MemberClient,
    async_test,
    read_stream_message,
    run_embedded_member,
    wait_for_stream_end,
)
from harness.grpc_client import COMPACT, HASH_KV, LEASE_GRANT
from kvorum._common.errors import Code
from kvorum._member.api.rpc import snapshot as snapshot_module
from kvorum._member.backend import Backend
from kvorum._member.mvcc.store import Store
from kvorum._member.snap.bolt_convert import convert_bolt_to_backend
from kvorum._wire.bolt.reader import BoltFile
from kvorum._wire.http2.client.calls import StreamCall
from kvorum._wire.pb import etcdserverpb as pb

pytestmark = pytest.mark.realtime

SNAPSHOT_PATH = "/etcdserverpb.Maintenance/Snapshot"


async def open_snapshot_stream(client: MemberClient) -> StreamCall:
    stream = await client.open_stream(SNAPSHOT_PATH)
    await stream.send(pb.SnapshotRequest().SerializeToString())
    await stream.close_send()
    return stream


async def download_snapshot(client: MemberClient) -> list[pb.SnapshotResponse]:
    stream = await open_snapshot_stream(client)
    responses = []
    while (response := await read_stream_message(stream, pb.SnapshotResponse)) is not None:
        responses.append(response)
    return responses


def write_snapshot_file(messages: list[pb.SnapshotResponse], path: Path) -> Path:
    path.write_bytes(b"".join(message.blob for message in messages))
    return path


async def put_keys(client: MemberClient, count: int = 300) -> None:
    await client.call(LEASE_GRANT, ID=7, TTL=1000)
    for number in range(count):
        await client.put(b"k%d" % (number % 50), b"%d" % number * 300, lease=7 * (number % 2))


@async_test
async def test_snapshot_stream_has_blocks_digest_and_version(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (_, client):
        await put_keys(client)
        messages = await download_snapshot(client)
    *blocks, last = messages
    assert {len(block.blob) for block in blocks[:-1]} == {32768}
    assert 0 < len(blocks[-1].blob) <= 32768
    size = sum(len(block.blob) for block in blocks)
    remaining = size
    for block in blocks:
        remaining -= len(block.blob)
        assert (block.remaining_bytes, block.HasField("header")) == (remaining, False)
    digest = hashlib.sha256(b"".join(block.blob for block in blocks)).digest()
    assert (last.blob, last.remaining_bytes) == (digest, 0)
    assert {message.version for message in messages} == {"3.7.0"}
    with BoltFile(write_snapshot_file(messages, tmp_path / "snap")) as file:
        assert file.db_size == size
        assert len(file.buckets()) == 10
        assert len(list(file.items(b"key"))) == 300
        assert len(list(file.items(b"lease"))) == 1


async def hash_snapshot(snapshot: Path, directory: Path) -> tuple[int, int]:
    """Return the revision of a snapshot file and its KV hash at that revision."""
    convert_bolt_to_backend(snapshot, directory / "restored.mdb")
    backend = Backend(directory / "restored.mdb", loop=asyncio.get_running_loop())
    try:
        store = Store(backend)
        store.restore()
        result, rev = await store.hash_kv()
        return rev, result.hash
    finally:
        backend.close()


@pytest.mark.slow
@async_test
async def test_snapshot_is_consistent_under_concurrent_writes(tmp_path: Path) -> None:
    """Each snapshot has the same KV hash as the member at the snapshot's revision."""
    async with run_embedded_member(tmp_path, backend_batch_interval=0.005) as (_, client):
        await put_keys(client)
        await client.call(COMPACT, revision=100)
        stop = asyncio.Event()

        async def write_until_stopped(writer_id: int) -> int:
            count = 0
            while not stop.is_set() or count < 500:
                await client.put(b"w%d/%d" % (writer_id, count % 700), b"x" * 200)
                count += 1
            return count

        writers = [asyncio.create_task(write_until_stopped(writer_id)) for writer_id in range(4)]
        await asyncio.sleep(0.05)
        snapshots = [await download_snapshot(client) for _ in range(3)]
        stop.set()
        assert sum(await asyncio.gather(*writers)) >= 2_000
        revisions = []
        for number, messages in enumerate(snapshots):
            directory = tmp_path / str(number)
            directory.mkdir()
            rev, kv_hash = await hash_snapshot(
                write_snapshot_file(messages, directory / "snap"), directory
            )
            assert (await client.call(HASH_KV, revision=rev)).hash == kv_hash
            revisions.append(rev)
        assert 302 < revisions[0] < revisions[1] < revisions[2]


async def put_large_values(client: MemberClient, megabytes: int = 8) -> None:
    for number in range(megabytes):
        await client.put(b"big%d" % number, bytes(1_000_000))


@async_test
async def test_read_view_is_released_when_client_cancels_or_disconnects(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (member, client):
        await put_large_values(client)
        for mode in ("cancelled", "lost"):
            other_client = client.new_connection()
            stream = await open_snapshot_stream(other_client)
            await read_stream_message(stream, pb.SnapshotResponse)
            assert member.server.state.backend.database.view_count == 1
            if mode == "cancelled":
                stream.cancel()
            else:
                await other_client.close()
            await poll_until(lambda: member.server.state.backend.database.view_count == 0)
            await other_client.close()
        assert (await download_snapshot(client))[-1].remaining_bytes == 0


@pytest.mark.slow
@async_test
async def test_concurrent_snapshots_wait_for_their_turn(tmp_path: Path) -> None:
    async with run_embedded_member(tmp_path) as (member, client):
        await put_large_values(client, 24)
        other_clients = [
            client.new_connection() for _ in range(snapshot_module.MAX_CONCURRENT_SNAPSHOTS)
        ]
        streams = [await open_snapshot_stream(other_client) for other_client in other_clients]
        for stream in streams:
            await read_stream_message(stream, pb.SnapshotResponse)
        assert member.server.state.backend.database.view_count == len(streams)
        waiting = asyncio.create_task(download_snapshot(client))
        await client.put(b"they disturb nobody")
        await asyncio.sleep(0.2)
        assert member.server.state.backend.database.view_count == len(streams)
        assert not waiting.done()
        streams[0].cancel()
        assert (await waiting)[-1].remaining_bytes == 0
        statuses = await asyncio.gather(*(wait_for_stream_end(stream) for stream in streams[1:]))
        assert set(statuses) == {(Code.OK, "")}
        for other_client in other_clients:
            await other_client.close()


@pytest.mark.slow
@async_test
async def test_stalled_snapshot_is_aborted_only_for_a_waiting_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshot_module, "STALL_TIMEOUT_SECONDS", 0.1)
    monkeypatch.setattr(snapshot_module, "MAX_CONCURRENT_SNAPSHOTS", 1)
    async with run_embedded_member(tmp_path) as (member, client):
        await put_large_values(client, 24)
        stream = await open_snapshot_stream(client)
        await read_stream_message(stream, pb.SnapshotResponse)
        await asyncio.sleep(1)
        assert member.server.state.backend.database.view_count == 1
        assert (await download_snapshot(client))[-1].remaining_bytes == 0
        code, message = await wait_for_stream_end(stream)
        assert code == Code.ABORTED
        assert message.startswith("snapshot: canceled in favor of another client, because ")
