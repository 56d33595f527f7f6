"""Calls of streams as clients make them."""

from __future__ import annotations

from collections.abc import AsyncIterator

from kvorum.common.h2.client.calls import StreamCall
from tests.harness.channels import Channel


async def server_stream(channel: Channel, path: str, message: bytes) -> StreamCall:
    """Send one message, and receive any number."""
    call = await channel.stream(path)
    call.rpc.send_only(message)
    return call


async def messages(call: StreamCall) -> AsyncIterator[bytes]:
    """All that come, up to the end of the call."""
    while (message := await call.recv()) is not None:
        yield message
