"""The client: against our server, and against a server that misbehaves."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Awaitable, Callable
from contextlib import suppress

import pytest

from kvorum.common.errors import Code
from kvorum.common.h2.core import Limits, RpcError, frames
from kvorum.common.h2.core.frames import END_HEADERS, END_STREAM, HEADERS, ErrorCode
from kvorum.common.h2.core.hpack import encode
from kvorum.common.h2.server import GrpcServer
from tests.harness.channels import CLIENT_LIMITS, Channel
from tests.harness.loops import run, story, until
from tests.harness.streams import messages, server_stream
from tests.integration.common.h2.h2site import Site, serving
from tests.integration.common.h2.h2wire import Reader, grpc

Story = Callable[[Site, Channel], Awaitable[None]]


def against_site(story: Story, **options: object) -> None:
    async def whole() -> None:
        async with serving() as site, Channel("127.0.0.1", site.port, **options) as channel:  # type: ignore[arg-type]
            await story(site, channel)

    run(whole())


def test_unary_calls() -> None:
    async def story(site: Site, channel: Channel) -> None:
        sizes = [0, 1, 16379, 16380, 70_000, 2_000_000]
        for size in sizes:
            assert await channel.unary("/t.S/Now", b"x" * size) == b"x" * size
        many = [channel.unary("/t.S/Later", b"%d" % n) for n in range(500)]
        assert await asyncio.gather(*many) == [b"%d" % n for n in range(500)]
        assert len(site.server.links) == 1

    against_site(story)


def test_errors_have_code_and_message() -> None:
    async def story(site: Site, channel: Channel) -> None:
        with pytest.raises(RpcError) as caught:
            await channel.unary("/t.S/Fail", "wörld 100%".encode())
        assert caught.value.code is not None
        assert (caught.value.code, caught.value.message) == (9, "no: wörld 100%")
        assert str(caught.value) == "FAILED_PRECONDITION: no: wörld 100%"
        assert str(RpcError(77, "odd")) == "77: odd"

    against_site(story)


def test_a_message_too_large_for_the_client() -> None:
    async def story(site: Site, channel: Channel) -> None:
        with pytest.raises(RpcError, match=r"larger than max \(200 vs. 100\)"):
            await channel.unary("/t.S/Now", b"x" * 200)
        assert await channel.unary("/t.S/Now", b"x") == b"x"

    against_site(story, limits=CLIENT_LIMITS.changed(max_receive_message=100))


def test_streams_of_all_kinds() -> None:
    async def story(site: Site, channel: Channel) -> None:
        async with await channel.stream("/t.S/Sum") as sum_up:
            for number in range(100):
                await sum_up.send(b"%d" % number)
            await sum_up.end()
            assert await sum_up.recv() == b"4950"
        call = await server_stream(channel, "/t.S/Count", b"5 0")
        assert [int(message) async for message in messages(call)] == [4, 3, 2, 1, 0]
        async with await channel.stream("/t.S/Echo") as both:
            for number in range(3):
                await both.send(b"%d" % number)
                assert await both.recv() == b"%d" % number
            await both.end()
            assert await both.recv() is None
            assert await both.recv() is None
            assert both._status == (0, "")

    against_site(story)


def test_metadata_goes_there() -> None:
    async def story(site: Site, channel: Channel) -> None:
        more = [("token", "abc")]
        call = asyncio.ensure_future(channel.unary("/t.S/Hold", b"", metadata=more))
        await site.arrived.wait()
        got = site.held[0].metadata
        assert ("token", "abc") in got
        assert ("always", "1") in got
        site.held[0].reply(b"")
        await call

    against_site(story, metadata=[("always", "1")])


def test_deadlines() -> None:
    async def story(site: Site, channel: Channel) -> None:
        with pytest.raises(RpcError, match="DEADLINE_EXCEEDED: context deadline exceeded"):
            await channel.unary("/t.S/Hold", b"", timeout=0.05)
        await until(lambda: site.cancelled == site.held)
        async with await channel.stream("/t.S/Echo", timeout=0.05) as call:
            with pytest.raises(RpcError, match="DEADLINE_EXCEEDED"):
                await call.recv()
        assert await channel.unary("/t.S/Now", b"x", timeout=5) == b"x"

    against_site(story)


def test_cancelling_a_task_cancels_the_call() -> None:
    async def story(site: Site, channel: Channel) -> None:
        call = asyncio.ensure_future(channel.unary("/t.S/Hold", b""))
        await site.arrived.wait()
        call.cancel()
        with pytest.raises(asyncio.CancelledError):
            await call
        await until(lambda: site.cancelled == site.held)
        async with await channel.stream("/t.S/Echo") as both:
            await both.send(b"x")
            assert await both.recv() == b"x"
        await until(lambda: len(site.cancelled) == 2)

    against_site(story)


def test_a_slow_reader_stops_the_server() -> None:
    async def story(site: Site, channel: Channel) -> None:
        call = await server_stream(channel, "/t.S/Count", b"5000 2000")
        await until(lambda: site.largest_backlog >= 100_000)
        count = 0
        async for _ in messages(call):
            count += 1
        assert count == 5000

    against_site(story)


def test_sending_waits_for_the_server() -> None:
    async def story(site: Site, channel: Channel) -> None:
        async with await channel.stream("/t.S/Echo") as call:
            # Nothing of the echo is read, so that everything backs up at last.
            sender = asyncio.ensure_future(flood(call))
            await until(lambda: call.rpc.backlog > 100_000)
            assert not sender.done()
            for _ in range(200):
                assert await call.recv() == b"x" * 100_000
            await sender

    async def flood(call: object) -> None:
        for _ in range(200):
            await call.send(b"x" * 100_000)  # type: ignore[attr-defined]

    against_site(story)


def test_responses_may_cross_any_number_of_cancellations() -> None:
    async def story(site: Site, channel: Channel) -> None:
        calls = [await channel.begun("/t.S/Hold", b"", 60, ()) for _ in range(600)]
        await until(lambda: len(site.held) == 600)
        [link] = site.server.links
        for call, held in zip(calls, list(site.held), strict=True):
            call.future.cancel()
            call.rpc.cancel()
            held.reply(b"too late")
        assert await channel.unary("/t.S/Now", b"x") == b"x"
        assert site.server.links == {link}

    against_site(story)


def test_a_cancelled_stream() -> None:
    async def story(site: Site, channel: Channel) -> None:
        call = await channel.stream("/t.S/Echo")
        await call.send(b"x")
        assert await call.recv() == b"x"
        call.cancel()
        call.cancel()
        with pytest.raises(RpcError, match="CANCELLED: context canceled"):
            await call.recv()
        await until(lambda: len(site.cancelled) == 1)

    against_site(story)


def test_sending_after_the_servers_end() -> None:
    async def story(site: Site, channel: Channel) -> None:
        call = await channel.stream("/t.S/Count")
        await call.send(b"2 0")
        assert [await call.recv() for _ in range(3)] == [b"1", b"0", None]
        with pytest.raises(RpcError, match="already ended"):
            await call.send(b"2 0")

    against_site(story)


def test_a_connection_without_ids_left_is_replaced() -> None:
    async def story(site: Site, channel: Channel) -> None:
        assert await channel.unary("/t.S/Now", b"1") == b"1"
        next(iter(channel.links)).core._next_sid = 2**31 - 1
        assert await channel.unary("/t.S/Now", b"2") == b"2"
        assert await channel.unary("/t.S/Now", b"3") == b"3"
        await until(lambda: len(channel.links) == 1)
        assert next(iter(channel.links)).core._next_sid == 3

    against_site(story)


def test_calls_that_wait_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvorum.common.h2.client.channel._WAITING_CALLS", 3)

    async def script(server: FakePeer) -> None:
        await server.to_the_end()

    async def story(server: FakeServer, channel: Channel) -> None:
        waiting = [
            asyncio.ensure_future(channel.unary("/t.S/Now", b"", timeout=0.1)) for _ in range(3)
        ]
        await asyncio.sleep(0)
        with pytest.raises(RpcError, match="RESOURCE_EXHAUSTED: too many calls are waiting"):
            await channel.unary("/t.S/Now", b"")
        results = await asyncio.gather(*waiting, return_exceptions=True)
        assert all("DEADLINE_EXCEEDED" in str(result) for result in results)
        assert not channel._waiters, "who gave up has left the queue"

    against_fake(script, story)


def test_a_place_that_is_given_up_at_once_goes_to_the_next() -> None:
    async def story(site: Site, channel: Channel) -> None:
        first, second = (asyncio.ensure_future(channel._wait(None)) for _ in range(2))
        await asyncio.sleep(0)
        channel.vacant()
        first.cancel()  # in the turn in which it was woken
        await asyncio.wait_for(second, 5)
        assert first.cancelled()

    against_site(story)


# --- connections ---------------------------------------------------------------------------------


class FakePeer:
    """The server's end of one connection, in raw frames. ``seen`` is what the client sent."""

    def __init__(
        self, number: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self.number = number
        self.reader, self.writer = reader, writer
        self.frames = Reader()
        self.seen: list[str] = []

    async def until(self, text: str) -> None:
        while not any(text in line for line in self.seen):
            data = await self.reader.read(65536)
            if not data:
                raise EOFError(self.seen)
            self.seen += map(str, self.frames.read(data))

    async def to_the_end(self) -> None:
        await self.reader.read()

    def send(self, *parts: bytes) -> None:
        self.writer.write(b"".join(parts))


Script = Callable[[FakePeer], Awaitable[None]]


class FakeServer:
    """Runs a script for each connection."""

    def __init__(self, script: Script) -> None:
        self._script = script
        self.connections = 0
        self.port = 0

    async def __aenter__(self) -> FakeServer:
        self._server = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        self.port = self._server.sockets[0].getsockname()[1]
        return self

    async def __aexit__(self, *exc: object) -> None:
        self._server.close()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections += 1
        assert await reader.readexactly(24) == frames.PREFACE
        try:
            await self._script(FakePeer(self.connections, reader, writer))
        except (EOFError, ConnectionError):
            pass  # the client's end of it; what the script wanted is checked by the story
        finally:
            writer.close()


def head(sid: int, *fields: tuple[bytes, bytes], end: bool = False) -> bytes:
    flags = END_HEADERS | (END_STREAM if end else 0)
    return frames.frame(HEADERS, flags, sid, encode(fields))


OK = (b":status", b"200"), (b"content-type", b"application/grpc")
DONE = ((b"grpc-status", b"0"),)


def reply(sid: int, message: bytes = b"fine") -> bytes:
    data = frames.frame(frames.DATA, 0, sid, grpc(message))
    return head(sid, *OK) + data + head(sid, *DONE, end=True)


def against_fake(
    script: Script,
    story: Callable[[FakeServer, Channel], Awaitable[None]],
    limits: Limits = CLIENT_LIMITS,
) -> None:
    async def whole() -> None:
        async with (
            FakeServer(script) as server,
            Channel("127.0.0.1", server.port, limits=limits) as channel,
        ):
            await story(server, channel)

    run(whole())


DATA = frames.DATA
END = head(1, *DONE, end=True)
REFUSAL = ((b"grpc-status", b"7"), (b"grpc-message", b"a%20b%zz"))

NOT_RIGHT = [
    (head(1, (b":status", b"503"), end=True), 14, "unexpected HTTP status"),
    (head(1, (b":status", b"404")), 12, "HTTP status code received from server: 404"),
    (head(1, (b":status", b"200"), (b"content-type", b"text/html")), 2, "no grpc-status"),
    (head(1, *OK, end=True), 2, "no grpc-status"),
    (head(1, *OK, *DONE, end=True), 13, "received no response message"),
    (head(1, *OK) + frames.frame(DATA, 0, 1, grpc(b"x") * 2) + END, 13, "another message"),
    (head(1, *OK) + frames.frame(DATA, END_STREAM, 1, grpc(b"x")), 13, "without sending trailers"),
    (head(1, *OK) + frames.frame(DATA, 0, 1, grpc(b"xyz")[:-1]) + END, 13, "unexpected EOF"),
    (frames.frame(DATA, 0, 1, grpc(b"x")), 13, "RST_STREAM with error code: PROTOCOL_ERROR"),
    (head(1, *OK) + head(1, *OK), 13, "PROTOCOL_ERROR"),
    (head(1, (b":status", b"abc")), 13, "PROTOCOL_ERROR"),
    (head(1, *OK, *[(b"x-large", b"y" * 7000)] * 2), 13, "FRAME_SIZE_ERROR"),
    (head(1, *OK, *REFUSAL, end=True), 7, "a b%zz"),
    (head(1, *OK, (b"grpc-status", b"x"), end=True), 2, ""),
    (frames.rst_stream(1, ErrorCode.CANCEL), 1, "RST_STREAM with error code: CANCEL"),
    (frames.rst_stream(1, ErrorCode.ENHANCE_YOUR_CALM), 8, "ENHANCE_YOUR_CALM"),
    (frames.rst_stream(1, 99), 13, "error code: 99"),
    (head(2, *OK), 14, "PROTOCOL_ERROR"),
    (head(3, *OK), 14, "PROTOCOL_ERROR"),
    (frames.frame(frames.PUSH_PROMISE, 4, 1, b"\0\0\0\2"), 14, "PROTOCOL_ERROR"),
    (b"HTTP/1.1 400 Bad Request\r\n\r\n", 14, "FRAME_SIZE_ERROR"),
    (b"", 14, "error reading from server: EOF"),
]


@pytest.mark.parametrize(("answer", "code", "text"), NOT_RIGHT)
def test_answers_that_are_not_right(answer: bytes, code: int, text: str) -> None:
    async def script(server: FakePeer) -> None:
        server.send(frames.settings({}))
        await server.until("DATA 1 END")
        server.send(answer)
        if answer and code != Code.UNAVAILABLE:
            await server.to_the_end()

    async def story(server: FakeServer, channel: Channel) -> None:
        with pytest.raises(RpcError) as caught:
            await channel.unary("/t.S/Now", b"hello")
        assert caught.value.code == code
        assert text in caught.value.message

    against_fake(script, story, CLIENT_LIMITS.changed(max_header_list=10_000))


def test_a_refused_call_is_tried_again() -> None:
    async def script(server: FakePeer) -> None:
        server.send(frames.settings({}))
        await server.until("DATA 1 END")
        server.send(frames.rst_stream(1, ErrorCode.REFUSED_STREAM))
        await server.until("DATA 3 END")
        server.send(reply(3))
        await server.to_the_end()

    async def story(server: FakeServer, channel: Channel) -> None:
        assert await channel.unary("/t.S/Now", b"hello", timeout=5) == b"fine"

    against_fake(script, story)


def test_goaway_moves_new_calls_to_a_new_connection() -> None:
    async def script(server: FakePeer) -> None:
        server.send(frames.settings({}))
        await server.until("DATA 1 END")
        if server.number == 1:
            await server.until("DATA 3 END")
            # The second call was not processed, the first is still to be answered.
            server.send(frames.goaway(1, 0, b"bye"))
            await gate.wait()
        server.send(reply(1, b"from %d" % server.number))
        await server.to_the_end()

    gate = asyncio.Event()

    async def story(server: FakeServer, channel: Channel) -> None:
        first = asyncio.ensure_future(channel.unary("/t.S/Now", b"1"))
        second = asyncio.ensure_future(channel.unary("/t.S/Now", b"2"))
        assert await second == b"from 2"
        gate.set()
        assert await first == b"from 1"
        await until(lambda: len(channel.links) == 1)

    against_fake(script, story)


def test_a_lost_connection_fails_its_calls_and_comes_back() -> None:
    async def script(server: FakePeer) -> None:
        server.send(frames.settings({}))
        await server.until("DATA 1 END")
        if server.number > 1:
            server.send(reply(1))
            await server.to_the_end()

    async def story(server: FakeServer, channel: Channel) -> None:
        with pytest.raises(RpcError, match="UNAVAILABLE"):
            await channel.unary("/t.S/Now", b"1")
        assert await channel.unary("/t.S/Now", b"2") == b"fine"
        assert server.connections == 2

    against_fake(script, story)


@pytest.mark.parametrize("then", ["the stream is reset", "the connection is lost"])
def test_an_answer_that_is_all_here_stays_though_nobody_has_read_it(then: str) -> None:
    """More messages than are held for a reader, who is still busy sending."""

    async def script(server: FakePeer) -> None:
        server.send(frames.settings({}))
        await server.until("DATA 1")
        messages = [frames.frame(DATA, 0, 1, grpc(b"%d" % number)) for number in range(100)]
        server.send(head(1, *OK), *messages, END)
        if then == "the stream is reset":
            server.send(frames.rst_stream(1, ErrorCode.NO_ERROR))
        await server.to_the_end()

    async def story(server: FakeServer, channel: Channel) -> None:
        call = await channel.stream("/t.S/Now")
        (link,) = channel.links
        sender = asyncio.ensure_future(call.send(b"x" * 1_000_000))
        if then == "the connection is lost":
            await until(lambda: call.rpc.peer_done)
            link.transport.abort()
        await sender
        assert not link.core.streams
        await call.send(b"x" * 1_000_000)
        assert call.rpc.backlog == 0
        assert [int(message) async for message in messages(call)] == list(range(100))
        assert call._status == (0, "")

    against_fake(script, story)


def test_a_call_that_the_server_has_closed_is_given_up_in_silence() -> None:
    """RFC 9113 section 5.1: nothing is sent on a closed stream."""
    seen: list[str] = []

    async def script(server: FakePeer) -> None:
        server.send(frames.settings({}))
        await server.until("DATA 1")
        messages = [frames.frame(DATA, 0, 1, grpc(b"x"))] * 100
        server.send(head(1, *OK), *messages, END, frames.rst_stream(1, ErrorCode.NO_ERROR))
        await server.until("DATA 3 END")
        seen.extend(server.seen)
        server.send(reply(3))
        await server.to_the_end()

    async def story(server: FakeServer, channel: Channel) -> None:
        async with await channel.stream("/t.S/Now") as call:
            await call.send(b"x")
            (link,) = channel.links
            await until(lambda: not link.core.streams)
            assert not call._status
        assert await channel.unary("/t.S/Now", b"") == b"fine"
        assert not [line for line in seen if line.startswith("RST_STREAM")]

    against_fake(script, story)


def test_keepalive_finds_a_dead_server() -> None:
    async def script(server: FakePeer) -> None:
        server.send(frames.settings({}))
        await server.until("PING")
        await server.to_the_end()

    async def story(server: FakeServer, channel: Channel) -> None:
        with pytest.raises(RpcError, match=r"UNAVAILABLE: .*no response to keepalive ping"):
            await channel.unary("/t.S/Now", b"")

    limits = CLIENT_LIMITS.changed(keepalive_interval=0.1, keepalive_timeout=0.1)
    against_fake(script, story, limits)


@story
async def test_nobody_there() -> None:
    channel = Channel("127.0.0.1", 1)
    for _ in range(2):  # the second comes within the pause, and fails at once
        with pytest.raises(RpcError, match=r"UNAVAILABLE: cannot connect to .*refused"):
            await channel.unary("/t.S/Now", b"")
    await channel.close()
    with pytest.raises(RpcError, match="closed"):
        await channel.unary("/t.S/Now", b"")


@story
async def test_a_server_that_comes_late() -> None:
    async with serving() as site:
        port = site.port
    channel = Channel("127.0.0.1", port)
    with pytest.raises(RpcError, match="UNAVAILABLE"):
        await channel.unary("/t.S/Now", b"")
    server = GrpcServer(Site().methods)
    await server.listen(socket.create_server(("127.0.0.1", port)))
    answer = b""
    while not answer:
        await asyncio.sleep(0)
        with suppress(RpcError):  # until the pause is over
            answer = await channel.unary("/t.S/Now", b"x")
    assert answer == b"x"
    await channel.close()
    server.close()


@story
async def test_closing_ends_what_is_open() -> None:
    async with serving() as site:
        channel = Channel("127.0.0.1", site.port)
        call = asyncio.ensure_future(channel.unary("/t.S/Hold", b"x"))
        await site.arrived.wait()
        stream = await channel.stream("/t.S/Echo")
        await channel.close()
        with pytest.raises(RpcError, match="UNAVAILABLE"):
            await call
        with pytest.raises(RpcError, match="UNAVAILABLE"):
            await stream.recv()
        await until(lambda: len(site.server.links) == 0)
