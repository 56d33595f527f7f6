"""Tests how quickly a follower opens connections to its leader."""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager, closing, suppress
from functools import partial
from typing import TypeVar
from unittest.mock import Mock, patch

import pytest

from harness.async_runner import poll_until
from kvorum._common import errors
from kvorum._member.membership import ClusterMember
from kvorum._member.peer.http_client import HttpClient
from kvorum._member.server.cluster import leader_forward
from kvorum._member.server.cluster.leader_forward import (
    CONNECT_BURST,
    CONNECT_INTERVAL_SECONDS,
    ConnectionPacer,
)
from kvorum._wire.net.dialer import Dialer
from kvorum._wire.net.urls import URL
from tests.unit.member.server.membership_harness import (
    LOCAL_ID,
    SECOND_ID,
    MembershipHarness,
    make_member,
    run_in_new_loop,
)

P = TypeVar("P", bound=asyncio.BaseProtocol)

REQUESTS = 10
TLS_URL = "https://leader:2380"


class FakePool(HttpClient):
    idle = 0

    def count_idle_connections(self, url: str) -> int:
        return self.idle


class FakeLeaderDialer(Dialer):
    """Connects to a leader that responds once `REQUESTS` requests are in flight."""

    def __init__(self) -> None:
        super().__init__()
        self.dials = 0
        self._barrier = asyncio.Barrier(REQUESTS)
        self._connections: dict[asyncio.BaseTransport, asyncio.Task[None]] = {}

    async def connect(self, url: URL, protocol_factory: Callable[[], P]) -> P:
        self.dials += 1
        if url.host != "leader":
            raise ConnectionRefusedError
        near, far = socket.socketpair()
        loop = asyncio.get_running_loop()
        transport, protocol = await loop.create_connection(protocol_factory, sock=near)
        self._connections[transport] = loop.create_task(self._serve(far))
        return protocol

    async def _serve(self, sock: socket.socket) -> None:
        reader, writer = await asyncio.open_connection(sock=sock)
        with closing(writer), suppress(asyncio.IncompleteReadError):
            while await reader.readuntil(b"\r\n\r\n"):
                await self._barrier.wait()
                writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")

    async def disconnect(self) -> None:
        """Close the leader's end of each connection, and wait until the follower has noticed."""
        for task in self._connections.values():
            task.cancel()
        await poll_until(lambda: all(transport.is_closing() for transport in self._connections))


class SlowFollower(MembershipHarness):
    def __init__(self, urls: tuple[str, ...]) -> None:
        super().__init__([make_member(LOCAL_ID), ClusterMember(SECOND_ID, urls, "b")], timeout=30)
        self.set_leader(SECOND_ID)
        self.dialer = FakeLeaderDialer()
        self.leader_forwarder.http = HttpClient(self.dialer, idle_timeout=60)

    async def measure_largest_burst(self) -> int:
        """Forward `REQUESTS` requests. Return the most attempts in one iteration of the loop."""
        forwarder, bursts = self.leader_forwarder, [0]

        async def serve() -> None:
            raise errors.NotLeader

        async def forward(url: str) -> None:
            bursts[-1] += 1
            await forwarder.http.request("POST", url, "/", timeout=None)

        requests = asyncio.gather(
            *(forwarder.serve_or_forward(serve, forward) for _ in range(REQUESTS))
        )
        while not requests.done():
            time.sleep(5 * CONNECT_INTERVAL_SECONDS)  # noqa: ASYNC251 - as a handshake does
            # As in uvloop, the clock only advances between iterations.
            with patch.object(self.loop, "time", return_value=self.loop.time()):
                await asyncio.sleep(0)
            bursts.append(0)
        await requests
        return max(bursts)


@asynccontextmanager
async def follow(*urls: str) -> AsyncIterator[SlowFollower]:
    follower = SlowFollower(urls)
    try:
        yield follower
    finally:
        await follower.dialer.disconnect()
        await follower.leader_forwarder.http.close()


@run_in_new_loop
async def test_handshakes_start_one_at_a_time_but_reuse_does_not_wait() -> None:
    """A burst of handshakes would block the event loop, and cause an election."""
    async with follow(TLS_URL) as follower:
        assert await follower.measure_largest_burst() == 1
        assert await follower.measure_largest_burst() == REQUESTS
        assert follower.dialer.dials == REQUESTS
        await follower.dialer.disconnect()
        assert await follower.measure_largest_burst() == 1


@run_in_new_loop
async def test_handshakes_wait_for_a_busy_leader() -> None:
    """Hundreds of handshakes at once would delay the leader's heartbeats, and every request."""
    dials, results = 0, asyncio.Queue[OSError]()

    class BusyLeaderDialer(Dialer):
        async def connect(self, url: URL, protocol_factory: Callable[[], P]) -> P:
            nonlocal dials
            dials += 1
            raise await results.get()

    http = HttpClient(BusyLeaderDialer())
    pacer = ConnectionPacer(http, TLS_URL, asyncio.get_running_loop())
    attempt = partial(http.request, "POST", path="/", timeout=None)
    requests = [pacer.run(attempt, "client") for _ in range(2 * CONNECT_BURST)]
    finished = asyncio.gather(*requests, return_exceptions=True)
    await poll_until(lambda: dials >= CONNECT_BURST)
    await asyncio.sleep(10 * CONNECT_INTERVAL_SECONDS)
    assert dials <= CONNECT_BURST + 1  # a request starts to dial one iteration after its turn
    for _ in requests:
        results.put_nowait(ConnectionResetError())
    await finished
    assert dials == len(requests)


