"""Connects to a peer without waiting for an attempt that began while the peer was down.

Such an attempt can hang until it times out, if its packets were dropped or a proxy has accepted it.
But it may also just be slow, so a second attempt runs alongside it instead of replacing it.
"""

from __future__ import annotations

import asyncio

from kvorum._member.peer.http_connection import HttpConnection
from kvorum._member.peer.transport_context import TransportContext
from kvorum._wire.net.dialer import Dialer
from kvorum._wire.net.lookup import describe_timeout
from kvorum._wire.net.urls import URL


class HedgedDial:
    """One or two attempts to open a connection. The first to finish determines the result."""

    def __init__(self, ctx: TransportContext, dialer: Dialer, url: URL) -> None:
        self._ctx = ctx
        self._dialer = dialer
        self._url = url
        self._result: asyncio.Future[HttpConnection] = ctx.loop.create_future()
        self._is_hedged = False

    async def connect(self) -> HttpConnection:
        """Return the connection. Raises OSError."""
        self._ctx.spawn_task(self._run_attempt())
        try:
            return await self._result
        except asyncio.CancelledError:
            if not self._result.cancelled() and self._result.exception() is None:
                self._result.result().abort()  # it arrived just as the caller gave up
            raise

    def hedge(self) -> None:
        """Start the second attempt if the first is still pending."""
        if not (self._is_hedged or self._result.done()):
            self._is_hedged = True
            self._ctx.spawn_task(self._run_attempt())

    async def _run_attempt(self) -> None:
        """The slower attempt is not canceled, because the peer would log a failed handshake."""
        try:
            async with asyncio.timeout(self._ctx.timing.dial):
                conn = await self._dialer.connect(self._url, lambda: HttpConnection(self._ctx.loop))
        except Exception as error:
            if not self._result.done():
                if isinstance(error, TimeoutError):
                    error = TimeoutError(describe_timeout(self._url.host))
                self._result.set_exception(error)
            return
        if self._result.done():
            conn.abort()
        else:
            self._result.set_result(conn)
