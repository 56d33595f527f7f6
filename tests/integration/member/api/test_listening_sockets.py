"""Tests for listening sockets, including the behavior that etcd gets from Go by default."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import uvloop

from harness.async_runner import async_test, poll_until, run_async
from kvorum._member.api.listeners import MAX_KERNEL_UNSENT_BYTES, TCP_NOTSENT_LOWAT, ListenerGroup
from kvorum._wire.http2.server import GrpcServer
from kvorum._wire.net import keepalive
from kvorum._wire.net.urls import URL, parse_url

pytestmark = pytest.mark.realtime

LOOP_FACTORIES = [asyncio.new_event_loop, uvloop.new_event_loop]


@asynccontextmanager
async def serve_at_url(url: str) -> AsyncIterator[tuple[URL, GrpcServer]]:
    """Start a server at `url`, and yield the bound URL and the server."""
    listeners = ListenerGroup(reuse_port=False)
    server = GrpcServer({})
    try:
        bound = listeners.bind([parse_url(url)])
        await listeners.serve(bound, server)
        yield bound[0][0], server
    finally:
        listeners.close()


async def can_connect(host: str, port: int) -> bool:
    try:
        _, writer = await asyncio.open_connection(host, port)
    except OSError:
        return False
    writer.close()
    return True


@pytest.mark.parametrize("loop", LOOP_FACTORIES)
def test_accepted_connections_have_keepalive_and_nodelay(loop: Any) -> None:
    async def run_scenario() -> None:
        async with serve_at_url("http://127.0.0.1:0") as (url, server):
            _, writer = await asyncio.open_connection("127.0.0.1", url.port)
            await poll_until(lambda: server.connections)
            (link,) = server.connections
            accepted = link.transport.get_extra_info("socket")
            tcp = socket.IPPROTO_TCP
            assert accepted.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE) == 1
            assert accepted.getsockopt(tcp, socket.TCP_KEEPIDLE) == keepalive.IDLE_SECONDS
            assert accepted.getsockopt(tcp, socket.TCP_KEEPINTVL) == keepalive.IDLE_SECONDS
            assert accepted.getsockopt(tcp, socket.TCP_KEEPCNT) == keepalive.MAX_PROBES
            assert accepted.getsockopt(tcp, socket.TCP_NODELAY) == 1
            assert accepted.getsockopt(tcp, TCP_NOTSENT_LOWAT) == MAX_KERNEL_UNSENT_BYTES
            writer.close()

    run_async(run_scenario(), loop=loop)


@pytest.mark.parametrize("host", ["0.0.0.0", "[::]"])
@async_test
async def test_wildcard_address_accepts_ipv4_and_ipv6(host: str) -> None:
    async with serve_at_url(f"http://{host}:0") as (url, _):
        assert str(url) == f"http://{host}:{url.port}"
        assert await can_connect("127.0.0.1", url.port)
        assert await can_connect("::1", url.port) is socket.has_ipv6


LOOPBACK_ADDRESSES = [(socket.AF_INET6, ("::1", 0, 0, 0)), (socket.AF_INET, ("127.0.0.1", 0))]


def stub_getaddrinfo(monkeypatch: pytest.MonkeyPatch, addresses: list[tuple[int, Any]]) -> None:
    """Make every host name resolve to `addresses`."""
    results = [(family, socket.SOCK_STREAM, 6, "", address) for family, address in addresses]
    monkeypatch.setattr("kvorum._member.api.listeners.socket.getaddrinfo", lambda *_, **__: results)


@async_test
async def test_host_name_is_bound_on_all_its_addresses(monkeypatch: pytest.MonkeyPatch) -> None:
    """On Debian, localhost resolves to ::1 first, but etcdctl connects to 127.0.0.1."""
    with monkeypatch.context() as patch:
        stub_getaddrinfo(patch, LOOPBACK_ADDRESSES)
        listeners = ListenerGroup(reuse_port=False)
        bound = listeners.bind([parse_url("http://localhost:0")])
    ((url, sockets),) = bound
    assert [sock.getsockname()[0] for sock in sockets] == ["127.0.0.1", "::1"]
    assert await can_connect("127.0.0.1", url.port)
    assert await can_connect("::1", url.port)
    listeners.close()


def make_unix_urls(path: Path) -> list[URL]:
    return [parse_url(f"unix://{path}")]


def test_unix_socket_file_is_replaced_on_bind_and_removed_on_close(tmp_path: Path) -> None:
    path = tmp_path / "s"
    stale_socket = socket.socket(socket.AF_UNIX)
    stale_socket.bind(str(path))
    stale_socket.close()  # leaves the socket file behind
    listeners = ListenerGroup(reuse_port=True)
    listeners.bind(make_unix_urls(path))
    with socket.socket(socket.AF_UNIX) as client:
        client.connect(str(path))
    listeners.close()
    assert not path.exists()


def test_close_keeps_socket_file_of_other_listener(tmp_path: Path) -> None:
    path = tmp_path / "s"
    first, second = ListenerGroup(reuse_port=False), ListenerGroup(reuse_port=False)
    first.bind(make_unix_urls(path))
    second.bind(make_unix_urls(path))  # as in etcd, the new listener takes over the path
    first.close()
    assert path.is_socket()
    second.close()
    assert not path.exists()


@async_test
async def test_connections_are_queued_only_after_a_slow_step() -> None:
    listeners = ListenerGroup(reuse_port=False)
    [(url, _)] = listeners.bind([parse_url("http://127.0.0.1:0")], listen=False)
    with listeners.listen_if_slower_than(0):
        pass
    await asyncio.sleep(0.01)
    assert not await can_connect(url.host, url.port)
    with listeners.listen_if_slower_than(0):
        await asyncio.sleep(0.01)
    assert await can_connect(url.host, url.port)
    listeners.close()
