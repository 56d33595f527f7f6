"""The memory budget of a server: who waits, who is refused, and whose connection is closed."""

from __future__ import annotations

import asyncio
import gzip
from unittest.mock import Mock

import pytest

from kvorum.common.errors import MemoryBudgetExhausted
from kvorum.common.h2.core import frames
from kvorum.common.h2.server import canceled, trimmer
from kvorum.common.h2.server.budget import (
    MAX_CHARGED,
    PAUSE_SECONDS,
    PROGRESS_BYTES,
    SMALL,
    STALL_SECONDS,
    Account,
    MemoryBudget,
)
from kvorum.common.h2.server.connection import ServerConnection
from kvorum.common.h2.server.server import Link
from tests.harness.loops import story, until
from tests.integration.common.h2.h2site import serving
from tests.integration.common.h2.h2wire import Wire, grpc
from tests.integration.common.h2.test_http import Http1Wire
from tests.integration.common.h2.test_server import RawClient

MIB = 1 << 20
HOLD = "/t.S/Hold"


class Connections:
    """A budget of 64 MiB with its own clock, and the names of the connections that it has
    closed."""

    def __init__(self) -> None:
        self.now = 0.0
        self.budget = MemoryBudget(64 * MIB, lambda: self.now)
        self.closed: list[str] = []

    def open(self, name: str, buffered: int = 0, *, is_peer: bool = False) -> Account:
        account = Account(self.budget, lambda: self.closed.append(name), is_peer=is_peer)
        account.report(buffered, 0)
        return account


def test_the_connection_that_has_held_the_most_for_the_longest_time_is_closed() -> None:
    server = Connections()
    server.open("idle")
    server.open("peer", 12 * MIB, is_peer=True)
    server.open("stalled", 10 * MIB)
    busy = server.open("busy", 20 * MIB)
    server.now = 10.0
    busy.report(20 * MIB, 0, PROGRESS_BYTES)
    server.now = 11.0
    server.open("new", 23 * MIB)
    assert server.closed == ["stalled"]
    assert (server.budget.used, server.budget.evicted) == (55 * MIB, 1)


