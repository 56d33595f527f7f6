"""A peer that cannot be dialled gets databases over connections that it opens itself."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import pytest

from kvorum.member.peer import handshake, reverse
from kvorum.member.peer.handshake import IMAGES, Identity
from kvorum.member.peer.http_client import HttpClient
from tests.harness.loops import story, until
from tests.integration.member.peer.peerlab import CLUSTER, FAST, Node
from tests.integration.member.peer.peersite import serving
from tests.integration.member.peer.test_snapshots import blocks, lend

MIB = 1 << 20


async def silent(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Take everything and answer nothing."""
    while await reader.read(1 << 16):
        pass
    writer.close()


async def breaking(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Answer small requests, and reset a connection that brings more than a megabyte."""
    got = 0
    while data := await reader.read(1 << 16):
        got += len(data)
        if b"/raft/probing" in data:
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}")
        if got > MIB:
            writer.transport.abort()
            return
    writer.close()


@asynccontextmanager
async def one_way(tmp_path: Path, url: str) -> AsyncIterator[tuple[Node, Node]]:
    """Two members. The first one dials the second one at ``url``, where it is not."""
    timing = FAST._replace(dial=0.3)
    async with Node(1, tmp_path, timing=timing) as one, Node(2, tmp_path, timing=timing) as two:
        one.transport.add_peer(two.id, [url])
        two.knows(one)
        await until(lambda: one.streams_to(two))
        yield one, two


async def send(one: Node, two: Node) -> bool:
    """Send a database of 2 MiB. Returns whether it has arrived."""
    lend(one, 32)
    seen = len(one.host.reports)
    one.transport.send([one.snapshot(two, 42)])
    await until(lambda: len(one.host.reports) > seen)
    return one.host.reports[-1][1]


@story
@pytest.mark.parametrize("image", [False, True])
async def test_a_peer_that_refuses_connections(tmp_path: Path, image: bool) -> None:
    async with one_way(tmp_path, "http://127.0.0.1:1") as (one, two):
        one.host.lends_images = image
        one.host.index = b"index" if image else None
        assert await send(one, two)
        ((message, path),) = two.host.snapshots
        assert message == one.snapshot(two, 42)
        assert path.read_bytes() == b"".join(blocks(32))
        assert len(two.host.indexes) == image
        await until(lambda: two.streams_to(one))


@story
async def test_a_peer_whose_port_is_silent(tmp_path: Path) -> None:
    async with serving(silent) as url, one_way(tmp_path, url) as (one, two):
        assert await send(one, two)
        assert await send(one, two)


@story
async def test_a_connection_that_breaks_under_a_database(tmp_path: Path) -> None:
    async with serving(breaking) as url, one_way(tmp_path, url) as (one, two):
        assert not await send(one, two)
        assert await send(one, two)


@story
async def test_a_peer_whose_answers_are_lost(tmp_path: Path) -> None:
    """It sees the streams that we open, and would write its messages to nobody."""
    async with AsyncExitStack() as stack:
        targets: list[Node] = []

        async def deaf(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            _, onward = await asyncio.open_connection("127.0.0.1", targets[0].port)
            while data := await reader.read(1 << 16):
                onward.write(data)
            onward.close()
            writer.close()

        url = await stack.enter_async_context(serving(deaf))
        timing = FAST._replace(dial=0.3)
        one = await stack.enter_async_context(Node(1, tmp_path, timing=timing))
        two = await stack.enter_async_context(Node(2, tmp_path, timing=timing))
        targets.append(two)
        one.transport.add_peer(two.id, [url])
        two.knows(one)
        established = "established TCP streaming connection with remote peer"
        readers = {"stream Message", "stream MsgApp v2"}
        await until(
            lambda: (
                readers
                == {f.get("stream_reader_type") for t, f in one.log.lines if t == established}
                - {None}
            )
        )
        two.transport.send([two.message(one, commit=7)])
        await until(lambda: one.host.got)
        assert [message.commit for message in one.host.got] == [7]


@story
async def test_the_usual_way_is_taken_if_it_works(tmp_path: Path) -> None:
    async with Node(1, tmp_path) as one, Node(2, tmp_path) as two:
        one.knows(two)
        two.knows(one)
        await until(lambda: one.streams_to(two))
        assert await send(one, two)
        assert not any("opened a connection" in text for text in two.log.texts())


@pytest.mark.interpreted_only
@story
async def test_a_peer_of_etcds_is_not_asked(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It would give the message to its Raft, which takes it for its own."""
    monkeypatch.setattr(handshake, "FORMAT", "")  # the value of the header by which we know ours
    async with one_way(tmp_path, "http://127.0.0.1:1") as (one, two):
        assert not await send(one, two)
        one.transport.send([one.message(two, commit=7)])
        await until(lambda: two.host.got)
        assert [message.commit for message in two.host.got] == [7]
        assert not any("opened a connection" in text for text in two.log.texts())


@story
async def test_a_peer_that_never_dials_fails_the_snapshot(tmp_path: Path) -> None:
    async with one_way(tmp_path, "http://127.0.0.1:1") as (one, two):
        two.transport.ctx.serve = None  # as in a release that does not know the message
        one.transport.peers[2]._dialer.failed(one.http.dialer)
        assert not await send(one, two)


@story
@pytest.mark.parametrize(
    ("sender", "cluster", "wanted", "status"),
    [(2, CLUSTER, False, 409), (9, CLUSTER, True, 404), (2, 0xBAD, True, 412)],
)
async def test_connections_that_nobody_has_asked_for(
    tmp_path: Path, sender: int, cluster: int, wanted: bool, status: int
) -> None:
    async with one_way(tmp_path, "http://127.0.0.1:1") as (one, two):
        two.transport.ctx.serve = None
        dialer = one.transport.peers[2].reverse
        if not wanted:
            dialer.can_ask = lambda: False
        await until(lambda: dialer.wanted == wanted)
        http = HttpClient()
        headers = Identity(sender, cluster).stream_headers(one.id)
        headers |= {"Connection": "Upgrade", "Upgrade": reverse.PROTOCOL}
        path = f"{reverse.PATH}{sender:x}"
        reply = await http.request("GET", one.url, path, headers=headers, timeout=5)
        assert reply.status == status
        assert IMAGES in headers
        await http.close()
