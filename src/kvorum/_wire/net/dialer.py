"""Open connections to other servers. The whole process uses this module, so that TLS, timeouts and
addresses are handled consistently."""

from __future__ import annotations

import asyncio
import os
import socket
import ssl
from collections.abc import Callable
from typing import Any, TypeVar

from kvorum._wire.net.async_lookup import resolve_host
from kvorum._wire.net.keepalive import enable_tcp_keepalive
from kvorum._wire.net.lookup import Address, keep_for_retry
from kvorum._wire.net.tls.config import TlsConfig
from kvorum._wire.net.tls.ssl_contexts import CONNECTING_FD
from kvorum._wire.net.tls_credentials import TlsCredentials
from kvorum._wire.net.unix_sockets import shorten_socket_path
from kvorum._wire.net.urls import (
    HAPPY_EYEBALLS_DELAY_SECONDS,
    NO_UNIX_SOCKETS_MESSAGE,
    URL,
)

P = TypeVar("P", bound=asyncio.BaseProtocol)

_DEFAULT_PORTS = {False: 80, True: 443}


class Dialer:
    """Opens connections to URLs.

    ``credentials`` are used for https and unixs. By default, the server's certificate must be
    trusted by this system. ``source`` is the local address to connect from, if it matters.
    ``on_socket`` is called with each TCP socket before it connects.
    """

    def __init__(
        self,
        credentials: TlsCredentials | None = None,
        *,
        source: str | None = None,
        on_socket: Callable[[socket.socket], object] = lambda _: None,
    ) -> None:
        self._credentials = credentials
        self._source = source
        self._on_socket = on_socket
        self._family = 0
        if source:
            self._family = socket.AF_INET6 if ":" in source else socket.AF_INET

    async def connect(self, url: URL, protocol_factory: Callable[[], P]) -> P:
        """Connect to the server at ``url``, and return the protocol that ``protocol_factory``
        creates. Raises OSError."""
        if not url.is_tls:
            return await self._open_connection(url, protocol_factory, None)
        if self._credentials is None:
            # In a thread, because OpenSSL takes a tenth of a second to read the system's CAs.
            self._credentials = await asyncio.to_thread(TlsCredentials, TlsConfig())
        return await self._open_connection(url, protocol_factory, self._credentials)

    async def _open_connection(
        self, url: URL, protocol_factory: Callable[[], P], credentials: TlsCredentials | None
    ) -> P:
        loop = asyncio.get_running_loop()
        server_name = None
        if credentials is not None:
            server_name = credentials.config.server_name or url.host or "localhost"
        if url.is_unix:
            if not hasattr(socket, "AF_UNIX"):
                raise OSError(NO_UNIX_SOCKETS_MESSAGE)
            # The event loop creates this socket itself, so its descriptor is not known here.
            CONNECTING_FD.set(-1)
            with shorten_socket_path(url.socket_path) as path:
                _, protocol = await loop.create_unix_connection(
                    protocol_factory,
                    path,
                    ssl=_get_current_ssl_context(credentials),
                    server_hostname=server_name,
                )
            return protocol
        sock = await self.open_socket(url.host, url.port or _DEFAULT_PORTS[url.is_tls])
        try:
            context = _get_current_ssl_context(credentials)
        except BaseException:
            sock.close()
            raise
        # TLS needs the descriptor to tell the server why its certificate was rejected (see
        # `CONNECTING_FD`).
        token = CONNECTING_FD.set(sock.fileno())
        try:
            # From here on, the loop's transport owns the socket, even if this fails.
            _, protocol = await loop.create_connection(
                protocol_factory, sock=sock, ssl=context, server_hostname=server_name
            )
            return protocol
        except BaseException as error:
            if not isinstance(loop, asyncio.BaseEventLoop):
                sock.detach()  # uvloop before 0.23 closes the descriptor without telling the object
            if isinstance(error, asyncio.CancelledError):
                keep_for_retry(url.host)
            raise
        finally:
            CONNECTING_FD.reset(token)

    async def open_socket(self, host: str, port: int) -> socket.socket:
        """Return a connected TCP socket, without TLS. Raises OSError."""
        try:
            return await self._connect_first_reachable(await self._resolve(host, port))
        except asyncio.CancelledError:
            keep_for_retry(host)
            raise

    async def _resolve(self, host: str, port: int) -> list[Address]:
        addresses = await resolve_host(host, port)
        if usable := [address for address in addresses if self._family in (0, address[0])]:
            return usable
        raise OSError(f"{host} has no address of the same IP version as {self._source}")

    async def _connect_first_reachable(self, addresses: list[Address]) -> socket.socket:
        """Return a socket that is connected to the first address that responds. If none does, raise
        the OSError of the first address."""
        remaining = iter(addresses)
        attempts: set[asyncio.Task[socket.socket]] = set()
        first_error: BaseException | None = None
        try:
            while True:
                address = next(remaining, None)
                if address is not None:
                    attempts.add(
                        asyncio.ensure_future(
                            _connect_socket(*address, self._source, self._on_socket)
                        )
                    )
                elif not attempts:
                    raise first_error or OSError("the host name has no address")
                done, _ = await asyncio.wait(
                    attempts,
                    # After the last address, no more attempts are started. Only wait for those in
                    # progress.
                    timeout=None if address is None else HAPPY_EYEBALLS_DELAY_SECONDS,
                    return_when=asyncio.FIRST_COMPLETED,
                )
                for attempt in done:
                    attempts.discard(attempt)
                    if attempt.exception() is None:
                        return attempt.result()
                    first_error = first_error or attempt.exception()
        finally:
            for attempt in attempts:
                # Canceled attempts may have connected at the same moment. Their sockets must be
                # closed, too.
                attempt.add_done_callback(_close_unused_socket)
                attempt.cancel()


def _get_current_ssl_context(credentials: TlsCredentials | None) -> ssl.SSLContext | None:
    """Return the context for a handshake that starts now. Call this as late as possible, because
    the certificate files may have changed while the host name was resolved."""
    return None if credentials is None else credentials.context


async def _connect_socket(
    family: int, address: Any, source: str | None, on_socket: Callable[[socket.socket], object]
) -> socket.socket:
    """Return a socket that is connected to an address. Raises OSError."""
    # Specify the protocol, because asyncio's own event loop sets TCP_NODELAY only then.
    sock = socket.socket(family, socket.SOCK_STREAM, socket.IPPROTO_TCP)
    try:
        on_socket(sock)
        sock.setblocking(False)
        enable_tcp_keepalive(sock)
        if source:
            sock.bind((source, 0))
        await asyncio.get_running_loop().sock_connect(sock, address)
    except BaseException as error:
        sock.close()
        # uvloop and asyncio use their own messages for such errors. The system's message is the
        # same for both, and says what happened. An error with a Windows code already has it.
        if isinstance(error, OSError) and error.errno and not getattr(error, "winerror", None):
            # On Windows, ``strerror`` does not know the errors of sockets.
            text = getattr(socket, "errorTab", {}).get(error.errno) or os.strerror(error.errno)
            raise OSError(error.errno, text) from error
        raise
    return sock


def _close_unused_socket(attempt: asyncio.Task[socket.socket]) -> None:
    """Close the socket of an attempt that succeeded too late to be used."""
    if not attempt.cancelled() and attempt.exception() is None:
        attempt.result().close()
