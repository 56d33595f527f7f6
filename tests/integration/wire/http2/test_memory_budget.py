"""Tests for how the server's memory budget delays requests, rejects them and closes connections."""

from __future__ import annotations

import asyncio
import gzip
from collections.abc import Callable
from unittest.mock import Mock

import pytest

from harness.async_runner import async_test, poll_until
from kvorum._common.errors import StalledCallEnded
from kvorum._wire.http2.core import frames
from kvorum._wire.http2.core.limits import Limits
from kvorum._wire.http2.server import canceled_request_memory, memory_trimmer
from kvorum._wire.http2.server.connection import ServerConnection
from kvorum._wire.http2.server.input_scheduler import UNLIMITED_MESSAGE_BYTES
from kvorum._wire.http2.server.memory_budget import (
    CONGESTION_CHARGED_BYTES,
    GUARANTEED_BYTES,
    MIN_PROGRESS_BYTES,
    MemoryAccount,
    MemoryBudget,
)
from kvorum._wire.http2.server.server import ServerSocketProtocol
from kvorum._wire.http2.server.upload_admission import (
    LONG_STALL_SECONDS,
    STALL_SECONDS,
)
from tests.integration.wire.http2.connection_driver import (
    InMemoryHttp2Client,
    encode_grpc_message,
    expected_response,
)
from tests.integration.wire.http2.sample_server import run_sample_server
from tests.integration.wire.http2.test_http_requests import InMemoryHttp1Client
from tests.integration.wire.http2.test_server_sockets import RawSocketClient

MIB = 1 << 20
HOLD_PATH = "/t.S/Hold"


class MemoryBudgetHarness:
    """A 64 MiB memory budget with a simulated clock. `closed` lists the connections that were
    closed to free memory."""

    def __init__(self) -> None:
        self.now = 0.0
        self.budget = MemoryBudget(64 * MIB, lambda: self.now)
        self.closed: list[str] = []

    def open_account(self, name: str, buffered: int = 0, *, is_peer: bool = False) -> MemoryAccount:
        account = MemoryAccount(self.budget, lambda: self.closed.append(name), is_peer=is_peer)
        account.report_usage(buffered, 0)
        return account


def test_connection_holding_most_memory_for_longest_is_evicted() -> None:
    harness = MemoryBudgetHarness()
    harness.open_account("idle")
    harness.open_account("peer", 12 * MIB, is_peer=True)
    harness.open_account("stalled", 10 * MIB)
    busy = harness.open_account("busy", 20 * MIB)
    harness.now = 10.0
    busy.report_usage(20 * MIB, 0, MIN_PROGRESS_BYTES)
    harness.now = 11.0
    harness.open_account("new", 23 * MIB)
    assert harness.closed == ["stalled"]
    assert (harness.budget.used, harness.budget.evicted) == (55 * MIB, 1)


