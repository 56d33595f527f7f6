"""Sends and receives on a socket at the same time, so that flooding a server cannot deadlock."""

from __future__ import annotations

import socket
import time
from collections.abc import Callable, Sequence
from typing import Final

EXCHANGE_TIMEOUT_SECONDS: Final = 5.0
"""The time limit for the whole exchange. It is needed because a server might stop reading from a
client that floods it."""
IDLE_TIMEOUT_SECONDS: Final = 0.2
MAX_RECEIVED_BYTES: Final = 1 << 24


def send_and_receive(
    sock: socket.socket,
    pieces: Sequence[bytes],
    is_complete: Callable[[bytearray], bool],
    idle_timeout: float = IDLE_TIMEOUT_SECONDS,
) -> bytes:
    """Send `pieces` and return the bytes received.

    Stop when `is_complete` returns True, the server disconnects, or nothing arrives for
    `idle_timeout` seconds.
    """
    deadline, received, idle_since = (
        time.monotonic() + EXCHANGE_TIMEOUT_SECONDS,
        bytearray(),
        time.monotonic(),
    )
    pending = [memoryview(piece) for piece in reversed(pieces)]
    sock.settimeout(0.002)
    while (
        time.monotonic() < deadline
        and len(received) < MAX_RECEIVED_BYTES
        and not is_complete(received)
    ):
        if pending:
            pending += [rest for rest in (_send_partial(sock, pending.pop()),) if rest]
        try:
            chunk = sock.recv(1 << 20)
        except TimeoutError:
            if not pending and time.monotonic() - idle_since > idle_timeout:
                break
            continue
        except OSError:
            break
        if not chunk:
            break
        received += chunk
        idle_since = time.monotonic()
    return bytes(received)


def _send_partial(sock: socket.socket, piece: memoryview) -> memoryview:
    """Send as much of `piece` as possible and return the unsent remainder."""
    try:
        return piece[sock.send(piece) :]
    except TimeoutError:
        return piece
    except OSError:
        return piece[:0]  # drop the piece; data already received can still be read
