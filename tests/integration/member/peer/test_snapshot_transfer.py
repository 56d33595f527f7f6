"""Tests for snapshot transfers between members: integrity, memory use and interruptions."""

from __future__ import annotations

import asyncio
import os
import tracemalloc
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest
from google_crc32c import value as crc32c

from harness.async_runner import async_test, poll_until, run_async
from kvorum._member.backend.raw_file_copy import RAW_COPY_FORMAT
from kvorum._member.peer import handshake, snapshot_receiver, snapshot_sender
from kvorum._member.peer.message_codec import encode_framed_message
from kvorum._member.peer.snapshot_sender import RAW_DB_PATH
from kvorum._member.raft import codec
from kvorum._member.snap.errors import SnapError
from tests.integration.member.peer.fake_servers import ScriptedHttpServer
from tests.integration.member.peer.transport_harness import (
    CLUSTER_ID,
    FAST_TIMING,
    PeerTransportHarness,
    SenderRemovedError,
    WrongRecipientError,
    start_nodes,
)

pytestmark = pytest.mark.realtime

MIB = 1 << 20


def generate_blocks(count: int, size: int = 65536) -> Iterator[bytes]:
    """Yield the blocks of a fake database, each with different content."""
    for number in range(count):
        yield number.to_bytes(4, "big") * (size // 4)


def set_fake_database(node: PeerTransportHarness, count: int, size: int = 65536) -> None:
    node.host.database = generate_blocks(count, size)
    node.host.database_size = count * size


def list_snapshot_files(node: PeerTransportHarness) -> list[str]:
    return os.listdir(node.host.directory)


@pytest.mark.slow
@async_test
async def test_50_mb_snapshot_is_sent_in_bounded_memory(tmp_path: Path) -> None:
    async with start_nodes(2, tmp_path) as (node1, node2):
        set_fake_database(node1, 800)
        tracemalloc.start()
        node1.transport.send([node1.make_snapshot(node2, 42)])
        await poll_until(lambda: node1.host.snapshot_reports)
        peak = tracemalloc.get_traced_memory()[1]
        tracemalloc.stop()
        assert node1.host.snapshot_reports == [(node2.id, True)]
        ((message, path),) = node2.host.snapshots
        assert message == node1.make_snapshot(node2, 42)
        assert path.parent == node2.host.directory
        assert path.name.startswith("tmp")
        with path.open("rb") as file:
            assert all(file.read(65536) == block for block in generate_blocks(800))
            assert file.read() == b""
        assert peak < 15 * MIB, f"{peak} bytes in both members together"
        sent, received = node1.telemetry.transfer, node2.telemetry.transfer
        assert sent.sent.with_labels("2").value == 1
        assert sent.sending.with_labels("2").value == 0
        assert sent.send_seconds.with_labels("2").count == 1
        assert received.received.with_labels("1").value == 1
        assert received.receiving.with_labels("1").value == 0
        assert received.receive_seconds.with_labels("1").count == 1
        assert node2.telemetry.snap.db_fsync.count == node2.telemetry.snap.db_save.count == 1
        assert node1.telemetry.peer.sent_bytes.with_labels("2").value >= 50 * MIB
        assert "sent database snapshot" in node1.log.get_messages()
        assert "received and saved database snapshot" in node2.log.get_messages()


@async_test
async def test_snapshot_transfer_does_not_block_messages(tmp_path: Path) -> None:
    async with start_nodes(2, tmp_path) as (node1, node2):
        set_fake_database(node1, 800)
        node1.transport.send([node1.make_snapshot(node2)])
        await poll_until(lambda: "receiving database snapshot" in node2.log.get_messages())
        node1.transport.send([node1.make_message(node2)])
        await poll_until(lambda: node2.host.received)
        assert node1.host.snapshot_reports == []
        await poll_until(lambda: node1.host.snapshot_reports)


def test_only_small_databases_are_throttled(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshot_sender, "_THROTTLE_BELOW_BYTES", 2 * MIB)
    monkeypatch.setattr(snapshot_sender, "_DELAY_SECONDS_PER_BYTE", 0.2 / MIB)

    async def measure_send_seconds(size: int) -> float:
        async with start_nodes(2, tmp_path) as (node1, node2):
            set_fake_database(node1, size // 65536)
            node1.transport.send([node1.make_snapshot(node2)])
            await poll_until(lambda: node1.host.snapshot_reports)
            assert node1.host.snapshot_reports == [(node2.id, True)]
            return node1.telemetry.transfer.send_seconds.with_labels("2").sum

    assert run_async(measure_send_seconds(MIB)) > 0.19
    monkeypatch.setattr(snapshot_sender, "_DELAY_SECONDS_PER_BYTE", 3600.0)
    run_async(measure_send_seconds(2 * MIB))


@async_test
async def test_database_read_error_fails_snapshot(tmp_path: Path) -> None:
    def read_then_fail() -> Iterator[bytes]:
        yield b"x" * 100_000
        raise OSError("disk error")

    async with start_nodes(2, tmp_path) as (node1, node2):
        node1.host.database = read_then_fail()
        node1.transport.send([node1.make_snapshot(node2)])
        await poll_until(lambda: node1.host.snapshot_reports)
        assert node1.host.snapshot_reports == [(2, False)]
        await poll_until(lambda: node2.telemetry.transfer.receive_failures.children())
        await poll_until(lambda: list_snapshot_files(node2) == [])
        assert node2.host.snapshots == []
        assert node1.telemetry.transfer.send_failures.with_labels("2").value == 1
        failures = [f for t, f in node1.log.lines if t == "failed to send database snapshot"]
        assert "disk error" in str(failures[0]["error"])


@async_test
async def test_receiver_shutdown_fails_snapshot_and_leaves_no_files(tmp_path: Path) -> None:
    async with start_nodes(2, tmp_path) as (node1, node2):
        set_fake_database(node1, 100_000)
        node1.transport.send([node1.make_snapshot(node2)])
        await poll_until(lambda: list_snapshot_files(node2))
        node2.stop_listening()
        await poll_until(lambda: node1.host.snapshot_reports)
        assert node1.host.snapshot_reports == [(2, False)]
        await poll_until(lambda: list_snapshot_files(node2) == [])
        assert node2.host.snapshots == []
        assert node2.telemetry.transfer.receive_failures.with_labels("1").value == 1
        assert node2.telemetry.transfer.receiving.with_labels("1").value == 0


@async_test
async def test_stalled_receiver_fails_snapshot(tmp_path: Path) -> None:
    async def stop_reading(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(100)
        writer.transport.pause_reading()
        await asyncio.sleep(30)

    server = await asyncio.start_server(stop_reading, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    node = PeerTransportHarness(1, tmp_path, timing=FAST_TIMING._replace(idle=0.2))
    node.transport.add_peer(2, [f"http://127.0.0.1:{port}"])
    set_fake_database(node, 10_000)
    receiver = PeerTransportHarness(2, tmp_path)
    node.transport.send([node.make_snapshot(receiver)])
    await poll_until(lambda: node.host.snapshot_reports)
    assert node.host.snapshot_reports == [(2, False)]
    failures = [f for t, f in node.log.lines if t == "failed to send database snapshot"]
    assert failures[0]["error"] == "TimeoutError" or isinstance(failures[0]["error"], TimeoutError)
    await node.close()
    await receiver.close()
    server.close()


@pytest.mark.parametrize(
    "error",
    [
        SenderRemovedError,
        WrongRecipientError,
        SnapError(Path("db"), "broken"),
        OSError("disk full"),
    ],
)
@async_test
async def test_snapshot_rejected_by_host_fails_and_is_deleted(tmp_path: Path, error: Any) -> None:
    async with start_nodes(2, tmp_path) as (node1, node2):
        node2.host.receive_error = error
        set_fake_database(node1, 3)
        node1.transport.send([node1.make_snapshot(node2)])
        await poll_until(lambda: node1.host.snapshot_reports)
        assert node1.host.snapshot_reports == [(2, False)]
        assert list_snapshot_files(node2) == []
        if isinstance(error, SnapError | OSError):
            assert "failed to save incoming database snapshot" in node2.log.get_messages()
        else:
            assert "failed to process Raft message" in node2.log.get_messages()


# --- raw copies of Kvorum's database files


@async_test
async def test_raw_copy_is_sent_to_peer_that_supports_it(tmp_path: Path) -> None:
    async with start_nodes(2, tmp_path) as (node1, node2):
        set_fake_database(node1, 50)
        node1.host.serves_raw_copies = True
        node1.transport.send([node1.make_snapshot(node2, 42)])
        await poll_until(lambda: node1.host.snapshot_reports)
        assert node1.host.snapshot_reports == [(node2.id, True)]
        ((_, path),) = node2.host.snapshots
        # The saved file does not include the checksum.
        assert path.read_bytes() == b"".join(generate_blocks(50))
        log_entries = [
            fields for text, fields in node2.log.lines if text.startswith("received and")
        ]
        assert log_entries[0]["incoming_snapshot_size_bytes"] == 50 * 65536


@async_test
async def test_key_index_is_sent_before_database(tmp_path: Path) -> None:
    async with start_nodes(2, tmp_path) as (node1, node2):
        set_fake_database(node1, 5)
        node1.host.serves_raw_copies = True
        node1.host.index = os.urandom(MIB)
        node1.transport.send([node1.make_snapshot(node2, 42)])
        await poll_until(lambda: node1.host.snapshot_reports)
        assert node1.host.snapshot_reports == [(node2.id, True)]
        (index,) = node2.host.indexes
        assert index.read_bytes() == node1.host.index
        ((_, path),) = node2.host.snapshots
        assert path.read_bytes() == b"".join(generate_blocks(5))
        assert len(list_snapshot_files(node2)) == 2
        received = node2.telemetry.transfer.received.with_labels(node1.transport.ctx.local_id_hex)
        assert received.value == 1


@async_test
async def test_peer_that_rejects_index_still_receives_database(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshot_sender, "INDEX_PATH", "/raft/unknown")
    async with start_nodes(2, tmp_path) as (node1, node2):
        set_fake_database(node1, 5)
        node1.host.serves_raw_copies = True
        node1.host.index = os.urandom(5 * MIB)
        node1.transport.send([node1.make_snapshot(node2, 42)])
        await poll_until(lambda: node1.host.snapshot_reports)
        assert node1.host.snapshot_reports == [(node2.id, True)]
        assert node2.host.indexes == []


# --- validation of incoming snapshots


async def upload_snapshot(
    node: PeerTransportHarness, body: Any, path: str = "/raft/snapshot", **extra_headers: str
) -> tuple[int, bytes]:
    headers = {
        "X-Server-From": "2",
        "X-Server-Version": "3.5.1",
        "X-Min-Cluster-Version": "3.0.0",
        "X-Etcd-Cluster-ID": f"{CLUSTER_ID:x}",
    }
    response = await node.http.request(
        "POST", node.url, path, headers={**headers, **extra_headers}, body=body, timeout=10.0
    )
    return response.status, response.body


async def upload_raw_copy(
    node: PeerTransportHarness, content: bytes, format: str = RAW_COPY_FORMAT
) -> tuple[int, bytes]:
    body = encode_framed_message(node.make_snapshot(node)) + content
    return await upload_snapshot(node, body, RAW_DB_PATH, **{handshake.DB_FORMAT_HEADER: format})


@pytest.mark.parametrize("size", [0, 1, 3_000_000])
@async_test
async def test_raw_copy_with_valid_checksum_is_accepted(tmp_path: Path, size: int) -> None:
    async with PeerTransportHarness(1, tmp_path) as node:
        data = os.urandom(size)
        assert await upload_raw_copy(node, data + crc32c(data).to_bytes(4, "little")) == (204, b"")
        ((_, path),) = node.host.snapshots
        assert path.read_bytes() == data


@pytest.mark.parametrize("corruption", ["a bit", "the end", "all"])
@async_test
async def test_corrupt_raw_copy_is_rejected(tmp_path: Path, corruption: str) -> None:
    data = bytearray(os.urandom(2_000_000))
    data += crc32c(bytes(data)).to_bytes(4, "little")
    if corruption == "a bit":
        data[1_234_567] ^= 1
    else:
        del data[-4096 if corruption == "the end" else 0 :]
    async with PeerTransportHarness(1, tmp_path) as node:
        status, text = await upload_raw_copy(node, bytes(data))
        assert status == 500
        assert b"its checksum is wrong" in text
        assert node.host.snapshots == []
        await poll_until(lambda: list_snapshot_files(node) == [])


@pytest.mark.parametrize(
    ("body", "status", "text"),
    [
        (b"", 400, b"failed to decode raft message (unexpected EOF)\n"),
        (b"\0\0\0\0\0\0\0\7\x08\x07", 400, b"failed to decode raft message (unexpected EOF)\n"),
        (
            b"\0\0\1\0\0\0\0\0",
            400,
            b"failed to decode raft message"
            b" (a frame announces 1099511627776 bytes, but the limit is 67108864)\n",
        ),
        (b"\0\0\0\0\0\0\0\1\xff", 400, b"failed to decode raft message (bad varint)\n"),
        (b"\0\0\0\0\0\0\0\2\x08\x03", 400, b"wrong raft message type\n"),
        (b"\0\0\0\0\0\0\0\2\x08\x07", 400, b"wrong raft message type\n"),
    ],
)
@async_test
async def test_malformed_snapshot_body_is_rejected(
    tmp_path: Path, body: bytes, status: int, text: bytes
) -> None:
    async def iter_bytes() -> AsyncIterator[bytes]:
        for byte in body:
            yield bytes((byte,))

    async with PeerTransportHarness(1, tmp_path) as node:
        assert await upload_snapshot(node, iter_bytes()) == (status, text)
        assert list_snapshot_files(node) == []
        failures = node.telemetry.transfer.receive_failures.children()
        assert sum(child.value for _, child in failures) == 1


@async_test
async def test_snapshot_for_another_member_is_rejected_before_saving(tmp_path: Path) -> None:
    async def generate_endless_body() -> AsyncIterator[bytes]:
        other = PeerTransportHarness(3, tmp_path)
        yield encode_framed_message(other.make_snapshot(other))
        await other.close()
        while True:
            yield b"x" * 65536

    async with PeerTransportHarness(1, tmp_path) as node:
        status, text = await upload_snapshot(node, generate_endless_body())
        assert status == 500
        assert text.startswith(b"failed to process raft message (")
        assert list_snapshot_files(node) == []


@async_test
async def test_concurrent_incoming_snapshots_are_limited(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshot_receiver, "MAX_INCOMING_SNAPSHOTS", 1)
    async with PeerTransportHarness(1, tmp_path) as node:
        release = asyncio.Event()

        async def generate_stalled_body() -> AsyncIterator[bytes]:
            yield encode_framed_message(node.make_snapshot(node))
            await release.wait()

        first = asyncio.ensure_future(upload_snapshot(node, generate_stalled_body()))
        await poll_until(lambda: list_snapshot_files(node))
        body = encode_framed_message(node.make_snapshot(node))
        status, text = await upload_snapshot(node, body)
        assert (status, text) == (
            500,
            b"failed to save KV snapshot (too many snapshots at the same time)\n",
        )
        release.set()
        assert await first == (204, b"")


@async_test
async def test_snapshot_wire_format_matches_etcd(tmp_path: Path) -> None:
    """The request is a chunked POST whose body is the framed message followed by the database."""
    scripted = ScriptedHttpServer(b"HTTP/1.1 204 No Content\r\n\r\n")
    server = await asyncio.start_server(scripted.handle_connection, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    node, receiver = (
        PeerTransportHarness(1, tmp_path, timing=FAST_TIMING._replace(probe=50.0)),
        PeerTransportHarness(2, tmp_path),
    )
    node.transport.add_peer(2, [f"http://127.0.0.1:{port}"])
    peer = node.transport.peers[2]
    for reader in peer._readers:
        reader.stop()
    set_fake_database(node, 2, 8)
    message = node.make_snapshot(receiver)
    node.transport.send([message])
    await poll_until(lambda: node.host.snapshot_reports == [(2, True)])
    data = codec.encode_message(message)
    assert scripted.request_bodies == [
        len(data).to_bytes(8, "big") + data + bytes(8) + b"\0\0\0\1" * 2
    ]
    headers = scripted.request_headers[0].decode().lower()
    assert headers.startswith("post /raft/snapshot http/1.1\r\n")
    for line in (
        "content-type: application/octet-stream",
        "x-server-from: 1",
        "x-etcd-cluster-id: c1c1",
        f"x-peerurls: {node.url}",
        "transfer-encoding: chunked",
    ):
        assert f"\r\n{line}\r\n" in headers
    await node.close()
    await receiver.close()
    server.close()
