"""Tests for streams between peer transports: delivery, ordering, failures and reconnection."""

from __future__ import annotations

import asyncio
import sys
import time
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest

from harness.async_runner import async_test, poll_until
from harness.free_ports import free_port
from harness.socket_blackhole import drop_incoming_packets
from kvorum._member.peer import stream_writer
from kvorum._member.peer.http_handler import PEER_LIMITS
from kvorum._member.peer.stream_writer import MAX_QUEUED_MESSAGES
from kvorum._member.raft.types import Entry, Message, MsgType
from tests.integration.member.peer.fake_servers import run_tcp_server
from tests.integration.member.peer.transport_harness import (
    FAST_TIMING,
    PeerTransportHarness,
    start_nodes,
)

pytestmark = pytest.mark.realtime

STREAM_LOST_MESSAGE = "lost TCP streaming connection with remote peer"


class ManualStreamReader:
    """A fake peer that opens a stream with a raw HTTP request, and reads only on demand."""

    def __init__(self, node: PeerTransportHarness, member: int, kind: str = "message") -> None:
        self.node = node
        self.request = (
            f"GET /raft/stream/{kind}/{member:x} HTTP/1.1\r\nHost: x\r\n"
            f"X-Server-From: {member:x}\r\nX-Etcd-Cluster-ID: c1c1\r\nX-Raft-To: {node.id:x}\r\n"
            "X-Server-Version: 3.5.1\r\nX-Min-Cluster-Version: 3.0.0\r\n\r\n"
        )
        self.reader: asyncio.StreamReader
        self.writer: asyncio.StreamWriter

    async def open(self) -> None:
        self.reader, self.writer = await asyncio.open_connection(
            "127.0.0.1", self.node.port, limit=1 << 16
        )
        self.writer.write(self.request.encode())
        headers = await self.reader.readuntil(b"\r\n\r\n")
        assert headers.startswith(b"HTTP/1.1 200 ")

    async def read_chunk(self) -> bytes:
        size = int(await self.reader.readline(), 16)
        return (await self.reader.readexactly(size + 2))[:-2]

    def close(self) -> None:
        self.writer.transport.abort()


@async_test
async def test_messages_arrive_in_order_on_each_stream(tmp_path: Path) -> None:
    async with start_nodes(3, tmp_path) as (node1, node2, node3):
        for i in range(50):
            node1.transport.send(
                [
                    node1.make_append(node2, i * 2, 10, 3000),
                    node1.make_message(node2, commit=i),
                    node1.make_append(node3, i * 2, 10, 3000),
                    node1.make_message(node3, commit=i),
                ]
            )
            await asyncio.sleep(0)
        for node in (node2, node3):
            await poll_until(lambda node=node: len(node.host.received) == 100)
            heartbeats = [m.commit for m in node.host.received if m.type is MsgType.HEARTBEAT]
            appends = [m for m in node.host.received if m.type is MsgType.APP]
            assert heartbeats == list(range(50))
            assert appends == [node1.make_append(node, i * 2, 10, 3000) for i in range(50)]
        assert node1.host.unreachable == []


@pytest.mark.interpreted_only
@async_test
async def test_batch_for_one_peer_takes_one_write_per_stream(tmp_path: Path) -> None:
    async with start_nodes(2, tmp_path) as (node1, node2):
        peer = node1.transport.peers[node2.id]
        written: list[bytes] = []
        for writer in (peer._msgapp_writer, peer._message_writer):
            response = writer._response
            assert response is not None
            response.write_now = written.append
        node1.transport.send(
            [
                node1.make_append(node2, 0, 5),
                node1.make_message(node2),
                node1.make_append(node2, 1, 5),
                node1.make_message(node2),
            ]
        )
        assert len(written) == 2


