"""A peer that cannot be dialed receives snapshots over connections that it opens itself."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import pytest

from harness.async_runner import async_test, poll_until
from harness.polling import HANG_SECONDS
from kvorum._member.peer import handshake, reverse_dial
from kvorum._member.peer.handshake import DB_FORMAT_HEADER, LocalIdentity
from kvorum._member.peer.http_client import HttpClient
from tests.integration.member.peer.fake_servers import run_tcp_server
from tests.integration.member.peer.test_snapshot_transfer import generate_blocks, set_fake_database
from tests.integration.member.peer.transport_harness import (
    CLUSTER_ID,
    FAST_TIMING,
    PeerTransportHarness,
)

pytestmark = pytest.mark.realtime

MIB = 1 << 20


async def never_respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Read all input without responding."""
    while await reader.read(1 << 16):
        pass
    writer.close()


async def reset_large_uploads(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Respond to probes, but reset the connection after receiving more than 1 MiB."""
    received = 0
    while data := await reader.read(1 << 16):
        received += len(data)
        if b"/raft/probing" in data:
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}")
        if received > MIB:
            writer.transport.abort()
            return
    writer.close()


@asynccontextmanager
async def connect_one_way(
    tmp_path: Path, url: str
) -> AsyncIterator[tuple[PeerTransportHarness, PeerTransportHarness]]:
    """Yield two nodes. The first cannot dial the second, because it is given `url` instead of the
    second node's real address."""
    timing = FAST_TIMING._replace(dial=0.3)
    async with (
        PeerTransportHarness(1, tmp_path, timing=timing) as node1,
        PeerTransportHarness(2, tmp_path, timing=timing) as node2,
    ):
        node1.transport.add_peer(node2.id, [url])
        node2.add_peers(node1)
        await poll_until(lambda: node1.has_streams_to(node2))
        yield node1, node2


async def send_snapshot(node1: PeerTransportHarness, node2: PeerTransportHarness) -> bool:
    """Send a 2 MiB snapshot, and return whether it arrived."""
    set_fake_database(node1, 32)
    report_count = len(node1.host.snapshot_reports)
    node1.transport.send([node1.make_snapshot(node2, 42)])
    await poll_until(lambda: len(node1.host.snapshot_reports) > report_count)
    return node1.host.snapshot_reports[-1][1]


@async_test
@pytest.mark.parametrize("image", [False, True])
async def test_snapshot_reaches_peer_that_refuses_connections(tmp_path: Path, image: bool) -> None:
    async with connect_one_way(tmp_path, "http://127.0.0.1:1") as (node1, node2):
        node1.host.serves_raw_copies = image
        node1.host.index = b"index" if image else None
        assert await send_snapshot(node1, node2)
        ((message, path),) = node2.host.snapshots
        assert message == node1.make_snapshot(node2, 42)
        assert path.read_bytes() == b"".join(generate_blocks(32))
        assert len(node2.host.indexes) == image
        await poll_until(lambda: node2.has_streams_to(node1))


@async_test
async def test_snapshot_reaches_peer_with_unresponsive_port(tmp_path: Path) -> None:
    async with (
        run_tcp_server(never_respond) as url,
        connect_one_way(tmp_path, url) as (node1, node2),
    ):
        assert await send_snapshot(node1, node2)
        assert await send_snapshot(node1, node2)


@async_test
async def test_snapshot_uses_reverse_connection_after_reset(tmp_path: Path) -> None:
    async with (
        run_tcp_server(reset_large_uploads) as url,
        connect_one_way(tmp_path, url) as (node1, node2),
    ):
        assert not await send_snapshot(node1, node2)
        assert await send_snapshot(node1, node2)


@async_test
async def test_streams_use_reverse_connection_if_responses_are_lost(tmp_path: Path) -> None:
    """The peer accepts the streams that we open, but nothing it writes to them arrives."""
    async with AsyncExitStack() as stack:
        targets: list[PeerTransportHarness] = []

        async def forward_requests_only(
            reader: asyncio.StreamReader, writer: asyncio.StreamWriter
        ) -> None:
            _, upstream = await asyncio.open_connection("127.0.0.1", targets[0].port)
            while data := await reader.read(1 << 16):
                upstream.write(data)
            upstream.close()
            writer.close()

        url = await stack.enter_async_context(run_tcp_server(forward_requests_only))
        timing = FAST_TIMING._replace(dial=0.3)
        node1 = await stack.enter_async_context(PeerTransportHarness(1, tmp_path, timing=timing))
        node2 = await stack.enter_async_context(PeerTransportHarness(2, tmp_path, timing=timing))
        targets.append(node2)
        node1.transport.add_peer(node2.id, [url])
        node2.add_peers(node1)
        established = "established TCP streaming connection with remote peer"
        readers = {"stream Message", "stream MsgApp v2"}
        await poll_until(
            lambda: (
                readers
                == {f.get("stream_reader_type") for t, f in node1.log.lines if t == established}
                - {None}
            )
        )
        node2.transport.send([node2.make_message(node1, commit=7)])
        await poll_until(lambda: node1.host.received)
        assert [message.commit for message in node1.host.received] == [7]


@async_test
async def test_direct_connection_is_preferred(tmp_path: Path) -> None:
    async with (
        PeerTransportHarness(1, tmp_path) as node1,
        PeerTransportHarness(2, tmp_path) as node2,
    ):
        node1.add_peers(node2)
        node2.add_peers(node1)
        await poll_until(lambda: node1.has_streams_to(node2))
        assert await send_snapshot(node1, node2)
        assert not any("opened a connection" in text for text in node2.log.get_messages())


@pytest.mark.interpreted_only
@async_test
async def test_etcd_peer_is_not_sent_reverse_dial_request(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """etcd does not support reverse dial requests. It would pass such a request to Raft, which
    would mistake it for a local message."""
    # Clear the header value that identifies Kvorum peers, so that the peer looks like etcd.
    monkeypatch.setattr(handshake, "RAW_COPY_FORMAT", "")
    async with connect_one_way(tmp_path, "http://127.0.0.1:1") as (node1, node2):
        assert not await send_snapshot(node1, node2)
        node1.transport.send([node1.make_message(node2, commit=7)])
        await poll_until(lambda: node2.host.received)
        assert [message.commit for message in node2.host.received] == [7]
        assert not any("opened a connection" in text for text in node2.log.get_messages())


@async_test
async def test_snapshot_fails_if_peer_never_dials_back(tmp_path: Path) -> None:
    async with connect_one_way(tmp_path, "http://127.0.0.1:1") as (node1, node2):
        # Simulate a peer without support for reverse dialing.
        node2.transport.ctx.serve_connection = None
        node1.transport.peers[2]._dialer.record_failure(node1.http.dialer)
        assert not await send_snapshot(node1, node2)


@async_test
@pytest.mark.parametrize(
    ("sender", "cluster", "is_requested", "status"),
    [(2, CLUSTER_ID, False, 409), (9, CLUSTER_ID, True, 404), (2, 0xBAD, True, 412)],
)
async def test_unsolicited_reverse_connection_is_rejected(
    tmp_path: Path, sender: int, cluster: int, is_requested: bool, status: int
) -> None:
    async with connect_one_way(tmp_path, "http://127.0.0.1:1") as (node1, node2):
        node2.transport.ctx.serve_connection = None
        dialer = node1.transport.peers[2].reverse_dialer
        if not is_requested:
            dialer.can_request_dial = lambda: False
        await poll_until(lambda: dialer.has_waiters == is_requested)
        http = HttpClient()
        headers = LocalIdentity(sender, cluster).build_stream_headers(node1.id)
        headers |= {"Connection": "Upgrade", "Upgrade": reverse_dial.UPGRADE_PROTOCOL}
        path = f"{reverse_dial.REVERSE_PATH}{sender:x}"
        reply = await http.request("GET", node1.url, path, headers=headers, timeout=HANG_SECONDS)
        assert reply.status == status
        assert DB_FORMAT_HEADER in headers
        await http.close()
