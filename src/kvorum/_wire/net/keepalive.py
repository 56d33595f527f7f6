"""TCP keep-alive, which detects that the other side has lost its power or network."""

from __future__ import annotations

import socket
from contextlib import suppress
from typing import Final

IDLE_SECONDS: Final = 15
"""Seconds without data before the first probe, and between two probes."""
MAX_PROBES: Final = 9
"""Number of unanswered probes after which the connection is closed. Both values are the same as in
Go's network library."""

_SOCKET_OPTIONS: Final = {
    "TCP_KEEPIDLE": IDLE_SECONDS,
    "TCP_KEEPALIVE": IDLE_SECONDS,  # the same option on macOS
    "TCP_KEEPINTVL": IDLE_SECONDS,
    "TCP_KEEPCNT": MAX_PROBES,
}


def enable_tcp_keepalive(sock: socket.socket) -> None:
    """Enable keep-alive for a TCP socket. Sockets accepted by a listening socket inherit it."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in _SOCKET_OPTIONS.items():
        option = getattr(socket, name, None)
        if option is not None:
            with suppress(OSError):  # a sandbox may lack the option, and then has its own default
                sock.setsockopt(socket.IPPROTO_TCP, option, value)
