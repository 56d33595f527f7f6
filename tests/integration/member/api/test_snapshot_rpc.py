"""Maintenance.Snapshot: whole, a prefix of history, at the client's pace, and few at a time."""

from __future__ import annotations

import asyncio
import hashlib
from math import inf
from pathlib import Path

import pytest

from kvorum.common import errors
from kvorum.common.bolt.reader import BoltFile
from kvorum.common.errors import Code
from kvorum.common.h2.client.calls import StreamCall
from kvorum.common.pb import etcdserverpb as pb
from kvorum.member.api.rpc import snapshot as snapshot_module
from kvorum.member.backend import Backend
from kvorum.member.mvcc.store import Store
from kvorum.member.snap.convert import convert_bolt
from tests.harness.embedded import Client, ending, read, serving, status, story
from tests.harness.loops import until
from tests.harness.rpc import COMPACT, HASH_KV, LEASE_GRANT

SNAPSHOT = "/etcdserverpb.Maintenance/Snapshot"


async def opened(client: Client) -> StreamCall:
    stream = await client.stream(SNAPSHOT)
    await stream.send(pb.SnapshotRequest().SerializeToString())
    await stream.end()
    return stream


async def taken(client: Client) -> list[pb.SnapshotResponse]:
    stream = await opened(client)
    found = []
    while (response := await read(stream, pb.SnapshotResponse)) is not None:
        found.append(response)
    return found


def file_of(messages: list[pb.SnapshotResponse], path: Path) -> Path:
    path.write_bytes(b"".join(message.blob for message in messages))
    return path


async def fill(client: Client, count: int = 300) -> None:
    await client.call(LEASE_GRANT, ID=7, TTL=1000)
    for number in range(count):
        await client.put(b"k%d" % (number % 50), b"%d" % number * 300, lease=7 * (number % 2))


@story
async def test_blocks_digest_and_version(tmp_path: Path) -> None:
    async with serving(tmp_path) as (_, client):
        await fill(client)
        messages = await taken(client)
    *blocks, last = messages
    assert {len(block.blob) for block in blocks[:-1]} == {32768}
    assert 0 < len(blocks[-1].blob) <= 32768
    size = sum(len(block.blob) for block in blocks)
    left = size
    for block in blocks:
        left -= len(block.blob)
        assert (block.remaining_bytes, block.HasField("header")) == (left, False)
    digest = hashlib.sha256(b"".join(block.blob for block in blocks)).digest()
    assert (last.blob, last.remaining_bytes) == (digest, 0)
    assert {message.version for message in messages} == {"3.7.0"}
    with BoltFile(file_of(messages, tmp_path / "snap")) as file:
        assert file.db_size == size
        assert len(file.buckets()) == 10
        assert len(list(file.items(b"key"))) == 300
        assert len(list(file.items(b"lease"))) == 1


async def hash_in(snapshot: Path, folder: Path) -> tuple[int, int]:
    """The revision of a saved snapshot, and the hash there."""
    convert_bolt(snapshot, folder / "restored.mdb")
    backend = Backend(folder / "restored.mdb", loop=asyncio.get_running_loop())
    try:
        store = Store(backend)
        store.restore()
        found, rev = await store.hash_kv()
        return rev, found.hash
    finally:
        backend.close()


@pytest.mark.slow
@story
async def test_while_thousands_of_keys_are_written(tmp_path: Path) -> None:
    """What is saved is the state at one revision: it has the hash that the member has there."""
    async with serving(tmp_path, backend_batch_interval=0.005) as (_, client):
        await fill(client)
        await client.call(COMPACT, revision=100)
        stop = asyncio.Event()

        async def write(name: int) -> int:
            count = 0
            while not stop.is_set() or count < 500:
                await client.put(b"w%d/%d" % (name, count % 700), b"x" * 200)
                count += 1
            return count

        writers = [asyncio.create_task(write(name)) for name in range(4)]
        await asyncio.sleep(0.05)
        saved = [await taken(client) for _ in range(3)]
        stop.set()
        assert sum(await asyncio.gather(*writers)) >= 2_000
        revisions = []
        for number, messages in enumerate(saved):
            folder = tmp_path / str(number)
            folder.mkdir()
            rev, value = await hash_in(file_of(messages, folder / "snap"), folder)
            assert (await client.call(HASH_KV, revision=rev)).hash == value
            revisions.append(rev)
        assert 302 < revisions[0] < revisions[1] < revisions[2]


async def big(client: Client, megabytes: int = 8) -> None:
    for number in range(megabytes):
        await client.put(b"big%d" % number, bytes(1_000_000))


@story
async def test_a_client_that_goes_away(tmp_path: Path) -> None:
    async with serving(tmp_path) as (member, client):
        await big(client)
        for way in ("cancelled", "lost"):
            other = client.another()
            stream = await opened(other)
            await read(stream, pb.SnapshotResponse)
            assert member.server.state.backend.database.views == 1
            if way == "cancelled":
                stream.cancel()
            else:
                await other.close()
            await until(lambda: member.server.state.backend.database.views == 0)
            await other.close()
        assert (await taken(client))[-1].remaining_bytes == 0


@story
async def test_a_client_that_stalls_is_given_up(tmp_path: Path) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(snapshot_module, "STALL", 0.1)
        async with serving(tmp_path) as (member, client):
            await big(client, 24)
            stream = await opened(client)
            await until(lambda: member.server.state.backend.database.views == 1)
            await until(lambda: member.server.state.backend.database.views == 0)
            assert await ending(stream) == (
                Code.ABORTED,
                "snapshot: canceled because the client read no data for 0 seconds",
            )


@pytest.mark.slow
@story
async def test_several_at_once_but_not_many(tmp_path: Path) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(snapshot_module, "PATIENCE", inf)
        await ask_for_one_too_many(tmp_path)


async def ask_for_one_too_many(folder: Path) -> None:
    async with serving(folder) as (member, client):
        await big(client, 24)
        others = [client.another() for _ in range(snapshot_module.MAX_SNAPSHOTS)]
        streams = [await opened(other) for other in others]
        for stream in streams:
            await read(stream, pb.SnapshotResponse)
        assert member.server.state.backend.database.views == len(streams)
        refused = await opened(client)
        assert await ending(refused) == status(errors.RequestTooManyRequests)
        await client.put(b"they disturb nobody")
        streams[0].cancel()
        await until(lambda: member.server.state.backend.database.views == len(streams) - 1)
        assert (await taken(client))[-1].remaining_bytes == 0
        ends = await asyncio.gather(*(ending(stream) for stream in streams[1:]))
        assert set(ends) == {(Code.OK, "")}
        for other in others:
            await other.close()


@pytest.mark.slow
@story
async def test_who_takes_least_leaves_when_another_asks(tmp_path: Path) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(snapshot_module, "PATIENCE", 0.0)
        patch.setattr(snapshot_module, "SLOW", inf)
        async with serving(tmp_path) as (member, client):
            await big(client, 32)
            others = [client.another() for _ in range(snapshot_module.MAX_SNAPSHOTS)]
            streams = [await opened(other) for other in others]
            for number, stream in enumerate(streams):
                for _ in range(10 if number == 2 else 300):
                    await read(stream, pb.SnapshotResponse)
            assert member.server.state.backend.database.views == len(streams)
            assert (await taken(client))[-1].remaining_bytes == 0
            ends = await asyncio.gather(*map(ending, streams))
            code, text = ends.pop(2)
            assert code == Code.ABORTED
            assert text.startswith("snapshot: canceled in favor of another client, because ")
            assert set(ends) == {(Code.OK, "")}
            for other in others:
                await other.close()
