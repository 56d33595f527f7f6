"""Tests for connecting to host names that resolve to several addresses."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import pytest
import uvloop

from harness.async_runner import async_test, run_async
from kvorum._wire.net import dialer
from kvorum._wire.net.dialer import Dialer
from kvorum._wire.net.urls import parse_url

pytestmark = pytest.mark.realtime

LOOP_FACTORIES = [asyncio.new_event_loop, uvloop.new_event_loop]


class DialedConnectionProtocol(asyncio.Protocol):
    def connection_made(self, transport: Any) -> None:
        self.transport = transport


@contextmanager
def blackhole_address() -> Iterator[tuple[str, int]]:
    """Yield an address where connection attempts hang. The socket's listen backlog is full, so the
    kernel drops incoming SYN packets."""
    with ExitStack() as stack:
        server = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=0))
        for _ in range(4):
            client = stack.enter_context(socket.socket())
            client.setblocking(False)
            client.connect_ex(server.getsockname())
        yield server.getsockname()


def dial_addresses(
    monkeypatch: pytest.MonkeyPatch,
    addresses: list[Any],
    loop: Callable[[], asyncio.AbstractEventLoop] = uvloop.new_event_loop,
) -> Any:
    """Connect to a host name that resolves to `addresses`, and return the peer address."""

    async def fake_resolve(*_: Any) -> list[tuple[int, Any]]:
        return [(socket.AF_INET, address) for address in addresses]

    async def connect() -> Any:
        client = await Dialer().connect(parse_url("http://name:1"), DialedConnectionProtocol)
        peer_address = client.transport.get_extra_info("peername")
        sock = client.transport.get_extra_info("socket")
        assert sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE) == 1
        assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY) == 1
        client.transport.abort()
        return peer_address

    monkeypatch.setattr(Dialer, "_resolve", fake_resolve)
    return run_async(connect(), loop=loop)


@pytest.mark.parametrize("loop", LOOP_FACTORIES)
def test_dialer_skips_address_that_refuses_connection(
    monkeypatch: pytest.MonkeyPatch, loop: Any
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        reachable = server.getsockname()
        assert dial_addresses(monkeypatch, [("127.0.0.1", 1), reachable], loop) == reachable


def test_dialer_skips_unresponsive_address(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dialer, "HAPPY_EYEBALLS_DELAY_SECONDS", 0.02)
    with blackhole_address() as unreachable, socket.create_server(("127.0.0.1", 0)) as server:
        reachable = server.getsockname()
        assert dial_addresses(monkeypatch, [unreachable, reachable]) == reachable


def test_dial_fails_when_all_addresses_refuse(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ConnectionRefusedError, match="Connection refused"):
        dial_addresses(monkeypatch, [("127.0.0.1", 1), ("127.0.0.1", 2)])


@async_test
async def test_source_address_restricts_address_family() -> None:
    with pytest.raises(OSError, match="Connection refused"):
        await Dialer(source="127.0.0.1").connect(
            parse_url("http://localhost:1"), DialedConnectionProtocol
        )
    with pytest.raises(OSError, match=r"[Aa]ddress"):
        await Dialer(source="::1").connect(
            parse_url("http://127.0.0.1:1"), DialedConnectionProtocol
        )
