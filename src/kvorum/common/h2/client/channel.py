"""The client on an asyncio event loop. A channel makes calls to one server, over one connection at
a time."""

from __future__ import annotations

import asyncio
import random
from collections import deque
from typing import Final, cast

from kvorum.common.errors import Code
from kvorum.common.h2.client.calls import StreamCall, UnaryCall
from kvorum.common.h2.client.connection import (
    NO_RESPONSE,
    ClientConnection,
    Metadata,
    RequestBlocks,
    diagnosis,
    unreachable,
)
from kvorum.common.h2.core.deadlines import TimedDeadlines
from kvorum.common.h2.core.limits import Limits
from kvorum.common.h2.core.status import RpcError
from kvorum.common.net.credentials import Credentials
from kvorum.common.net.dialer import Dialer
from kvorum.common.net.urls import URL

_READ: Final = 64 * 1024
"""Bytes to read from the socket at a time. With 256 KiB, the C library mapped and unmapped memory
for each read, whatever its size: a get took 287 us of CPU time instead of 163."""
_SWEEP: Final = 0.5  # seconds between checks of the connection's timeouts
_FIRST_PAUSE: Final = 0.05
_GROWTH: Final = 1.6
"""The pause in seconds after the first failed attempt to connect, and the factor for each further
pause, as in gRPC."""
_WAITING_CALLS: Final = 10_000
"""Maximum number of calls that wait for a connection or for a free stream. Further ones fail
immediately."""


class _Link(asyncio.BufferedProtocol):
    """Connects a socket to the I/O-free ``ClientConnection``."""

    def __init__(self, channel: Channel) -> None:
        self._channel = channel
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._buffer = memoryview(bytearray(_READ))
        self.core = ClientConnection(channel.limits, self._wake, self._loop.time(), channel)
        self.transport: asyncio.Transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self._channel.links.add(self)
        self._timer = self._loop.call_later(_SWEEP, self._sweep)
        self.flush()

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        self.core.receive(bytes(self._buffer[:nbytes]), self._loop.time())
        self.flush()

    def connection_lost(self, exc: Exception | None) -> None:
        self._channel.links.discard(self)
        self._channel.broken_by = str(exc or "")
        if self._timer is not None:
            self._timer.cancel()
        self.core.lost()

    def pause_writing(self) -> None:
        self.core.hold()

    def resume_writing(self) -> None:
        self.core.release()

    def _wake(self) -> None:
        self._loop.call_soon(self.flush)

    def flush(self) -> None:
        data = self.core.take()
        if data and not self.transport.is_closing():
            self.transport.write(data)
        if self.core.closed:
            self.transport.close()

    def _sweep(self) -> None:
        now = self._loop.time()
        if self.core.next_check <= now:
            self.core.tick(now)
            self.flush()
        self._timer = self._loop.call_later(_SWEEP, self._sweep)


