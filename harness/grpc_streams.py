"""Client-side helpers for streaming gRPC calls."""

from __future__ import annotations

from collections.abc import AsyncIterator

from harness.async_grpc_client import GrpcChannel
from kvorum._wire.http2.client.calls import StreamCall


async def open_server_stream(channel: GrpcChannel, path: str, message: bytes) -> StreamCall:
    """Start a server-streaming call with a single request."""
    call = await channel.open_stream(path)
    call.rpc.send_and_half_close(message)
    return call


async def iter_stream_messages(call: StreamCall) -> AsyncIterator[bytes]:
    """Yield messages until the stream ends."""
    while (message := await call.recv()) is not None:
        yield message
