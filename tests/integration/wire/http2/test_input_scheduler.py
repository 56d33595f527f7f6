"""Tests that large requests on many connections do not starve a small request."""

from __future__ import annotations

import gzip
import socket
from contextlib import ExitStack
from functools import partial

import pytest

from harness.async_runner import async_test, poll_until
from kvorum._wire.http2.core import frames
from kvorum._wire.http2.core.limits import Limits
from kvorum._wire.http2.server import GrpcMethod
from kvorum._wire.http2.server import server as server_module
from kvorum._wire.http2.server.input_scheduler import MAX_SKIPPED_ITERATIONS, InputScheduler
from tests.integration.wire.http2.connection_driver import InMemoryHttp2Client, encode_grpc_message
from tests.integration.wire.http2.sample_server import run_sample_server

METHOD_PATH = "/t.S/Note"
LARGE_MESSAGE = bytes(10_000)
ENCODINGS = ["one frame", "two frames", "compressed", "late end"]


def build_large_request(client: InMemoryHttp2Client, encoding: str) -> tuple[bytes, bytes]:
    """Return a request in two parts: the frames that can be sent in advance, and the final frame
    that completes it."""
    message = (
        encode_grpc_message(gzip.compress(LARGE_MESSAGE), 1)
        if encoding == "compressed"
        else encode_grpc_message(LARGE_MESSAGE)
    )
    split = {"two frames": len(message) - 1, "late end": len(message)}.get(encoding, 0)
    headers = client.build_headers(1, METHOD_PATH, ("grpc-encoding", "gzip"))
    early = client.build_data(1, message[:split]) if split else b""
    return headers + early, client.build_data(1, message[split:], end=True)


@pytest.mark.parametrize("encoding", ENCODINGS)
def test_message_waits_until_its_size_is_admitted(encoding: str) -> None:
    handled: list[bytes] = []
    driver = InMemoryHttp2Client(
        {METHOD_PATH: GrpcMethod(lambda _, message: handled.append(message))}
    )
    early, last = build_large_request(driver, encoding)
    driver.send(early)
    driver.conn.set_message_size_limit(len(LARGE_MESSAGE) - 1)
    driver.send(last + driver.build_request(3, b"next", METHOD_PATH))
    assert (handled, driver.conn.has_pending_input, driver.conn.postponed_bytes) == (
        [],
        True,
        len(LARGE_MESSAGE),
    )
    driver.conn.set_message_size_limit(len(LARGE_MESSAGE))
    driver.send(b"")
    assert (handled, driver.conn.has_pending_input, driver.conn.recv_backlog) == (
        [LARGE_MESSAGE, b"next"],
        False,
        0,
    )


@pytest.mark.parametrize(("seconds", "skipped"), [(1, 0), (5, 4), (1000, MAX_SKIPPED_ITERATIONS)])
def test_queue_skips_iterations_after_exceeding_time_budget(seconds: int, skipped: int) -> None:
    durations: list[int] = []
    scheduler = InputScheduler(1.0, lambda: float(sum(durations)))
    for connection in "ab":
        scheduler.add(
            connection, lambda _: durations.append(seconds), len(LARGE_MESSAGE), is_sparse=False
        )
    for _ in range(1 + skipped):
        scheduler.run_iteration()
    assert len(durations) == 1
    scheduler.run_iteration()
    assert len(durations) == 2
    assert not scheduler.has_work()


def test_sparse_connection_does_not_wait_for_flood_of_small_requests() -> None:
    served: list[int] = []
    scheduler = InputScheduler(1.0, lambda: float(len(served)))
    for number in range(100):
        resume = partial(lambda number, _: served.append(number), number)
        scheduler.add(number, resume, 0, is_sparse=number == 99)
    scheduler.discard(0)
    scheduler.run_iteration()
    assert served == [99, 1]


@pytest.mark.realtime
@pytest.mark.interpreted_only  # replaces the clock
@pytest.mark.parametrize("encoding", ENCODINGS)
@async_test
async def test_small_request_does_not_wait_for_all_large_requests(
    monkeypatch: pytest.MonkeyPatch, encoding: str
) -> None:
    handled: list[bytes] = []
    monkeypatch.setattr(
        server_module, "perf_counter", lambda: 1 + 0.1 * handled.count(LARGE_MESSAGE)
    )
    preface = frames.PREFACE + frames.encode_settings({})
    early, last = build_large_request(InMemoryHttp2Client(handshake=False), encoding)
    async with run_sample_server(Limits()) as sample:
        sample.methods[METHOD_PATH] = GrpcMethod(lambda _, message: handled.append(message))
        with ExitStack() as stack:
            connect = partial(socket.create_connection, ("127.0.0.1", sample.port))
            *flood, other = [stack.enter_context(connect()) for _ in range(50)]
            for sock in flood:
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                sock.sendall(preface + early)
            await poll_until(lambda: len(sample.server.budget.accounts) == len(flood))
            await poll_until(lambda: len(sample.server.connections) == len(flood) + 1)
            for sock in flood:
                sock.sendall(last)
            other.sendall(
                preface
                + InMemoryHttp2Client(handshake=False).build_request(1, b"small", METHOD_PATH)
            )
            await poll_until(lambda: len(handled) == len(flood) + 1)
    assert handled.index(b"small") <= 2
