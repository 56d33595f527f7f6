"""The transport that a protocol keeps after it has lost its connection.

Protocols are part of reference cycles, so they stay in memory until the next garbage collection.
That can take many minutes, because Python schedules it by the number of objects, and does not see
the buffers of a TLS transport (50 to 300 KB). So a protocol must let go of its real transport.
"""

from __future__ import annotations

import asyncio
from typing import Final


class _ClosedTransport(asyncio.Transport):
    def is_closing(self) -> bool:
        return True

    def abort(self) -> None:
        pass

    def get_write_buffer_size(self) -> int:
        return 0


CLOSED_TRANSPORT: Final[asyncio.Transport] = _ClosedTransport()
