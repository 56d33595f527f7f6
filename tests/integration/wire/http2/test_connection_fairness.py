"""Tests that no connection exceeds its share of event loop time or of in-flight requests."""

from __future__ import annotations

import asyncio
import socket
from collections import Counter

import pytest

from harness.async_grpc_client import GrpcChannel
from harness.async_runner import async_test, poll_until, run_async
from harness.polling import HANG_SECONDS
from kvorum._common import errors
from kvorum._common.types import MemberID
from kvorum._member.server.consensus.proposer import NULL_CALLER, Proposer
from kvorum._member.server.consensus.request_codec import RequestIdGenerator
from kvorum._wire.http2.core import frames
from kvorum._wire.http2.core.limits import CALL_OVERHEAD_BYTES, Limits
from kvorum._wire.http2.server import GrpcMethod, ServerCall
from kvorum._wire.http2.server import server as server_module
from kvorum._wire.http2.server.call_memory import CALL_MEMORY_BYTES
from kvorum._wire.http2.server.connection import DEADLINE_GRACE_SECONDS, ServerConnection
from kvorum._wire.http2.server.memory_budget import MemoryAccount, MemoryBudget
from kvorum._wire.pb import etcdserverpb as pb
from tests.integration.wire.http2.connection_driver import (
    InMemoryHttp2Client,
    encode_grpc_message,
    expected_response,
)
from tests.integration.wire.http2.sample_server import run_sample_server
from tests.integration.wire.http2.test_http_requests import (
    HOST_HEADER,
    InMemoryHttp1Client,
    expected_ok_response,
)

LIMITS = Limits()
NOW_PATH, HOLD_PATH, STREAM_PATH = "/t.S/Now", "/t.S/Hold", "/t.S/Stream"


class OneCallPerIterationClient(InMemoryHttp2Client):
    """An in-memory client connected to a server that has time for only one call per event loop
    iteration."""

    def send(self, data: bytes) -> list[str]:
        self.conn.receive(data, self.now, 0.0)
        return self.flush()

    def run_iteration(self) -> list[str]:
        assert self.conn.has_pending_input
        return self.send(b"")


# Tests with in-memory connections


def test_requests_wait_for_next_iteration() -> None:
    driver = OneCallPerIterationClient()
    assert driver.send(b"".join(map(driver.build_request, (1, 3, 5)))) == expected_response(
        1, b"hello"
    )
    assert driver.run_iteration() == expected_response(3, b"hello")
    assert driver.run_iteration() == expected_response(5, b"hello")
    assert not driver.conn.has_pending_input


@pytest.mark.parametrize("separate_frames", [False, True])
def test_stream_messages_are_spread_over_iterations(separate_frames: bool) -> None:
    """Each iteration delivers one message, whether or not the messages share a frame."""
    driver = OneCallPerIterationClient()
    driver.send(driver.build_headers(1, STREAM_PATH))
    driver.run_iteration() if driver.conn.has_pending_input else None
    messages = [encode_grpc_message(b"%d" % number) for number in range(3)]
    if separate_frames:
        raw = b"".join(driver.build_data(1, message) for message in messages) + driver.build_data(
            1, b"", end=True
        )
    else:
        raw = driver.build_data(1, b"".join(messages), end=True)
    driver.send(raw + driver.build_request(3))
    assert driver.events == ["message b'0'"]
    driver.run_iteration()
    assert driver.events == ["message b'0'", "message b'1'"]
    lines: list[str] = []
    while driver.conn.has_pending_input:
        lines += driver.run_iteration()
    assert driver.events == ["message b'0'", "message b'1'", "message b'2'", "end"]
    assert lines == expected_response(3, b"hello")


def test_resumed_stream_wakes_connection() -> None:
    """A stream can resume at any time, even after the connection has used up its time slice."""
    driver = OneCallPerIterationClient()
    driver.send(driver.build_headers(1, STREAM_PATH))
    driver.calls[0].pause_reading()
    driver.send(driver.build_data(1, encode_grpc_message(b"a") + encode_grpc_message(b"b")))
    assert driver.events == []
    assert not driver.conn.has_pending_input
    driver.calls[0].resume_reading()
    assert driver.events == ["message b'a'"]
    assert driver.wake_count == 1
    driver.flush()
    driver.run_iteration()
    assert driver.events == ["message b'a'", "message b'b'"]
    assert not driver.conn.has_pending_input