@async_test
async def test_streams_reconnect_after_peer_restarts(tmp_path: Path) -> None:
    async with PeerTransportHarness(1, tmp_path) as node1:
        async with PeerTransportHarness(2, tmp_path) as node2:
            node1.add_peers(node2)
            node2.add_peers(node1)
            await poll_until(lambda: node1.has_streams_to(node2) and node2.has_streams_to(node1))
        await poll_until(lambda: node1.transport.active_since(node2.id) is None)
        peer = node1.transport.peers[node2.id]
        # Wait for both streams, because a message written to a closing stream is silently lost.
        await poll_until(
            lambda: not (peer._msgapp_writer.is_attached or peer._message_writer.is_attached)
        )
        node1.transport.send([node1.make_message(node2)])
        await poll_until(lambda: node1.host.unreachable)
        async with PeerTransportHarness(2, tmp_path, port=node2.port) as restarted:
            restarted.add_peers(node1)
            await poll_until(
                lambda: node1.transport.active_since(node2.id) and node1.has_streams_to(node2)
            )
            node1.transport.send([node1.make_append(node2, 0, 10), node1.make_message(node2)])
            await poll_until(lambda: len(restarted.host.received) == 2)
        messages = node1.log.get_messages()
        assert STREAM_LOST_MESSAGE in messages
        assert "peer became inactive (message send to peer failed)" in messages


@async_test
async def test_new_stream_replaces_old_stream(tmp_path: Path) -> None:
    """A peer opens a second stream if it restarts before we notice that its old connection is
    dead."""
    async with PeerTransportHarness(1, tmp_path) as node:
        node.transport.add_peer(2, ["http://127.0.0.1:1"])
        old, new = ManualStreamReader(node, 2), ManualStreamReader(node, 2)
        await old.open()
        await new.open()
        assert await old.read_chunk() == b""  # the old stream ended cleanly
        message = Message(MsgType.HEARTBEAT, 2, 1, 7)
        node.transport.send([message])
        assert (await new.read_chunk())[8:10] == b"\x08\x08"
        assert "closed TCP streaming connection with remote peer" in node.log.get_messages()
        old.close()
        new.close()


@pytest.mark.root
@pytest.mark.skipif(not sys.platform.startswith("linux"), reason="needs Linux's TCP_INFO")
@async_test
async def test_election_does_not_wait_for_blackholed_streams(tmp_path: Path) -> None:
    """After a network partition heals, an existing TCP connection stays stalled until its next
    retransmission. The transport therefore sends votes through the pipeline and reconnects the
    streams."""
    timing = FAST_TIMING._replace(idle=1000.0, silence=0.3)
    async with start_nodes(2, tmp_path, timing=timing) as (node1, node2):
        writers = node1.transport.peers[2]._message_writer, node1.transport.peers[2]._msgapp_writer
        old_responses = [writer._response for writer in writers]
        readers = node2.transport.peers[1]._readers
        await poll_until(lambda: all(reader._stream for reader in readers))
        streams = [reader._stream for reader in readers]
        for stream in streams:
            drop_incoming_packets(stream._conn.transport)
        await poll_until(lambda: all(writer.is_stalled for writer in writers))
        await poll_until(lambda: all(stream.idle_seconds >= timing.silence for stream in streams))
        node1.transport.send(
            [node1.make_message(node2, commit=1), node1.make_message(node2, MsgType.PRE_VOTE)]
        )
        await poll_until(lambda: node2.host.received)
        await poll_until(lambda: all(w._response not in (None, *old_responses) for w in writers))
        node1.transport.send(
            [node1.make_message(node2, commit=2), node1.make_message(node2, MsgType.VOTE)]
        )
        await poll_until(lambda: len(node2.host.received) == 3)
        assert [(m.type, m.commit) for m in node2.host.received] == [
            (MsgType.PRE_VOTE, 0),
            (MsgType.HEARTBEAT, 2),
            (MsgType.VOTE, 0),
        ]


@async_test
async def test_late_post_failure_does_not_leave_peer_inactive(tmp_path: Path) -> None:
    async with start_nodes(2, tmp_path) as (node1, node2):
        status = node1.transport.peers[2].state.status
        status.deactivate("write", "pipeline", "posted while the wire was cut")
        node2.transport.send([node2.make_message(node1)])
        await poll_until(lambda: node1.host.received)
        assert status.is_active


