"""Forwards TCP connections to the members, without inspecting their contents."""

from __future__ import annotations

import asyncio
import random
import socket
from contextlib import closing, suppress
from time import monotonic

from kvorum._common.log import get_logger
from kvorum._common.supervision import BackgroundTasks
from kvorum._member.bootstrap.dns_resolver import SrvRecord
from kvorum._wire.net.async_lookup import wait_for_any_host
from kvorum._wire.net.dialer import Dialer
from kvorum._wire.net.lookup import describe_timeout, is_resolving
from kvorum.client.settings import CONNECT_TIMEOUT_SECONDS

_Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]

lg = get_logger()


class TcpGateway:
    """Sends each connection to one of the ``members``. A member that does not accept a connection
    is tried last for the next ``retry_delay`` seconds."""

    def __init__(self, members: list[SrvRecord], retry_delay: float) -> None:
        self._members, self._retry_delay = members, retry_delay
        self._inactive_until = dict.fromkeys(members, 0.0)

    async def forward_connection(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        """Forward one connection until it ends. Close it if no member accepts it."""
        with closing(writer):
            sock = await self._connect_to_any()
            if sock is None:
                return
            upstream = await asyncio.open_connection(sock=sock)
            # A client that has finished sending may still wait for its response, so only the
            # member's side ends the connection.
            with closing(upstream[1]):
                await _copy_both_ways((reader, writer), upstream)

    async def _connect_to_any(self) -> socket.socket | None:
        """Try each member, and then once more those whose names were not resolved in time."""
        unresolved = []
        for member in self._rank_members():
            if sock := await self._connect(member):
                return sock
            if is_resolving(member.host):
                unresolved.append(member)
        await wait_for_any_host(member.host for member in unresolved)
        for member in unresolved:
            if sock := await self._connect(member):
                return sock
        return None

    async def _connect(self, member: SrvRecord) -> socket.socket | None:
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_SECONDS):
                sock = await Dialer().open_socket(member.host, member.port)
        except OSError as error:
            self._inactive_until[member] = monotonic() + self._retry_delay
            reason = str(error) or describe_timeout(member.host)
            lg.warn("deactivated endpoint", address=member.address, error=reason)
            return None
        self._inactive_until[member] = 0.0
        return sock

    def _rank_members(self) -> list[SrvRecord]:
        """Return the members by priority, and in weighted random order within each (RFC 2782).
        Members without a weight are used round-robin."""
        self._members.append(self._members.pop(0))
        now = monotonic()

        def sort_key(member: SrvRecord) -> tuple[bool, int, float]:
            score = random.random() ** (1 / member.weight) if member.weight else 0.0
            return self._inactive_until[member] > now, member.priority, -score

        return sorted(self._members, key=sort_key)


async def _copy_both_ways(client: _Streams, member: _Streams) -> None:
    tasks = BackgroundTasks(on_failure=lambda _: member[1].transport.abort())
    tasks.spawn(_copy_stream(client[0], member[1]))
    try:
        await _copy_stream(member[0], client[1])
    finally:
        tasks.cancel()


async def _copy_stream(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    # uvloop raises RuntimeError for writes to a closed connection.
    with suppress(OSError, RuntimeError):
        while data := await reader.read(1 << 16):
            writer.write(data)
            await writer.drain()
        writer.write_eof()
        return
    writer.transport.abort()
