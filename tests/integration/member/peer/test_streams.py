"""Transports that speak with each other: delivery, order, what breaks and what comes back."""

from __future__ import annotations

import asyncio
import sys
import time
from contextlib import AsyncExitStack
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from kvorum.member.peer import stream_writer
from kvorum.member.peer.service import PEER_LIMITS
from kvorum.member.peer.stream_writer import QUEUE
from kvorum.member.raft.types import Entry, Message, MsgType
from tests.harness.deafening import deafen
from tests.harness.loops import story, until
from tests.harness.ports import free_port
from tests.integration.member.peer.peerlab import FAST, Node, nodes
from tests.integration.member.peer.peersite import serving

LOST = "lost TCP streaming connection with remote peer"


class Mute:
    """A peer that opens a stream by hand and reads only when it is told to."""

    def __init__(self, node: Node, member: int, kind: str = "message") -> None:
        self.node = node
        self.head = (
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
        self.writer.write(self.head.encode())
        head = await self.reader.readuntil(b"\r\n\r\n")
        assert head.startswith(b"HTTP/1.1 200 ")

    async def read_chunk(self) -> bytes:
        size = int(await self.reader.readline(), 16)
        return (await self.reader.readexactly(size + 2))[:-2]

    def close(self) -> None:
        self.writer.transport.abort()


@story
async def test_messages_arrive_in_order_on_each_stream(tmp_path: Path) -> None:
    async with nodes(3, tmp_path) as (one, two, three):
        for turn in range(50):
            one.transport.send(
                [
                    one.append(two, turn * 2, 10, 3000),
                    one.message(two, commit=turn),
                    one.append(three, turn * 2, 10, 3000),
                    one.message(three, commit=turn),
                ]
            )
            await asyncio.sleep(0)
        for node in (two, three):
            await until(lambda node=node: len(node.host.got) == 100)
            beats = [m.commit for m in node.host.got if m.type is MsgType.HEARTBEAT]
            appends = [m for m in node.host.got if m.type is MsgType.APP]
            assert beats == list(range(50))
            assert appends == [one.append(node, turn * 2, 10, 3000) for turn in range(50)]
        assert one.host.unreachable == []


@pytest.mark.interpreted_only
@story
async def test_everything_for_one_peer_is_one_write_a_stream(tmp_path: Path) -> None:
    async with nodes(2, tmp_path) as (one, two):
        peer = one.transport.peers[two.id]
        written: list[bytes] = []
        for writer in (peer._appends, peer._others):
            answer = writer._answer
            assert answer is not None
            answer.write_now = written.append
        one.transport.send(
            [one.append(two, 0, 5), one.message(two), one.append(two, 1, 5), one.message(two)]
        )
        assert len(written) == 2


@story
async def test_streams_come_back_when_a_peer_does(tmp_path: Path) -> None:
    async with Node(1, tmp_path) as one:
        async with Node(2, tmp_path) as two:
            one.knows(two)
            two.knows(one)
            await until(lambda: one.streams_to(two) and two.streams_to(one))
        await until(lambda: one.transport.active_since(two.id) is None)
        peer = one.transport.peers[two.id]
        # Both: what is written into one that is about to end is lost, and nobody hears of it.
        await until(lambda: not (peer._appends.attached or peer._others.attached))
        one.transport.send([one.message(two)])
        await until(lambda: one.host.unreachable)
        async with Node(2, tmp_path, port=two.port) as again:
            again.knows(one)
            await until(lambda: one.transport.active_since(two.id) and one.streams_to(two))
            one.transport.send([one.append(two, 0, 10), one.message(two)])
            await until(lambda: len(again.host.got) == 2)
        texts = one.log.texts()
        assert LOST in texts
        assert "peer became inactive (message send to peer failed)" in texts


@story
async def test_a_new_stream_replaces_the_old(tmp_path: Path) -> None:
    """As when a peer restarts before its old connection is seen to be dead."""
    async with Node(1, tmp_path) as node:
        node.transport.add_peer(2, ["http://127.0.0.1:1"])
        old, new = Mute(node, 2), Mute(node, 2)
        await old.open()
        await new.open()
        assert await old.read_chunk() == b""  # ended in order
        message = Message(MsgType.HEARTBEAT, 2, 1, 7)
        node.transport.send([message])
        assert (await new.read_chunk())[8:10] == b"\x08\x08"
        assert "closed TCP streaming connection with remote peer" in node.log.texts()
        old.close()
        new.close()


@pytest.mark.root
@pytest.mark.skipif(not sys.platform.startswith("linux"), reason="asks the system about TCP")
@story
async def test_an_election_does_not_wait_for_streams_that_were_cut(tmp_path: Path) -> None:
    """TCP is silent after a cut until it tries again; votes are posted, and streams dialled."""
    never = FAST._replace(idle=1000.0, silence=0.3)
    async with nodes(2, tmp_path, timing=never) as (one, two):
        writers = one.transport.peers[2]._others, one.transport.peers[2]._appends
        answers = [writer._answer for writer in writers]
        readers = two.transport.peers[1]._readers
        await until(lambda: all(reader._stream for reader in readers))
        streams = [reader._stream for reader in readers]
        for stream in streams:
            deafen(stream._conn.transport)
        await until(lambda: all(writer.stuck for writer in writers))
        await until(lambda: all(stream.silence >= never.silence for stream in streams))
        one.transport.send([one.message(two, commit=1), one.message(two, MsgType.PRE_VOTE)])
        await until(lambda: two.host.got)
        await until(lambda: all(w._answer not in (None, *answers) for w in writers))
        one.transport.send([one.message(two, commit=2), one.message(two, MsgType.VOTE)])
        await until(lambda: len(two.host.got) == 3)
        assert [(m.type, m.commit) for m in two.host.got] == [
            (MsgType.PRE_VOTE, 0),
            (MsgType.HEARTBEAT, 2),
            (MsgType.VOTE, 0),
        ]


@story
async def test_a_post_that_fails_late_does_not_leave_a_peer_inactive(tmp_path: Path) -> None:
    async with nodes(2, tmp_path) as (one, two):
        status = one.transport.peers[2].contact.status
        status.deactivate("write", "pipeline", "posted while the wire was cut")
        two.transport.send([two.message(one)])
        await until(lambda: one.host.got)
        assert status.active


@story
async def test_a_peer_that_cannot_be_dialled_and_has_dialled_us_is_active(tmp_path: Path) -> None:
    """As behind a firewall that lets one direction through."""
    async with Node(1, tmp_path) as one, Node(2, tmp_path) as two:
        one.transport.add_peer(two.id, ["http://127.0.0.1:1"])
        failed = one.transport.peers[2].contact.status._disconnected
        two.knows(one)
        await until(lambda: one.streams_to(two))
        since = one.transport.active_since(two.id)
        await until(lambda: "peer is still reachable over another connection" in one.log.texts())
        assert one.transport.active_since(two.id) == since is not None
        one.transport.send([one.message(two)])
        await until(lambda: two.host.got)
        two.transport.send([two.message(one)])  # there is no stream to us: it is posted
        await until(lambda: one.host.got)
        assert failed.value == 0
        await two.transport.close()
        await until(lambda: one.transport.active_since(two.id) is None)


@story
async def test_a_peer_that_dies_behind_a_proxy_is_inactive(tmp_path: Path) -> None:
    """The proxy keeps our streams to it open. But its own have ended."""
    async with AsyncExitStack() as stack:
        onward: list[asyncio.StreamWriter] = []

        async def proxy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            behind, ahead = await asyncio.open_connection("127.0.0.1", two.port)
            onward.append(ahead)
            ahead.write(await reader.readuntil(b"\r\n\r\n"))
            while data := await behind.read(1 << 16):
                writer.write(data)

        slow = FAST._replace(idle=1000.0, probe=1000.0)
        one = await stack.enter_async_context(Node(1, tmp_path, timing=slow))
        two = await stack.enter_async_context(Node(2, tmp_path, timing=slow))
        one.transport.add_peer(two.id, [await stack.enter_async_context(serving(proxy))])
        two.knows(one)
        await until(lambda: one.streams_to(two) and two.streams_to(one))
        await two.transport.close()
        await until(lambda: one.transport.active_since(two.id) is None)
        assert LOST in one.log.texts()


@story
async def test_a_peer_that_shows_up_is_dialled_at_once(tmp_path: Path) -> None:
    """However long the pause was meant to be, after so many failures."""
    async with Node(1, tmp_path, timing=FAST._replace(redial=1000.0)) as one:
        port = free_port()
        one.transport.add_peer(2, [f"http://127.0.0.1:{port}"])
        await until(lambda: failures(one) == 2)
        async with Node(2, tmp_path, port=port) as two:
            two.knows(one)
            await until(lambda: one.streams_to(two) and two.streams_to(one))


def failures(node: Node) -> int:
    """How many attempts to open a stream have failed."""
    errors = [str(fields.get("error")) for _, fields in node.log.lines]
    return sum(error.startswith("failed to dial") for error in errors)


@story
async def test_a_peer_that_is_down_is_not_dialled_for_each_message(tmp_path: Path) -> None:
    async with Node(1, tmp_path, timing=FAST._replace(redial=1000.0, probe=1000.0)) as one:
        two = Node(2, tmp_path)
        dials = Dials(one)
        one.transport.add_peer(2, [two.url])
        await until(lambda: failures(one) == 2)
        for lost in range(1, 6):
            one.transport.send([one.message(two)])
            await until(lambda lost=lost: len(one.host.unreachable) == lost)
        assert dials.count == 2  # the streams
        one.transport.send([one.message(two, MsgType.PRE_VOTE)])  # an election does not wait
        await until(lambda: len(one.host.unreachable) == 6)
        assert dials.count == 3
        await two.close()


class Dials:
    """Counts the connections that a node opens, or tries to."""

    def __init__(self, node: Node) -> None:
        self.count = 0
        self._connect = node.http.dialer.connect
        node.http.dialer.connect = self.connect  # type: ignore[method-assign, assignment]

    async def connect(self, *arguments: Any) -> Any:
        self.count += 1
        return await self._connect(*arguments)


@story
async def test_a_stream_without_heartbeats_is_dropped(tmp_path: Path) -> None:
    timing = FAST._replace(idle=0.2, heartbeat=50.0)
    async with nodes(2, tmp_path, timing=timing) as (one, _):
        await until(lambda: LOST in one.log.texts())
        errors = [str(f.get("error")) for text, f in one.log.lines if text == LOST]
        assert "no data received for 0.2s" in errors


@story
async def test_the_next_url_is_tried(tmp_path: Path) -> None:
    async with Node(1, tmp_path) as one, Node(2, tmp_path) as two:
        dead = Node(3, tmp_path)
        one.transport.add_peer(two.id, [dead.url, two.url])
        two.knows(one)
        await until(lambda: one.streams_to(two) and two.streams_to(one))
        await dead.close()


@story
async def test_a_peer_that_moves_is_found_at_its_new_urls(tmp_path: Path) -> None:
    async with Node(1, tmp_path) as one, Node(2, tmp_path) as two:
        two.knows(one)
        one.transport.add_peer(two.id, ["http://127.0.0.1:1"])
        established = "established TCP streaming connection with remote peer"
        await until(lambda: established in one.log.texts())  # theirs to us
        assert not two.streams_to(one)
        one.transport.update_peer(two.id, [two.url])
        await until(lambda: two.streams_to(one))
        one.transport.update_peer(99, ["http://127.0.0.1:1"])  # unknown: nothing to do
        assert "updated remote peer" in one.log.texts()


@pytest.mark.slow
@story
async def test_dials_are_limited(tmp_path: Path) -> None:
    dials = 0

    async def cut(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal dials
        dials += 1
        writer.close()

    server = await asyncio.start_server(cut, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    node = Node(1, tmp_path, timing=FAST._replace(redial=0.1, probe=50.0))
    node.transport.add_peer(2, [f"http://127.0.0.1:{port}"])
    started = time.monotonic()
    await until(lambda: dials >= 12)
    assert time.monotonic() - started > 0.45  # two streams, at once and then every 0.1 s
    await node.close()
    server.close()


# --- a peer that does not read


@pytest.mark.interpreted_only
@story
async def test_a_slow_peer_costs_the_others_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # What a socket takes in one turn: the queue is as full at the end as when it overflowed.
    monkeypatch.setattr(stream_writer, "BURST", 1 << 20)
    async with Node(1, tmp_path) as one, Node(3, tmp_path) as three:
        one.transport.add_peer(2, ["http://127.0.0.1:1"])
        one.knows(three)
        three.knows(one)
        await until(lambda: one.streams_to(three))
        slow = Mute(one, 2)
        await slow.open()
        slow.writer.transport.pause_reading()
        big = b"x" * 100_000
        count = 0
        while 2 not in one.host.unreachable:
            count += 100
            one.transport.send(
                [Message(MsgType.HEARTBEAT, 2, 1, n, context=big) for n in range(100)]
                + [one.message(three, commit=n) for n in range(100)]
            )
            await asyncio.sleep(0)
        await until(lambda: len(three.host.got) == count)
        assert 3 not in one.host.unreachable
        writer = one.transport.peers[2]._others
        assert len(writer._queue) == QUEUE
        links = one._server.links
        unsent = max(link.transport.get_write_buffer_size() for link in links)
        assert unsent < 5 * stream_writer.BURST
        assert one.telemetry.peer.sent_failures.with_labels("2").value > 0
        assert one.telemetry.peer.sent_failures.with_labels("3").value == 0
        drops = [f for t, f in one.log.lines if t.startswith("dropped internal Raft message since")]
        assert drops[0]["message_type"] == "MsgHeartbeat"
        assert drops[0]["remote_peer_name"] == "stream Message"
        slow.close()
        await until(lambda: not writer.attached)
        assert writer._queue == []


@story
async def test_raft_hears_of_messages_that_are_lost_with_their_stream(tmp_path: Path) -> None:
    """Else a leader would go on after entries that the peer never got."""
    async with Node(1, tmp_path) as one:
        one.transport.add_peer(2, ["http://127.0.0.1:1"])
        slow = Mute(one, 2)
        await slow.open()
        slow.writer.transport.pause_reading()
        while not one.transport.peers[2]._others._queue:
            one.transport.send([Message(MsgType.HEARTBEAT, 2, 1, 1, context=b"x" * 100_000)])
            await asyncio.sleep(0)
        assert one.host.unreachable == []
        slow.close()
        await until(lambda: one.host.unreachable == [2])


@story
async def test_a_peer_that_never_reads_again_is_cut_off(tmp_path: Path) -> None:
    limits = PEER_LIMITS.changed(write_stall_timeout=0.2)
    async with Node(1, tmp_path, limits=limits) as one:
        one.transport.add_peer(2, ["http://127.0.0.1:1"])
        slow = Mute(one, 2, "msgapp")
        await slow.open()
        slow.writer.transport.pause_reading()
        entries = [Entry(1, 1, data=b"x" * 30_000_000)]
        one.transport.send([Message(MsgType.APP, 2, 1, 1, log_term=1, entries=entries)])
        await until(lambda: not one.transport.peers[2]._appends.attached)
        assert LOST in one.log.texts()
        slow.close()


@pytest.mark.interpreted_only
@story
async def test_what_is_committed_already_does_not_take_the_whole_loop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The loop has the greater part of its time for others, unless the member would never catch up.
    New entries wait for their turn only, and heartbeats, on the other stream, for nothing."""
    monkeypatch.setattr(stream_writer, "BURST", 1000)
    async with nodes(2, tmp_path) as (one, two):
        appends, loop = one.transport.peers[two.id]._appends, one.transport.ctx.loop
        rests: list[float] = []
        ticks = iter(range(10_000))

        def call_later(delay: float, call: Any) -> Any:
            if call == appends._go_on:
                rests.append(delay)
            return loop.call_later(delay, call)

        one.transport.ctx.timer = lambda: next(ticks) * 0.0005  # each burst takes half a ms
        one.transport.ctx.loop = SimpleNamespace(call_later=call_later, time=loop.time)
        old = [one.append(two, n, 1500) for n in range(5)]
        new = [one.append(two, n, 1500) for n in range(100, 103)]
        for message in (*old, *new):
            message.commit = 100
        old[3].commit = old[4].commit = 101  # by then there is one more, and one was sent
        beats = [one.message(two, context=b"x" * 1500) for _ in range(10)]
        one.transport.send([*old, *new, *beats])
        await until(lambda: len(two.host.got) == 18)
        one.transport.ctx.loop = loop
        assert [m for m in two.host.got if m.type is MsgType.APP] == [*old, *new]
        rest = stream_writer.REST * 0.0005
        assert rests == pytest.approx([0, rest, 0, rest, 0, 0, 0])  # 0: it begins far behind


# --- members come and go


@story
async def test_a_peer_that_is_removed_is_spoken_with_no_more(tmp_path: Path) -> None:
    async with nodes(3, tmp_path) as (one, two, three):
        one.transport.remove_peer(two.id)
        assert one.transport.active_since(two.id) is None
        one.transport.send([one.message(two), one.message(three)])
        await until(lambda: three.host.got)
        await until(lambda: not two.streams_to(one))
        assert two.host.got == []
        one.transport.remove_peer(two.id)
        assert "skipped removing already removed peer" in one.log.texts()
        ignored = "ignored message send request; unknown remote peer target"
        assert ignored in one.log.texts()


# --- closing, and what is counted


@story
async def test_close_ends_every_stream_so_that_a_listener_can_drain(tmp_path: Path) -> None:
    async with nodes(2, tmp_path) as (one, two):
        server = one._server
        assert server is not None
        await one.transport.close()
        one.transport.send([one.message(two), one.snapshot(two)])
        await until(lambda: one.host.reports == [(two.id, False)])
        await server.drain(5.0)
        assert not server.links


@story
async def test_the_prober_tells_of_a_dead_peer_and_of_a_wrong_clock(tmp_path: Path) -> None:
    async with Node(1, tmp_path) as one, Node(2, tmp_path) as two:
        two.transport.ctx.wall = lambda: 1_000_000_000
        one.transport.add_peer(two.id, [two.url])
        prober = one.transport.peers[two.id]._prober
        prober._report_after = 0.0
        await until(lambda: "prober found high clock drift" in one.log.texts())
        two.deaf()
        await until(lambda: "prober detected unhealthy status" in one.log.texts())
        drifts = [t for t in one.log.texts() if t == "prober found high clock drift"]
        assert len(drifts) == 1
