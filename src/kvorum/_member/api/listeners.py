"""The sockets that a member listens on.

All listeners are bound, served and closed here, so that the same rules apply to all of them.
"""

from __future__ import annotations

import asyncio
import errno
import os
import socket
import stat
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from kvorum._common.log import get_logger
from kvorum._member.server.errors import ListenError
from kvorum._wire.http2.server import GrpcServer
from kvorum._wire.net.acceptor_interface import LISTEN_BACKLOG
from kvorum._wire.net.keepalive import enable_tcp_keepalive
from kvorum._wire.net.lookup import resolve_host
from kvorum._wire.net.unix_sockets import shorten_socket_path
from kvorum._wire.net.urls import URL

if TYPE_CHECKING:
    from kvorum._wire.net.tls.acceptor import TlsAcceptor

DRAIN_TIMEOUT_SECONDS: Final = 0.5
"""Seconds that running requests have to finish when a member stops."""
MAX_KERNEL_UNSENT_BYTES: Final = 64 << 10
"""Otherwise, Linux keeps 4 MB for each client that does not read, which counts toward a container's
memory limit but not toward the memory budget. Data in flight is not limited."""
TCP_NOTSENT_LOWAT: Final = getattr(socket, "TCP_NOTSENT_LOWAT", 25)
"""Portable builds of Python use old Linux headers, which lack this name."""
_NO_IPV6_ERRNOS: Final = (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)
"""Errors on systems without IPv6."""
_DUAL_STACK_ADDRESSES: Final = {
    "0.0.0.0": [(socket.AF_INET, ("0.0.0.0", 0)), (socket.AF_INET6, ("::", 0))],
    "::": [(socket.AF_INET6, ("::", 0)), (socket.AF_INET, ("0.0.0.0", 0))],
}
"""Either host means all addresses of the machine, both IPv4 and IPv6."""

BoundSockets = list[tuple[URL, list[socket.socket]]]
"""URLs with their actual ports, and the sockets for each."""

lg = get_logger()


