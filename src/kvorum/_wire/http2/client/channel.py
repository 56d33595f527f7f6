"""The client on an asyncio event loop. A channel makes calls to one server, over one connection at
a time."""

from __future__ import annotations

import asyncio
from collections import deque
from typing import Final, cast

from kvorum._common.backoff import Backoff
from kvorum._common.errors import Code
from kvorum._wire.http2.client.calls import StreamCall, UnaryCall
from kvorum._wire.http2.client.connection import (
    NO_RESPONSE_MESSAGE,
    ClientConnection,
    Metadata,
    RequestHeaderCache,
    explain_handshake_failure,
    format_connect_error,
)
from kvorum._wire.http2.core.call_deadlines import CallDeadlineTimer
from kvorum._wire.http2.core.grpc_headers import RpcError
from kvorum._wire.http2.core.limits import Limits
from kvorum._wire.net.dialer import Dialer
from kvorum._wire.net.lookup import describe_timeout, is_resolving
from kvorum._wire.net.tls_credentials import TlsCredentials
from kvorum._wire.net.urls import URL

_READ_BUFFER_BYTES: Final = 64 * 1024
"""Bytes to read from the socket at a time. With 256 KiB, the C library mapped and unmapped memory
for each read, whatever its size: a get took 287 us of CPU time instead of 163."""
_TIMEOUT_CHECK_SECONDS: Final = 0.5  # seconds between checks of the connection's timeouts
MAX_WAITING_CALLS: Final = 10_000
"""Maximum number of calls that wait for a connection or for a free stream. Further ones fail
immediately."""


class _ChannelProtocol(asyncio.BufferedProtocol):
    """Connects a socket to the I/O-free ``ClientConnection``."""

    def __init__(self, channel: Channel) -> None:
        self._channel = channel
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._buffer = memoryview(bytearray(_READ_BUFFER_BYTES))
        self.conn = ClientConnection(
            channel.limits, self._schedule_flush, self._loop.time(), channel
        )
        self.transport: asyncio.Transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self._channel.protocols.add(self)
        self._timer = self._loop.call_later(_TIMEOUT_CHECK_SECONDS, self._check_timeouts)
        self.flush()

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        self.conn.receive(bytes(self._buffer[:nbytes]), self._loop.time())
        self.flush()
        if self._channel.suspect is self:
            self._channel.on_suspect_responded()

    def connection_lost(self, exc: Exception | None) -> None:
        self._channel.protocols.discard(self)
        self._channel.transport_error = str(exc or "")
        if self._timer is not None:
            self._timer.cancel()
        self.conn.on_connection_lost()

    def pause_writing(self) -> None:
        self.conn.pause_writing()

    def resume_writing(self) -> None:
        self.conn.resume_writing()

    def _schedule_flush(self) -> None:
        self._loop.call_soon(self.flush)

    def flush(self) -> None:
        data = self.conn.take_output()
        if self.transport.is_closing():
            return  # after a second ``close``, the ``abort`` of asyncio's TLS transport can fail
        if data:
            self.transport.write(data)
        if self.conn.closed:
            self.transport.close()

    def _check_timeouts(self) -> None:
        now = self._loop.time()
        if self.conn.next_check <= now:
            self.conn.check_timeouts(now)
            self.flush()
        self._timer = self._loop.call_later(_TIMEOUT_CHECK_SECONDS, self._check_timeouts)


