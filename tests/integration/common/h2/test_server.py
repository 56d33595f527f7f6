"""The server on real sockets."""

from __future__ import annotations

import asyncio
import resource
import socket
from collections.abc import Awaitable
from pathlib import Path

import pytest

from kvorum.common.h2.core import Limits, frames
from kvorum.common.h2.server import GrpcServer, HttpRequest, HttpResponse, chunks
from kvorum.common.h2.server.http import ResponseWriter
from kvorum.common.h2.server.http1 import Http1Connection
from kvorum.common.h2.server.server import Link
from kvorum.common.net.credentials import Credentials
from kvorum.common.net.tls.acceptor import Acceptor
from kvorum.common.net.tls.rules import Rules
from tests.harness.certificates import Authority
from tests.harness.channels import Channel
from tests.harness.loops import story, until
from tests.harness.streams import messages, server_stream
from tests.integration.common.h2.h2site import Site, serving
from tests.integration.common.h2.h2wire import Reader, Wire, answer, grpc

GREETED = frames.PREFACE + frames.settings({})

MIB = 1 << 20


class RawClient:
    """Raw bytes over a socket."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer
        self.frames = Reader()
        self.wire = Wire(greet=False)  # builds requests
        self.lines: list[str] = []

    @classmethod
    async def connect(cls, port: int) -> RawClient:
        return cls(*await asyncio.open_connection("127.0.0.1", port))

    async def until(self, text: str) -> list[str]:
        """Read until a line contains the text."""
        while not any(text in line for line in self.lines):
            data = await self.reader.read(65536)
            if not data:
                raise EOFError(self.lines)
            self.lines += map(str, self.frames.read(data))
        return self.lines


@story
async def test_a_call_over_a_socket() -> None:
    async with serving() as site, Channel("127.0.0.1", site.port) as channel:
        assert await channel.unary("/t.S/Now", b"hello") == b"hello"
        assert len(site.server.links) == 1
        assert site.server.message_bytes() == (10, 10)
        assert site.methods["/t.S/Now"].handled[0] == 1


@story
async def test_unix_sockets_and_given_sockets(tmp_path: Path) -> None:
    path = str(tmp_path / "s")
    local = socket.create_server(path, family=socket.AF_UNIX)
    async with serving(sock=local), Channel("local", 0, path=path) as channel:
        assert await channel.unary("/t.S/Now", b"a") == b"a"
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        async with serving(sock=listener), Channel("127.0.0.1", port) as channel:
            assert await channel.unary("/t.S/Now", b"b") == b"b"


@story
async def test_a_given_socket_whose_address_was_taken_since() -> None:
    with socket.socket() as first, socket.socket() as second:
        address = ("127.0.0.1", 0)
        for bound in (first, second):
            bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            bound.bind(address)
            address = bound.getsockname()
        first.listen()
        with pytest.raises(OSError, match="Address already in use"):
            await GrpcServer({}).listen(second)


@story
async def test_answers_of_one_turn_are_one_write(monkeypatch: pytest.MonkeyPatch) -> None:
    writes: list[int] = []
    flush = Link.flush

    def counting(link: Link) -> None:
        writes.append(1)
        flush(link)

    async with serving() as site, Channel("127.0.0.1", site.port) as channel:
        await channel.unary("/t.S/Now", b"")
        calls = [asyncio.ensure_future(channel.unary("/t.S/Hold", b"x")) for _ in range(20)]
        await until(lambda: len(site.held) == 20)
        monkeypatch.setattr(Link, "flush", counting)
        for call in site.held:
            call.reply(b"y")
        assert await asyncio.gather(*calls) == [b"y"] * 20
        assert sum(writes) <= 3  # ours, and the client's acknowledgements


@story
async def test_http_1_and_http_2_on_one_port() -> None:
    async with serving() as site:
        one = await RawClient.connect(site.port)
        one.writer.write(b"P")
        await until(lambda: len(site.server.links) == 1)
        one.writer.write(b"OST /a HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\nhi")
        head = await one.reader.readuntil(b"\r\n\r\n")
        assert b"content-length: 14\r\n" in head
        assert b"date: " in head
        assert await one.reader.readexactly(14) == b"POST /a 1.1 2\n"
        two = await RawClient.connect(site.port)
        for at in range(len(GREETED)):
            two.writer.write(GREETED[at : at + 1])
            await two.writer.drain()
        two.writer.write(two.wire.request(1))
        lines = await two.until("HEADERS 1 END")
        assert lines[3:] == answer(1, b"hello")


@story
async def test_closing_ends_answers_under_way() -> None:
    ended = asyncio.Event()

    async def never(request: HttpRequest) -> HttpResponse:
        try:
            await asyncio.Event().wait()
        finally:
            ended.set()
        raise AssertionError

    server = GrpcServer({}, never)
    listener = socket.create_server(("127.0.0.1", 0))
    await server.listen(listener)
    client = await RawClient.connect(listener.getsockname()[1])
    client.writer.write(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
    await until(lambda: server._responder._tasks)
    server.close()
    await ended.wait()
    assert await client.reader.read() == b""


@story
async def test_growing_answers() -> None:
    async with serving() as site:
        client = await RawClient.connect(site.port)
        client.writer.write(b"GET /grow HTTP/1.1\r\nHost: x\r\n\r\n")
        await client.reader.readuntil(b"\r\n\r\n")
        text = await client.reader.readuntil(b"0\r\n\r\n")
        assert text == b"2\r\n0\n\r\n2\r\n1\n\r\n2\r\n2\n\r\n0\r\n\r\n"
        client.writer.write(b"GET /grow?13 HTTP/1.1\r\nHost: x\r\n\r\n")
        await client.reader.readuntil(b"\r\n\r\n")
        assert await client.reader.read() == b""
        assert len(site.reports) == 1


@pytest.mark.parametrize("waits", [False, True])
@story
async def test_an_answer_that_somebody_takes_over(waits: bool) -> None:
    """It is written to from outside of any request, until it is ended or its client leaves."""
    taken: list[ResponseWriter] = []
    left = asyncio.Event()

    async def later() -> HttpResponse:
        await asyncio.sleep(0)
        return HttpResponse(200, taken.append, [("x-a", "1")])

    def handle(request: HttpRequest) -> HttpResponse | Awaitable[HttpResponse]:
        return later() if waits else HttpResponse(200, taken.append, [("x-a", "1")])

    server = GrpcServer({}, handle)
    listener = socket.create_server(("127.0.0.1", 0))
    await server.listen(listener)
    client = await RawClient.connect(listener.getsockname()[1])
    client.writer.write(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
    head = await client.reader.readuntil(b"\r\n\r\n")
    assert b"\r\nx-a: 1\r\n" in head
    assert b"\r\ntransfer-encoding: chunked\r\n" in head
    taken[0].write(b"one")
    assert await client.reader.readexactly(8) == b"3\r\none\r\n"
    taken[0].end()
    assert await client.reader.readexactly(5) == b"0\r\n\r\n"
    client.writer.write(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
    await client.reader.readuntil(b"\r\n\r\n")
    taken[1].on_cancel = left.set
    client.writer.transport.abort()

    def noticed() -> bool:  # a half-closed connection shows by what cannot be written
        taken[1].write(b"more")
        return left.is_set()

    await until(noticed)
    server.close()


@story
async def test_an_answer_to_a_request_that_was_given_up_goes_nowhere() -> None:
    """Its body did not come in time, and the handler says so when nobody listens any more."""
    answered = asyncio.Event()
    reports: list[BaseException] = []

    async def handle(request: HttpRequest) -> HttpResponse:
        assert request.source is not None
        with pytest.raises(ConnectionResetError):
            async for _ in chunks(request.source):
                pass
        answered.set()
        return HttpResponse(400, b"too late")

    limits = Limits(http_idle_timeout=0.1, header_timeout=0.1)
    server = GrpcServer(
        {},
        handle,
        limits,
        report=lambda _, error: reports.append(error),
        wants_body_stream=lambda request: True,
    )
    listener = socket.create_server(("127.0.0.1", 0))
    await server.listen(listener)
    client = await RawClient.connect(listener.getsockname()[1])
    client.writer.write(b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\n\r\nabc")
    assert await client.reader.read() == b""
    await answered.wait()
    await until(lambda: not server.links)
    assert reports == []
    server.close()


@story
async def test_deadlines_on_a_loop() -> None:
    async with serving() as site:
        client = await RawClient.connect(site.port)
        wire = client.wire
        long = wire.head(1, "/t.S/Hold", ("grpc-timeout", "30S"))
        short = wire.head(3, "/t.S/Hold", ("grpc-timeout", "20m"))
        client.writer.write(
            GREETED
            + long
            + wire.data(1, grpc(b""), end=True)
            + short
            + wire.data(3, grpc(b""), end=True)
        )
        before = asyncio.get_running_loop().time()
        lines = await client.until("HEADERS 3 END")
        assert asyncio.get_running_loop().time() - before >= 0.02
        assert "grpc-status=4 grpc-message=context deadline exceeded" in lines[-1]
        assert site.cancelled == [site.held[1]]


@story
async def test_a_stream_is_produced_no_faster_than_it_is_read() -> None:
    async with serving() as site, Channel("127.0.0.1", site.port) as channel:
        call = await server_stream(channel, "/t.S/Count", b"3000 10000")
        await until(lambda: site.largest_backlog > 0)
        count = 0
        async for message in messages(call):
            assert len(message) > 10_000
            count += 1
        assert count == 3000
        assert site.largest_backlog < 250_000


@story
async def test_a_peer_that_never_reads_is_stopped_then_cut() -> None:
    """Its requests are no longer read once its answers pile up; in the end it is cut, and others
    are served all the while."""
    limits = Limits(write_stall_timeout=0.5)
    async with serving(limits) as site, Channel("127.0.0.1", site.port) as good:
        client = await RawClient.connect(site.port)
        settings = {frames.SettingsParameter.INITIAL_WINDOW_SIZE: 2**31 - 1}
        client.writer.write(
            frames.PREFACE + frames.settings(settings) + frames.window_update(0, 2**31 - 1 - 65535)
        )
        client.writer.transport.pause_reading()  # type: ignore[attr-defined]
        sid = 1
        while len(site.server.links) == 2 or sid < 100:
            client.writer.write(client.wire.request(sid, b"x" * 16_000))
            sid += 2
            if sid % 100 == 1:
                assert await good.unary("/t.S/Now", b"fine") == b"fine"
            for link in site.server.links:
                core = link._core
                assert not isinstance(core, Http1Connection)
                waiting = core.backlog if core is not None else 0  # type: ignore[attr-defined]
                assert waiting + link.transport.get_write_buffer_size() < 6 * MIB
            if client.writer.transport.get_write_buffer_size() > 2**20:
                await until(lambda: len(site.server.links) < 2)
                break
        await until(lambda: len(site.server.links) < 2)
        assert await good.unary("/t.S/Now", b"fine") == b"fine"
        client.writer.transport.abort()


async def first_link(site: Site) -> list[Link]:
    await until(lambda: site.server.links)
    return list(site.server.links)


@story
async def test_a_flood_that_wants_no_answers_read_is_stopped_too() -> None:
    """Answers without DATA are not subject to windows, but they fill the socket as well."""
    limits = Limits(max_unsent=100_000)
    async with serving(limits) as site:
        client = await RawClient.connect(site.port)
        client.writer.transport.pause_reading()  # type: ignore[attr-defined]
        client.writer.write(GREETED)
        link = (await first_link(site))[0]
        sid = 1
        while not link._stopped:
            for _ in range(20):
                # A few bytes each, for an answer that names the method.
                client.writer.write(client.wire.head(sid, "/t.S/" + "N" * 2000, end=True))
                sid += 2
            await asyncio.sleep(0)
        assert link.transport.get_write_buffer_size() < 2 * MIB
        client.writer.transport.resume_reading()  # type: ignore[attr-defined]
        await client.until(f"HEADERS {sid - 2} END")
        assert not link._stopped


@story
async def test_a_socket_that_says_nothing_is_closed() -> None:
    limits = Limits(handshake_timeout=0.2)
    async with serving(limits) as site:
        silent = await RawClient.connect(site.port)
        partial = await RawClient.connect(site.port)
        partial.writer.write(b"PRI * HT")
        assert await silent.reader.read() == b""
        lines = await partial.until("GOAWAY")
        assert "SETTINGS_TIMEOUT" in lines[-1]
        await until(lambda: len(site.server.links) == 0)


@story
async def test_connections_leave_descriptors_to_the_rest_of_the_process(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def is_served(client: RawClient) -> bool:
        client.writer.write(GREETED + client.wire.request(1))
        try:
            await client.until("HEADERS 1 END")
        except (EOFError, ConnectionError):
            return False
        return True

    with socket.socket() as probe:
        end = probe.fileno() + 40
    monkeypatch.setattr(resource, "getrlimit", lambda kind: (end + 10, end + 20))
    async with serving(Limits(spare_files=10)) as site:
        clients = [await RawClient.connect(site.port)]
        while await is_served(clients[-1]):
            clients.append(await RawClient.connect(site.port))
        # Each has a descriptor at either end, and the loop has some.
        assert 10 < len(clients) <= 20
        assert len(site.server.links) == len(clients) - 1
        for client in clients[-3:]:
            client.writer.transport.abort()
        await until(lambda: len(site.server.links) == len(clients) - 3)
        assert await is_served(await RawClient.connect(site.port))


@story
async def test_a_bad_peer_reads_why_before_the_end() -> None:
    async with serving() as site, Channel("127.0.0.1", site.port) as good:
        client = await RawClient.connect(site.port)
        client.writer.write(GREETED + frames.window_update(0, 0) + b"x" * 100_000)
        lines = await client.until("GOAWAY")
        assert "PROTOCOL_ERROR" in lines[-1]
        assert await client.reader.read() == b""
        assert await good.unary("/t.S/Now", b"fine") == b"fine"
        client.writer.close()


@story
async def test_draining() -> None:
    async with serving() as site, Channel("127.0.0.1", site.port) as channel:
        call = asyncio.ensure_future(channel.unary("/t.S/Hold", b"x"))
        await site.arrived.wait()
        idle = await RawClient.connect(site.port)
        await until(lambda: len(site.server.links) == 2)
        drained = asyncio.ensure_future(site.server.drain(10))
        assert await idle.reader.read() == b""
        with pytest.raises(OSError, match="refused"):
            await RawClient.connect(site.port)
        assert not drained.done()
        site.held[0].reply(b"done")
        assert await call == b"done"
        await drained
        assert len(site.server.links) == 0


@pytest.mark.interpreted_only
@story
async def test_a_connection_that_was_accepted_just_before_the_end() -> None:
    async with serving() as site:
        server, link_made = site.server, site.server.link_made

        def too_late(link: Link) -> None:
            server.close()
            link_made(link)

        server.link_made = too_late  # type: ignore[method-assign]
        client = await RawClient.connect(site.port)
        assert await client.reader.read() == b""


@story
async def test_uploads_larger_than_memory_should_hold() -> None:
    limits = Limits(max_http_body=1000, stream_window=200_000)
    async with serving(limits) as site:
        client = await RawClient.connect(site.port)
        size = 30_000_000
        head = f"POST /upload HTTP/1.1\r\nHost: x\r\nContent-Length: {size}\r\n\r\n"
        client.writer.write(head.encode())
        for _ in range(size // 100_000):
            client.writer.write(b"x" * 100_000)
            await client.writer.drain()
        text = await client.reader.readuntil(b"30000000\n")
        assert text.startswith(b"HTTP/1.1 200 OK")
        assert site.largest_chunk < 1_000_000
        client.writer.write(head.encode() + b"x" * 1000)
        await client.writer.drain()
        client.writer.transport.abort()
        await until(lambda: site.lost_uploads == 1)
        await until(lambda: len(site.server.links) == 0)
        assert not site.reports


@story
async def test_a_half_closed_client_still_gets_its_answer() -> None:
    async with serving() as site:
        client = await RawClient.connect(site.port)
        client.writer.write(b"GET /wait HTTP/1.1\r\nHost: x\r\n\r\n")
        client.writer.write_eof()
        assert (await client.reader.read()).endswith(b"waited\n")
        early = await RawClient.connect(site.port)
        early.writer.write_eof()
        assert await early.reader.read() == b""


@story
async def test_tls(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    cert, key, _ = authority.issue("someone")
    rules = Rules(cert_file=cert, key_file=key, ca_file=authority.ca)
    acceptor = Acceptor(Credentials(rules, accepting=True), "client")
    async with serving(accept=acceptor.accept) as site:
        channel = Channel("localhost", site.port, credentials=Credentials(rules))
        assert await channel.unary("/t.S/Now", b"x" * 100_000) == b"x" * 100_000
        call = asyncio.ensure_future(channel.unary("/t.S/Hold", b"x"))
        await site.arrived.wait()
        held = site.held[0]
        assert held.certificate is not None
        assert held.certificate["subject"][-1] == (("commonName", "someone"),)
        link = next(iter(channel.links))
        assert link.transport.get_extra_info("ssl_object").selected_alpn_protocol() == "h2"
        held.reply(b"")
        await call
        await channel.close()
