"""Finds unused TCP ports on the loopback address."""

from __future__ import annotations

import os
import random
import socket
from collections import deque

# Stay below the kernel's ephemeral range, so that no outgoing connection takes a port before the
# server binds it. Each test process reserves its own block, so that parallel tests do not collide.
_MIN_PORT, _BLOCK_COUNT, _PORTS_PER_BLOCK = 11000, 32, 640
_rng = random.Random(os.getpid() * 7919)
_recent_ports: deque[int] = deque(maxlen=_PORTS_PER_BLOCK * 3 // 4)


def _reserve_port_block() -> tuple[int, socket.socket | None]:
    """Reserve a block of ports by listening on the first one. Return that port and the socket."""
    for first_port in range(
        _MIN_PORT, _MIN_PORT + _BLOCK_COUNT * _PORTS_PER_BLOCK, _PORTS_PER_BLOCK
    ):
        listener = socket.socket()
        try:
            listener.bind(("127.0.0.1", first_port))
            listener.listen(1)
        except OSError:
            listener.close()
            continue
        return first_port, listener
    return _MIN_PORT + _rng.randrange(_BLOCK_COUNT) * _PORTS_PER_BLOCK, None


_block_start, _block_listener = _reserve_port_block()


def free_port() -> int:
    """Return a free port that has not been handed out recently."""
    for _ in range(1000):
        port = _rng.randrange(_block_start + 1, _block_start + _PORTS_PER_BLOCK)
        if port not in _recent_ports and _is_port_free(port):
            _recent_ports.append(port)
            return port
    raise RuntimeError("no free port found in 1000 tries")


def find_free_port_pair() -> int:
    """Return the first of two consecutive free ports, as needed by ``kvorum up``."""
    return find_free_port_range(2)


def find_free_port_range(count: int) -> int:
    """Return the first of ``count`` consecutive free ports."""
    while True:
        port = free_port()
        following = range(port + 1, port + count)
        if following.stop <= _block_start + _PORTS_PER_BLOCK and all(
            candidate not in _recent_ports and _is_port_free(candidate) for candidate in following
        ):
            _recent_ports.extend(following)
            return port


def _is_port_free(port: int) -> bool:
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True
