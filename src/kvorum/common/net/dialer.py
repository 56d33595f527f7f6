"""Open connections to other servers. The whole process uses this module, so that TLS, timeouts and
addresses are handled consistently."""

from __future__ import annotations

import asyncio
import os
import socket
import ssl
from collections.abc import Callable
from typing import Any, TypeVar

from kvorum.common.net.credentials import Credentials
from kvorum.common.net.keepalive import keep_alive
from kvorum.common.net.tls.context import OPENED
from kvorum.common.net.tls.rules import Rules
from kvorum.common.net.urls import HEAD_START, NO_UNIX_SOCKETS, URL, to_look_up

P = TypeVar("P", bound=asyncio.BaseProtocol)

_DEFAULT_PORTS = {False: 80, True: 443}

_Address = tuple[int, Any]


class Dialer:
    """Opens connections to URLs.

    ``credentials`` are used for https and unixs. By default, the server's certificate must be
    trusted by this system. ``source`` is the local address to connect from, if it matters.
    ``opened`` is called with each TCP socket before it connects.
    """

    def __init__(
        self,
        credentials: Credentials | None = None,
        *,
        source: str | None = None,
        opened: Callable[[socket.socket], object] = lambda _: None,
    ) -> None:
        self._credentials = credentials
        self._source = source
        self._opened = opened
        self._family = 0
        if source:
            self._family = socket.AF_INET6 if ":" in source else socket.AF_INET

    async def connect(self, url: URL, make: Callable[[], P]) -> P:
        """Connect to the server at ``url``, and return the protocol that ``make`` creates. Raises
        OSError."""
        if not url.is_tls:
            return await self._open(url, make, None)
        if self._credentials is None:
            # In a thread, because OpenSSL takes a tenth of a second to read the system's CAs.
            self._credentials = await asyncio.to_thread(Credentials, Rules())
        return await self._open(url, make, self._credentials)

    async def _open(self, url: URL, make: Callable[[], P], credentials: Credentials | None) -> P:
        loop = asyncio.get_running_loop()
        name = None
        if credentials is not None:
            name = credentials.rules.server_name or url.host or "localhost"
        if url.is_unix:
            if not hasattr(socket, "AF_UNIX"):
                raise OSError(NO_UNIX_SOCKETS)
            # The event loop creates this socket itself, so its descriptor is not known here.
            OPENED.set(-1)
            _, protocol = await loop.create_unix_connection(
                make, url.socket_path, ssl=_newest(credentials), server_hostname=name
            )
            return protocol
        connected = await self._first(await self._resolve(url))
        # TLS needs the descriptor to tell the server why its certificate was rejected (see
        # `OPENED`).
        before = OPENED.set(connected.fileno())
        try:
            _, protocol = await loop.create_connection(
                make, sock=connected, ssl=_newest(credentials), server_hostname=name
            )
            return protocol
        except BaseException:
            connected.close()
            raise
        finally:
            OPENED.reset(before)

    async def _resolve(self, url: URL) -> list[_Address]:
        port = url.port or _DEFAULT_PORTS[url.is_tls]
        try:
            found = await _look_up(url.host, port, self._family)
        except UnicodeError as error:
            raise OSError(f"{url.host!r} is not a valid host name: {error}") from error
        # ``getaddrinfo`` returns an address several times, once for each protocol.
        return list(dict.fromkeys((family, address) for family, _, _, _, address in found))

    async def _first(self, addresses: list[_Address]) -> socket.socket:
        """Return a socket that is connected to the first address that responds. If none does, raise
        the OSError of the first address."""
        waiting = iter(addresses)
        trying: set[asyncio.Task[socket.socket]] = set()
        failure: BaseException | None = None
        try:
            while True:
                following = next(waiting, None)
                if following is not None:
                    trying.add(
                        asyncio.ensure_future(_connected(*following, self._source, self._opened))
                    )
                elif not trying:
                    raise failure or OSError("the host name has no address")
                done, _ = await asyncio.wait(
                    trying,
                    # After the last address, no more attempts are started. Only wait for those in
                    # progress.
                    timeout=None if following is None else HEAD_START,
                    return_when=asyncio.FIRST_COMPLETED,
                )
                for attempt in done:
                    trying.discard(attempt)
                    if attempt.exception() is None:
                        return attempt.result()
                    failure = failure or attempt.exception()
        finally:
            for attempt in trying:
                # Cancelled attempts may have connected at the same moment. Their sockets must be
                # closed, too.
                attempt.add_done_callback(_close)
                attempt.cancel()


def _newest(credentials: Credentials | None) -> ssl.SSLContext | None:
    """Return the context for a handshake that starts now. Call this as late as possible, because
    the certificate files may have changed while the host name was resolved."""
    return None if credentials is None else credentials.context


async def _look_up(host: str, port: int, family: int) -> list[Any]:
    """Resolve a host. An IP address does not need a thread, but a name does."""
    try:
        return socket.getaddrinfo(
            to_look_up(host), port, family, socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST
        )
    except socket.gaierror:
        loop = asyncio.get_running_loop()
        return await loop.getaddrinfo(host, port, family=family, type=socket.SOCK_STREAM)


async def _connected(
    family: int, address: Any, source: str | None, tell: Callable[[socket.socket], object]
) -> socket.socket:
    """Return a socket that is connected to an address. Raises OSError."""
    # Specify the protocol, because asyncio's own event loop sets TCP_NODELAY only then.
    opened = socket.socket(family, socket.SOCK_STREAM, socket.IPPROTO_TCP)
    try:
        tell(opened)
        opened.setblocking(False)
        keep_alive(opened)
        if source:
            opened.bind((source, 0))
        await asyncio.get_running_loop().sock_connect(opened, address)
    except BaseException as error:
        opened.close()
        # uvloop and asyncio use their own messages for such errors. The system's message is the
        # same for both, and says what happened. An error with a Windows code already has it.
        if isinstance(error, OSError) and error.errno and not getattr(error, "winerror", None):
            # On Windows, ``strerror`` does not know the errors of sockets.
            text = getattr(socket, "errorTab", {}).get(error.errno) or os.strerror(error.errno)
            raise OSError(error.errno, text) from error
        raise
    return opened


def _close(attempt: asyncio.Task[socket.socket]) -> None:
    """Close the socket of an attempt that succeeded too late to be used."""
    if not attempt.cancelled() and attempt.exception() is None:
        attempt.result().close()