def test_protocol_error_is_handled_after_earlier_requests() -> None:
    driver = OneCallPerIterationClient()
    raw = (
        driver.build_request(1)
        + frames.encode_frame(frames.DATA, 0, 0, b"")
        + driver.build_request(3)
    )
    assert driver.send(raw) == expected_response(1, b"hello")
    assert driver.run_iteration()[0].startswith("GOAWAY 0 last=1 PROTOCOL_ERROR")
    assert not driver.conn.has_pending_input


def test_queued_input_does_not_trigger_timeouts() -> None:
    limits = Limits(keepalive_interval=60.0, keepalive_timeout=HANG_SECONDS)
    driver = OneCallPerIterationClient(limits=limits)
    driver.send(b"".join(map(driver.build_request, (1, 3, 5)))[:-3])
    assert driver.advance_clock(limits.header_timeout + 1) == []
    # The server sends no keepalive ping either, because it would not read the ACK while input is
    # queued.
    assert driver.advance_clock(100) == []
    assert driver.run_iteration() == expected_response(3, b"hello")
    assert driver.run_iteration() == []
    assert not driver.conn.has_pending_input
    assert driver.advance_clock(limits.header_timeout - 1) == []
    assert driver.advance_clock(2) == [
        "GOAWAY 0 last=5 ENHANCE_YOUR_CALM frame not completed in time"
    ]


def test_deadline_starts_when_request_arrives() -> None:
    driver = OneCallPerIterationClient()
    first = driver.build_request(1)
    timed = driver.build_headers(3, HOLD_PATH, ("grpc-timeout", "10S")) + driver.build_data(
        3, encode_grpc_message(b""), end=True
    )
    driver.send(first + timed)
    driver.now += 8
    driver.run_iteration()
    assert driver.deadlines.next_due == pytest.approx(
        driver.now + 2 + DEADLINE_GRACE_SECONDS, abs=0.1
    )


# Limits on in-flight requests

LOW_IN_FLIGHT_LIMITS = Limits(
    max_inflight_bytes=2 * CALL_OVERHEAD_BYTES, congested_inflight_bytes=CALL_OVERHEAD_BYTES
)


def test_in_flight_limit_pauses_requests_until_responses_are_sent() -> None:
    driver = InMemoryHttp2Client(limits=LOW_IN_FLIGHT_LIMITS)
    raw = b"".join(driver.build_request(sid, b"", path=HOLD_PATH) for sid in range(1, 11, 2))
    driver.send(raw + driver.build_request(11))
    assert len(driver.calls) == 3  # the limit was not yet exceeded when the third call started
    assert driver.conn.has_pending_input
    assert driver.conn.should_pause_reading
    driver.calls[1].reply(b"a")
    assert driver.flush() == expected_response(3, b"a")
    assert not driver.conn.should_pause_reading
    driver.send(b"")
    assert len(driver.calls) == 4
    assert driver.conn.should_pause_reading
    for call in driver.calls[2:]:
        call.fail(3, "no")
    assert driver.send(b"")[-3:] == expected_response(11, b"hello")
    assert not driver.conn.has_pending_input
    driver.calls[0].reply(b"")
    driver.calls[4].reply(b"")
    assert driver.conn.inflight_bytes == driver.conn.account.budget.requests == 0


@pytest.mark.parametrize("cause", ["reset", "deadline", "lost"])
def test_canceled_calls_do_not_count_as_in_flight(cause: str) -> None:
    driver = InMemoryHttp2Client(limits=LOW_IN_FLIGHT_LIMITS)
    driver.send(
        driver.build_headers(1, HOLD_PATH, ("grpc-timeout", "1S"))
        + driver.build_data(1, encode_grpc_message(b""), end=True)
    )
    assert driver.conn.inflight_bytes == CALL_OVERHEAD_BYTES
    if cause == "reset":
        driver.send(frames.encode_rst_stream(1, 8))
    elif cause == "deadline":
        driver.advance_clock(2)
    else:
        driver.conn.on_connection_lost()
    assert driver.conn.inflight_bytes == driver.conn.inflight_calls == 0