@story
async def test_buffers_leave_room_for_memory_that_was_not_returned(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    server, process_size = Connections(), Mock(return_value=0)
    monkeypatch.setattr(trimmer, "anonymous_bytes", process_size)
    sweep = trimmer.Trimmer(server.budget).sweep
    streams = server.open("streams")
    streams.report(0, 40 * MIB)
    streams.close()
    process_size.return_value = 32 * MIB
    sweep()
    server.open("one large response", 48 * MIB).close()
    assert server.closed == []
    for _ in range(40):
        server.open("incomplete request", MIB)
    assert (server.closed, server.open("reader").has_room(MIB)) == ([], False)
    server.open("incomplete request", MIB)
    assert server.budget.buffered == 32 * MIB
    process_size.return_value = 0
    sweep()
    server.open("incomplete request", 32 * MIB)
    assert server.budget.buffered == 64 * MIB


def test_peers_are_not_spared_if_they_use_too_much() -> None:
    server = Connections()
    server.open("peer", 40 * MIB, is_peer=True)
    server.now = 1.0
    server.open("client", 30 * MIB)
    assert server.closed == ["peer"]


@story
async def test_a_large_response_waits_until_stalled_connections_are_closed() -> None:
    server, woken = Connections(), asyncio.Event()
    for number in range(7):
        server.open(f"stalled {number}", (8 * MIB) - number)
    waiting = server.open("waiting")
    assert waiting.has_room(SMALL)
    assert not waiting.has_room(MIB)
    waiting.wait(MIB, woken.set)
    server.budget.sweep()
    await asyncio.sleep(0.01)
    assert (server.closed, woken.is_set()) == ([], False)
    server.now = STALL_SECONDS
    server.budget.sweep()
    await woken.wait()
    assert server.closed == ["stalled 0", "stalled 1", "stalled 2"]


def test_stalled_connections_stay_while_nobody_waits() -> None:
    server = Connections()
    server.open("stalled", 50 * MIB)
    server.now = 100.0
    server.budget.sweep()
    assert server.closed == []


def test_a_few_clients_cannot_retain_everything() -> None:
    server = Connections()
    greedy = server.open("greedy")
    while greedy.retain(MIB):
        pass
    assert (greedy.retained, server.closed) == (42 * MIB, [])
    other = server.open("other")
    assert all(other.retain(MIB) for _ in range(10))
    assert server.closed == ["greedy"]


def test_large_requests_wait_for_a_limited_time_and_small_ones_never() -> None:
    server = Connections()
    budget = server.budget
    while budget.reserve(MIB):
        pass
    assert budget.requests == 32 * MIB
    assert budget.delays_large_requests
    assert budget.reserve(SMALL)
    server.now = PAUSE_SECONDS
    budget.sweep()
    assert not budget.delays_large_requests


def test_a_request_is_counted_after_decompression() -> None:
    wire = Wire(budget=MemoryBudget(16 * MIB))
    message = b"\1" + grpc(gzip.compress(bytes(2_000_000)))[1:]
    wire.send(wire.head(1, HOLD, ("grpc-encoding", "gzip")) + wire.data(1, message, end=True))
    other = Wire(budget=wire.conn.account.budget)
    head = other.head(1, HOLD, ("grpc-encoding", "gzip"))
    lines = other.send(head + other.data(1, message[:-1], end=False))
    lines += other.send(other.data(1, message[-1:], end=True))
    assert (len(wire.calls), len(other.calls)) == (1, 0)
    assert MemoryBudgetExhausted.message in "".join(lines)


@pytest.mark.parametrize("is_freed", [True, False])
def test_a_canceled_request_counts_until_it_is_freed(is_freed: bool) -> None:
    server = Connections()
    budget, wire = server.budget, Wire(budget=server.budget)
    wire.send(wire.request(1, bytes(10_000), path=HOLD) + frames.rst_stream(1, 8))
    budget.sweep()
    assert budget.requests > 10_000
    if is_freed:
        wire.calls.clear()
    else:
        server.now = canceled.MAX_SECONDS
    budget.sweep()
    assert (budget.requests, budget.calls) == (0, 0)


def test_the_rest_of_a_large_response_counts_in_full() -> None:
    """It is a view of the whole message."""
    wire = Wire()
    wire.send(wire.request(1, path=HOLD))
    wire.calls[0].reply(bytes(frames.DEFAULT_WINDOW))
    wire.flush()
    assert wire.conn.backlog == 5
    assert wire.conn.backlog_memory > frames.DEFAULT_WINDOW
    wire.send(frames.window_update(0, 5) + frames.window_update(1, 5))
    assert wire.conn.backlog_memory == 0


def test_the_calls_of_a_lost_connection_end_in_steps() -> None:
    wire, steps = Wire(), []
    wire.conn.service.defer = steps.append
    wire.send(b"".join(wire.head(sid, "/t.S/Stream") for sid in range(1, 2000, 2)))
    wire.send(wire.request(2001, path=HOLD))
    wire.conn.lost()
    assert 0 < sum(call.done for call in wire.calls) < 100
    assert wire.calls[-1].done  # it could be waiting for a lock
    wire.calls[-2].send(b"too late")
    while steps:
        steps.pop()()
    assert all(call.done for call in wire.calls)
    assert wire.conn.backlog_memory == 0


@pytest.mark.parametrize("size", [100, 50_000])
def test_a_connection_frees_its_requests_when_it_is_lost(size: int) -> None:
    """And not when Python next looks for cycles."""
    wire = Http1Wire()
    wire.send(b"POST /keep HTTP/1.1\r\nHost: x\r\nContent-Length: 50000\r\n\r\n" + b"x" * size)
    assert wire.conn.recv_backlog == size
    wire.conn.lost()
    assert wire.conn.recv_backlog == 0


@pytest.mark.parametrize(
    "opening",
    [
        b"POST /keep HTTP/1.1\r\nHost: x\r\nContent-Length: 50000\r\n\r\n",
        b"POST /keep HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\nc350\r\n",
    ],
)
@story
async def test_strangers_cannot_fill_the_memory_with_halves_of_requests(opening: bytes) -> None:
    async with serving() as site:
        budget = site.server.budget = MemoryBudget(400_000)
        clients = []
        for _ in range(20):
            client = await RawClient.connect(site.port)
            client.writer.write(opening + b"x" * 40_000)
            clients.append(client)
        await until(lambda: budget.evicted >= 15)
        assert budget.used <= 400_000
        for client in clients:
            client.writer.transport.abort()
        await until(lambda: not site.server.links)
        assert budget.used == 0


@story
async def test_a_write_counts_until_its_last_byte_is_sent() -> None:
    """Even if a small one, such as the response to a PING, has followed it."""
    async with serving() as site:
        link, transport = Link(site.server), Mock(asyncio.Transport)
        transport.get_extra_info.return_value = None
        transport.is_closing.return_value = False
        transport.get_write_buffer_size.return_value = 0
        link.transport = transport
        link.data_received(frames.PREFACE + frames.settings({}))
        link.flush()
        assert isinstance(link._core, ServerConnection)
        for written, unsent, counted in (
            (MIB, 10, MIB),
            (17, 27, MIB + 17),
            (0, 17, 17),
            (0, 0, 0),
        ):
            transport.get_write_buffer_size.return_value = unsent
            link._core.send(bytes(written))
            link.flush()
            assert site.server.budget.buffered == counted


def test_expensive_calls_congest_the_budget() -> None:
    budget = MemoryBudget()
    wires = [Wire(budget=budget) for _ in range(MAX_CHARGED // MIB + 1)]
    for wire in wires:
        assert not budget.is_congested
        wire.send(wire.request(1, path=HOLD))
        wire.calls[0].charge(MIB)
    assert all(wire.conn.choked for wire in wires)
    for wire in wires:
        wire.calls[0].reply(b"")
    assert budget.charged == 0
