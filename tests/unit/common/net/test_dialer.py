"""Connections to names that stand for several addresses."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import pytest
import uvloop

from kvorum.common.net import dialer
from kvorum.common.net.dialer import Dialer
from kvorum.common.net.urls import parse_url
from tests.harness.loops import run, story

LOOPS = [asyncio.new_event_loop, uvloop.new_event_loop]


class Client(asyncio.Protocol):
    def connection_made(self, transport: Any) -> None:
        self.transport = transport


@contextmanager
def silent() -> Iterator[tuple[str, int]]:
    """An address that answers nothing: the kernel drops what would overflow a full backlog."""
    with ExitStack() as opened:
        server = opened.enter_context(socket.create_server(("127.0.0.1", 0), backlog=0))
        for _ in range(4):
            client = opened.enter_context(socket.socket())
            client.setblocking(False)
            client.connect_ex(server.getsockname())
        yield server.getsockname()


def dial(
    monkeypatch: pytest.MonkeyPatch,
    addresses: list[Any],
    loop: Callable[[], asyncio.AbstractEventLoop] = uvloop.new_event_loop,
) -> Any:
    """Where a connection to a name with these addresses comes to, within 10 s."""

    async def resolve(*_: Any) -> list[tuple[int, Any]]:
        return [(socket.AF_INET, address) for address in addresses]

    async def story() -> Any:
        client = await Dialer().connect(parse_url("http://name:1"), Client)
        where = client.transport.get_extra_info("peername")
        opened = client.transport.get_extra_info("socket")
        assert opened.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE) == 1
        assert opened.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY) == 1
        client.transport.abort()
        return where

    monkeypatch.setattr(Dialer, "_resolve", resolve)
    return run(story(), loop=loop)


@pytest.mark.parametrize("loop", LOOPS)
def test_an_address_that_refuses(monkeypatch: pytest.MonkeyPatch, loop: Any) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        good = server.getsockname()
        assert dial(monkeypatch, [("127.0.0.1", 1), good], loop) == good


def test_an_address_that_drops_what_it_is_sent(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dialer, "HEAD_START", 0.02)
    with silent() as first, socket.create_server(("127.0.0.1", 0)) as server:
        good = server.getsockname()
        assert dial(monkeypatch, [first, good]) == good


def test_no_address_answers(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ConnectionRefusedError, match="Connection refused"):
        dial(monkeypatch, [("127.0.0.1", 1), ("127.0.0.1", 2)])


@story
async def test_a_source_has_one_kind_of_addresses() -> None:
    with pytest.raises(OSError, match="Connection refused"):
        await Dialer(source="127.0.0.1").connect(parse_url("http://localhost:1"), Client)
    with pytest.raises(OSError, match=r"[Aa]ddress"):
        await Dialer(source="::1").connect(parse_url("http://127.0.0.1:1"), Client)
