"""Streaming call primitives for `WatchStream`. The blocking module has the same names."""

from __future__ import annotations

import asyncio
from asyncio import Event as Flag
from contextlib import suppress
from time import monotonic
from typing import Final

from kvorum._common.errors import Code
from kvorum._wire.http2.client.calls import StreamCall as StreamHandle
from kvorum._wire.http2.core.grpc_headers import RpcError
from kvorum.client.plan import DeadlineExceeded

__all__ = [
    "READABLE_AFTER_INTERRUPT",
    "Flag",
    "StreamHandle",
    "cancel_orphaned_call",
    "interrupt_read",
    "read_message",
    "wait_for_flag",
]

READABLE_AFTER_INTERRUPT: Final[bool] = True
"""Whether a call can still be read after a `read_message` was cancelled."""


async def read_message(call: StreamHandle, deadline: float | None) -> bytes:
    """Return the next message. Raises DeadlineExceeded at ``deadline`` (monotonic clock), and
    RpcError when the call has ended."""
    if deadline is None or call.has_message:
        message = await call.recv()
    else:
        try:
            async with asyncio.timeout(max(deadline - monotonic(), 0)):
                message = await call.recv()
        except TimeoutError:
            raise DeadlineExceeded from None
    if message is None:
        raise RpcError(Code.UNAVAILABLE, "the server ended the call")
    return message


interrupt_read = StreamHandle.cancel
"""End the call for a task that is waiting in `read_message`."""


def cancel_orphaned_call(call: StreamHandle) -> None:
    """End a call that nothing refers to any more."""
    with suppress(RuntimeError):  # without a running loop, its connections are closed already
        asyncio.get_running_loop()
        call.cancel()


async def wait_for_flag(flag: Flag, timeout: float) -> bool:  # noqa: ASYNC109
    """Wait up to this many seconds for the flag, and return whether it is set."""
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout):
            await flag.wait()
    return flag.is_set()
