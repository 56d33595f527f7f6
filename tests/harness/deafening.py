"""A TCP socket that gets no more packets, as if the wire to it were cut; Linux only."""

from __future__ import annotations

import ctypes
import socket
import struct
from typing import Any

from tests.harness.need import need

_SO_ATTACH_FILTER = 26
_DROP = struct.pack("HBBI", 0x06, 0, 0, 0)  # "return 0": keep nothing of any packet


def deafen(transport: Any) -> None:
    """Have the system drop what comes for the transport's socket, unacknowledged."""
    program = ctypes.create_string_buffer(_DROP, len(_DROP))
    words = struct.pack("HP", 1, ctypes.addressof(program))
    with transport.get_extra_info("socket").dup() as sock:
        try:
            sock.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, words)
        except PermissionError:
            need(False, "this kernel lets only root attach a filter to a TCP socket")