class Channel:
    """Makes calls to the server at ``url``. The channel connects when it is first used, and
    reconnects after a lost connection, with increasing pauses.

    While there is no connection, a call waits for the current attempt to connect, and fails with
    UNAVAILABLE if that fails. Every call raises RpcError if it ends with a status other than OK.
    """

    longest_pause = 1.0
    """Maximum seconds between two attempts to connect."""

    def __init__(
        self, url: URL, credentials: Credentials | None, limits: Limits, *, connect_timeout: float
    ) -> None:
        """``credentials`` are used for https and unixs URLs. If ``limits.keepalive_interval`` is
        greater than 0, the client sends keepalive pings."""
        self.limits = limits
        self.links: set[_Link] = set()
        self.broken_by = ""
        """The system or TLS error that ended the last connection, if any."""
        self._url = url
        self._credentials = credentials if url.is_tls else None
        self._connect_timeout = connect_timeout
        self._pause = _FIRST_PAUSE
        self._loop = asyncio.get_running_loop()
        self._link: _Link | None = None
        self._closed = False
        self._connecting: asyncio.Task[None] | None = None
        self._waiters: deque[asyncio.Future[None]] = deque()
        self._failure = unreachable(url, "the server closed the connection")
        self._retry_at = 0.0
        self._blocks = RequestBlocks(url)
        self._deadlines = TimedDeadlines(self._loop, self._report)

    # --- calls ----------------------------------------------------------------------------------

    def begin(
        self, path: str, message: bytes, timeout: float, metadata: Metadata
    ) -> UnaryCall | None:
        """Send one message if the connection can accept a call right now; otherwise, return None.
        Callers that stop waiting for the call's future must cancel its ``rpc``."""
        conn = self._ready()
        if conn is None:
            return None
        return self._begin(conn, path, message, timeout, metadata=metadata)

    async def begun(
        self,
        path: str,
        message: bytes,
        timeout: float,  # noqa: ASYNC109 - it is sent to the server
        metadata: Metadata,
    ) -> UnaryCall:
        """Like `begin`, but wait until the connection can accept a call. If this is cancelled,
        nothing was sent."""
        deadline = self._loop.time() + timeout
        conn = await self._connection(deadline)
        left = max(0.0, deadline - self._loop.time())
        return self._begin(conn, path, message, left, metadata=metadata)

    def _begin(
        self,
        conn: ClientConnection,
        path: str,
        message: bytes,
        timeout: float,
        *,
        metadata: Metadata,
    ) -> UnaryCall:
        block = self._blocks.get(path, metadata, timeout)
        call = UnaryCall(conn, block, self._loop.create_future())
        self._deadlines.add(call.rpc, self._loop.time(), timeout)
        call.rpc.send_only(message)
        return call

    async def stream(self, path: str, metadata: Metadata) -> StreamCall:
        """Start a call that sends and receives any number of messages, without a timeout."""
        conn = self._ready() or await self._connection(None)
        return StreamCall(conn, self._blocks.get(path, metadata, None))

    async def stream_unless_full(self, path: str, metadata: Metadata) -> StreamCall | None:
        """Like `stream`, but return None instead of waiting for another call to end."""
        conn = self._ready() or await self._connection(None, even_if_full=True)
        return None if conn.full else StreamCall(conn, self._blocks.get(path, metadata, None))

    @property
    def max_streams(self) -> int:
        """How many calls the server has allowed to be open. Until that is known, any number."""
        return 2**32 - 1 if self._link is None else self._link.core.peer_max_streams

    async def close(self) -> None:
        """Cancel all calls, and close the connection."""
        self._closed = True
        if self._connecting is not None:
            self._connecting.cancel()
        self._deadlines.stop()
        for link in list(self.links):
            link.core.lost()
            link.transport.abort()
        self.changed()

    def _report(self, what: str, error: BaseException) -> None:
        self._loop.call_exception_handler({"message": what, "exception": error})

    # --- the connection -------------------------------------------------------------------------

    def _ready(self) -> ClientConnection | None:
        """Return the connection if a call can start on it immediately. Return None while other
        calls wait for a free stream, because they came first."""
        link = self._link
        if link is None or self._waiters:
            return None
        core = link.core
        return core if core.usable and core.settled and not core.full else None

    async def _connection(
        self, deadline: float | None, *, even_if_full: bool = False
    ) -> ClientConnection:
        """Wait for a connection that can accept a call. Raises RpcError if there is none before
        ``deadline``, or as soon as an attempt to connect fails."""
        while True:
            if self._closed:
                raise RpcError(Code.CANCELLED, "the channel is closed", unprocessed=True)
            core = self._link.core if self._link is not None else None
            if core is not None and core.usable:
                if core.settled and (even_if_full or not core.full):
                    return core
            elif self._connecting is None:
                self._connect()
            await self._wait(deadline)
            if self._connecting is None and not (self._link and self._link.core.usable):
                raise RpcError(Code.UNAVAILABLE, self._failure, unprocessed=True)

    async def _wait(self, deadline: float | None) -> None:
        """Wait until a call may be able to start, or an attempt to connect has failed."""
        if len(self._waiters) >= _WAITING_CALLS:
            text = "too many calls are waiting for a connection"
            raise RpcError(Code.RESOURCE_EXHAUSTED, text, unprocessed=True)
        waiter: asyncio.Future[None] = self._loop.create_future()
        self._waiters.append(waiter)
        try:
            async with asyncio.timeout_at(deadline):
                await waiter
        except (TimeoutError, asyncio.CancelledError) as error:
            if waiter.done() and not waiter.cancelled():
                # Pass the free stream that this call was woken for to the next in line.
                self.vacant()
            if isinstance(error, asyncio.CancelledError):
                raise
            text = unreachable(self._url, NO_RESPONSE)
            core = self._link and self._link.core
            if core and core.usable and core.settled and core.full:
                text = "the server accepts no more concurrent calls, and none ended in time"
            raise RpcError(Code.DEADLINE_EXCEEDED, text, unprocessed=True) from None
        finally:
            if waiter in self._waiters:
                self._waiters.remove(waiter)

    def settled(self) -> None:
        """Called when the server's SETTINGS have arrived, which shows that this is a working HTTP/2
        connection. Only now is the pause reset, because a port may accept connections although
        nothing behind it responds."""
        self._pause = _FIRST_PAUSE
        self._retry_at = 0.0
        self.changed()

    def lost(self, core: ClientConnection) -> None:
        """Called when a connection has ended. If it never worked, wait before the next attempt."""
        if not core.settled:
            self._put_off(diagnosis(self._url, core.fault, self.broken_by))
        self.changed()

    def _put_off(self, why: str) -> None:
        """Record a failed attempt, and schedule the next. The pause varies by 20%, so that clients
        that lost the same server do not all reconnect at once."""
        self._failure = unreachable(self._url, why)
        self._retry_at = self._loop.time() + self._pause * random.uniform(0.8, 1.2)
        self._pause = min(self._pause * _GROWTH, self.longest_pause)

    def vacant(self) -> None:
        """Called when one more call can start. Wake the first waiting one."""
        while self._waiters:
            waiter = self._waiters.popleft()
            if not waiter.done():
                waiter.set_result(None)
                return

    def changed(self) -> None:
        """Called when the connection has changed. Wake all waiting calls, so that each checks
        whether it can start."""
        waiters, self._waiters = self._waiters, deque()
        for waiter in waiters:
            if not waiter.done():
                waiter.set_result(None)

    def _connect(self) -> None:
        if self._loop.time() < self._retry_at:
            raise RpcError(Code.UNAVAILABLE, self._failure, unprocessed=True)
        self._connecting = self._loop.create_task(self._dial())

    async def _dial(self) -> None:
        try:
            async with asyncio.timeout(self._connect_timeout):
                self._link = await self._open()
        except (OSError, TimeoutError) as error:
            self._put_off(str(error) or "timed out")
        finally:
            self._connecting = None
            self.changed()

    async def _open(self) -> _Link:
        # Set before each connection, because the context is replaced when certificate files change.
        if self._credentials is not None:
            self._credentials.context.set_alpn_protocols(["h2"])
        return await Dialer(self._credentials).connect(self._url, lambda: _Link(self))