class SlowDialer(Dialer):
    """Each dial takes `seconds` of a fake clock, and gives a connection that is never released."""

    def __init__(self) -> None:
        super().__init__()
        self.now = asyncio.get_running_loop().time()
        self.seconds = 0.0

    async def connect(self, url: URL, protocol_factory: Callable[[], P]) -> P:
        await asyncio.sleep(self.seconds)
        return Mock()

    async def count_dials_in_burst(self, http: HttpClient, phases: Iterable[float]) -> int:
        """Forward requests while dials take each of these times. Return how many dials overlap
        at the end."""
        pacer = ConnectionPacer(http, TLS_URL, asyncio.get_running_loop())
        attempt = partial(http.request, "POST", path="/", timeout=None)
        requests = [asyncio.create_task(pacer.run(attempt, "client")) for _ in range(500)]
        for seconds in phases:
            self.seconds = seconds
            end, dials = self.now + 3 * seconds, 0
            while self.now < end:
                self.now += CONNECT_INTERVAL_SECONDS
                await asyncio.sleep(0)
                if self.now > end - seconds / 2:  # the limit has adapted by now
                    dials = max(dials, http.count_dials(TLS_URL))
        for request in requests:
            request.cancel()
        await asyncio.gather(*requests, return_exceptions=True)
        return dials


@pytest.mark.parametrize(
    ("bursts", "least", "most"),
    [
        pytest.param([[1]], CONNECT_BURST, CONNECT_BURST + 1, id="distant"),
        pytest.param([[1, 2]], 7, 9, id="busy"),
        pytest.param([[0.1, 2]], 4, 6, id="overloaded"),
        pytest.param([[1, 2, 1]], CONNECT_BURST, CONNECT_BURST + 1, id="recovered"),
        pytest.param([[0.1], [1]], CONNECT_BURST, CONNECT_BURST + 1, id="longer_path"),
    ],
)
@run_in_new_loop
async def test_fewer_handshakes_start_while_they_get_slower(
    bursts: list[list[float]], least: int, most: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Busy members need their CPU time for the requests. A leader that is only distant does not."""
    # The machine's limit on file descriptors must not end the burst.
    monkeypatch.setattr(leader_forward, "resource", Mock(getrlimit=lambda _: (0, 0)))
    dialer = SlowDialer()
    http = HttpClient(dialer)
    with patch.object(asyncio.get_running_loop(), "time", lambda: dialer.now):
        dials = [await dialer.count_dials_in_burst(http, phases) for phases in bursts]
    assert least <= dials[-1] <= most


@run_in_new_loop
async def test_connections_without_tls_open_in_a_burst() -> None:
    async with follow("http://leader:2380") as follower:
        assert await follower.measure_largest_burst() == REQUESTS


@run_in_new_loop
async def test_broken_url_does_not_slow_later_requests() -> None:
    async with follow("https://broken:2380", TLS_URL) as follower:
        await follower.measure_largest_burst()
        assert await follower.measure_largest_burst() == REQUESTS
        assert follower.dialer.dials == 2 * REQUESTS


@run_in_new_loop
async def test_idle_connection_goes_to_one_waiting_request_in_order() -> None:
    pool, dials, started = FakePool(), 0, []

    async def attempt(number: int, url: str) -> None:
        nonlocal dials
        if pool.idle:
            pool.idle -= 1
        else:
            dials += 1
        started.append(number)
        await asyncio.sleep(0)
        pool.idle += 1

    pacer = ConnectionPacer(pool, TLS_URL, asyncio.get_running_loop())
    with patch.object(leader_forward, "CONNECT_INTERVAL_SECONDS", 3600):
        await asyncio.gather(*(pacer.run(partial(attempt, n), "client") for n in range(REQUESTS)))
    assert (dials, started) == (1, list(range(REQUESTS)))


@run_in_new_loop
async def test_cancelled_request_gives_up_its_idle_connection() -> None:
    pool = FakePool()

    async def attempt(url: str) -> None:
        await asyncio.sleep(0)
        pool.idle = 1

    pacer = ConnectionPacer(pool, TLS_URL, asyncio.get_running_loop())
    with patch.object(leader_forward, "CONNECT_INTERVAL_SECONDS", 3600):
        second, third = (asyncio.create_task(pacer.run(attempt, "client")) for _ in range(2))
        await pacer.run(attempt, "client")
        # The connection is now reserved for the second request, which has not resumed yet.
        second.cancel()
        await poll_until(third.done)
    assert second.cancelled()
    assert third.exception() is None