class Channel:
    """Makes calls to the server at ``url``. The channel connects when it is first used, and
    reconnects after a lost connection, with exponential backoff.

    While there is no connection, a call waits for the current attempt to connect, and fails with
    UNAVAILABLE if that fails. Every call raises RpcError if it ends with a status other than OK.
    """

    def __init__(
        self,
        url: URL,
        credentials: TlsCredentials | None,
        limits: Limits,
        *,
        connect_timeout: float,
    ) -> None:
        """``credentials`` are used for https and unixs URLs. If ``limits.keepalive_interval`` is
        greater than 0, the client sends keepalive pings."""
        self.limits = limits
        self.protocols: set[_ChannelProtocol] = set()
        self.transport_error = ""
        """The system or TLS error that ended the last connection, if any."""
        self.probed_at = 0.0
        """The time that was last passed to `probe`."""
        self.suspect: _ChannelProtocol | None = None
        """The connection that has not responded to `probe` yet."""
        self._url = url
        self._credentials = credentials if url.is_tls else None
        self._connect_timeout = connect_timeout
        self.backoff = Backoff(0.05, 1.0, factor=1.6, jitter=0.2)
        """The delays between attempts to connect. Factor and jitter are those of gRPC."""
        self._loop = asyncio.get_running_loop()
        self._protocol: _ChannelProtocol | None = None
        self._closed = False
        self._connect_task: asyncio.Task[None] | None = None
        self._waiters: deque[asyncio.Future[None]] = deque()
        self._failure_message = format_connect_error(url, "the server closed the connection")
        self._retry_at = 0.0
        self._header_cache = RequestHeaderCache(url)
        self._deadlines = CallDeadlineTimer(self._loop, self._report_error)

    # --- calls ----------------------------------------------------------------------------------

    def try_start_unary(
        self, path: str, message: bytes, timeout: float, metadata: Metadata
    ) -> UnaryCall | None:
        """Send one message if the connection can accept a call right now; otherwise, return None.
        Callers that stop waiting for the call's future must cancel its ``rpc``."""
        conn = self._get_ready_connection()
        if conn is None:
            return None
        return self._send_unary(conn, path, message, timeout, metadata=metadata)

    async def start_unary(
        self,
        path: str,
        message: bytes,
        timeout: float,  # noqa: ASYNC109 - it is sent to the server
        metadata: Metadata,
    ) -> UnaryCall:
        """Like `try_start_unary`, but wait until the connection can accept a call. If this is
        cancelled, nothing was sent."""
        deadline = self._loop.time() + timeout
        conn = await self._wait_for_connection(deadline)
        remaining = max(0.0, deadline - self._loop.time())
        return self._send_unary(conn, path, message, remaining, metadata=metadata)

    def _send_unary(
        self,
        conn: ClientConnection,
        path: str,
        message: bytes,
        timeout: float,
        *,
        metadata: Metadata,
    ) -> UnaryCall:
        header_block = self._header_cache.get(path, metadata, timeout)
        call = UnaryCall(conn, header_block, self._loop.create_future())
        self._deadlines.add(call.rpc, self._loop.time(), timeout)
        call.rpc.send_and_half_close(message)
        return call

    async def open_stream(self, path: str, metadata: Metadata) -> StreamCall:
        """Start a call that sends and receives any number of messages, without a timeout."""
        conn = self._get_ready_connection() or await self._wait_for_connection(None)
        return StreamCall(conn, self._header_cache.get(path, metadata, None))

    async def open_stream_unless_full(
        self, path: str, metadata: Metadata, *, share: float = 1.0
    ) -> StreamCall | None:
        """Like `open_stream`, but return None instead of waiting for another call to end, or
        exceeding this ``share`` of the streams that the server allows."""
        conn = self._get_ready_connection() or await self.connect(None)
        if len(conn.streams) + 1 > conn.peer_max_streams * share:
            return None
        return StreamCall(conn, self._header_cache.get(path, metadata, None))

    async def connect(self, timeout: float | None) -> ClientConnection:  # noqa: ASYNC109
        """Wait up to this many seconds for a connection, even a full one. Raises RpcError."""
        deadline = None if timeout is None else self._loop.time() + timeout
        return await self._wait_for_connection(deadline, even_if_full=True)

    @property
    def is_connected(self) -> bool:
        protocol = self._protocol
        return protocol is not None and protocol.conn.usable and protocol.conn.settings_received

    @property
    def is_idle(self) -> bool:
        """Whether a call would start at once, with no other request ahead of it."""
        conn = self._get_ready_connection()
        return conn is not None and not conn.has_unary_calls

    def probe(self, now: float) -> None:
        """Start no calls on the connection until it has shown that it still works. The next call
        opens another one meanwhile, and the first of the two that responds is kept."""
        self.probed_at = now
        if self._protocol is not None and self.is_connected:
            self.suspect, self._protocol = self._protocol, None
            self.suspect.conn.send_probe()
            if self._waiters:
                self._start_connecting()

    def on_suspect_responded(self) -> None:
        suspect, self.suspect = self.suspect, None
        if suspect is None or not suspect.conn.usable:
            return
        if self._connect_task is not None:
            self._connect_task.cancel()
            self._connect_task = None
        replacement, self._protocol = self._protocol, suspect
        if replacement is not None:
            replacement.transport.abort()
        self.on_ready()

    @property
    def max_streams(self) -> int:
        """How many calls the server has allowed to be open. Until that is known, any number."""
        return 2**32 - 1 if self._protocol is None else self._protocol.conn.peer_max_streams

    async def close(self) -> None:
        """Cancel all calls, and close the connection."""
        self._closed = True
        if self._connect_task is not None:
            self._connect_task.cancel()
        self._deadlines.stop()
        for protocol in list(self.protocols):
            protocol.conn.on_connection_lost()
            protocol.transport.abort()
        self.on_state_change()

    def _report_error(self, message: str, error: BaseException) -> None:
        self._loop.call_exception_handler({"message": message, "exception": error})

    # --- the connection -------------------------------------------------------------------------

    def _get_ready_connection(self) -> ClientConnection | None:
        """Return the connection if a call can start on it immediately. Return None while other
        calls wait for a free stream, because they came first."""
        protocol = self._protocol
        if protocol is None or self._waiters:
            return None
        conn = protocol.conn
        return conn if conn.usable and conn.settings_received and not conn.at_stream_limit else None

    async def _wait_for_connection(
        self, deadline: float | None, *, even_if_full: bool = False
    ) -> ClientConnection:
        """Wait for a connection that can accept a call. Raises RpcError if there is none before
        ``deadline``, or as soon as an attempt to connect fails."""
        while True:
            if self._closed:
                raise RpcError(Code.CANCELLED, "the channel is closed", unprocessed=True)
            conn = self._protocol.conn if self._protocol is not None else None
            if conn is not None and conn.usable:
                if conn.settings_received and (even_if_full or not conn.at_stream_limit):
                    return conn
            elif self._connect_task is None:
                self._start_connecting()
            await self._wait_for_state_change(deadline)
            if self._connect_task is None and not (self._protocol and self._protocol.conn.usable):
                raise RpcError(Code.UNAVAILABLE, self._failure_message, unprocessed=True)

    async def _wait_for_state_change(self, deadline: float | None) -> None:
        """Wait until a call may be able to start, or an attempt to connect has failed."""
        if len(self._waiters) >= MAX_WAITING_CALLS:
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
                self.on_stream_available()
            if isinstance(error, asyncio.CancelledError):
                raise
            host = self._url.host
            reason = describe_timeout(host) if is_resolving(host) else NO_RESPONSE_MESSAGE
            text = format_connect_error(self._url, reason)
            conn = self._protocol and self._protocol.conn
            if conn and conn.usable and conn.settings_received and conn.at_stream_limit:
                text = "the server accepts no more concurrent calls, and none ended in time"
            raise RpcError(Code.DEADLINE_EXCEEDED, text, unprocessed=True) from None
        finally:
            if waiter in self._waiters:
                self._waiters.remove(waiter)

    def on_ready(self) -> None:
        """Called when the server's SETTINGS have arrived, which shows that this is a working HTTP/2
        connection. Only now is the backoff reset, because a port may accept connections although
        nothing behind it responds."""
        self.backoff.reset()
        self._retry_at = 0.0
        suspect, self.suspect = self.suspect, None
        if suspect is not None and suspect.conn.usable:
            suspect.conn.start_draining()
        self.on_state_change()

    def on_connection_lost(self, conn: ClientConnection) -> None:
        """Called when a connection has ended. If it never worked, wait before the next attempt."""
        if not (conn.settings_received or self.is_connected):
            self._record_connect_failure(
                explain_handshake_failure(self._url, conn.protocol_error, self.transport_error)
            )
        self.on_state_change()

    def _record_connect_failure(self, reason: str) -> None:
        """Record a failed attempt, and schedule the next."""
        self._failure_message = format_connect_error(self._url, reason)
        self._retry_at = self._loop.time() + self.backoff.next_delay()

    def on_stream_available(self) -> None:
        """Called when one more call can start. Wake the first waiting one."""
        while self._waiters:
            waiter = self._waiters.popleft()
            if not waiter.done():
                waiter.set_result(None)
                return

    def on_state_change(self) -> None:
        """Called when the connection has changed. Wake all waiting calls, so that each checks
        whether it can start."""
        waiters, self._waiters = self._waiters, deque()
        for waiter in waiters:
            if not waiter.done():
                waiter.set_result(None)

    def _start_connecting(self) -> None:
        if self._loop.time() < self._retry_at:
            raise RpcError(Code.UNAVAILABLE, self._failure_message, unprocessed=True)
        self._connect_task = self._loop.create_task(self._dial())

    async def _dial(self) -> None:
        task = self._connect_task
        try:
            async with asyncio.timeout(self._connect_timeout):
                self._protocol = await self._open_connection()
        except (OSError, TimeoutError) as error:
            self._record_connect_failure(str(error) or describe_timeout(self._url.host))
            if isinstance(error, TimeoutError) and is_resolving(self._url.host):
                self._retry_at = 0.0  # nothing has reached the server, so no backoff is needed
        finally:
            if self._connect_task is task:
                self._connect_task = None
            self.on_state_change()

    async def _open_connection(self) -> _ChannelProtocol:
        # Set before each connection, because the context is replaced when certificate files change.
        if self._credentials is not None:
            self._credentials.prepare_http2_context()
        return await Dialer(self._credentials).connect(self._url, lambda: _ChannelProtocol(self))
