"""Accept TLS connections. The duration and number of handshakes are limited, and certificates are
checked."""

from __future__ import annotations

import asyncio
import socket as sockets
from collections import deque
from contextlib import suppress
from typing import Final, cast

from kvorum._common.supervision import BackgroundTasks, keep_running
from kvorum._common.types import Certificate
from kvorum._wire.net.acceptor_interface import CapacityCheck, ProtocolFactory
from kvorum._wire.net.disconnect_detection import has_disconnected
from kvorum._wire.net.tls.buffer_limits import limit_tls_buffers
from kvorum._wire.net.tls.client_hello import is_client_hello, is_record_complete, parse_server_name
from kvorum._wire.net.tls.handshake_errors import (
    HANDSHAKE_TIMED_OUT,
    NOT_TLS,
    SHUTTING_DOWN,
    TOO_MANY_HANDSHAKES,
    RejectedConnectionLogger,
    RejectionReason,
    explain_handshake_error,
)
from kvorum._wire.net.tls.san_verification import verify_peer_address
from kvorum._wire.net.tls.ssl_contexts import ServerSslContext, send_alert
from kvorum._wire.net.tls_credentials import TlsCredentials

HANDSHAKE_TIMEOUT_SECONDS: Final = 10.0
"""Seconds from the connection to the end of the handshake, as in etcd."""
MAX_PENDING_HANDSHAKES: Final = 1024
"""Maximum number of handshakes that wait for their clients. Beyond that, the one that has waited
the longest is dropped. Legitimate clients respond within a round trip, and unresponsive ones must
not block others."""
MAX_HANDSHAKES_PER_ITERATION: Final = 4
"""Maximum number of handshakes to start per event loop iteration. Each takes OpenSSL one to three
milliseconds, while other members wait for heartbeats."""

_TCP_QUICKACK: Final[int] = getattr(sockets, "TCP_QUICKACK", 0)
"""0 on other systems: only Linux can acknowledge immediately."""