@async_test
async def test_memory_not_returned_to_os_reduces_buffer_budget(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    harness, process_size = MemoryBudgetHarness(), Mock(return_value=0)
    monkeypatch.setattr(memory_trimmer, "read_anonymous_memory_bytes", process_size)
    sweep = memory_trimmer.MemoryTrimmer(harness.budget).trim_after_burst
    streams = harness.open_account("streams")
    streams.report_usage(0, 40 * MIB)
    streams.close()
    process_size.return_value = 32 * MIB
    sweep()
    harness.open_account("one large response", 48 * MIB).close()
    assert harness.closed == []
    for _ in range(40):
        harness.open_account("incomplete request", MIB)
    assert (harness.closed, harness.open_account("reader").can_buffer(MIB)) == ([], False)
    harness.open_account("incomplete request", MIB)
    assert harness.budget.buffered == 32 * MIB
    process_size.return_value = 0
    sweep()
    harness.open_account("incomplete request", 32 * MIB)
    assert harness.budget.buffered == 64 * MIB


def test_peer_connection_is_evicted_if_it_uses_too_much() -> None:
    harness = MemoryBudgetHarness()
    harness.open_account("peer", 40 * MIB, is_peer=True)
    harness.now = 1.0
    harness.open_account("client", 30 * MIB)
    assert harness.closed == ["peer"]


@async_test
async def test_large_response_waits_until_stalled_connections_are_closed() -> None:
    harness, woken = MemoryBudgetHarness(), asyncio.Event()
    for number in range(7):
        harness.open_account(f"stalled {number}", (8 * MIB) - number)
    waiting = harness.open_account("waiting")
    assert waiting.can_buffer(GUARANTEED_BYTES)
    assert not waiting.can_buffer(MIB)
    waiting.wait_for_memory(MIB, woken.set)
    harness.budget.run_periodic_checks()
    await asyncio.sleep(0.01)
    assert (harness.closed, woken.is_set()) == ([], False)
    pass_time(harness, STALL_SECONDS)
    await woken.wait()
    assert harness.closed == ["stalled 0", "stalled 1", "stalled 2"]


def test_stalled_connections_stay_open_without_waiters() -> None:
    harness = MemoryBudgetHarness()
    harness.open_account("stalled", 50 * MIB)
    harness.now = 100.0
    harness.budget.run_periodic_checks()
    assert harness.closed == []


def open_paused_streams(budget: MemoryBudget, count: int, size: int) -> InMemoryHttp2Client:
    """Return a client that reads its socket, but never renews the windows of its streams."""
    driver = InMemoryHttp2Client(budget=budget)
    driver.send(frames.encode_window_update(0, 1 << 30))
    for sid in range(1, 2 * count, 2):
        driver.send(driver.build_headers(sid, "/t.S/Stream"))
        driver.calls[-1].send(bytes(size))
        driver.flush()
    return driver


def pass_time(harness: MemoryBudgetHarness, seconds: float) -> None:
    for _ in range(int(seconds) + 1):
        harness.budget.run_periodic_checks()
        harness.now += 1


def test_paused_streams_stay_open_while_nobody_needs_their_memory() -> None:
    harness = MemoryBudgetHarness()
    driver = open_paused_streams(harness.budget, 100, 400_000)
    assert not any(call.can_write(MIB) for call in driver.calls)
    for _ in range(3):
        pass_time(harness, 100)
        assert driver.advance_clock(100) == []
    assert driver.send(frames.encode_window_update(1, MIB))[0].startswith("DATA 1")


@pytest.mark.parametrize("is_finished", [False, True])
@async_test
async def test_stalled_streams_are_ended_for_a_waiter_but_their_connection_stays(
    is_finished: bool,
) -> None:
    harness = MemoryBudgetHarness()
    driver = open_paused_streams(harness.budget, 10, 5 * MIB)
    if is_finished:
        for call in driver.calls:
            call.finish()
    harness.open_account("waiting").wait_for_memory(10 * MIB, Mock())
    pass_time(harness, STALL_SECONDS)
    ended = [line for line in driver.flush() if line.startswith("HEADERS")]
    assert len(ended) == 4  # just enough to free half of the budget
    assert all(f"grpc-status=14 grpc-message={StalledCallEnded.message}" in line for line in ended)
    assert driver.events.count("cancel") == (0 if is_finished else 4)
    assert driver.send(driver.build_request(101)) == expected_response(101, b"hello")


@async_test
async def test_busy_stream_neither_protects_stalled_streams_nor_ends_with_them() -> None:
    harness = MemoryBudgetHarness()
    driver = open_paused_streams(harness.budget, 2, 20 * MIB)
    harness.open_account("waiting").wait_for_memory(20 * MIB, Mock())
    for _ in range(int(STALL_SECONDS) + 1):
        driver.send(frames.encode_window_update(1, MIN_PROGRESS_BYTES))
        driver.conn.report_memory(0, MIN_PROGRESS_BYTES)
        pass_time(harness, 0)
    assert [call.done for call in driver.calls] == [False, True]


@async_test
async def test_stalled_streams_do_not_block_other_calls_of_their_connection() -> None:
    harness, woken = MemoryBudgetHarness(), asyncio.Event()
    driver = open_paused_streams(harness.budget, 28, MIB)
    driver.send(driver.build_request(101, path=HOLD_PATH))
    driver.calls[-1].on_writable = woken.set
    assert not driver.calls[-1].can_write(MIB)
    pass_time(harness, STALL_SECONDS)
    await woken.wait()


@async_test
async def test_connection_that_the_server_does_not_read_gets_more_time() -> None:
    harness = MemoryBudgetHarness()
    account = harness.open_account("held back", 50 * MIB)
    harness.open_account("waiting").wait_for_memory(10 * MIB, Mock())
    while not harness.closed:
        account.held_back_at = harness.now
        pass_time(harness, 0)
    assert harness.now == LONG_STALL_SECONDS + 1


def test_stream_gets_no_window_for_requests_while_its_responses_are_unread() -> None:
    driver = open_paused_streams(MemoryBudget(), 1, MIB + 100_000)
    message = encode_grpc_message(bytes(16_000))
    for _ in range(driver.calls[0].recv_window // len(message)):
        assert driver.send(driver.build_data(1, message)) == []
    lines = driver.send(frames.encode_window_update(1, 2 * MIB)) + driver.flush()
    assert any(line.startswith("WINDOW_UPDATE 1 ") for line in lines)


def test_incomplete_frame_does_not_time_out_while_the_socket_is_not_read() -> None:
    driver = InMemoryHttp2Client(limits=Limits(max_inflight_bytes=1))
    driver.send(driver.build_request(1, path=HOLD_PATH) + driver.build_request(3)[:5])
    assert driver.advance_clock(100) == []
    driver.calls[0].reply(b"")
    assert driver.advance_clock(100)[-1].endswith("frame not completed in time")


def test_one_client_cannot_retain_entire_budget() -> None:
    harness = MemoryBudgetHarness()
    greedy = harness.open_account("greedy")
    while greedy.retain(MIB):
        pass
    assert (greedy.retained, harness.closed) == (42 * MIB, [])
    other = harness.open_account("other")
    assert all(other.retain(MIB) for _ in range(10))
    assert harness.closed == ["greedy"]


def test_only_large_requests_are_delayed() -> None:
    harness = MemoryBudgetHarness()
    budget = harness.budget
    while budget.reserve(MIB):
        pass
    assert budget.requests == 32 * MIB
    assert budget.delays_large_requests
    assert budget.reserve(GUARANTEED_BYTES)


def test_requests_leave_room_for_buffers() -> None:
    harness = MemoryBudgetHarness()
    harness.open_account("reader", 40 * MIB)
    while harness.budget.reserve(MIB):
        pass
    assert harness.budget.used == harness.budget.shares.soft_limit


def test_request_is_counted_after_decompression() -> None:
    driver = InMemoryHttp2Client(budget=MemoryBudget(16 * MIB))
    message = b"\1" + encode_grpc_message(gzip.compress(bytes(2_000_000)))[1:]
    driver.send(
        driver.build_headers(1, HOLD_PATH, ("grpc-encoding", "gzip"))
        + driver.build_data(1, message, end=True)
    )
    other = InMemoryHttp2Client(budget=driver.conn.account.budget)
    headers = other.build_headers(1, HOLD_PATH, ("grpc-encoding", "gzip"))
    lines = other.send(headers + other.build_data(1, message[:-1], end=False))
    lines += other.send(other.build_data(1, message[-1:], end=True))
    assert (len(driver.calls), len(other.calls)) == (1, 0)
    assert (lines, other.conn.should_pause_reading) == ([], True)
    driver.calls[0].reply(b"")
    assert not other.conn.should_pause_reading
    other.conn.set_message_size_limit(UNLIMITED_MESSAGE_BYTES)
    other.send(b"")
    assert len(other.calls) == 1


@pytest.mark.parametrize("is_freed", [True, False])
def test_canceled_request_counts_until_it_is_freed(is_freed: bool) -> None:
    harness = MemoryBudgetHarness()
    budget, driver = harness.budget, InMemoryHttp2Client(budget=harness.budget)
    driver.send(
        driver.build_request(1, bytes(10_000), path=HOLD_PATH) + frames.encode_rst_stream(1, 8)
    )
    budget.run_periodic_checks()
    assert budget.requests > 10_000
    if is_freed:
        driver.calls.clear()
    else:
        harness.now = canceled_request_memory.MAX_TRACKING_SECONDS
    budget.run_periodic_checks()
    assert (budget.requests, budget.calls) == (0, 0)


def test_client_may_cancel_every_call() -> None:
    """Go's KeepAliveOnce cancels its stream after each response."""
    driver = InMemoryHttp2Client(budget=MemoryBudget(16 * MIB))
    for sid in range(1, 10_000, 2):
        driver.send(driver.build_headers(sid, "/t.S/Stream") + frames.encode_rst_stream(sid, 8))
    assert not driver.conn.closed
    assert not driver.conn.should_pause_reading


def test_client_may_half_close_streams_that_the_server_has_ended() -> None:
    driver = InMemoryHttp2Client()
    for sid in range(1, 4000, 2):
        driver.send(driver.build_headers(sid, "/t.S/Nope") + driver.build_data(sid, b"", end=True))
    assert not driver.conn.closed


@pytest.mark.parametrize(
    "reset",
    [
        pytest.param(lambda sid: frames.encode_rst_stream(sid, 8), id="CVE-2023-44487"),
        pytest.param(lambda sid: frames.encode_window_update(sid, 0), id="CVE-2025-8671"),
    ],
)
def test_reset_flood_waits_for_the_work_that_it_left_behind(reset: Callable[[int], bytes]) -> None:
    budget = MemoryBudget(4 * MIB)
    flood, other = InMemoryHttp2Client(budget=budget), InMemoryHttp2Client(budget=budget)
    flood.send(
        b"".join(flood.build_request(sid, path=HOLD_PATH) + reset(sid) for sid in range(1, 2000, 2))
    )
    assert flood.conn.should_pause_reading
    assert budget.requests < budget.limit // 3
    assert other.send(other.build_request(1)) == expected_response(1, b"hello")
    flood.calls.clear()
    budget.on_usage_changed()
    assert not flood.conn.should_pause_reading


def test_partly_sent_response_counts_in_full() -> None:
    """The unsent part is a view into the message's buffer, so it keeps the entire message in
    memory."""
    driver = InMemoryHttp2Client()
    driver.send(driver.build_request(1, path=HOLD_PATH))
    driver.calls[0].reply(bytes(frames.DEFAULT_WINDOW))
    driver.flush()
    assert driver.conn.backlog == 5
    assert driver.conn.backlog_memory > frames.DEFAULT_WINDOW
    driver.send(frames.encode_window_update(0, 5) + frames.encode_window_update(1, 5))
    assert driver.conn.backlog_memory == 0


def test_calls_of_lost_connection_are_canceled_in_batches() -> None:
    driver, steps = InMemoryHttp2Client(), []
    driver.conn.context.defer = steps.append
    driver.send(b"".join(driver.build_headers(sid, "/t.S/Stream") for sid in range(1, 2000, 2)))
    driver.send(driver.build_request(2001, path=HOLD_PATH))
    driver.conn.on_connection_lost()
    assert 0 < sum(call.done for call in driver.calls) < 100
    assert driver.calls[-1].done  # unary calls end first, since they may be waiting for a lock
    driver.calls[-2].send(b"too late")
    while steps:
        steps.pop()()
    assert all(call.done for call in driver.calls)
    assert driver.conn.backlog_memory == 0


@pytest.mark.parametrize("size", [100, 50_000])
def test_lost_connection_frees_its_requests(size: int) -> None:
    """Requests are freed immediately, without waiting for the cyclic garbage collector."""
    driver = InMemoryHttp1Client()
    driver.send(b"POST /keep HTTP/1.1\r\nHost: x\r\nContent-Length: 50000\r\n\r\n" + b"x" * size)
    assert driver.conn.recv_backlog == size
    driver.conn.on_connection_lost()
    assert driver.conn.recv_backlog == 0


@pytest.mark.realtime
@pytest.mark.parametrize(
    "request_start",
    [
        b"POST /keep HTTP/1.1\r\nHost: x\r\nContent-Length: 50000\r\n\r\n",
        b"POST /keep HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\nc350\r\n",
    ],
)
@async_test
async def test_incomplete_requests_cannot_exhaust_memory(request_start: bytes) -> None:
    async with run_sample_server() as sample:
        budget = sample.server.budget = MemoryBudget(400_000)
        clients = []
        for _ in range(20):
            client = await RawSocketClient.connect(sample.port)
            client.writer.write(request_start + b"x" * 40_000)
            clients.append(client)
        await poll_until(lambda: budget.evicted >= 15)
        assert budget.used <= 400_000
        for client in clients:
            client.writer.transport.abort()
        await poll_until(lambda: not sample.server.connections)
        assert budget.used == 0


@pytest.mark.realtime
@async_test
async def test_write_counts_until_its_last_byte_is_sent() -> None:
    """A large write still counts against the memory budget after a small write, such as a PING ACK,
    is queued behind it."""
    async with run_sample_server() as sample:
        protocol, transport = ServerSocketProtocol(sample.server), Mock(asyncio.Transport)
        transport.get_extra_info.return_value = None
        transport.is_closing.return_value = False
        transport.get_write_buffer_size.return_value = 0
        protocol.transport = transport
        protocol.data_received(frames.PREFACE + frames.encode_settings({}))
        protocol.flush()
        assert isinstance(protocol._core, ServerConnection)
        for written, unsent, counted in (
            (MIB, 10, MIB),
            (17, 27, MIB + 17),
            (0, 17, 17),
            (0, 0, 0),
        ):
            transport.get_write_buffer_size.return_value = unsent
            protocol._core.queue_frames(bytes(written))
            protocol.flush()
            assert sample.server.budget.buffered == counted


def test_expensive_calls_congest_the_budget() -> None:
    budget = MemoryBudget()
    drivers = [
        InMemoryHttp2Client(budget=budget) for _ in range(CONGESTION_CHARGED_BYTES // MIB + 1)
    ]
    for driver in drivers:
        assert not budget.is_congested
        driver.send(driver.build_request(1, path=HOLD_PATH))
        driver.calls[0].memory.charge(MIB)
    assert all(driver.conn.should_pause_reading for driver in drivers)
    for driver in drivers:
        driver.calls[0].reply(b"")
    assert budget.charged == 0