@async_test
async def test_peer_with_only_inbound_connections_is_active(tmp_path: Path) -> None:
    """This simulates a firewall that allows connections in only one direction."""
    async with (
        PeerTransportHarness(1, tmp_path) as node1,
        PeerTransportHarness(2, tmp_path) as node2,
    ):
        node1.transport.add_peer(node2.id, ["http://127.0.0.1:1"])
        disconnects = node1.transport.peers[2].state.status._disconnect_counter
        node2.add_peers(node1)
        await poll_until(lambda: node1.has_streams_to(node2))
        since = node1.transport.active_since(node2.id)
        await poll_until(
            lambda: "peer is still reachable over another connection" in node1.log.get_messages()
        )
        assert node1.transport.active_since(node2.id) == since is not None
        node1.transport.send([node1.make_message(node2)])
        await poll_until(lambda: node2.host.received)
        # There is no stream in this direction, so the message is sent in a POST request.
        node2.transport.send([node2.make_message(node1)])
        await poll_until(lambda: node1.host.received)
        assert disconnects.value == 0
        await node2.transport.close()
        await poll_until(lambda: node1.transport.active_since(node2.id) is None)


@async_test
async def test_dead_peer_behind_proxy_is_inactive(tmp_path: Path) -> None:
    """After the peer dies, the proxy keeps our outgoing connections open. Only the incoming
    connections from the peer are closed."""
    async with AsyncExitStack() as stack:
        upstreams: list[asyncio.StreamWriter] = []

        async def proxy_connection(
            reader: asyncio.StreamReader, writer: asyncio.StreamWriter
        ) -> None:
            upstream_reader, upstream_writer = await asyncio.open_connection(
                "127.0.0.1", node2.port
            )
            upstreams.append(upstream_writer)
            upstream_writer.write(await reader.readuntil(b"\r\n\r\n"))
            while data := await upstream_reader.read(1 << 16):
                writer.write(data)

        timing = FAST_TIMING._replace(idle=1000.0, probe=1000.0)
        node1 = await stack.enter_async_context(PeerTransportHarness(1, tmp_path, timing=timing))
        node2 = await stack.enter_async_context(PeerTransportHarness(2, tmp_path, timing=timing))
        node1.transport.add_peer(
            node2.id, [await stack.enter_async_context(run_tcp_server(proxy_connection))]
        )
        node2.add_peers(node1)
        await poll_until(lambda: node1.has_streams_to(node2) and node2.has_streams_to(node1))
        await node2.transport.close()
        await poll_until(lambda: node1.transport.active_since(node2.id) is None)
        assert STREAM_LOST_MESSAGE in node1.log.get_messages()


@async_test
async def test_peer_that_connects_is_dialed_back_immediately(tmp_path: Path) -> None:
    """When a peer connects, the node dials it back without waiting for the reconnect backoff to
    end."""
    async with PeerTransportHarness(
        1, tmp_path, timing=FAST_TIMING._replace(redial=1000.0)
    ) as node1:
        port = free_port()
        node1.transport.add_peer(2, [f"http://127.0.0.1:{port}"])
        await poll_until(lambda: count_dial_failures(node1) == 2)
        async with PeerTransportHarness(2, tmp_path, port=port) as node2:
            node2.add_peers(node1)
            await poll_until(lambda: node1.has_streams_to(node2) and node2.has_streams_to(node1))


def count_dial_failures(node: PeerTransportHarness) -> int:
    """Return the number of failed attempts to open a stream."""
    errors = [str(fields.get("error")) for _, fields in node.log.lines]
    return sum(error.startswith("failed to dial") for error in errors)


