"""Tests for the gRPC and HTTP server over real sockets."""

from __future__ import annotations

import asyncio
import resource
import socket
from collections.abc import Awaitable
from pathlib import Path

import pytest

from harness.async_grpc_client import GrpcChannel
from harness.async_runner import async_test, poll_until
from harness.certificates import CertificateAuthority
from harness.grpc_streams import iter_stream_messages, open_server_stream
from kvorum._wire.http2.core import Limits, frames
from kvorum._wire.http2.server import GrpcServer, HttpRequest, HttpResponse, iter_body_chunks
from kvorum._wire.http2.server.http1 import Http1Connection
from kvorum._wire.http2.server.http_messages import ResponseWriter
from kvorum._wire.http2.server.server import ServerSocketProtocol
from kvorum._wire.net.tls.acceptor import TlsAcceptor
from kvorum._wire.net.tls.config import TlsConfig
from kvorum._wire.net.tls_credentials import TlsCredentials
from tests.integration.wire.http2.connection_driver import (
    FrameParser,
    InMemoryHttp2Client,
    encode_grpc_message,
    expected_response,
)
from tests.integration.wire.http2.sample_server import SampleServerHandlers, run_sample_server

pytestmark = pytest.mark.realtime

CLIENT_PREFACE = frames.PREFACE + frames.encode_settings({})

MIB = 1 << 20


