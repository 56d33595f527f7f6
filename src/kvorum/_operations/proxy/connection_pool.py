"""The connections to one member. All clients share them, so none may be able to block or break one.

Members may limit the open streams of a connection, so a call only starts on a connection that has a
stream for it. Otherwise, the pool opens another connection.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from time import monotonic
from typing import Final

from kvorum._common import errors
from kvorum._common.errors import Code
from kvorum._wire.http2.client.calls import StreamCall
from kvorum._wire.http2.client.channel import MAX_WAITING_CALLS, Channel
from kvorum._wire.http2.client.connection import Metadata
from kvorum._wire.http2.core.grpc_headers import RpcError

MAX_CONNECTIONS: Final = 1024
IDLE_TIMEOUT_SECONDS: Final = 30.0
"""After this long without calls, a connection is closed, unless it is the only one."""


class PooledConnection:
    """A connection to a member. ``calls`` maps each open call to its path. ``pending_calls`` counts
    the calls that are waiting to connect."""

    def __init__(self, channel: Channel, lane: object = None) -> None:
        self.channel = channel
        self.lane = lane
        self.calls: dict[StreamCall, str] = {}
        self.pending_calls = 0
        self.last_used = monotonic()
        self.last_succeeded = -inf

    @property
    def is_busy(self) -> bool:
        return bool(self.calls or self.pending_calls)

    def can_start_call(self) -> bool:
        """Whether a call may start. A stream stays free for a probe, unless there is only one."""
        count = len(self.calls) + self.pending_calls
        has_stream = count < max(1, self.channel.max_streams - 1)
        return has_stream and self.pending_calls + 1 < MAX_WAITING_CALLS

    async def start_call(self, path: str, metadata: Metadata) -> StreamCall | None:
        """Start a call. Return None if the member turns out to allow no more. Raises RpcError."""
        self.pending_calls += 1
        try:
            stream = await self.channel.open_stream_unless_full(path, metadata)
        finally:
            self.pending_calls -= 1
        if stream is None:
            return None
        self.calls[stream], previous_callback = path, stream.rpc.on_done

        def on_call_done(code: int, message: str) -> None:
            del self.calls[stream]
            self.last_used = monotonic()
            if code == Code.OK:
                self.last_succeeded = self.last_used
            previous_callback(code, message)

        stream.rpc.on_done = on_call_done
        return stream


class ConnectionPool:
    """The connections to one member. ``connect`` returns a new channel to it."""

    def __init__(self, connect: Callable[[], Channel]) -> None:
        self._connect = connect
        self._connections: list[PooledConnection] = []

    def busy_connections(self) -> list[PooledConnection]:
        return [connection for connection in self._connections if connection.is_busy]

    async def start_call(self, path: str, metadata: Metadata, lane: object = None) -> StreamCall:
        """Start a call, which may be canceled at any time. Raises RpcError.

        A member stops reading a connection whose calls are expensive, so those must not share one
        with other clients' calls. Calls only share connections if they have the same ``lane``.
        """
        while True:
            connection = self._get_or_create_connection(lane)
            if (stream := await connection.start_call(path, metadata)) is not None:
                return stream
            if not connection.calls:  # the member allows no streams at all
                raise RpcError(Code.UNAVAILABLE, "the member accepts no calls", unprocessed=True)

    def _get_or_create_connection(self, lane: object) -> PooledConnection:
        for connection in reversed(self._connections):
            if connection.lane == lane and connection.can_start_call():
                return connection
        if len(self._connections) >= MAX_CONNECTIONS:
            raise RpcError(Code.RESOURCE_EXHAUSTED, errors.RequestTooManyRequests.message)
        self._connections.append(PooledConnection(self._connect(), lane))
        return self._connections[-1]

    def fail_calls(self, message: str, *, path_suffixes: tuple[str, ...]) -> None:
        """Fail the calls whose paths end in one of ``path_suffixes`` with UNAVAILABLE."""
        for connection in self._connections:
            for stream, path in list(connection.calls.items()):
                if path.endswith(path_suffixes):
                    stream.rpc.cancel(Code.UNAVAILABLE, message)

    async def discard(self, connection: PooledConnection, message: str) -> None:
        """Close a connection. Its calls end with UNAVAILABLE and this message."""
        if connection in self._connections:
            self._connections.remove(connection)
        for stream in list(connection.calls):
            stream.rpc.cancel(Code.UNAVAILABLE, message)
        await connection.channel.close()

    async def close_idle(self) -> None:
        for connection in self._connections[1:]:
            if not connection.is_busy and monotonic() - connection.last_used > IDLE_TIMEOUT_SECONDS:
                await self.discard(connection, "")

    async def close(self, message: str) -> None:
        for connection in list(self._connections):
            await self.discard(connection, message)
