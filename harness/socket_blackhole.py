"""Makes a TCP socket drop all incoming packets, as if its cable were unplugged. Linux only."""

from __future__ import annotations

import ctypes
import socket
import struct
from typing import Any

from harness.prerequisites import require_prerequisite

_SO_ATTACH_FILTER = 26
_DROP_ALL_FILTER = struct.pack("HBBI", 0x06, 0, 0, 0)  # BPF "return 0": drop every packet


def drop_incoming_packets(transport: Any) -> None:
    """Make the kernel drop packets for the transport's socket without acknowledging them."""
    program = ctypes.create_string_buffer(_DROP_ALL_FILTER, len(_DROP_ALL_FILTER))
    sock_fprog = struct.pack("HP", 1, ctypes.addressof(program))
    with transport.get_extra_info("socket").dup() as sock:
        try:
            sock.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, sock_fprog)
        except PermissionError:
            require_prerequisite(
                False, "this kernel lets only root attach a filter to a TCP socket"
            )