class TlsAcceptor:
    """Accepts the connections of all client listeners, or of all peer listeners. Listeners of one
    kind share an acceptor, so that the same rules apply to all of them. The kinds have separate
    ones, so that a flood of client connections does not block members."""

    def __init__(
        self, credentials: TlsCredentials, endpoint: str, *, checks_address: bool = False
    ) -> None:
        """``endpoint`` is "client" or "peer", for the log. With ``checks_address``, a certificate
        is accepted only from an address that it is valid for."""
        self._credentials = credentials
        self._checks_address = checks_address
        self._log = RejectedConnectionLogger(endpoint)
        self._loop = asyncio.get_running_loop()
        # Handshakes that wait for their clients, longest wait first.
        self._waiting: dict[PendingHandshakeConnection, None] = {}
        # Clients that have started their handshake, and wait for this server.
        self._ready: deque[PendingHandshakeConnection] = deque()
        self._tasks = BackgroundTasks(on_failure=keep_running)

    def wrap_protocol_factory(
        self,
        protocol_factory: ProtocolFactory,
        can_accept: CapacityCheck,
        *,
        allow_plaintext: bool = False,
    ) -> ProtocolFactory:
        """Return the protocol factory for a listener that does not handle TLS itself. Once
        accepted, a connection continues with a protocol created by ``protocol_factory``. With
        ``allow_plaintext``, clients without TLS are accepted, too, because etcd can serve http and
        https on one port."""
        return lambda: PendingHandshakeConnection(
            self, protocol_factory, can_accept, allow_plaintext=allow_plaintext
        )

    def close(self) -> None:
        """Close all connections that have not completed their handshake."""
        for pending in (*self._waiting, *self._ready):
            pending.abort(SHUTTING_DOWN)
        self._tasks.cancel()

    # --- for pending connections ---------------------------------------------------------------

    def mark_waiting_for_client(self, pending: PendingHandshakeConnection) -> None:
        """Record that the client of this connection has to send next."""
        self._waiting[pending] = None
        if len(self._waiting) > MAX_PENDING_HANDSHAKES:
            next(iter(self._waiting)).abort(TOO_MANY_HANDSHAKES)

    def queue_handshake(self, pending: PendingHandshakeConnection) -> None:
        """Record that the client has started its handshake, and waits for this server."""
        del self._waiting[pending]
        if len(self._ready) == MAX_PENDING_HANDSHAKES:
            pending.abort(TOO_MANY_HANDSHAKES)
            return
        self._ready.append(pending)
        if len(self._ready) == 1:
            self._loop.call_soon(self._start_queued_handshakes)

    def remove_pending(self, pending: PendingHandshakeConnection) -> None:
        self._waiting.pop(pending, None)
        with suppress(ValueError):
            self._ready.remove(pending)

    def _start_queued_handshakes(self) -> None:
        started = 0
        while self._ready and started < MAX_HANDSHAKES_PER_ITERATION:
            pending = self._ready.popleft()
            # Do not spend a handshake on a client that has disconnected. A client that has closed
            # only its sending side cannot complete the handshake either.
            if has_disconnected(pending.transport, include_half_close=True):
                pending.transport.abort()
                continue
            started += 1
            self.mark_waiting_for_client(pending)
            context = self._credentials.context
            assert isinstance(context, ServerSslContext)
            self._tasks.spawn(pending.perform_handshake(context))
        if self._ready:
            self._loop.call_soon(self._start_queued_handshakes)

    async def check_peer_certificate(self, transport: asyncio.Transport, host: str) -> None:
        """Raise OSError if the owner of the certificate may not connect, or not from ``host``."""
        self._credentials.check_peer_certificate(transport.get_extra_info("ssl_object"))
        certificate = transport.get_extra_info("peercert")
        if self._checks_address and certificate and host:
            # Resolving names takes time. Until then, data from the client stays in the socket.
            transport.pause_reading()
            await verify_peer_address(certificate, host)

    def log_rejection(
        self, rejection: RejectionReason, certificate: Certificate | None, **fields: object
    ) -> None:
        self._log.log(self._loop.time(), rejection, certificate, **fields)