@async_test
async def test_dead_peer_is_not_redialed_for_each_message(tmp_path: Path) -> None:
    async with PeerTransportHarness(
        1, tmp_path, timing=FAST_TIMING._replace(redial=1000.0, probe=1000.0)
    ) as node1:
        node2 = PeerTransportHarness(2, tmp_path)
        dials = DialCounter(node1)
        node1.transport.add_peer(2, [node2.url])
        await poll_until(lambda: count_dial_failures(node1) == 2)
        for lost in range(1, 6):
            node1.transport.send([node1.make_message(node2)])
            await poll_until(lambda lost=lost: len(node1.host.unreachable) == lost)
        assert dials.count == 2  # one dial per stream
        # A pre-vote triggers a new dial even during the backoff.
        node1.transport.send([node1.make_message(node2, MsgType.PRE_VOTE)])
        await poll_until(lambda: len(node1.host.unreachable) == 6)
        assert dials.count == 3
        await node2.close()


class DialCounter:
    """Counts a node's outgoing connection attempts."""

    def __init__(self, node: PeerTransportHarness) -> None:
        self.count = 0
        self._connect = node.http.dialer.connect
        node.http.dialer.connect = self.connect

    async def connect(self, *arguments: Any) -> Any:
        self.count += 1
        return await self._connect(*arguments)


@async_test
async def test_stream_without_heartbeats_is_closed(tmp_path: Path) -> None:
    timing = FAST_TIMING._replace(idle=0.2, heartbeat=50.0)
    async with start_nodes(2, tmp_path, timing=timing) as (node1, _):
        await poll_until(lambda: STREAM_LOST_MESSAGE in node1.log.get_messages())
        errors = [str(f.get("error")) for text, f in node1.log.lines if text == STREAM_LOST_MESSAGE]
        assert "no data received for 0.2s" in errors


@async_test
async def test_dialer_falls_back_to_next_url(tmp_path: Path) -> None:
    async with (
        PeerTransportHarness(1, tmp_path) as node1,
        PeerTransportHarness(2, tmp_path) as node2,
    ):
        dead = PeerTransportHarness(3, tmp_path)
        node1.transport.add_peer(node2.id, [dead.url, node2.url])
        node2.add_peers(node1)
        await poll_until(lambda: node1.has_streams_to(node2) and node2.has_streams_to(node1))
        await dead.close()


@async_test
async def test_updated_peer_is_dialed_at_new_urls(tmp_path: Path) -> None:
    async with (
        PeerTransportHarness(1, tmp_path) as node1,
        PeerTransportHarness(2, tmp_path) as node2,
    ):
        node2.add_peers(node1)
        node1.transport.add_peer(node2.id, ["http://127.0.0.1:1"])
        established = "established TCP streaming connection with remote peer"
        await poll_until(lambda: established in node1.log.get_messages())  # the peer dialed us
        assert not node2.has_streams_to(node1)
        node1.transport.update_peer(node2.id, [node2.url])
        await poll_until(lambda: node2.has_streams_to(node1))
        node1.transport.update_peer(99, ["http://127.0.0.1:1"])  # unknown peers are ignored
        assert "updated remote peer" in node1.log.get_messages()


