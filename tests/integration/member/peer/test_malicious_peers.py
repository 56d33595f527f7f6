"""Malformed input from a peer must not cause a crash, a hang or unbounded memory use."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest

from harness.async_runner import async_test, poll_until
from kvorum._member.peer.message_codec import encode_framed_message
from kvorum._member.raft.types import Message, MsgType
from tests.integration.member.peer.transport_harness import (
    CLUSTER_ID,
    FAST_TIMING,
    PeerTransportHarness,
)

pytestmark = pytest.mark.realtime

STREAM_LOST_MESSAGE = "lost TCP streaming connection with remote peer"
OK_HEADERS = b"HTTP/1.1 200 OK\r\nX-Server-Version: 3.7.1\r\nTransfer-Encoding: chunked\r\n\r\n"
HEARTBEAT_FRAME = encode_framed_message(Message(MsgType.HEARTBEAT, 1, 2, 5))


def encode_chunk(data: bytes) -> bytes:
    return b"%x\r\n%b\r\n" % (len(data), data)


@asynccontextmanager
async def connect_to_malicious_peer(
    directory: Path, script: Callable[[asyncio.StreamWriter], object], path: bytes = b"/message/"
) -> AsyncIterator[PeerTransportHarness]:
    """Yield a node that is connected to a fake peer.

    The peer runs `script` for each stream request that matches `path`. It does not respond to any
    other request.
    """

    async def handle_connection(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        headers = await reader.readuntil(b"\r\n\r\n")
        if path in headers:
            writer.write(OK_HEADERS)
            with suppress(OSError):
                await script(writer)
        else:
            await asyncio.sleep(60)
        writer.close()

    server = await asyncio.start_server(handle_connection, "127.0.0.1", 0)
    node = PeerTransportHarness(1, directory, timing=FAST_TIMING._replace(probe=50.0))
    node.transport.add_peer(2, [f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"])
    try:
        yield node
    finally:
        await node.close()
        server.close()


@pytest.mark.parametrize(
    ("path", "sent", "error"),
    [
        (b"/message/", encode_chunk(b"\xff" * 8), "announces"),
        (b"/message/", encode_chunk(bytes(7) + b"\3\xff\xff\xff"), "bad varint"),
        (b"/message/", b"not a chunk\r\n", "malformed HTTP response"),
        (b"/message/", b"ffffffffffffffffffff\r\n", "malformed HTTP response"),
        (b"/message/", encode_chunk(HEARTBEAT_FRAME[:-1]), "closed"),
        (b"/msgapp/", encode_chunk(b"\x09"), "unknown frame type 9"),
        (b"/msgapp/", encode_chunk(b"\x01" + b"\xff" * 8), "an append has"),
        (b"/msgapp/", encode_chunk(b"\x02" + HEARTBEAT_FRAME), "MsgHeartbeat on the msgapp stream"),
    ],
)
@async_test
async def test_malformed_stream_is_closed_and_redialed(
    tmp_path: Path, path: bytes, sent: bytes, error: str
) -> None:
    connections = 0

    async def write_stream(writer: asyncio.StreamWriter) -> None:
        nonlocal connections
        connections += 1
        writer.write(sent)
        await writer.drain()
        if error == "closed":
            return
        await asyncio.sleep(60)

    async with connect_to_malicious_peer(tmp_path, write_stream, path) as node:
        await poll_until(lambda: connections >= 3)
        errors = [str(f["error"]) for text, f in node.log.lines if text == STREAM_LOST_MESSAGE]
        assert error in errors[0]
        assert node.host.received == []


@async_test
async def test_valid_messages_before_malformed_data_are_delivered(tmp_path: Path) -> None:
    delivered = asyncio.Event()

    async def write_stream(writer: asyncio.StreamWriter) -> None:
        writer.write(encode_chunk(HEARTBEAT_FRAME))
        await delivered.wait()
        writer.write(encode_chunk(b"\xff" * 9))
        await asyncio.sleep(60)

    async with connect_to_malicious_peer(tmp_path, write_stream) as node:
        await poll_until(lambda: node.host.received)
        delivered.set()
        await poll_until(lambda: STREAM_LOST_MESSAGE in node.log.get_messages())
        assert node.host.received[0] == Message(MsgType.HEARTBEAT, 1, 2, 5)


@async_test
async def test_messages_sent_byte_by_byte_are_delivered(tmp_path: Path) -> None:
    """Every byte counts as activity, so the stream stays open."""

    async def write_stream(writer: asyncio.StreamWriter) -> None:
        for byte in HEARTBEAT_FRAME * 20:
            writer.write(encode_chunk(bytes((byte,))))
            await writer.drain()
        await asyncio.sleep(60)

    async with connect_to_malicious_peer(tmp_path, write_stream) as node:
        await poll_until(lambda: len(node.host.received) == 20)
        assert STREAM_LOST_MESSAGE not in node.log.get_messages()


@async_test
async def test_incomplete_huge_message_times_out(tmp_path: Path) -> None:
    async def write_stream(writer: asyncio.StreamWriter) -> None:
        writer.write(encode_chunk((500 << 20).to_bytes(8, "big") + b"x" * 1000))
        await asyncio.sleep(60)

    async with connect_to_malicious_peer(tmp_path, write_stream) as node:
        await poll_until(lambda: STREAM_LOST_MESSAGE in node.log.get_messages())
        errors = [str(f["error"]) for text, f in node.log.lines if text == STREAM_LOST_MESSAGE]
        assert errors[0].startswith("no data received for")


@async_test
async def test_stream_without_response_headers_times_out(tmp_path: Path) -> None:
    async def never_respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await asyncio.sleep(60)

    server = await asyncio.start_server(never_respond, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    node = PeerTransportHarness(1, tmp_path, timing=FAST_TIMING._replace(idle=0.1))
    node.transport.add_peer(2, [f"http://127.0.0.1:{port}"])

    def has_logged_timeout() -> bool:
        errors = [str(fields.get("error")) for _, fields in node.log.lines]
        return any("no data received for 0.1s" in error for error in errors)

    await poll_until(has_logged_timeout)
    await node.close()
    server.close()


# --- malformed requests to the peer port


PEER_HEADERS = (
    b"X-Server-From: 2\r\nX-Server-Version: 3.5.1\r\nX-Min-Cluster-Version: 3.0.0\r\n"
    b"X-Etcd-Cluster-ID: %x\r\nHost: x\r\n" % CLUSTER_ID
)


async def send_raw_request(node: PeerTransportHarness, data: bytes) -> bytes:
    reader, writer = await asyncio.open_connection("127.0.0.1", node.port)
    writer.write(data)
    response = await reader.read()
    writer.close()
    return response


@pytest.mark.parametrize(
    ("data", "status"),
    [
        (b"\x16\x03\x01\x00\xa5\x01\x00\x00", b"400"),
        (
            b"POST /raft HTTP/1.1\r\nContent-Length: 99999999999\r\n" + PEER_HEADERS + b"\r\n",
            b"413",
        ),
        pytest.param(
            b"POST /kvorum/records HTTP/1.1\r\nConnection: close\r\nContent-Length: 150000\r\n"
            + PEER_HEADERS
            + b"\r\n"
            + b"[]," * 50_000,
            b"413",
            id="oversized JSON",
        ),
        (b"GET / HTTP/1.1\r\n" + b"X: " + b"y" * 100_000 + b"\r\n", b"431"),
        (
            b"POST /raft HTTP/1.1\r\nConnection: close\r\nContent-Length: 3\r\n"
            + PEER_HEADERS
            + b"\r\n\xff\xff\xff",
            b"400",
        ),
    ],
)
@async_test
async def test_malformed_or_oversized_request_is_rejected(
    tmp_path: Path, data: bytes, status: bytes
) -> None:
    async with PeerTransportHarness(1, tmp_path) as node:
        assert (await send_raw_request(node, data)).startswith(b"HTTP/1.1 " + status)
        assert node.host.received == []
