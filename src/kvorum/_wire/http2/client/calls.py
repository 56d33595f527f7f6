"""Client calls for asyncio applications, with a single response or with streams of messages."""

from __future__ import annotations

import asyncio
from collections import deque
from typing import Final

from kvorum._common.errors import Code
from kvorum._wire.http2.client.connection import ClientConnection
from kvorum._wire.http2.core.grpc_headers import RpcError

_MAX_UNREAD_MESSAGES: Final = 64
_MAX_UNREAD_BYTES: Final = 256 * 1024
"""Number and size of a stream's unread messages at which the server has to stop sending."""
_MAX_BACKLOG_BYTES: Final = 256 * 1024
"""``send`` waits while more than this many bytes of its stream are unsent."""


class UnaryCall:
    """A call with one response. ``future`` receives the response, or an RpcError."""

    __slots__ = ("_response", "future", "rpc")

    def __init__(
        self, conn: ClientConnection, header_block: bytes, future: asyncio.Future[bytes]
    ) -> None:
        self.future = future
        self._response: bytes | None = None
        self.rpc = conn.start_call(header_block, self._on_message, self._on_done)

    def _on_message(self, message: bytes) -> None:
        if self._response is not None:
            # The message is grpc-go's.
            text = "cardinality violation: expected <EOF>, but received another message"
            self.rpc.cancel(Code.INTERNAL, text)
        self._response = message

    def _on_done(self, code: int, message: str) -> None:
        if self.future.done():
            return
        if code != 0:
            unprocessed = self.rpc.unprocessed
            self.future.set_exception(RpcError(code, message, unprocessed=unprocessed))
        elif self._response is None:
            text = "cardinality violation: received no response message"
            self.future.set_exception(RpcError(Code.INTERNAL, text))
        else:
            self.future.set_result(self._response)


class StreamCall:
    """A call with streams of messages in both directions.

    Call ``recv`` until it returns None to read the server's messages. It raises RpcError if the
    call ends with a status other than OK. When used as a context manager, the call is cancelled on
    exit if it is still running.
    """

    def __init__(self, conn: ClientConnection, header_block: bytes) -> None:
        self._loop = asyncio.get_running_loop()
        self._messages: deque[bytes] = deque()
        self._unread_bytes = 0
        self._reader: asyncio.Future[None] | None = None
        self._writer: asyncio.Future[None] | None = None
        self._status: tuple[int, str] | None = None
        self.rpc = conn.start_call(header_block, self._on_message, self._on_done)
        self.rpc.on_writable = self._on_writable

    @property
    def buffered(self) -> int:
        """The bytes of messages that ``recv`` has not returned yet."""
        return self._unread_bytes + self.rpc.buffered

    @property
    def has_message(self) -> bool:
        """Whether ``recv`` would return a message without waiting."""
        return bool(self._messages)

    async def send(self, message: bytes) -> None:
        """Send a message. If too much data is still unsent, wait until there is less. Raises
        RpcError if the call has ended."""
        if self._status is not None:
            self._raise_for_status()
            raise RpcError(Code.CANCELLED, "the server has already ended the call")
        self.rpc.send(message)
        while self.rpc.backlog > _MAX_BACKLOG_BYTES and self._status is None:
            self._writer = self._loop.create_future()
            await self._writer

    async def close_send(self) -> None:
        """Half-close the stream: no more messages follow."""
        self.rpc.close_send()

    def cancel(self) -> None:
        self.rpc.cancel()

    async def recv(self) -> bytes | None:
        """Return the next message, or None after the last one. Only one task may wait here at a
        time."""
        while not self._messages:
            if self._status is not None:
                self._raise_for_status()
                return None
            if self._reader is not None:
                raise RuntimeError("only one task can read a stream at a time")
            self._reader = self._loop.create_future()
            try:
                await self._reader
            finally:
                self._reader = None
        message = self._messages.popleft()
        self._unread_bytes -= len(message)
        # Resume at half of the limit, so that the server sends many messages between two pauses.
        if (
            len(self._messages) <= _MAX_UNREAD_MESSAGES // 2
            and self._unread_bytes <= _MAX_UNREAD_BYTES // 2
        ):
            self.rpc.resume_reading()
        return message

    async def __aenter__(self) -> StreamCall:
        return self

    async def __aexit__(self, *exc: object) -> None:
        self.rpc.cancel()

    def _raise_for_status(self) -> None:
        assert self._status is not None
        code, message = self._status
        if code:
            raise RpcError(code, message, unprocessed=self.rpc.unprocessed)

    def _on_message(self, message: bytes) -> None:
        self._messages.append(message)
        self._unread_bytes += len(message)
        if len(self._messages) >= _MAX_UNREAD_MESSAGES or self._unread_bytes >= _MAX_UNREAD_BYTES:
            self.rpc.pause_reading()
        if self._reader is not None and not self._reader.done():
            self._reader.set_result(None)

    def _on_done(self, code: int, message: str) -> None:
        self._status = (code, message)
        for future in (self._reader, self._writer):
            if future is not None and not future.done():
                future.set_result(None)

    def _on_writable(self) -> None:
        if self._writer is not None and not self._writer.done():
            self._writer.set_result(None)