class ListenerGroup:
    """The listeners for clients, or those for other members. ``servers`` has one entry for each
    kind of traffic."""

    def __init__(self, *, reuse_port: bool) -> None:
        self.servers: list[GrpcServer] = []
        self.addresses: list[Any] = []
        """The addresses that were bound. Connections can still have them briefly after `close`."""
        self._reuse_port = reuse_port
        self._sockets: list[socket.socket] = []
        # The files of Unix sockets, with device and inode.
        self._socket_files: dict[str, tuple[int, int]] = {}

    def bind(
        self, urls: Iterable[URL], *, listen: bool = True, shared: bool = False
    ) -> BoundSockets:
        """Bind sockets to the addresses. Clients can connect immediately, and wait until a server
        accepts them. Without ``listen``, their connections are refused until then. With ``shared``,
        several URLs can use the same address.

        Raises StartError if an address is not available.
        """
        bound: BoundSockets = []
        for url in urls:
            existing = [
                sockets for other, sockets in bound if shared and _is_same_address(url, other)
            ]
            bound.append((url, existing[0]) if existing else self._bind_url(url, listen=listen))
        return bound

    @contextmanager
    def listen_if_slower_than(self, seconds: float) -> Iterator[None]:
        """Queue connections instead of refusing them, if the block takes longer than this."""

        def listen() -> None:
            for sock in self._sockets:
                with suppress(OSError):  # `serve` reports it
                    sock.listen(LISTEN_BACKLOG)

        timer = asyncio.get_running_loop().call_later(seconds, listen)
        try:
            yield
        finally:
            timer.cancel()

    def _bind_url(self, url: URL, *, listen: bool) -> tuple[URL, list[socket.socket]]:
        try:
            sockets = self._bind_unix(url) if url.is_unix else self._bind_tcp(url)
            if listen:
                for sock in sockets:
                    sock.listen(LISTEN_BACKLOG)
        except OSError as error:
            raise ListenError(url, error) from error
        if not url.is_unix:
            url = url.with_port(sockets[0].getsockname()[1])
        return url, sockets

    def _bind_unix(self, url: URL) -> list[socket.socket]:
        path = url.socket_path
        with suppress(FileNotFoundError):
            if stat.S_ISSOCK(os.lstat(path).st_mode):
                # A process that was killed has left this file, which would make bind() fail.
                os.unlink(path)
        with shorten_socket_path(path) as short_path:
            sock = self._bind_socket(socket.AF_UNIX, short_path)
        info = os.lstat(path)
        self._socket_files[os.path.abspath(path)] = info.st_dev, info.st_ino
        return [sock]

    def _bind_tcp(self, url: URL) -> list[socket.socket]:
        """Bind sockets to all addresses of the host. The first must succeed. Others may be
        unavailable, for example on a machine without IPv6."""
        first, *others = _resolve_host(url.host)
        sockets = [self._bind_socket(first[0], _replace_port(first[1], url.port))]
        # If the port is 0, the system chooses one for the first address. The others must use the
        # same one.
        port = sockets[0].getsockname()[1]
        for family, address in others:
            try:
                sockets.append(self._bind_socket(family, _replace_port(address, port)))
            except OSError as error:
                if error.errno not in _NO_IPV6_ERRNOS:
                    lg.warn("failed to listen", url=str(url), address=address[0], error=error)
        return sockets

    def _bind_socket(self, family: int, address: Any) -> socket.socket:
        is_tcp = family != socket.AF_UNIX
        # Specify the protocol, because asyncio's own event loop sets TCP_NODELAY only then.
        protocol = socket.IPPROTO_TCP if is_tcp else 0
        sock = socket.socket(family, socket.SOCK_STREAM, protocol)
        # Recorded before anything can fail, so that `close` finds it.
        self._sockets.append(sock)
        if is_tcp:
            enable_tcp_keepalive(sock)
            with suppress(OSError):  # a sandbox may lack the option, which only saves memory
                sock.setsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, MAX_KERNEL_UNSENT_BYTES)
            # As in Go. Otherwise, connections of a member that has just stopped would block the
            # address.
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            if self._reuse_port:
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        # Without this option, the IPv6 socket would also accept IPv4 connections, and binding the
        # IPv4 socket would fail.
        if family == socket.AF_INET6:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        sock.bind(address)
        self.addresses.append(sock.getsockname())
        sock.setblocking(False)
        return sock

    async def serve(
        self, bound: BoundSockets, server: GrpcServer, *, acceptor: TlsAcceptor | None = None
    ) -> None:
        """Serve these addresses. Those with TLS need an ``acceptor``. An address that has URLs with
        and without TLS accepts both kinds of connections.

        Raises StartError if listening fails.
        """
        # Recorded first, so that `close` also stops the other listeners if one fails.
        self.servers.append(server)
        urls_by_socket: dict[socket.socket, list[URL]] = {}
        for url, sockets in bound:
            for sock in sockets:
                urls_by_socket.setdefault(sock, []).append(url)
        for sock, urls in urls_by_socket.items():
            uses_tls = [url.is_tls for url in urls]
            accept = None
            if any(uses_tls):
                assert acceptor, "settings without a certificate were rejected"
                accept = partial(acceptor.wrap_protocol_factory, allow_plaintext=not all(uses_tls))
            try:
                await server.listen(sock, accept=accept)
            except OSError as error:
                raise ListenError(urls[0], error) from error

    def get_traffic_bytes(self) -> tuple[int, int]:
        """Return the bytes of gRPC messages received and sent, including the prefix of each
        message."""
        counts = [server.message_bytes() for server in self.servers]
        return sum(received for received, _ in counts), sum(sent for _, sent in counts)

    async def drain(self) -> None:
        """Stop accepting requests, and give running requests a moment to finish."""
        await asyncio.gather(*(server.drain(DRAIN_TIMEOUT_SECONDS) for server in self.servers))

    def close(self) -> None:
        """Close all connections and sockets."""
        for server in self.servers:
            server.close()
        self.servers.clear()
        # After a failed start, some sockets are bound but not used by a server.
        for sock in self._sockets:
            sock.close()
        self._sockets.clear()
        for path, file_id in self._socket_files.items():
            _remove_socket_file(path, file_id)
        self._socket_files.clear()


def _is_same_address(url: URL, other: URL) -> bool:
    return (url.is_unix, url.netloc, url.path) == (other.is_unix, other.netloc, other.path)


def _remove_socket_file(path: str, file_id: tuple[int, int]) -> None:
    """Delete the file of a Unix socket, unless another process has replaced it."""
    with suppress(OSError):
        info = os.lstat(path)
        if (info.st_dev, info.st_ino) == file_id:
            os.unlink(path)


def _resolve_host(host: str) -> list[tuple[int, Any]]:
    """Return the addresses of a host. If a name has both IPv4 and IPv6 addresses, IPv4 comes first,
    because etcd uses only that one. Raises OSError."""
    if host in _DUAL_STACK_ADDRESSES:
        return list(_DUAL_STACK_ADDRESSES[host])
    addresses = resolve_host(host, 0, timeout=None)
    return sorted(addresses, key=lambda entry: entry[0] != socket.AF_INET)


def _replace_port(address: Any, port: int) -> Any:
    """Return the address with a different port. An IPv6 address can have more parts, such as the
    network interface."""
    return (address[0], port, *address[2:])