def test_canceled_write_counts_until_its_proposal_completes() -> None:
    proposer = Proposer(
        RequestIdGenerator(MemberID(1), 0), max_request_bytes=1000, clock=lambda: 0.0
    )
    method = GrpcMethod(lambda call, _: proposer.propose("put", pb.PutRequest(key=b"k"), call))
    driver = InMemoryHttp2Client({"/t.S/Put": method}, LOW_IN_FLIGHT_LIMITS)
    sids = range(1, 21, 2)
    driver.send(
        b"".join(
            driver.build_request(n, b"", "/t.S/Put") + frames.encode_rst_stream(n, 8) for n in sids
        )
    )
    assert len(proposer.pending) == 3
    assert driver.conn.should_pause_reading
    wake_count = driver.wake_count
    for proposal in proposer.pending.values():
        # The accounting must still work if the caller is replaced, because slow request logging
        # replaces it too.
        proposal.caller = NULL_CALLER
    proposer.pop_pending(next(iter(proposer.pending)))
    assert (driver.conn.should_pause_reading, driver.wake_count) == (False, wake_count + 1)
    driver.conn.on_connection_lost()
    proposer.close(errors.Stopped)
    budget = driver.conn.account.budget
    assert driver.conn.inflight_bytes == budget.requests == budget.calls == 0


def test_calls_waiting_for_other_clients_do_not_block_connection() -> None:
    """A client must be able to release one lock while its other calls are waiting to acquire
    locks."""
    driver = InMemoryHttp2Client(
        {"/t.S/Lock": GrpcMethod(lambda call, message: call.memory.wait(for_client=True))},
        LOW_IN_FLIGHT_LIMITS,
    )
    driver.send(b"".join(driver.build_request(sid, path="/t.S/Lock") for sid in range(1, 41, 2)))
    assert len(driver.conn.streams) == 20
    assert not driver.conn.should_pause_reading
    driver.conn.on_connection_lost()
    assert driver.conn.inflight_bytes == driver.conn.inflight_calls == 0


def test_each_connection_gets_minimum_share_under_congestion() -> None:
    # With this budget, the server is congested once more than ten calls are in flight.
    budget = MemoryBudget(40 * CALL_MEMORY_BYTES)
    driver = InMemoryHttp2Client(budget=budget)
    other = ServerConnection(
        driver.conn.context,
        driver.limits,
        lambda: None,
        driver.now,
        account=MemoryAccount(budget),
    )
    sids = range(1, 201, 2)
    requests = b"".join(driver.build_request(sid, b"", path=HOLD_PATH) for sid in sids)
    driver.send(requests)
    assert len(driver.calls) == LIMITS.congested_inflight_bytes // CALL_OVERHEAD_BYTES + 1
    assert driver.conn.should_pause_reading
    driver.calls.clear()
    client = InMemoryHttp2Client(handshake=False)
    other.receive(frames.PREFACE + frames.encode_settings({}), driver.now)
    other.receive(
        b"".join(client.build_request(sid, b"", path=HOLD_PATH) for sid in sids), driver.now
    )
    assert len(driver.calls) == LIMITS.congested_inflight_bytes // CALL_OVERHEAD_BYTES + 1


# HTTP/1.1

GET_REQUEST = b"GET /a HTTP/1.1\r\n" + HOST_HEADER + b"\r\n"
REQUEST_COUNT = 1000


class SingleStepHttp1Client(InMemoryHttp1Client):
    def send(self, data: bytes) -> str:
        self.conn.receive(data, self.now, 0.0)
        return self.flush()


