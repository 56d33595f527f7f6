"""Calls of streams as clients make them."""

from __future__ import annotations

from collections.abc import AsyncIterator

from kvorum.common.h2.client.calls import StreamCall
from tests.harness.channels import GrpcChannel


async def open_server_stream(channel: GrpcChannel, path: str, message: bytes) -> StreamCall:
    """Send one message, and receive any number."""
    call = await channel.open_stream(path)
    call.rpc.send_and_half_close(message)
    return call


async def iter_stream_messages(call: StreamCall) -> AsyncIterator[bytes]:
    """All that come, up to the end of the call."""
    while (message := await call.recv()) is not None:
        yield message
