"""A low-level asyncio gRPC client, used by programs that run many different tasks at once."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TypeVar

from google.protobuf.message import Message

from bench.loadgen.grpc_client import RpcError
from bench.loadgen.http2_connection import (
    UNAVAILABLE,
    BufferingResponseSink,
    Http2Connection,
    StreamFailure,
)
from bench.loadgen.http2_frames import (
    build_request_headers,
    encode_stateless_headers,
    split_grpc_messages,
)
from bench.loadgen.socket_loop import LoadError

MessageType = TypeVar("MessageType", bound=Message)

CompletionCallback = Callable[[bytes, StreamFailure | None], None]
"""Receives (response, None) if the call succeeded, or an empty response and a `StreamFailure` if it
failed."""


class BidiStream:
    """A bidirectional stream that passes each incoming message to ``on_message``."""

    def __init__(
        self, client: AsyncGrpcClient, path: str, on_message: Callable[[bytes], None]
    ) -> None:
        self._client = client
        self._on_message = on_message
        self._buffer = b""
        self._stream_id = client.connection.open_stream(client.get_header_block(path), self)
        client.streams.add(self._stream_id)
        client.flush_soon()

    def on_data(self, payload: bytes) -> None:
        messages, self._buffer = split_grpc_messages(self._buffer + payload)
        for message in messages:
            self._on_message(message)

    def write(self, request: Message) -> None:
        """Queue a message, to be sent as soon as flow control allows."""
        self._client.connection.send_message(self._stream_id, request.SerializeToString())
        self._client.flush_soon()

    def cancel(self) -> None:
        """Reset the stream."""
        self._client.streams.discard(self._stream_id)
        self._client.connection.reset_stream(self._stream_id)
        self._client.flush_soon()


class AsyncGrpcClient(asyncio.Protocol):
    """A client that uses a single connection. ``error`` is empty until the connection or a
    bidirectional stream ends, and then holds the reason."""

    def __init__(self, port: int) -> None:
        self.connection = Http2Connection()
        self.streams: set[int] = set()
        self.error = ""
        self._authority = f"127.0.0.1:{port}"
        self._blocks: dict[str, bytes] = {}
        self._pending: dict[int, tuple[BufferingResponseSink, CompletionCallback]] = {}
        self._transport: asyncio.Transport | None = None
        self._flush_scheduled = False
        self._loop = asyncio.get_running_loop()

    @classmethod
    async def connect(cls, port: int) -> AsyncGrpcClient:
        loop = asyncio.get_running_loop()
        _, client = await loop.create_connection(lambda: cls(port), "127.0.0.1", port)
        return client

    def close(self) -> None:
        if self._transport is not None:
            self._transport.close()

    @property
    def in_flight(self) -> int:
        """The number of unary calls in flight."""
        return len(self._pending)

    def get_header_block(self, path: str) -> bytes:
        """Return the encoded request headers for a method."""
        block = self._blocks.get(path)
        if block is None:
            block = encode_stateless_headers(build_request_headers(path, self._authority))
            self._blocks[path] = block
        return block

    def start_unary_call(self, path: str, message: bytes, on_done: CompletionCallback) -> None:
        """Send a request. ``on_done`` receives the result, even if the connection breaks."""
        if self.error:
            on_done(b"", StreamFailure(0, UNAVAILABLE, self.error))
            return
        body = BufferingResponseSink()
        stream = self.connection.send_unary_request(self.get_header_block(path), message, body)
        self._pending[stream] = (body, on_done)
        self.flush_soon()

    async def call(
        self,
        path: str,
        request: Message,
        response_type: type[MessageType],
        *,
        limit_seconds: float = 60.0,
    ) -> MessageType:
        """Send a request and return the response. Raises RpcError if the call fails, or
        TimeoutError if there is no response within ``limit_seconds``."""
        future: asyncio.Future[bytes] = self._loop.create_future()

        def on_done(message: bytes, failure: StreamFailure | None) -> None:
            if future.done():
                return
            if failure is None:
                future.set_result(message)
            else:
                future.set_exception(RpcError(failure))

        self.start_unary_call(path, request.SerializeToString(), on_done)
        async with asyncio.timeout(limit_seconds):
            return response_type.FromString(await future)

    def flush_soon(self) -> None:
        """Schedule a single write for all data queued in this event loop iteration."""
        if not self._flush_scheduled:
            self._flush_scheduled = True
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        self._flush_scheduled = False
        if self._transport is not None and self.connection.out:
            self._transport.write(self.connection.take_output())

    # asyncio.Protocol callbacks

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport
        self._flush()

    def data_received(self, data: bytes) -> None:
        for stream in self.connection.feed(data):
            self._finish_stream(stream, None)
        for failure in self.connection.failures:
            self._finish_stream(failure.stream, failure)
        self.connection.failures.clear()
        if self.connection.out:
            self.flush_soon()

    def _finish_stream(self, stream: int, failure: StreamFailure | None) -> None:
        if stream in self.streams:
            self.error = f"a stream ended: {failure or 'OK'}"
            return
        pending = self._pending.pop(stream, None)
        if pending is None:
            return
        body, on_done = pending
        self.connection.discard_stream(stream)
        if failure is None:
            messages = body.parse_messages()
            if len(messages) != 1:
                raise LoadError(f"{len(messages)} messages in the response to a unary call")
            on_done(messages[0], None)
        else:
            on_done(b"", failure)

    def connection_lost(self, exc: Exception | None) -> None:
        self.error = self.error or f"connection lost: {exc or 'closed'}"
        pending, self._pending = self._pending, {}
        for stream, (_, on_done) in pending.items():
            on_done(b"", StreamFailure(stream, UNAVAILABLE, self.error))
