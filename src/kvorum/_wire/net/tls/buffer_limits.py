"""Keeps data from waiting in the event loop's TLS layer.

That layer's buffers never shrink, so each connection would keep as much memory as its largest
backlog, outside the memory budget. Instead, input waits in the socket, and output waits in the
socket's transport, just as they do without TLS.
"""

from __future__ import annotations

import asyncio
from typing import Any, Final, cast

_READ_BYTES: Final = 64 << 10
"""Without this limit, each client that has sent a large request would keep 600 KB."""


def limit_tls_buffers(tls: asyncio.Transport, socket: asyncio.Transport) -> asyncio.Transport:
    """Return the transport to use instead of ``tls``, which runs on top of ``socket``."""
    socket.set_protocol(_SocketProtocol(socket.get_protocol(), tls))
    tls.set_read_buffer_limits(high=1, low=0)  # type: ignore[attr-defined]
    return cast(asyncio.Transport, _TlsTransport(tls, socket))


class _TlsTransport:
    """A TLS transport whose write buffer is the buffer of the socket's transport."""

    def __init__(self, tls: asyncio.Transport, socket: asyncio.Transport) -> None:
        self._tls = tls
        self.get_write_buffer_size = socket.get_write_buffer_size
        self.get_write_buffer_limits = socket.get_write_buffer_limits
        self.set_write_buffer_limits = socket.set_write_buffer_limits
        # Every response needs these two, and `__getattr__` is slow.
        self.write = tls.write
        self.is_closing = tls.is_closing

    def __getattr__(self, name: str) -> Any:
        return getattr(self._tls, name)


class _SocketProtocol(asyncio.BufferedProtocol):
    """Passes small reads to the TLS layer. If the socket is full, pauses the application's protocol
    instead of that layer."""

    def __init__(self, tls_protocol: Any, tls: asyncio.Transport) -> None:
        self._tls_protocol = tls_protocol
        self._tls = tls

    def get_buffer(self, sizehint: int) -> memoryview:
        return memoryview(self._tls_protocol.get_buffer(_READ_BYTES))[:_READ_BYTES]

    def buffer_updated(self, nbytes: int) -> None:
        self._tls_protocol.buffer_updated(nbytes)

    def eof_received(self) -> bool | None:
        return self._tls_protocol.eof_received()  # type: ignore[no-any-return]

    def pause_writing(self) -> None:
        if not self._tls.is_closing():
            self._tls.get_protocol().pause_writing()

    def resume_writing(self) -> None:
        if not self._tls.is_closing():
            self._tls.get_protocol().resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        self._tls_protocol.connection_lost(exc)
