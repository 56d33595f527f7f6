"""Tests for the gRPC client, against Kvorum's server and against a misbehaving fake server."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Awaitable, Callable
from contextlib import suppress

import pytest

from harness.async_grpc_client import CLIENT_LIMITS, GrpcChannel
from harness.async_runner import async_test, poll_until, run_async
from harness.grpc_streams import iter_stream_messages, open_server_stream
from harness.polling import HANG_SECONDS
from kvorum._common.errors import Code
from kvorum._wire.http2.core import Limits, RpcError, frames
from kvorum._wire.http2.core.frames import END_HEADERS, END_STREAM, HEADERS, ErrorCode
from kvorum._wire.http2.core.hpack import encode_header_block
from kvorum._wire.http2.server import GrpcServer
from tests.integration.wire.http2.connection_driver import FrameParser, encode_grpc_message
from tests.integration.wire.http2.sample_server import SampleServerHandlers, run_sample_server

pytestmark = pytest.mark.realtime

Scenario = Callable[[SampleServerHandlers, GrpcChannel], Awaitable[None]]


def run_with_sample_server(scenario: Scenario, **options: object) -> None:
    async def connect_and_run() -> None:
        async with (
            run_sample_server() as sample,
            GrpcChannel("127.0.0.1", sample.port, **options) as channel,
        ):
            await scenario(sample, channel)

    run_async(connect_and_run())


def test_unary_calls_share_one_connection() -> None:
    async def run_scenario(sample: SampleServerHandlers, channel: GrpcChannel) -> None:
        sizes = [0, 1, 16379, 16380, 70_000, 2_000_000]
        for size in sizes:
            assert await channel.unary("/t.S/Now", b"x" * size) == b"x" * size
        calls = [channel.unary("/t.S/Later", b"%d" % n) for n in range(500)]
        assert await asyncio.gather(*calls) == [b"%d" % n for n in range(500)]
        assert len(sample.server.connections) == 1

    run_with_sample_server(run_scenario)


def test_errors_have_code_and_message() -> None:
    async def run_scenario(sample: SampleServerHandlers, channel: GrpcChannel) -> None:
        with pytest.raises(RpcError) as caught:
            await channel.unary("/t.S/Fail", "wörld 100%".encode())
        assert caught.value.code is not None
        assert (caught.value.code, caught.value.message) == (9, "no: wörld 100%")
        assert str(caught.value) == "FAILED_PRECONDITION: no: wörld 100%"
        assert str(RpcError(77, "odd")) == "77: odd"

    run_with_sample_server(run_scenario)


def test_oversized_response_fails_only_its_call() -> None:
    async def run_scenario(sample: SampleServerHandlers, channel: GrpcChannel) -> None:
        with pytest.raises(RpcError, match=r"larger than max \(200 vs. 100\)"):
            await channel.unary("/t.S/Now", b"x" * 200)
        assert await channel.unary("/t.S/Now", b"x") == b"x"

    run_with_sample_server(
        run_scenario, limits=CLIENT_LIMITS.with_overrides(max_receive_message=100)
    )


def test_client_server_and_bidirectional_streams_work() -> None:
    async def run_scenario(sample: SampleServerHandlers, channel: GrpcChannel) -> None:
        async with await channel.open_stream("/t.S/Sum") as sum_call:
            for number in range(100):
                await sum_call.send(b"%d" % number)
            await sum_call.close_send()
            assert await sum_call.recv() == b"4950"
        call = await open_server_stream(channel, "/t.S/Count", b"5 0")
        assert [int(message) async for message in iter_stream_messages(call)] == [4, 3, 2, 1, 0]
        async with await channel.open_stream("/t.S/Echo") as echo_call:
            for number in range(3):
                await echo_call.send(b"%d" % number)
                assert await echo_call.recv() == b"%d" % number
            await echo_call.close_send()
            assert await echo_call.recv() is None
            assert await echo_call.recv() is None
            assert echo_call._status == (0, "")

    run_with_sample_server(run_scenario)


def test_metadata_reaches_server() -> None:
    async def run_scenario(sample: SampleServerHandlers, channel: GrpcChannel) -> None:
        metadata = [("token", "abc")]
        call = asyncio.ensure_future(channel.unary("/t.S/Hold", b"", metadata=metadata))
        await sample.call_arrived.wait()
        received = sample.held_calls[0].metadata
        assert ("token", "abc") in received
        assert ("always", "1") in received
        sample.held_calls[0].reply(b"")
        await call

    run_with_sample_server(run_scenario, metadata=[("always", "1")])


def test_calls_fail_when_deadline_expires() -> None:
    async def run_scenario(sample: SampleServerHandlers, channel: GrpcChannel) -> None:
        with pytest.raises(RpcError, match="DEADLINE_EXCEEDED: context deadline exceeded"):
            await channel.unary("/t.S/Hold", b"", timeout=0.05)
        await poll_until(lambda: sample.canceled_calls == sample.held_calls)
        async with await channel.open_stream("/t.S/Echo", timeout=0.05) as call:
            with pytest.raises(RpcError, match="DEADLINE_EXCEEDED"):
                await call.recv()
        assert await channel.unary("/t.S/Now", b"x", timeout=HANG_SECONDS) == b"x"

    run_with_sample_server(run_scenario)


def test_canceling_task_cancels_call() -> None:
    async def run_scenario(sample: SampleServerHandlers, channel: GrpcChannel) -> None:
        call = asyncio.ensure_future(channel.unary("/t.S/Hold", b""))
        await sample.call_arrived.wait()
        call.cancel()
        with pytest.raises(asyncio.CancelledError):
            await call
        await poll_until(lambda: sample.canceled_calls == sample.held_calls)
        async with await channel.open_stream("/t.S/Echo") as echo_call:
            await echo_call.send(b"x")
            assert await echo_call.recv() == b"x"
        await poll_until(lambda: len(sample.canceled_calls) == 2)

    run_with_sample_server(run_scenario)


def test_slow_reader_applies_backpressure_to_server() -> None:
    async def run_scenario(sample: SampleServerHandlers, channel: GrpcChannel) -> None:
        call = await open_server_stream(channel, "/t.S/Count", b"5000 2000")
        await poll_until(lambda: sample.largest_backlog >= 100_000)
        count = 0
        async for _ in iter_stream_messages(call):
            count += 1
        assert count == 5000

    run_with_sample_server(run_scenario)


def test_send_blocks_under_backpressure() -> None:
    async def run_scenario(sample: SampleServerHandlers, channel: GrpcChannel) -> None:
        async with await channel.open_stream("/t.S/Echo") as call:
            # The echoed messages are not read, so backpressure eventually blocks the sender.
            sender = asyncio.ensure_future(send_large_messages(call))
            await poll_until(lambda: call.rpc.backlog > 100_000)
            assert not sender.done()
            for _ in range(200):
                assert await call.recv() == b"x" * 100_000
            await sender

    async def send_large_messages(call: object) -> None:
        for _ in range(200):
            await call.send(b"x" * 100_000)

    run_with_sample_server(run_scenario)


def test_responses_to_canceled_calls_do_not_close_connection() -> None:
    async def run_scenario(sample: SampleServerHandlers, channel: GrpcChannel) -> None:
        calls = [await channel.start_unary("/t.S/Hold", b"", 60, ()) for _ in range(600)]
        await poll_until(lambda: len(sample.held_calls) == 600)
        [connection] = sample.server.connections
        for call, held in zip(calls, list(sample.held_calls), strict=True):
            call.future.cancel()
            call.rpc.cancel()
            held.reply(b"too late")
        assert await channel.unary("/t.S/Now", b"x") == b"x"
        assert sample.server.connections == {connection}

    run_with_sample_server(run_scenario)


def test_canceled_stream_raises_and_notifies_server() -> None:
    async def run_scenario(sample: SampleServerHandlers, channel: GrpcChannel) -> None:
        call = await channel.open_stream("/t.S/Echo")
        await call.send(b"x")
        assert await call.recv() == b"x"
        call.cancel()
        call.cancel()
        with pytest.raises(RpcError, match="CANCELLED: context canceled"):
            await call.recv()
        await poll_until(lambda: len(sample.canceled_calls) == 1)

    run_with_sample_server(run_scenario)


def test_send_fails_after_server_ends_stream() -> None:
    async def run_scenario(sample: SampleServerHandlers, channel: GrpcChannel) -> None:
        call = await channel.open_stream("/t.S/Count")
        await call.send(b"2 0")
        assert [await call.recv() for _ in range(3)] == [b"1", b"0", None]
        with pytest.raises(RpcError, match="already ended"):
            await call.send(b"2 0")

    run_with_sample_server(run_scenario)


def test_connection_is_replaced_when_stream_ids_run_out() -> None:
    async def run_scenario(sample: SampleServerHandlers, channel: GrpcChannel) -> None:
        assert await channel.unary("/t.S/Now", b"1") == b"1"
        next(iter(channel.protocols)).conn._next_sid = 2**31 - 1
        assert await channel.unary("/t.S/Now", b"2") == b"2"
        assert await channel.unary("/t.S/Now", b"3") == b"3"
        await poll_until(lambda: len(channel.protocols) == 1)
        assert next(iter(channel.protocols)).conn._next_sid == 3

    run_with_sample_server(run_scenario)


def test_number_of_waiting_calls_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvorum._wire.http2.client.channel.MAX_WAITING_CALLS", 3)

    async def serve_connection(server: FakeServerConnection) -> None:
        await server.read_until_eof()

    async def run_scenario(server: ScriptedHttp2Server, channel: GrpcChannel) -> None:
        waiting = [
            asyncio.ensure_future(channel.unary("/t.S/Now", b"", timeout=0.1)) for _ in range(3)
        ]
        await asyncio.sleep(0)
        with pytest.raises(RpcError, match="RESOURCE_EXHAUSTED: too many calls are waiting"):
            await channel.unary("/t.S/Now", b"")
        results = await asyncio.gather(*waiting, return_exceptions=True)
        assert all("DEADLINE_EXCEEDED" in str(result) for result in results)
        assert not channel._waiters, "timed-out calls must leave the queue"

    run_with_fake_server(serve_connection, run_scenario)


def test_slot_of_canceled_waiter_goes_to_next_waiter() -> None:
    async def run_scenario(sample: SampleServerHandlers, channel: GrpcChannel) -> None:
        first, second = (
            asyncio.ensure_future(channel._wait_for_state_change(None)) for _ in range(2)
        )
        await asyncio.sleep(0)
        channel.on_stream_available()
        first.cancel()  # the task has been woken but has not run yet
        await asyncio.wait_for(second, HANG_SECONDS)
        assert first.cancelled()

    run_with_sample_server(run_scenario)


# --- connections ---------------------------------------------------------------------------------


class FakeServerConnection:
    """The server side of a connection, on which the test sends raw frames. `received` lists the
    frames that the client has sent."""

    def __init__(
        self, number: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self.number = number
        self.reader, self.writer = reader, writer
        self.parser = FrameParser()
        self.received: list[str] = []

    async def wait_for_frame(self, text: str) -> None:
        while not any(text in line for line in self.received):
            data = await self.reader.read(65536)
            if not data:
                raise EOFError(self.received)
            self.received += map(str, self.parser.parse_frames(data))

    async def read_until_eof(self) -> None:
        await self.reader.read()

    def send(self, *parts: bytes) -> None:
        self.writer.write(b"".join(parts))


ServerScript = Callable[[FakeServerConnection], Awaitable[None]]


class ScriptedHttp2Server:
    """A server that handles each connection with a function supplied by the test."""

    def __init__(self, script: ServerScript) -> None:
        self._script = script
        self.connection_count = 0
        self.port = 0

    async def __aenter__(self) -> ScriptedHttp2Server:
        self._server = await asyncio.start_server(self._handle_connection, "127.0.0.1", 0)
        self.port = self._server.sockets[0].getsockname()[1]
        return self

    async def __aexit__(self, *exc: object) -> None:
        self._server.close()

    async def _handle_connection(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self.connection_count += 1
        assert await reader.readexactly(24) == frames.PREFACE
        try:
            await self._script(FakeServerConnection(self.connection_count, reader, writer))
        except (EOFError, ConnectionError):
            pass  # the client disconnected; the scenario checks the outcome
        finally:
            writer.close()


def build_headers(sid: int, *fields: tuple[bytes, bytes], end: bool = False) -> bytes:
    flags = END_HEADERS | (END_STREAM if end else 0)
    return frames.encode_frame(HEADERS, flags, sid, encode_header_block(fields))


OK_HEADERS = (b":status", b"200"), (b"content-type", b"application/grpc")
OK_TRAILERS = ((b"grpc-status", b"0"),)


def build_response(sid: int, message: bytes = b"fine") -> bytes:
    data = frames.encode_frame(frames.DATA, 0, sid, encode_grpc_message(message))
    return build_headers(sid, *OK_HEADERS) + data + build_headers(sid, *OK_TRAILERS, end=True)


def run_with_fake_server(
    script: ServerScript,
    scenario: Callable[[ScriptedHttp2Server, GrpcChannel], Awaitable[None]],
    limits: Limits = CLIENT_LIMITS,
) -> None:
    async def connect_and_run() -> None:
        async with (
            ScriptedHttp2Server(script) as server,
            GrpcChannel("127.0.0.1", server.port, limits=limits) as channel,
        ):
            await scenario(server, channel)

    run_async(connect_and_run())


DATA = frames.DATA
TRAILERS_FRAME = build_headers(1, *OK_TRAILERS, end=True)
ERROR_TRAILERS = ((b"grpc-status", b"7"), (b"grpc-message", b"a%20b%zz"))

BAD_RESPONSES = [
    (build_headers(1, (b":status", b"503"), end=True), 14, "unexpected HTTP status"),
    (build_headers(1, (b":status", b"404")), 12, "HTTP status code received from server: 404"),
    (build_headers(1, (b":status", b"200"), (b"content-type", b"text/html")), 2, "no grpc-status"),
    (build_headers(1, *OK_HEADERS, end=True), 2, "no grpc-status"),
    (build_headers(1, *OK_HEADERS, *OK_TRAILERS, end=True), 13, "received no response message"),
    (
        build_headers(1, *OK_HEADERS)
        + frames.encode_frame(DATA, 0, 1, encode_grpc_message(b"x") * 2)
        + TRAILERS_FRAME,
        13,
        "another message",
    ),
    (
        build_headers(1, *OK_HEADERS)
        + frames.encode_frame(DATA, END_STREAM, 1, encode_grpc_message(b"x")),
        13,
        "without sending trailers",
    ),
    (
        build_headers(1, *OK_HEADERS)
        + frames.encode_frame(DATA, 0, 1, encode_grpc_message(b"xyz")[:-1])
        + TRAILERS_FRAME,
        13,
        "unexpected EOF",
    ),
    (
        frames.encode_frame(DATA, 0, 1, encode_grpc_message(b"x")),
        13,
        "RST_STREAM with error code: PROTOCOL_ERROR",
    ),
    (build_headers(1, *OK_HEADERS) + build_headers(1, *OK_HEADERS), 13, "PROTOCOL_ERROR"),
    (build_headers(1, (b":status", b"abc")), 13, "PROTOCOL_ERROR"),
    (build_headers(1, *OK_HEADERS, *[(b"x-large", b"y" * 7000)] * 2), 13, "FRAME_SIZE_ERROR"),
    (build_headers(1, *OK_HEADERS, *ERROR_TRAILERS, end=True), 7, "a b%zz"),
    (build_headers(1, *OK_HEADERS, (b"grpc-status", b"x"), end=True), 2, ""),
    (frames.encode_rst_stream(1, ErrorCode.CANCEL), 1, "RST_STREAM with error code: CANCEL"),
    (frames.encode_rst_stream(1, ErrorCode.ENHANCE_YOUR_CALM), 8, "ENHANCE_YOUR_CALM"),
    (frames.encode_rst_stream(1, 99), 13, "error code: 99"),
    (build_headers(2, *OK_HEADERS), 14, "PROTOCOL_ERROR"),
    (build_headers(3, *OK_HEADERS), 14, "PROTOCOL_ERROR"),
    (frames.encode_frame(frames.PUSH_PROMISE, 4, 1, b"\0\0\0\2"), 14, "PROTOCOL_ERROR"),
    (b"HTTP/1.1 400 Bad Request\r\n\r\n", 14, "FRAME_SIZE_ERROR"),
    (b"", 14, "error reading from server: EOF"),
]


@pytest.mark.parametrize(("response", "code", "text"), BAD_RESPONSES)
def test_bad_responses_raise_expected_status(response: bytes, code: int, text: str) -> None:
    async def serve_connection(server: FakeServerConnection) -> None:
        server.send(frames.encode_settings({}))
        await server.wait_for_frame("DATA 1 END")
        server.send(response)
        if response and code != Code.UNAVAILABLE:
            await server.read_until_eof()

    async def run_scenario(server: ScriptedHttp2Server, channel: GrpcChannel) -> None:
        with pytest.raises(RpcError) as caught:
            await channel.unary("/t.S/Now", b"hello")
        assert caught.value.code == code
        assert text in caught.value.message

    run_with_fake_server(
        serve_connection, run_scenario, CLIENT_LIMITS.with_overrides(max_header_list=10_000)
    )


def test_refused_stream_is_retried() -> None:
    async def serve_connection(server: FakeServerConnection) -> None:
        server.send(frames.encode_settings({}))
        await server.wait_for_frame("DATA 1 END")
        server.send(frames.encode_rst_stream(1, ErrorCode.REFUSED_STREAM))
        await server.wait_for_frame("DATA 3 END")
        server.send(build_response(3))
        await server.read_until_eof()

    async def run_scenario(server: ScriptedHttp2Server, channel: GrpcChannel) -> None:
        assert await channel.unary("/t.S/Now", b"hello", timeout=HANG_SECONDS) == b"fine"

    run_with_fake_server(serve_connection, run_scenario)


def test_waiting_calls_start_when_server_raises_stream_limit() -> None:
    limit = frames.SettingsParameter.MAX_CONCURRENT_STREAMS

    async def serve_connection(server: FakeServerConnection) -> None:
        server.send(frames.encode_settings({limit: 1}))
        await server.wait_for_frame("DATA 1 END")
        server.send(frames.encode_settings({limit: 3}))
        await server.wait_for_frame("DATA 5 END")
        server.send(*map(build_response, (1, 3, 5)))
        await server.read_until_eof()

    async def run_scenario(server: ScriptedHttp2Server, channel: GrpcChannel) -> None:
        calls = [channel.unary("/t.S/Now", b"", timeout=HANG_SECONDS) for _ in range(3)]
        assert await asyncio.gather(*calls) == [b"fine"] * 3

    run_with_fake_server(serve_connection, run_scenario)


def test_goaway_moves_new_calls_to_a_new_connection() -> None:
    async def serve_connection(server: FakeServerConnection) -> None:
        server.send(frames.encode_settings({}))
        await server.wait_for_frame("DATA 1 END")
        if server.number == 1:
            await server.wait_for_frame("DATA 3 END")
            # The GOAWAY rejects the second call, while the first one is still pending.
            server.send(frames.encode_goaway(1, 0, b"bye"))
            await gate.wait()
        server.send(build_response(1, b"from %d" % server.number))
        await server.read_until_eof()

    gate = asyncio.Event()

    async def run_scenario(server: ScriptedHttp2Server, channel: GrpcChannel) -> None:
        first = asyncio.ensure_future(channel.unary("/t.S/Now", b"1"))
        second = asyncio.ensure_future(channel.unary("/t.S/Now", b"2"))
        assert await second == b"from 2"
        gate.set()
        assert await first == b"from 1"
        await poll_until(lambda: len(channel.protocols) == 1)

    run_with_fake_server(serve_connection, run_scenario)


def test_lost_connection_fails_calls_and_channel_reconnects() -> None:
    async def serve_connection(server: FakeServerConnection) -> None:
        server.send(frames.encode_settings({}))
        await server.wait_for_frame("DATA 1 END")
        if server.number > 1:
            server.send(build_response(1))
            await server.read_until_eof()

    async def run_scenario(server: ScriptedHttp2Server, channel: GrpcChannel) -> None:
        with pytest.raises(RpcError, match="UNAVAILABLE"):
            await channel.unary("/t.S/Now", b"1")
        assert await channel.unary("/t.S/Now", b"2") == b"fine"
        assert server.connection_count == 2

    run_with_fake_server(serve_connection, run_scenario)


@pytest.mark.parametrize("ending", ["the stream is reset", "the connection is lost"])
def test_unread_complete_response_survives_reset_or_disconnect(ending: str) -> None:
    """The server completes its response while the client is still sending. The response has more
    messages than fit in the client's receive queue."""

    async def serve_connection(server: FakeServerConnection) -> None:
        server.send(frames.encode_settings({}))
        await server.wait_for_frame("DATA 1")
        messages = [
            frames.encode_frame(DATA, 0, 1, encode_grpc_message(b"%d" % number))
            for number in range(100)
        ]
        server.send(build_headers(1, *OK_HEADERS), *messages, TRAILERS_FRAME)
        if ending == "the stream is reset":
            server.send(frames.encode_rst_stream(1, ErrorCode.NO_ERROR))
        await server.read_until_eof()

    async def run_scenario(server: ScriptedHttp2Server, channel: GrpcChannel) -> None:
        call = await channel.open_stream("/t.S/Now")
        (connection,) = channel.protocols
        sender = asyncio.ensure_future(call.send(b"x" * 1_000_000))
        if ending == "the connection is lost":
            await poll_until(lambda: call.rpc.peer_done)
            connection.transport.abort()
        await sender
        assert not connection.conn.streams
        await call.send(b"x" * 1_000_000)
        assert call.rpc.backlog == 0
        assert [int(message) async for message in iter_stream_messages(call)] == list(range(100))
        assert call._status == (0, "")

    run_with_fake_server(serve_connection, run_scenario)


