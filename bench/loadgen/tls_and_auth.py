"""TLS and token authentication for the load generator's connections."""

from __future__ import annotations

import socket
import ssl


class PortWithCredentials(int):
    """A port on 127.0.0.1 with connection settings. Clients use TLS if ``context`` is set, and
    authenticate if ``token`` is set."""

    context: ssl.SSLContext | None = None
    token = ""


def get_auth_token(port: int) -> str:
    return port.token if isinstance(port, PortWithCredentials) else ""


class TlsSocket:
    """A minimal socket wrapper for TLS. `recv` returns all available data, because epoll cannot see
    data that OpenSSL has already buffered."""

    def __init__(self, sock: socket.socket, context: ssl.SSLContext) -> None:
        self._sock = context.wrap_socket(sock, server_hostname="127.0.0.1")
        self.setblocking = self._sock.setblocking
        self.fileno = self._sock.fileno
        self.getpeername = self._sock.getpeername
        self.close = self._sock.close

    def recv(self, size: int) -> bytes:
        chunks: list[bytes] = []
        try:
            while not chunks or chunks[-1]:
                chunks.append(self._sock.recv(size))
        except ssl.SSLWantReadError:
            if not chunks:
                raise BlockingIOError from None
        return b"".join(chunks)

    def send(self, data: bytes) -> int:
        try:
            return self._sock.send(data)
        except ssl.SSLWantWriteError:
            raise BlockingIOError from None