class RawSocketClient:
    """A client that writes raw bytes to a socket and parses the HTTP/2 frames it receives."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer
        self.parser = FrameParser()
        self.driver = InMemoryHttp2Client(handshake=False)  # only used to build requests
        self.lines: list[str] = []

    @classmethod
    async def connect(cls, port: int) -> RawSocketClient:
        return cls(*await asyncio.open_connection("127.0.0.1", port))

    async def wait_for_frame(self, text: str) -> list[str]:
        """Read until the description of a frame contains `text`. Return the descriptions of all
        frames received so far."""
        while not any(text in line for line in self.lines):
            data = await self.reader.read(65536)
            if not data:
                raise EOFError(self.lines)
            self.lines += map(str, self.parser.parse_frames(data))
        return self.lines


@async_test
async def test_unary_call_works_over_socket() -> None:
    async with run_sample_server() as sample, GrpcChannel("127.0.0.1", sample.port) as channel:
        assert await channel.unary("/t.S/Now", b"hello") == b"hello"
        assert len(sample.server.connections) == 1
        assert sample.server.message_bytes() == (10, 10)
        assert sample.methods["/t.S/Now"].handled[0] == 1


@async_test
async def test_server_listens_on_provided_unix_and_tcp_sockets(tmp_path: Path) -> None:
    path = str(tmp_path / "s")
    unix_socket = socket.create_server(path, family=socket.AF_UNIX)
    async with run_sample_server(sock=unix_socket), GrpcChannel("local", 0, path=path) as channel:
        assert await channel.unary("/t.S/Now", b"a") == b"a"
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        async with run_sample_server(sock=listener), GrpcChannel("127.0.0.1", port) as channel:
            assert await channel.unary("/t.S/Now", b"b") == b"b"


@async_test
async def test_listen_fails_if_address_was_taken_after_bind() -> None:
    with socket.socket() as first, socket.socket() as second:
        address = ("127.0.0.1", 0)
        for bound in (first, second):
            bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            bound.bind(address)
            address = bound.getsockname()
        first.listen()
        with pytest.raises(OSError, match="Address already in use"):
            await GrpcServer({}).listen(second)


@async_test
async def test_responses_in_one_iteration_share_one_write(monkeypatch: pytest.MonkeyPatch) -> None:
    writes: list[int] = []
    flush = ServerSocketProtocol.flush

    def count_and_flush(connection: ServerSocketProtocol) -> None:
        writes.append(1)
        flush(connection)

    async with run_sample_server() as sample, GrpcChannel("127.0.0.1", sample.port) as channel:
        await channel.unary("/t.S/Now", b"")
        calls = [asyncio.ensure_future(channel.unary("/t.S/Hold", b"x")) for _ in range(20)]
        await poll_until(lambda: len(sample.held_calls) == 20)
        monkeypatch.setattr(ServerSocketProtocol, "flush", count_and_flush)
        for call in sample.held_calls:
            call.reply(b"y")
        assert await asyncio.gather(*calls) == [b"y"] * 20
        # The responses are written together, but the client's ACKs can cause extra flushes.
        assert sum(writes) <= 3


@async_test
async def test_http_1_and_http_2_share_one_port() -> None:
    async with run_sample_server() as sample:
        http1_client = await RawSocketClient.connect(sample.port)
        http1_client.writer.write(b"P")
        await poll_until(lambda: len(sample.server.connections) == 1)
        http1_client.writer.write(b"OST /a HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\nhi")
        headers = await http1_client.reader.readuntil(b"\r\n\r\n")
        assert b"content-length: 14\r\n" in headers
        assert b"date: " in headers
        assert await http1_client.reader.readexactly(14) == b"POST /a 1.1 2\n"
        http2_client = await RawSocketClient.connect(sample.port)
        for offset in range(len(CLIENT_PREFACE)):
            http2_client.writer.write(CLIENT_PREFACE[offset : offset + 1])
            await http2_client.writer.drain()
        http2_client.writer.write(http2_client.driver.build_request(1))
        lines = await http2_client.wait_for_frame("HEADERS 1 END")
        assert lines[3:] == expected_response(1, b"hello")


@async_test
async def test_close_cancels_running_http_handlers() -> None:
    ended = asyncio.Event()

    async def hang_forever(request: HttpRequest) -> HttpResponse:
        try:
            await asyncio.Event().wait()
        finally:
            ended.set()
        raise AssertionError

    server = GrpcServer({}, hang_forever)
    listener = socket.create_server(("127.0.0.1", 0))
    await server.listen(listener)
    client = await RawSocketClient.connect(listener.getsockname()[1])
    client.writer.write(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
    await poll_until(lambda: server._dispatcher._tasks)
    server.close()
    await ended.wait()
    assert await client.reader.read() == b""


@async_test
async def test_iterator_body_is_streamed_in_chunks() -> None:
    async with run_sample_server() as sample:
        client = await RawSocketClient.connect(sample.port)
        client.writer.write(b"GET /grow HTTP/1.1\r\nHost: x\r\n\r\n")
        await client.reader.readuntil(b"\r\n\r\n")
        text = await client.reader.readuntil(b"0\r\n\r\n")
        assert text == b"2\r\n0\n\r\n2\r\n1\n\r\n2\r\n2\n\r\n0\r\n\r\n"
        client.writer.write(b"GET /grow?13 HTTP/1.1\r\nHost: x\r\n\r\n")
        await client.reader.readuntil(b"\r\n\r\n")
        assert await client.reader.read() == b""
        assert len(sample.reported_errors) == 1


@pytest.mark.parametrize("is_async", [False, True])
@async_test
async def test_handler_can_take_over_response_writer(is_async: bool) -> None:
    """The writer stays usable after the handler returns, until the response is finished or the
    client disconnects."""
    writers: list[ResponseWriter] = []
    disconnected = asyncio.Event()

    async def respond_later() -> HttpResponse:
        await asyncio.sleep(0)
        return HttpResponse(200, writers.append, [("x-a", "1")])

    def handle_request(request: HttpRequest) -> HttpResponse | Awaitable[HttpResponse]:
        return respond_later() if is_async else HttpResponse(200, writers.append, [("x-a", "1")])

    server = GrpcServer({}, handle_request)
    listener = socket.create_server(("127.0.0.1", 0))
    await server.listen(listener)
    client = await RawSocketClient.connect(listener.getsockname()[1])
    client.writer.write(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
    headers = await client.reader.readuntil(b"\r\n\r\n")
    assert b"\r\nx-a: 1\r\n" in headers
    assert b"\r\ntransfer-encoding: chunked\r\n" in headers
    writers[0].write(b"one")
    assert await client.reader.readexactly(8) == b"3\r\none\r\n"
    writers[0].end()
    assert await client.reader.readexactly(5) == b"0\r\n\r\n"
    client.writer.write(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
    await client.reader.readuntil(b"\r\n\r\n")
    writers[1].on_cancel = disconnected.set
    client.writer.transport.abort()

    def write_and_check_disconnect() -> bool:  # only a failed write reveals the disconnect
        writers[1].write(b"more")
        return disconnected.is_set()

    await poll_until(write_and_check_disconnect)
    server.close()


@async_test
async def test_response_to_timed_out_request_is_discarded() -> None:
    """The server times out while waiting for the request body, and the handler responds after the
    connection has closed."""
    responded = asyncio.Event()
    errors: list[BaseException] = []

    async def handle_request(request: HttpRequest) -> HttpResponse:
        assert request.body_stream is not None
        with pytest.raises(ConnectionResetError):
            async for _ in iter_body_chunks(request.body_stream):
                pass
        responded.set()
        return HttpResponse(400, b"too late")

    limits = Limits(http_idle_timeout=0.1, header_timeout=0.1)
    server = GrpcServer(
        {},
        handle_request,
        limits,
        report=lambda _, error: errors.append(error),
        wants_body_stream=lambda request: True,
    )
    listener = socket.create_server(("127.0.0.1", 0))
    await server.listen(listener)
    client = await RawSocketClient.connect(listener.getsockname()[1])
    client.writer.write(b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\n\r\nabc")
    assert await client.reader.read() == b""
    await responded.wait()
    await poll_until(lambda: not server.connections)
    assert errors == []
    server.close()


@async_test
async def test_deadline_expires_on_real_event_loop() -> None:
    async with run_sample_server() as sample:
        client = await RawSocketClient.connect(sample.port)
        driver = client.driver
        long = driver.build_headers(1, "/t.S/Hold", ("grpc-timeout", "30S"))
        short = driver.build_headers(3, "/t.S/Hold", ("grpc-timeout", "20m"))
        client.writer.write(
            CLIENT_PREFACE
            + long
            + driver.build_data(1, encode_grpc_message(b""), end=True)
            + short
            + driver.build_data(3, encode_grpc_message(b""), end=True)
        )
        started_at = asyncio.get_running_loop().time()
        lines = await client.wait_for_frame("HEADERS 3 END")
        assert asyncio.get_running_loop().time() - started_at >= 0.02
        assert "grpc-status=14 grpc-message=etcdserver: request timed out" in lines[-1]
        assert sample.canceled_calls == [sample.held_calls[1]]


@async_test
async def test_stream_is_produced_no_faster_than_it_is_read() -> None:
    async with run_sample_server() as sample, GrpcChannel("127.0.0.1", sample.port) as channel:
        call = await open_server_stream(channel, "/t.S/Count", b"3000 10000")
        await poll_until(lambda: sample.largest_backlog > 0)
        count = 0
        async for message in iter_stream_messages(call):
            assert len(message) > 10_000
            count += 1
        assert count == 3000
        assert sample.largest_backlog < 250_000


@pytest.mark.parametrize("is_peer", [False, True])
@async_test
async def test_client_that_never_reads_is_paused(is_peer: bool) -> None:
    """The server stops reading once responses pile up, but only disconnects another member.

    Other clients are served throughout.
    """
    limits = Limits(write_stall_timeout=0.5)
    async with (
        run_sample_server(limits) as sample,
        GrpcChannel("127.0.0.1", sample.port) as channel,
    ):
        sample.server.serves_peers = is_peer
        client = await RawSocketClient.connect(sample.port)
        settings = {frames.SettingsParameter.INITIAL_WINDOW_SIZE: 2**31 - 1}
        client.writer.write(
            frames.PREFACE
            + frames.encode_settings(settings)
            + frames.encode_window_update(0, 2**31 - 1 - 65535)
        )
        client.writer.transport.pause_reading()
        sid = 1
        while len(sample.server.connections) == 2 or sid < 100:
            client.writer.write(client.driver.build_request(sid, b"x" * 16_000))
            sid += 2
            if sid % 100 == 1:
                assert await channel.unary("/t.S/Now", b"fine") == b"fine"
            for connection in sample.server.connections:
                core = connection._core
                assert not isinstance(core, Http1Connection)
                backlog = core.backlog if core is not None else 0
                assert backlog + connection.transport.get_write_buffer_size() < 6 * MIB
            # The client's buffer also fills if the server is merely behind.
            is_paused = not all(conn._reading for conn in sample.server.connections)
            if is_paused and client.writer.transport.get_write_buffer_size() > 2**20:
                break
        if is_peer:
            await poll_until(lambda: len(sample.server.connections) < 2)
        else:
            for seconds in (100, 200):
                for connection in list(sample.server.connections):
                    connection.check_timeouts(asyncio.get_running_loop().time() + seconds)
            assert not any(conn.transport.is_closing() for conn in sample.server.connections)
        assert await channel.unary("/t.S/Now", b"fine") == b"fine"
        client.writer.transport.abort()


async def wait_for_connections(sample: SampleServerHandlers) -> list[ServerSocketProtocol]:
    await poll_until(lambda: sample.server.connections)
    return list(sample.server.connections)


@async_test
async def test_unread_trailers_only_responses_pause_reading() -> None:
    """Responses without DATA frames bypass flow control, but still fill the socket buffer."""
    limits = Limits(max_unsent=100_000)
    async with run_sample_server(limits) as sample:
        client = await RawSocketClient.connect(sample.port)
        client.writer.transport.pause_reading()
        client.writer.write(CLIENT_PREFACE)
        connection = (await wait_for_connections(sample))[0]
        sid = 1
        while not connection._send_buffer_full:
            for _ in range(20):
                # Each request compresses to a few bytes, but the error response is large because it
                # includes the long method name.
                client.writer.write(
                    client.driver.build_headers(sid, "/t.S/" + "N" * 2000, end=True)
                )
                sid += 2
            await asyncio.sleep(0)
        assert connection.transport.get_write_buffer_size() < 2 * MIB
        client.writer.transport.resume_reading()
        await client.wait_for_frame(f"HEADERS {sid - 2} END")
        assert not connection._send_buffer_full


@async_test
async def test_connection_without_complete_preface_times_out() -> None:
    limits = Limits(handshake_timeout=0.2)
    async with run_sample_server(limits) as sample:
        silent = await RawSocketClient.connect(sample.port)
        partial = await RawSocketClient.connect(sample.port)
        partial.writer.write(b"PRI * HT")
        assert await silent.reader.read() == b""
        lines = await partial.wait_for_frame("GOAWAY")
        assert "SETTINGS_TIMEOUT" in lines[-1]
        await poll_until(lambda: len(sample.server.connections) == 0)


@async_test
async def test_connections_cannot_use_reserved_file_descriptors(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def is_served(client: RawSocketClient) -> bool:
        client.writer.write(CLIENT_PREFACE + client.driver.build_request(1))
        try:
            await client.wait_for_frame("HEADERS 1 END")
        except (EOFError, ConnectionError):
            return False
        return True

    with socket.socket() as probe:
        fd_limit = probe.fileno() + 40
    monkeypatch.setattr(resource, "getrlimit", lambda kind: (fd_limit + 10, fd_limit + 20))
    async with run_sample_server(Limits(reserved_fds=10)) as sample:
        clients = [await RawSocketClient.connect(sample.port)]
        while await is_served(clients[-1]):
            clients.append(await RawSocketClient.connect(sample.port))
        # Each connection uses two file descriptors, and the event loop uses a few more.
        assert 10 < len(clients) <= 20
        assert len(sample.server.connections) == len(clients) - 1
        for client in clients[-3:]:
            client.writer.transport.abort()
        await poll_until(lambda: len(sample.server.connections) == len(clients) - 3)
        assert await is_served(await RawSocketClient.connect(sample.port))


@async_test
async def test_misbehaving_client_receives_goaway_before_close() -> None:
    async with run_sample_server() as sample, GrpcChannel("127.0.0.1", sample.port) as channel:
        client = await RawSocketClient.connect(sample.port)
        client.writer.write(CLIENT_PREFACE + frames.encode_window_update(0, 0) + b"x" * 100_000)
        lines = await client.wait_for_frame("GOAWAY")
        assert "PROTOCOL_ERROR" in lines[-1]
        assert await client.reader.read() == b""
        assert await channel.unary("/t.S/Now", b"fine") == b"fine"
        client.writer.close()


@async_test
async def test_drain_refuses_new_connections_and_waits_for_calls() -> None:
    async with run_sample_server() as sample, GrpcChannel("127.0.0.1", sample.port) as channel:
        call = asyncio.ensure_future(channel.unary("/t.S/Hold", b"x"))
        await sample.call_arrived.wait()
        idle = await RawSocketClient.connect(sample.port)
        await poll_until(lambda: len(sample.server.connections) == 2)
        drained = asyncio.ensure_future(sample.server.drain(10))
        assert await idle.reader.read() == b""
        with pytest.raises(OSError, match="refused"):
            await RawSocketClient.connect(sample.port)
        assert not drained.done()
        sample.held_calls[0].reply(b"done")
        assert await call == b"done"
        await drained
        assert len(sample.server.connections) == 0


@pytest.mark.interpreted_only
@async_test
async def test_connection_accepted_during_shutdown_is_closed() -> None:
    async with run_sample_server() as sample:
        server, register = sample.server, sample.server.on_connection_made

        def close_then_register(connection: ServerSocketProtocol) -> None:
            server.close()
            register(connection)

        server.on_connection_made = close_then_register
        client = await RawSocketClient.connect(sample.port)
        assert await client.reader.read() == b""


@async_test
async def test_large_upload_is_streamed_in_small_chunks() -> None:
    limits = Limits(max_http_body=1000, stream_window=200_000)
    async with run_sample_server(limits) as sample:
        client = await RawSocketClient.connect(sample.port)
        size = 30_000_000
        headers = f"POST /upload HTTP/1.1\r\nHost: x\r\nContent-Length: {size}\r\n\r\n"
        client.writer.write(headers.encode())
        for _ in range(size // 100_000):
            client.writer.write(b"x" * 100_000)
            await client.writer.drain()
        text = await client.reader.readuntil(b"30000000\n")
        assert text.startswith(b"HTTP/1.1 200 OK")
        assert sample.largest_chunk < 1_000_000
        client.writer.write(headers.encode() + b"x" * 1000)
        await client.writer.drain()
        client.writer.transport.abort()
        await poll_until(lambda: sample.aborted_uploads == 1)
        await poll_until(lambda: len(sample.server.connections) == 0)
        assert not sample.reported_errors


@async_test
async def test_half_closed_client_gets_response() -> None:
    async with run_sample_server() as sample:
        client = await RawSocketClient.connect(sample.port)
        client.writer.write(b"GET /wait HTTP/1.1\r\nHost: x\r\n\r\n")
        client.writer.write_eof()
        assert (await client.reader.read()).endswith(b"waited\n")
        early = await RawSocketClient.connect(sample.port)
        early.writer.write_eof()
        assert await early.reader.read() == b""


@async_test
async def test_tls_negotiates_h2_and_exposes_client_certificate(tmp_path: Path) -> None:
    ca = CertificateAuthority(tmp_path)
    cert, key, _ = ca.issue("someone")
    tls_config = TlsConfig(cert_file=cert, key_file=key, ca_file=ca.ca_file)
    acceptor = TlsAcceptor(TlsCredentials(tls_config, server_side=True), "client")
    async with run_sample_server(accept=acceptor.wrap_protocol_factory) as sample:
        channel = GrpcChannel("localhost", sample.port, credentials=TlsCredentials(tls_config))
        assert await channel.unary("/t.S/Now", b"x" * 100_000) == b"x" * 100_000
        call = asyncio.ensure_future(channel.unary("/t.S/Hold", b"x"))
        await sample.call_arrived.wait()
        held_call = sample.held_calls[0]
        assert held_call.certificate is not None
        assert held_call.certificate["subject"][-1] == (("commonName", "someone"),)
        connection = next(iter(channel.protocols))
        assert connection.transport.get_extra_info("ssl_object").selected_alpn_protocol() == "h2"
        held_call.reply(b"")
        await call
        await channel.close()
