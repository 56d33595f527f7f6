"""Requests to a peer that this member cannot connect to, over connections that the peer opens.

A firewall or a broken proxy may allow connections in one direction only. Messages can still reach
the peer on the streams that it has opened. But this member can neither open streams for the peer's
messages nor send it a database. If member A cannot connect to member B, B connects instead:

1. A writes a MsgUnreachable to the stream that B has opened. Members otherwise send this type only
   to themselves. It is never sent to etcd members.
2. B connects to A at `REVERSE_PATH`, with the same headers as for a stream, and requests an
   upgrade.
3. A responds with 101. From then on, A is the client on this connection: B serves it as if A had
   connected to B's peer port.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable
from typing import Final, TypeVar, cast

from kvorum._member.peer.http_connection import MAX_HEADER_BYTES, encode_request_headers
from kvorum._member.peer.http_errors import HttpClientError
from kvorum._member.peer.transport_context import RemotePeerState, TransportContext
from kvorum._wire.http2.server.http_messages import RequestBodyStream, ResponseWriter
from kvorum._wire.net.dialer import Dialer
from kvorum._wire.net.urls import URL

REVERSE_PATH: Final = "/raft/reverse/"
"""Followed by the id of the member that connects, as in the path of a stream."""
UPGRADE_PROTOCOL: Final = "kvorum-reverse"
"""The value of the ``Upgrade`` header."""

P = TypeVar("P", bound=asyncio.BaseProtocol)


class ReverseDialer(Dialer):
    """Connects to a peer by asking it to open the connection.

    ``can_request_dial`` returns whether the peer can be asked now, and ``request_dial`` sends the
    request.
    """

    def __init__(
        self, can_request_dial: Callable[[], bool], request_dial: Callable[[], None]
    ) -> None:
        super().__init__()
        self.can_request_dial = can_request_dial
        self._request_dial = request_dial
        self._waiters: deque[asyncio.Future[tuple[RequestBodyStream, ResponseWriter]]] = deque()

    async def connect(self, url: URL, protocol_factory: Callable[[], P]) -> P:
        """Return a protocol that is connected to the peer, like `Dialer.connect`. The caller has to
        set a timeout, because the peer may never connect. Raises OSError."""
        del url  # there is only one peer
        waiter = asyncio.get_running_loop().create_future()
        self._waiters.append(waiter)
        try:
            if not self.can_request_dial():
                raise HttpClientError(
                    "the peer has no open stream on which it could be asked to connect"
                )
            self._request_dial()
            source, writer = await waiter
        except BaseException:
            if waiter in self._waiters:
                self._waiters.remove(waiter)
            elif not waiter.cancelled():
                waiter.result()[1].abort()  # the connection arrived just as the caller gave up
            raise
        protocol = protocol_factory()
        _SocketTransport(source, writer, protocol)
        return protocol

    @property
    def has_waiters(self) -> bool:
        """Whether a caller waits for a connection."""
        return bool(self._waiters)

    def accept_connection(self, source: RequestBodyStream, writer: ResponseWriter) -> None:
        """Accept a connection that the peer has opened. Its data comes from ``source``, and
        ``writer`` writes to it."""
        while self._waiters:
            waiter = self._waiters.popleft()
            if not waiter.done():
                waiter.set_result((source, writer))
                if self._waiters:
                    self._request_dial()
                return
        writer.abort()


class DialDirectionSelector:
    """Decides which side opens the next connection for requests to a peer: this member, unless its
    last attempt failed and the peer can connect instead."""

    def __init__(self, direct: Dialer, reverse: ReverseDialer) -> None:
        self.reverse = reverse
        self._direct = direct
        self._direct_failed = False

    def choose_dialer(self) -> Dialer:
        return (
            self.reverse
            if self._direct_failed and self.reverse.can_request_dial()
            else self._direct
        )

    def record_failure(self, dialer: Dialer) -> None:
        """Record that a connection of ``dialer`` failed or was lost."""
        self._direct_failed = dialer is not self.reverse

    def reset(self) -> None:
        """Connect directly next time, because the peer has responded that way, or has just
        started."""
        self._direct_failed = False


class _SocketTransport(asyncio.Transport):
    """The transport of a connection that this member's own server has accepted, for use by a client
    protocol. It supports only the methods that `HttpConnection` uses."""

    def __init__(
        self, source: RequestBodyStream, writer: ResponseWriter, protocol: asyncio.BaseProtocol
    ) -> None:
        super().__init__()
        assert isinstance(protocol, asyncio.Protocol)
        self._source = source
        self._writer = writer
        self._protocol = protocol
        self._high_water = 0
        self._paused = False
        self._closed = False
        protocol.connection_made(self)
        writer.on_writable = self._on_writable
        writer.on_cancel = self._on_connection_lost
        source.on_ready = self._on_readable
        # Data may have arrived, or the peer may have disconnected, before the callbacks were set.
        self._on_readable()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._high_water = high or 0

    def write(self, data: bytes | bytearray | memoryview) -> None:
        self._writer.write(bytes(data))
        if self._writer.backlog > self._high_water and not self._paused:
            self._paused = True
            self._protocol.pause_writing()

    def writelines(self, parts: Iterable[bytes | bytearray | memoryview]) -> None:
        self.write(b"".join(parts))

    def abort(self) -> None:
        self._writer.abort()
        # As with other transports, the protocol is notified in a later event loop iteration.
        asyncio.get_running_loop().call_soon(self._on_connection_lost)

    def _on_writable(self) -> None:
        if self._paused:
            self._paused = False
            self._protocol.resume_writing()

    def _on_readable(self) -> None:
        data = self._source.read()
        if data and not self._closed:
            self._protocol.data_received(data)
        if self._source.aborted:
            self._on_connection_lost()

    def _on_connection_lost(self) -> None:
        if not self._closed:
            self._closed = True
            self._protocol.connection_lost(None)


class ReverseDialResponder:
    """Connects to a peer that cannot connect to this member, one connection at a time.
    ``ctx.serve_connection`` then serves the connection."""

    def __init__(self, ctx: TransportContext, peer_state: RemotePeerState) -> None:
        self._ctx = ctx
        self._peer_state = peer_state
        self._task: asyncio.Task[None] | None = None
        self._requested = False

    def schedule_connect(self) -> None:
        """Connect to the peer. If a connection is already being opened, open another one after
        it."""
        self._requested = True
        if self._ctx.serve_connection is not None and (self._task is None or self._task.done()):
            self._task = self._ctx.spawn_task(self._run())

    def stop(self) -> None:
        if self._task is not None:
            self._task.cancel()

    async def _run(self) -> None:
        while self._requested:
            self._requested = False
            await self._connect()
            # Limits the number of connections for a peer that keeps asking.
            await asyncio.sleep(self._ctx.timing.redial)

    async def _connect(self) -> None:
        ctx, peer_state = self._ctx, self._peer_state
        url = peer_state.picker.pick()
        headers = {
            **ctx.identity.build_stream_headers(peer_state.member),
            "Connection": "Upgrade",
            "Upgrade": UPGRADE_PROTOCOL,
        }
        request = encode_request_headers(
            "GET", url, f"{REVERSE_PATH}{ctx.local_id_hex}", headers.items(), 0
        )
        upgrade = _UpgradeHandshake(ctx, request)
        try:
            async with asyncio.timeout(ctx.timing.dial):
                await ctx.http.dialer.connect(url, lambda: upgrade)
                await upgrade.upgraded
        except OSError as error:
            upgrade.abort()
            peer_state.picker.mark_unreachable(url)
            ctx.lg.warn(
                "failed to connect to a peer that cannot connect to this member",
                remote_peer_id=peer_state.id_hex,
                error=str(error) or type(error).__name__,
            )
        else:
            ctx.lg.info(
                "connected to a peer that cannot connect to this member",
                remote_peer_id=peer_state.id_hex,
            )


class _UpgradeHandshake(asyncio.Protocol):
    """Requests the upgrade. Once the peer has accepted it, this member's server takes over the
    connection, and ``upgraded`` is done."""

    def __init__(self, ctx: TransportContext, request: bytes) -> None:
        self.upgraded: asyncio.Future[None] = ctx.loop.create_future()
        self._serve = ctx.serve_connection
        self._request = request
        self._buffer = b""
        self._transport: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # Event loops have their own transports, which are not subclasses.
        self._transport = cast(asyncio.Transport, transport)
        self._transport.write(self._request)

    def data_received(self, data: bytes) -> None:
        self._buffer += data
        headers, separator, rest = self._buffer.partition(b"\r\n\r\n")
        if not separator and len(headers) <= MAX_HEADER_BYTES:
            return
        if not headers.startswith(b"HTTP/1.1 101 "):
            self._abort_with_error(
                HttpClientError(f"unexpected response from the peer: {headers[:80]!r}")
            )
        elif not self.upgraded.done():
            assert self._serve is not None
            assert self._transport is not None
            self.upgraded.set_result(None)
            self._serve(self._transport, rest)

    def connection_lost(self, exc: Exception | None) -> None:
        self._abort_with_error(ConnectionResetError("connection closed by the other side"))

    def abort(self) -> None:
        """Close the connection if the server has not taken it over."""
        if self._transport is not None:
            self._transport.abort()

    def _abort_with_error(self, error: OSError) -> None:
        if not self.upgraded.done():
            self.upgraded.set_exception(error)
            self.abort()