def test_pipelined_requests_are_spread_over_iterations() -> None:
    driver = SingleStepHttp1Client()
    responses = driver.send(GET_REQUEST * REQUEST_COUNT)
    assert 0 < len(driver.requests) < REQUEST_COUNT // 3
    iterations = 1
    while driver.conn.has_pending_input:
        responses += driver.send(b"")
        iterations += 1
    assert iterations > 3
    assert responses == expected_ok_response("GET /a? 0") * REQUEST_COUNT


@pytest.mark.parametrize("close_mode", ["half-closed", "drained"])
def test_received_requests_get_responses_before_close(close_mode: str) -> None:
    driver = SingleStepHttp1Client()
    responses = driver.send(GET_REQUEST * REQUEST_COUNT)
    if close_mode == "drained":
        driver.conn.drain(driver.now)
    else:
        assert driver.conn.on_eof()
    assert not driver.conn.closed
    while driver.conn.has_pending_input:
        responses += driver.send(b"")
    assert responses == expected_ok_response("GET /a? 0") * (
        REQUEST_COUNT - 1
    ) + expected_ok_response("GET /a? 0", connection="close")
    assert driver.conn.closed


def test_requests_behind_slow_request_are_not_read_ahead() -> None:
    driver = InMemoryHttp1Client()
    driver.send(GET_REQUEST.replace(b"/a", b"/keep") + GET_REQUEST * REQUEST_COUNT)
    assert driver.conn.has_pending_input
    assert driver.conn.should_pause_reading
    assert len(driver.conn._waiting) < REQUEST_COUNT // 3
    driver.pending_writers[0].write_headers(204, [], 0)
    driver.pending_writers[0].end()
    assert not driver.conn.should_pause_reading
    driver.send(b"")
    assert len(driver.requests) == REQUEST_COUNT + 1


def test_input_after_rejected_request_is_dropped() -> None:
    driver = SingleStepHttp1Client()
    assert driver.send(b"NONSENSE\r\n\r\n" + GET_REQUEST * REQUEST_COUNT).startswith("HTTP/1.1 400")
    assert not driver.conn.has_pending_input


# Tests with real sockets


@pytest.mark.realtime
@async_test
async def test_flooding_client_does_not_starve_others() -> None:
    flood_size = 5000
    handled: list[bytes] = []

    def record_and_reply(call: ServerCall, message: bytes) -> None:
        handled.append(message)
        call.reply(message)

    async with run_sample_server(Limits(time_slice_seconds=0.0)) as sample:
        sample.methods["/t.S/Note"] = GrpcMethod(record_and_reply)
        client = InMemoryHttp2Client(handshake=False)
        reader, writer = await asyncio.open_connection("127.0.0.1", sample.port)
        raw = [
            client.build_request(sid, b"flood", "/t.S/Note") for sid in range(1, 2 * flood_size, 2)
        ]
        async with GrpcChannel("127.0.0.1", sample.port) as channel:
            await channel.unary(NOW_PATH, b"")
            writer.write(frames.PREFACE + frames.encode_settings({}) + b"".join(raw))
            await poll_until(lambda: handled)
            for _ in range(10):
                count_before = len(handled)
                await channel.unary("/t.S/Note", b"other")
                assert len(handled) - count_before < 10
            while len(handled) < flood_size + 10:
                await reader.read(1 << 20)
        writer.close()


@pytest.mark.realtime
def test_resumed_stream_receives_all_buffered_messages() -> None:
    """Buffered messages are delivered even if no more input arrives and the time slice is used
    up."""
    received: list[bytes] = []
    calls: list[ServerCall] = []

    def accept_paused_stream(call: ServerCall) -> None:
        calls.append(call)
        call.pause_reading()
        call.on_message = received.append
        call.on_end = call.finish

    async def run_scenario() -> None:
        async with run_sample_server(Limits(time_slice_seconds=0.0)) as sample:
            sample.methods["/t.S/Take"] = GrpcMethod(accept_paused_stream, streaming=True)
            async with GrpcChannel("127.0.0.1", sample.port) as channel:
                call = await channel.open_stream("/t.S/Take")
                for number in range(5):
                    await call.send(b"%d" % number)
                await call.close_send()
                await poll_until(lambda: calls and calls[0].peer_done)
                # Make a round trip to ensure that the server has read all of the client's frames.
                await channel.unary(NOW_PATH, b"")
                calls[0].resume_reading()
                assert await call.recv() is None

    run_async(run_scenario())
    assert received == [b"0", b"1", b"2", b"3", b"4"]


