"""Detect whether the client of a connection has disconnected. The event loop notices this only
after it has read everything that was sent, and it may be busy with other work."""

from __future__ import annotations

import asyncio
import select
from typing import Final

_POLLRDHUP: Final[int] = getattr(select, "POLLRDHUP", 0)
"""0 on other systems: only Linux reports that a client has closed its sending side before all data
is read."""


def has_disconnected(transport: asyncio.BaseTransport, *, include_half_close: bool) -> bool:
    """Whether the client has closed the connection. With ``include_half_close``, closing only its
    sending side also counts, although the client may still read."""
    socket = transport.get_extra_info("socket")
    if socket is None or (fd := socket.fileno()) < 0:
        # The socket is already closed. A TLS transport drops it before it notifies its protocol.
        return True
    poller = select.poll()
    # Errors and full disconnects are always reported, even if no event is requested.
    poller.register(fd, _POLLRDHUP if include_half_close else 0)
    return bool(poller.poll(0))
