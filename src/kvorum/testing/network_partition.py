"""An event loop with which a process can cut itself off from other members, without special
permissions.

A member connects only to other members, and they connect to a separate port. So every connection
that does not use the port for clients is between members.

Connections are cut in the event loop and not in the code for peers, because that code is what such
tests examine.
"""

from __future__ import annotations

import asyncio
import errno
import os
import socket
from contextlib import suppress
from typing import Any

import uvloop

from kvorum._member.config import ServerConfig


class PartitionableEventLoop(uvloop.Loop):
    """An event loop for one member. Call `set_ports` with its addresses before the member
    starts."""

    _client_port = 0
    """The port for clients."""
    _peer_port = 0
    _is_isolated = False
    _listeners: tuple[asyncio.AbstractServer, ...] = ()
    """The listeners on the port for members. ``_protocol_factory`` creates the protocols of their
    connections."""
    _protocol_factory: Any = None

    def set_ports(self, config: ServerConfig) -> None:
        """Record the member's ports."""
        self._client_port = config.listen_client_urls[0].port
        self._peer_port = config.listen_peer_urls[0].port

    def isolate(self) -> None:
        """Close the connections to all other members, and refuse new ones."""
        self._is_isolated = True
        for listener in self._listeners:
            listener.close()
        self._listeners = ()
        # The loop has no list of its connections, but the process has a list of its file
        # descriptors.
        for name in os.listdir("/dev/fd"):
            self._shut_down_peer_socket(int(name))

    def _shut_down_peer_socket(self, fd: int) -> None:
        with suppress(OSError):  # this descriptor is not a socket, or not connected
            sock = socket.socket(fileno=fd)
            try:
                # The connection to the test process is a unix socket.
                if sock.family != socket.AF_UNIX and sock.getsockname()[1] != self._client_port:
                    sock.shutdown(socket.SHUT_RDWR)
            finally:
                sock.detach()  # the loop still uses the descriptor, and closes it

    async def heal(self) -> None:
        """Accept connections from the other members again, and allow connections to them."""
        if self._is_isolated:
            self._is_isolated = False
            sock = socket.socket(socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP)
            # The test process reserves the port with its own socket, so binding it again requires
            # this option.
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            sock.bind(("127.0.0.1", self._peer_port))
            await self.create_server(self._protocol_factory, sock=sock)

    # --- asyncio overrides----------------------------------------------------------------------

    async def sock_connect(self, sock: socket.socket, address: Any) -> None:
        if self._is_isolated:
            raise OSError(errno.EHOSTUNREACH, os.strerror(errno.EHOSTUNREACH))
        await super().sock_connect(sock, address)

    async def create_server(self, *args: Any, **kwargs: Any) -> Any:
        server: Any = await super().create_server(*args, **kwargs)
        if server.sockets[0].getsockname()[1] == self._peer_port:
            self._protocol_factory = args[0]
            self._listeners += (server,)
        return server
