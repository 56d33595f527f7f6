"""The sockets that a member listens at, with what Go does for etcd without being asked."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import uvloop

from kvorum.common.h2.server import GrpcServer
from kvorum.common.net import keepalive
from kvorum.common.net.urls import URL, parse_url
from kvorum.member.api.listeners import Listeners
from tests.harness.loops import run, story, until

LOOPS = [asyncio.new_event_loop, uvloop.new_event_loop]


@asynccontextmanager
async def serving(url: str) -> AsyncIterator[tuple[URL, GrpcServer]]:
    """A server at the URL, with the port that it got."""
    listeners = Listeners(reuse_port=False)
    server = GrpcServer({})
    try:
        bound = listeners.bind([parse_url(url)])
        await listeners.serve(bound, server)
        yield bound[0][0], server
    finally:
        listeners.close()


async def knock(host: str, port: int) -> bool:
    try:
        _, writer = await asyncio.open_connection(host, port)
    except OSError:
        return False
    writer.close()
    return True


@pytest.mark.parametrize("loop", LOOPS)
def test_accepted_connections_are_kept_alive_and_do_not_wait(loop: Any) -> None:
    async def story() -> None:
        async with serving("http://127.0.0.1:0") as (url, server):
            _, writer = await asyncio.open_connection("127.0.0.1", url.port)
            await until(lambda: server.links)
            (link,) = server.links
            accepted = link.transport.get_extra_info("socket")
            tcp = socket.IPPROTO_TCP
            assert accepted.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE) == 1
            assert accepted.getsockopt(tcp, socket.TCP_KEEPIDLE) == keepalive.IDLE_SECONDS
            assert accepted.getsockopt(tcp, socket.TCP_KEEPINTVL) == keepalive.IDLE_SECONDS
            assert accepted.getsockopt(tcp, socket.TCP_KEEPCNT) == keepalive.PROBES
            assert accepted.getsockopt(tcp, socket.TCP_NODELAY) == 1
            writer.close()

    run(story(), loop=loop)


@pytest.mark.parametrize("host", ["0.0.0.0", "[::]"])
@story
async def test_everywhere_is_both_kinds_of_addresses(host: str) -> None:
    async with serving(f"http://{host}:0") as (url, _):
        assert str(url) == f"http://{host}:{url.port}"
        assert await knock("127.0.0.1", url.port)
        assert await knock("::1", url.port) is socket.has_ipv6


BOTH = [(socket.AF_INET6, ("::1", 0, 0, 0)), (socket.AF_INET, ("127.0.0.1", 0))]


def stands_for(monkeypatch: pytest.MonkeyPatch, addresses: list[tuple[int, Any]]) -> None:
    """What the system's hosts file says of every name."""
    found = [(family, socket.SOCK_STREAM, 6, "", address) for family, address in addresses]
    monkeypatch.setattr("kvorum.member.api.listeners.socket.getaddrinfo", lambda *_, **__: found)


@story
async def test_a_name_is_reached_by_all_its_addresses(monkeypatch: pytest.MonkeyPatch) -> None:
    """On Debian localhost is ::1 first, and then 127.0.0.1, which is what etcdctl asks."""
    with monkeypatch.context() as patch:
        stands_for(patch, BOTH)
        listeners = Listeners(reuse_port=False)
        bound = listeners.bind([parse_url("http://localhost:0")])
    ((url, sockets),) = bound
    assert [one.getsockname()[0] for one in sockets] == ["127.0.0.1", "::1"]
    assert await knock("127.0.0.1", url.port)
    assert await knock("::1", url.port)
    listeners.close()


def unix(path: Path) -> list[URL]:
    return [parse_url(f"unix://{path}")]


def test_the_file_of_a_unix_socket(tmp_path: Path) -> None:
    path = tmp_path / "s"
    killed = socket.socket(socket.AF_UNIX)
    killed.bind(str(path))
    killed.close()  # and its file stays
    listeners = Listeners(reuse_port=True)
    listeners.bind(unix(path))
    with socket.socket(socket.AF_UNIX) as client:
        client.connect(str(path))
    listeners.close()
    assert not path.exists()


def test_the_file_of_another_process_stays(tmp_path: Path) -> None:
    path = tmp_path / "s"
    first, second = Listeners(reuse_port=False), Listeners(reuse_port=False)
    first.bind(unix(path))
    second.bind(unix(path))  # takes the address over, as etcd does
    first.close()
    assert path.is_socket()
    second.close()
    assert not path.exists()