@pytest.mark.slow
@async_test
async def test_dials_are_rate_limited(tmp_path: Path) -> None:
    dials = 0

    async def close_connection(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal dials
        dials += 1
        writer.close()

    server = await asyncio.start_server(close_connection, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    node = PeerTransportHarness(1, tmp_path, timing=FAST_TIMING._replace(redial=0.1, probe=50.0))
    node.transport.add_peer(2, [f"http://127.0.0.1:{port}"])
    started_at = time.monotonic()
    await poll_until(lambda: dials >= 12)
    assert time.monotonic() - started_at > 0.45  # each of two streams dials every 0.1 s
    await node.close()
    server.close()


# --- a peer that does not read


@pytest.mark.interpreted_only
@async_test
async def test_slow_peer_does_not_delay_other_peers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A burst this large fills the socket's send buffer immediately, so the message queue cannot
    # drain after it overflows.
    monkeypatch.setattr(stream_writer, "BURST_BYTES", 1 << 20)
    monkeypatch.setattr(stream_writer, "URGENT_BURST_FACTOR", 1)
    async with (
        PeerTransportHarness(1, tmp_path) as node1,
        PeerTransportHarness(3, tmp_path) as node3,
    ):
        node1.transport.add_peer(2, ["http://127.0.0.1:1"])
        node1.add_peers(node3)
        node3.add_peers(node1)
        await poll_until(lambda: node1.has_streams_to(node3))
        slow = ManualStreamReader(node1, 2)
        await slow.open()
        slow.writer.transport.pause_reading()
        big = b"x" * 100_000
        count = 0
        while 2 not in node1.host.unreachable:
            count += 100
            node1.transport.send(
                [Message(MsgType.HEARTBEAT, 2, 1, n, context=big) for n in range(100)]
                + [node1.make_message(node3, commit=n) for n in range(100)]
            )
            await asyncio.sleep(0)
        await poll_until(lambda: len(node3.host.received) == count)
        assert 3 not in node1.host.unreachable
        writer = node1.transport.peers[2]._message_writer
        assert len(writer._queue) == MAX_QUEUED_MESSAGES
        connections = node1._server.connections
        unsent = max(link.transport.get_write_buffer_size() for link in connections)
        assert unsent < 5 * stream_writer.BURST_BYTES
        assert node1.telemetry.peer.sent_failures.with_labels("2").value > 0
        assert node1.telemetry.peer.sent_failures.with_labels("3").value == 0
        drops = [
            f for t, f in node1.log.lines if t.startswith("dropped internal Raft message since")
        ]
        assert drops[0]["message_type"] == "MsgHeartbeat"
        assert drops[0]["remote_peer_name"] == "stream Message"
        slow.close()
        await poll_until(lambda: not writer.is_attached)
        assert writer._queue == []


@async_test
async def test_lost_stream_with_queued_messages_reports_peer_unreachable(tmp_path: Path) -> None:
    """The queued messages are lost with the stream. Unless the leader is told, it keeps sending
    later entries, which the peer cannot append."""
    async with PeerTransportHarness(1, tmp_path) as node1:
        node1.transport.add_peer(2, ["http://127.0.0.1:1"])
        slow = ManualStreamReader(node1, 2)
        await slow.open()
        slow.writer.transport.pause_reading()
        while not node1.transport.peers[2]._message_writer._queue:
            node1.transport.send([Message(MsgType.HEARTBEAT, 2, 1, 1, context=b"x" * 100_000)])
            await asyncio.sleep(0)
        assert node1.host.unreachable == []
        slow.close()
        await poll_until(lambda: node1.host.unreachable == [2])


@async_test
async def test_peer_that_stops_reading_is_disconnected(tmp_path: Path) -> None:
    limits = PEER_LIMITS.with_overrides(write_stall_timeout=0.2)
    async with PeerTransportHarness(1, tmp_path, limits=limits) as node1:
        node1.transport.add_peer(2, ["http://127.0.0.1:1"])
        slow = ManualStreamReader(node1, 2, "msgapp")
        await slow.open()
        slow.writer.transport.pause_reading()
        entries = [Entry(1, 1, data=b"x" * 30_000_000)]
        node1.transport.send([Message(MsgType.APP, 2, 1, 1, log_term=1, entries=entries)])
        await poll_until(lambda: not node1.transport.peers[2]._msgapp_writer.is_attached)
        assert STREAM_LOST_MESSAGE in node1.log.get_messages()
        slow.close()


@pytest.mark.interpreted_only
@pytest.mark.parametrize(
    ("situation", "expected_pauses"),
    [
        ("catching up", 4),
        ("falling behind", 1),
        ("uncommitted", 0),
        ("voter down", 0),
        ("learner down", 4),
        ("leadership transfer", 0),
        ("proposals", 0),
    ],
)
@async_test
async def test_stream_pauses_only_if_nobody_waits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, situation: str, expected_pauses: int
) -> None:
    """A leader pauses between bursts of committed entries, so that it can serve its clients.

    Forwarded proposals have the index 0, and were once mistaken for committed entries. The
    responses to heartbeats then waited behind them, until the leader stepped down.
    """
    monkeypatch.setattr(stream_writer, "BURST_BYTES", 150)  # an urgent burst has two messages
    async with start_nodes(2, tmp_path) as (node1, node2):
        messages = [node1.make_append(node2, n, 1500) for n in range(5)]
        for message in messages:
            message.commit = 0 if situation == "uncommitted" else 100
        if situation == "proposals":
            entries = [Entry(0, 0, data=bytes(1500))]
            messages = [Message(MsgType.PROP, node2.id, node1.id, entries=entries)] * 5
        elif situation in ("voter down", "learner down"):
            node1.host.learners = {3} if situation == "learner down" else set()
            node1.transport.add_peer(3, ["http://127.0.0.1:1"])
        node1.host.has_transferee = situation == "leadership transfer"
        ctx, delays, ticks = node1.transport.ctx, [], iter(range(10_000))
        loop = ctx.loop

        class RecordingLoop:
            def __getattr__(self, name: str) -> Any:
                return getattr(loop, name)

            def call_later(self, delay: float, callback: Any, *arguments: Any) -> Any:
                if getattr(callback, "__name__", "") == "_resume_writing":
                    delays.append(delay)
                    if situation == "falling behind":
                        messages[-1].commit += 1  # as fast as entries are sent
                return loop.call_later(delay, callback, *arguments)

        ctx.perf_counter = lambda: next(ticks) * 1.0  # so every pause reaches the limit
        ctx.loop = RecordingLoop()
        node1.transport.send(messages)
        await poll_until(lambda: len(node2.host.received) == 5)
        assert node2.host.received == messages
        pauses = [stream_writer.MAX_CATCH_UP_DELAY_SECONDS] * expected_pauses
        gaps = 2 if situation in ("uncommitted", "proposals") else 4
        assert delays == pytest.approx(pauses + [0] * (gaps - expected_pauses))


# --- membership changes


@async_test
async def test_removed_peer_receives_no_more_messages(tmp_path: Path) -> None:
    async with start_nodes(3, tmp_path) as (node1, node2, node3):
        node1.transport.remove_peer(node2.id)
        assert node1.transport.active_since(node2.id) is None
        node1.transport.send([node1.make_message(node2), node1.make_message(node3)])
        await poll_until(lambda: node3.host.received)
        await poll_until(lambda: not node2.has_streams_to(node1))
        assert node2.host.received == []
        node1.transport.remove_peer(node2.id)
        assert "skipped removing already removed peer" in node1.log.get_messages()
        ignored = "ignored message send request; unknown remote peer target"
        assert ignored in node1.log.get_messages()


# --- shutdown and probing


@async_test
async def test_close_ends_all_streams_so_listener_can_drain(tmp_path: Path) -> None:
    async with start_nodes(2, tmp_path) as (node1, node2):
        server = node1._server
        assert server is not None
        await node1.transport.close()
        node1.transport.send([node1.make_message(node2), node1.make_snapshot(node2)])
        await poll_until(lambda: node1.host.snapshot_reports == [(node2.id, False)])
        await server.drain(5.0)
        assert not server.connections


@async_test
async def test_prober_logs_clock_drift_and_dead_peer(tmp_path: Path) -> None:
    async with (
        PeerTransportHarness(1, tmp_path) as node1,
        PeerTransportHarness(2, tmp_path) as node2,
    ):
        node2.transport.ctx.time_ns = lambda: 1_000_000_000
        node1.transport.add_peer(node2.id, [node2.url])
        prober = node1.transport.peers[node2.id]._prober
        prober._log_failures_after = 0.0
        await poll_until(lambda: "prober found high clock drift" in node1.log.get_messages())
        node2.stop_listening()
        await poll_until(lambda: "prober detected unhealthy status" in node1.log.get_messages())
        drifts = [t for t in node1.log.get_messages() if t == "prober found high clock drift"]
        assert len(drifts) == 1