class PendingHandshakeConnection(asyncio.Protocol):
    """A TCP connection before its TLS handshake is complete. It uses almost no resources until the
    client has started the handshake."""

    def __init__(
        self,
        acceptor: TlsAcceptor,
        protocol_factory: ProtocolFactory,
        can_accept: CapacityCheck,
        *,
        allow_plaintext: bool,
    ) -> None:
        self.transport: asyncio.Transport
        self.hello = b""
        self._acceptor = acceptor
        self._protocol_factory = protocol_factory
        self._can_accept = can_accept
        self._allow_plaintext = allow_plaintext
        # The client's address; empty for a Unix socket.
        self._host = ""
        self._port = 0
        self._timer: asyncio.TimerHandle | None = None
        # Why this server has closed the connection, or None if it has not.
        self._abort_reason: RejectionReason | None = None

    # --- asyncio callbacks, until the handshake begins ------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        if not self._can_accept(transport):
            self.transport.abort()
            return
        peername = transport.get_extra_info("peername")
        if isinstance(peername, tuple):
            self._host, self._port = peername[:2]
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(HANDSHAKE_TIMEOUT_SECONDS, self.abort, HANDSHAKE_TIMED_OUT)
        self._acceptor.mark_waiting_for_client(self)

    def data_received(self, data: bytes) -> None:
        hello = self.hello = self.hello + data
        if not is_client_hello(hello):
            if self._allow_plaintext:
                self._unregister()
                self._hand_off_to_protocol(self.transport, hello)
            else:
                self.abort(NOT_TLS)
        elif is_record_complete(hello):
            # OpenSSL continues reading when this handshake is started. Until then, more data
            # would only take up memory here.
            self.transport.pause_reading()
            self._acceptor.queue_handshake(self)

    def connection_lost(self, exc: Exception | None) -> None:
        # Without a timer, there were too many connections, which `can_accept` has already counted
        # for the log.
        if self._timer is not None:
            self._reject(exc)

    # --- the handshake --------------------------------------------------------------------------

    def abort(self, reason: RejectionReason) -> None:
        self._abort_reason = reason
        self._acceptor.remove_pending(self)
        self.transport.abort()

    def send_alert(self, alert: bytes) -> None:
        send_alert(self.transport.get_extra_info("socket").fileno(), alert)

    async def perform_handshake(self, context: ServerSslContext) -> None:
        """Perform the handshake, check the certificate, and accept the connection."""
        if self.transport.is_closing():
            return
        early_buffer = _PostHandshakeDataBuffer()
        transport = None
        try:
            transport = await self._start_tls(context, early_buffer)
            await self._acceptor.check_peer_certificate(transport, self._host)
            # The connection may have been closed while the certificate was checked.
            if transport.is_closing():
                raise ConnectionResetError
        except OSError as error:
            self._reject(error, transport)
        except BaseException:
            self.transport.abort()
            raise
        else:
            self._unregister()
            self.hello = b""
            # The ClientHello was only kept to log a rejection.
            self._send_tcp_quickack()
            self._hand_off_to_protocol(transport, early_buffer.data)

    async def _start_tls(
        self, context: ServerSslContext, early_buffer: _PostHandshakeDataBuffer
    ) -> asyncio.Transport:
        loop = asyncio.get_running_loop()
        # asyncio creates the connection object immediately, but uvloop in its next iteration, right
        # after this call. The context must know the handshake at both times, and another one may
        # start in between.
        context.next = self
        loop.call_soon(setattr, context, "next", self)
        transport = await loop.start_tls(self.transport, early_buffer, context, server_side=True)
        if transport is None or transport.is_closing():
            raise ConnectionResetError
        return limit_tls_buffers(transport, self.transport)

    def _send_tcp_quickack(self) -> None:
        """Make TCP acknowledge the end of the handshake immediately. Otherwise, TCP would wait 40
        ms for data to send along with the acknowledgment, but there is none, and a client without
        TCP_NODELAY sends its request only after the acknowledgment."""
        if self._host and _TCP_QUICKACK:
            socket = self.transport.get_extra_info("socket")
            with suppress(OSError):  # a sandbox may lack the option
                socket.setsockopt(sockets.IPPROTO_TCP, _TCP_QUICKACK, 1)

    def _hand_off_to_protocol(self, transport: asyncio.Transport, early_data: bytes) -> None:
        protocol = self._protocol_factory()
        transport.set_protocol(protocol)
        protocol.connection_made(transport)
        if early_data and not transport.is_closing():
            protocol.data_received(early_data)
        # `TlsAcceptor.check_peer_certificate` may have paused reading.
        transport.resume_reading()

    def _reject(self, error: Exception | None, transport: asyncio.Transport | None = None) -> None:
        """Log why the connection was rejected, and close it."""
        self._unregister()
        self.transport.abort()
        certificate = transport.get_extra_info("peercert") if transport else None
        self._acceptor.log_rejection(
            self._abort_reason or explain_handshake_error(error),
            certificate,
            remote_addr=f"{self._host}:{self._port}" if self._host else "",
            server_name=parse_server_name(self.hello),
        )

    def _unregister(self) -> None:
        assert self._timer is not None, "it was already removed"
        self._timer.cancel()
        self._acceptor.remove_pending(self)


class _PostHandshakeDataBuffer(asyncio.Protocol):
    """Stores data that arrives right after the handshake, because some event loops deliver it
    before `start_tls` has returned."""

    data = b""

    def data_received(self, data: bytes) -> None:
        self.data += data