def test_abandoning_closed_stream_sends_no_reset() -> None:
    """The client must not send frames on a closed stream (RFC 9113, section 5.1)."""
    received: list[str] = []

    async def serve_connection(server: FakeServerConnection) -> None:
        server.send(frames.encode_settings({}))
        await server.wait_for_frame("DATA 1")
        messages = [frames.encode_frame(DATA, 0, 1, encode_grpc_message(b"x"))] * 100
        server.send(
            build_headers(1, *OK_HEADERS),
            *messages,
            TRAILERS_FRAME,
            frames.encode_rst_stream(1, ErrorCode.NO_ERROR),
        )
        await server.wait_for_frame("DATA 3 END")
        received.extend(server.received)
        server.send(build_response(3))
        await server.read_until_eof()

    async def run_scenario(server: ScriptedHttp2Server, channel: GrpcChannel) -> None:
        async with await channel.open_stream("/t.S/Now") as call:
            await call.send(b"x")
            (connection,) = channel.protocols
            await poll_until(lambda: not connection.conn.streams)
            assert not call._status
        assert await channel.unary("/t.S/Now", b"") == b"fine"
        assert not [line for line in received if line.startswith("RST_STREAM")]

    run_with_fake_server(serve_connection, run_scenario)


def test_keepalive_detects_dead_server() -> None:
    async def serve_connection(server: FakeServerConnection) -> None:
        server.send(frames.encode_settings({}))
        await server.wait_for_frame("PING")
        await server.read_until_eof()

    async def run_scenario(server: ScriptedHttp2Server, channel: GrpcChannel) -> None:
        with pytest.raises(RpcError, match=r"UNAVAILABLE: .*no response to keepalive ping"):
            await channel.unary("/t.S/Now", b"")

    limits = CLIENT_LIMITS.with_overrides(keepalive_interval=0.1, keepalive_timeout=0.1)
    run_with_fake_server(serve_connection, run_scenario, limits)


