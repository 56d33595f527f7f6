"""Large requests on many connections do not keep a small one waiting."""

from __future__ import annotations

import gzip
import socket
from contextlib import ExitStack
from functools import partial

import pytest

from kvorum.common.h2.core import frames
from kvorum.common.h2.core.limits import Limits
from kvorum.common.h2.server import Method
from kvorum.common.h2.server import server as engine
from kvorum.common.h2.server.scheduler import MAX_SKIPPED_TURNS, Scheduler
from tests.harness.loops import story, until
from tests.integration.common.h2.h2site import serving
from tests.integration.common.h2.h2wire import Wire, grpc

PATH = "/t.S/Note"
LARGE = bytes(10_000)
ENCODINGS = ["one frame", "two frames", "compressed", "late end"]


def large_request(client: Wire, encoding: str) -> tuple[bytes, bytes]:
    """Return the frames of a request: those that can be sent in advance, and the last one."""
    message = grpc(gzip.compress(LARGE), 1) if encoding == "compressed" else grpc(LARGE)
    split = {"two frames": len(message) - 1, "late end": len(message)}.get(encoding, 0)
    head = client.head(1, PATH, ("grpc-encoding", "gzip"))
    early = client.data(1, message[:split]) if split else b""
    return head + early, client.data(1, message[split:], end=True)


@pytest.mark.parametrize("encoding", ENCODINGS)
def test_a_message_waits_until_its_size_is_admitted(encoding: str) -> None:
    handled: list[bytes] = []
    wire = Wire({PATH: Method(lambda _, message: handled.append(message))})
    early, last = large_request(wire, encoding)
    wire.send(early)
    wire.conn.admit(len(LARGE) - 1)
    wire.send(last + wire.request(3, b"next", PATH))
    assert (handled, wire.conn.behind, wire.conn.postponed_bytes) == ([], True, len(LARGE))
    wire.conn.admit(len(LARGE))
    wire.send(b"")
    assert (handled, wire.conn.behind, wire.conn.recv_backlog) == ([LARGE, b"next"], False, 0)


@pytest.mark.parametrize(("seconds", "skipped"), [(1, 0), (5, 4), (1000, MAX_SKIPPED_TURNS)])
def test_a_queue_pays_for_excess_time(seconds: int, skipped: int) -> None:
    steps: list[int] = []
    scheduler = Scheduler(1.0, lambda: float(sum(steps)))
    for connection in "ab":
        scheduler.add(connection, lambda _: steps.append(seconds), len(LARGE), is_sparse=False)
    for _ in range(1 + skipped):
        scheduler.run_turn()
    assert len(steps) == 1
    scheduler.run_turn()
    assert len(steps) == 2
    assert not scheduler.has_work()


def test_a_sparse_connection_does_not_wait_for_a_flood_of_small_requests() -> None:
    served: list[int] = []
    scheduler = Scheduler(1.0, lambda: float(len(served)))
    for number in range(100):
        resume = partial(lambda number, _: served.append(number), number)
        scheduler.add(number, resume, 0, is_sparse=number == 99)
    scheduler.discard(0)
    scheduler.run_turn()
    assert served == [99, 1]


@pytest.mark.interpreted_only  # replaces the clock
@pytest.mark.parametrize("encoding", ENCODINGS)
@story
async def test_a_small_request_does_not_wait_for_all_large_ones(
    monkeypatch: pytest.MonkeyPatch, encoding: str
) -> None:
    handled: list[bytes] = []
    monkeypatch.setattr(engine, "perf_counter", lambda: 1 + 0.1 * handled.count(LARGE))
    preface = frames.PREFACE + frames.settings({})
    early, last = large_request(Wire(greet=False), encoding)
    async with serving(Limits()) as site:
        site.methods[PATH] = Method(lambda _, message: handled.append(message))
        with ExitStack() as stack:
            connect = partial(socket.create_connection, ("127.0.0.1", site.port))
            *flood, other = [stack.enter_context(connect()) for _ in range(50)]
            for sock in flood:
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                sock.sendall(preface + early)
            await until(lambda: len(site.server.budget.accounts) == len(flood))
            await until(lambda: len(site.server.links) == len(flood) + 1)
            for sock in flood:
                sock.sendall(last)
            other.sendall(preface + Wire(greet=False).request(1, b"small", PATH))
            await until(lambda: len(handled) == len(flood) + 1)
    assert handled.index(b"small") <= 2