@pytest.mark.realtime
@pytest.mark.parametrize("wait_for_first_call", [False, True])
@async_test
async def test_queued_requests_are_dropped_when_client_disconnects(
    wait_for_first_call: bool,
) -> None:
    """The client disconnects either before the server accepts the connection, or while its requests
    are queued."""
    handled: list[bytes] = []
    async with run_sample_server(Limits(time_slice_seconds=0.0)) as sample:
        sample.methods["/t.S/Note"] = GrpcMethod(lambda call, message: handled.append(message))
        client = InMemoryHttp2Client(handshake=False)
        raw = [client.build_request(sid, b"", "/t.S/Note") for sid in range(1, 1000, 2)]
        with socket.create_connection(("127.0.0.1", sample.port)) as sock:
            sock.sendall(frames.PREFACE + frames.encode_settings({}) + b"".join(raw))
            if wait_for_first_call:
                await poll_until(lambda: handled)
        before = len(handled)
        async with GrpcChannel("127.0.0.1", sample.port) as channel:
            await channel.unary(NOW_PATH, b"")
            await poll_until(lambda: len(sample.server.connections) == 1)
        assert len(handled) <= before + 1


@pytest.mark.realtime
@async_test
async def test_http_1_client_can_send_all_requests_before_reading() -> None:
    async with run_sample_server(Limits(time_slice_seconds=0.0)) as sample:
        reader, writer = await asyncio.open_connection("127.0.0.1", sample.port)
        writer.write(GET_REQUEST * REQUEST_COUNT)
        writer.write_eof()
        assert (await reader.read(-1)).count(b"HTTP/1.1 200 OK") == REQUEST_COUNT
        writer.close()


@pytest.mark.realtime
@pytest.mark.interpreted_only  # The test patches the server's clock.
@async_test
async def test_iteration_time_is_limited_with_many_connections(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Each call takes one simulated second, and a connection's time slice is two seconds.

    In each event loop iteration, the server may spend a total of 60 seconds on new input and 6
    seconds on queued input.
    """
    call_iterations: list[int] = []  # the iteration in which each call ran
    monkeypatch.setattr(server_module, "perf_counter", lambda: float(len(call_iterations)) + 1)
    async with run_sample_server(Limits(time_slice_seconds=2.0)) as sample:
        sample.methods["/t.S/Note"] = GrpcMethod(
            lambda call, _: call_iterations.append(sample.server.iteration)
        )
        client = InMemoryHttp2Client(handshake=False)
        raw = [client.build_request(sid, b"", "/t.S/Note") for sid in range(1, 20, 2)]
        socks = [socket.create_connection(("127.0.0.1", sample.port)) for _ in range(100)]
        await poll_until(lambda: len(sample.server.connections) == len(socks))
        for sock in socks:
            sock.sendall(frames.PREFACE + frames.encode_settings({}) + b"".join(raw))
        await poll_until(lambda: len(call_iterations) == 1000)
        for sock in socks:
            sock.close()
    assert max(Counter(call_iterations).values()) <= 60 + 6
    assert len(set(call_iterations)) > 10


@pytest.mark.realtime
@async_test
async def test_several_connections_are_accepted_per_iteration() -> None:
    async with run_sample_server(sock=socket.create_server(("127.0.0.1", 0))) as sample:
        port = sample.server._listeners[0].sockets[0].getsockname()[1]
        socks = [socket.create_connection(("127.0.0.1", port)) for _ in range(40)]
        iterations = 0
        while len(sample.server.connections) < len(socks):
            await asyncio.sleep(0)
            iterations += 1
        assert iterations < 20
        for sock in socks:
            sock.close()