@async_test
async def test_refused_connection_raises_unavailable() -> None:
    channel = GrpcChannel("127.0.0.1", 1)
    # The second attempt is made during the reconnect backoff, so it fails immediately.
    for _ in range(2):
        with pytest.raises(RpcError, match=r"UNAVAILABLE: cannot connect to .*refused"):
            await channel.unary("/t.S/Now", b"")
    await channel.close()
    with pytest.raises(RpcError, match="closed"):
        await channel.unary("/t.S/Now", b"")


@async_test
async def test_channel_connects_once_server_starts() -> None:
    async with run_sample_server() as sample:
        port = sample.port
    channel = GrpcChannel("127.0.0.1", port)
    with pytest.raises(RpcError, match="UNAVAILABLE"):
        await channel.unary("/t.S/Now", b"")
    server = GrpcServer(SampleServerHandlers().methods)
    await server.listen(socket.create_server(("127.0.0.1", port)))
    response = b""
    while not response:
        await asyncio.sleep(0)
        with suppress(RpcError):  # calls fail until the reconnect backoff ends
            response = await channel.unary("/t.S/Now", b"x")
    assert response == b"x"
    await channel.close()
    server.close()


@async_test
async def test_closing_channel_fails_open_calls() -> None:
    async with run_sample_server() as sample:
        channel = GrpcChannel("127.0.0.1", sample.port)
        call = asyncio.ensure_future(channel.unary("/t.S/Hold", b"x"))
        await sample.call_arrived.wait()
        stream = await channel.open_stream("/t.S/Echo")
        await channel.close()
        with pytest.raises(RpcError, match="UNAVAILABLE"):
            await call
        with pytest.raises(RpcError, match="UNAVAILABLE"):
            await stream.recv()
        await poll_until(lambda: len(sample.server.connections) == 0)
