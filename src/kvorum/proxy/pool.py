"""The connections to one member. All clients share them, so none may be able to block or break one.

Members limit the open streams of a connection, and close one that resets too many. So a call only
starts on a connection that has a stream for it, and can afford to reset all its calls at once.
Otherwise, the pool opens another connection.
"""

from __future__ import annotations

from collections.abc import Callable
from time import monotonic
from typing import Final

from kvorum.common import errors
from kvorum.common.errors import Code
from kvorum.common.h2.client.calls import StreamCall
from kvorum.common.h2.client.channel import Channel
from kvorum.common.h2.client.connection import Metadata
from kvorum.common.h2.core.limits import Limits
from kvorum.common.h2.core.status import RpcError

RESET_BURST: Final = Limits().reset_burst // 2
RESET_RATE: Final = Limits().reset_rate / 2
"""Half of what a member allows, because it may receive resets later than they were sent."""
MAX_CONNECTIONS: Final = 1024
IDLE_SECONDS: Final = 30.0
"""After this long without calls, a connection is closed, unless it is the only one."""


class _Connection:
    """``calls`` has the path of each open call. ``starting`` counts those that wait to connect."""

    def __init__(self, channel: Channel) -> None:
        self.channel = channel
        self.calls: dict[StreamCall, str] = {}
        self.starting = 0
        self.last_used = self._refilled = monotonic()
        self._resets = float(RESET_BURST)

    def has_room(self) -> bool:
        now = monotonic()
        self._resets = min(RESET_BURST, self._resets + (now - self._refilled) * RESET_RATE)
        self._refilled = now
        return len(self.calls) + self.starting + 1 <= self._resets and not self.channel.is_full

    async def start(self, path: str, metadata: Metadata) -> StreamCall | None:
        """Start a call. Return None if the member turns out to allow no more. Raises RpcError."""
        self.starting += 1
        try:
            stream = await self.channel.stream_unless_full(path, metadata)
        finally:
            self.starting -= 1
        if stream is None:
            return None
        self.calls[stream], notify = path, stream.rpc.on_done

        def ended(code: int, message: str) -> None:
            del self.calls[stream]
            self.has_room()  # refill first, so that this reset is not forgiven at once
            self._resets -= not stream.rpc.peer_done
            self.last_used = monotonic()
            notify(code, message)

        stream.rpc.on_done = ended
        return stream


class Pool:
    """``connect`` returns a new channel to the member."""

    def __init__(self, connect: Callable[[], Channel]) -> None:
        self._connect = connect
        self._connections: list[_Connection] = []

    @property
    def is_busy(self) -> bool:
        return any(one.calls or one.starting for one in self._connections)

    async def start(self, path: str, metadata: Metadata) -> StreamCall:
        """Start a call, which may be canceled at any time. Raises RpcError."""
        while True:
            if (stream := await self._with_room().start(path, metadata)) is not None:
                return stream

    def _with_room(self) -> _Connection:
        for connection in reversed(self._connections):
            if connection.has_room():
                return connection
        if len(self._connections) >= MAX_CONNECTIONS:
            raise RpcError(Code.RESOURCE_EXHAUSTED, errors.RequestTooManyRequests.message)
        self._connections.append(_Connection(self._connect()))
        return self._connections[-1]

    def fail_calls(self, message: str, *, only: str = "") -> None:
        """End all calls with UNAVAILABLE, or ``only`` those with this path."""
        for connection in self._connections:
            for stream, path in list(connection.calls.items()):
                if only in ("", path):
                    stream.rpc.cancel(Code.UNAVAILABLE, message)

    async def close_idle(self) -> None:
        for one in self._connections[1:]:
            if not (one.calls or one.starting) and monotonic() - one.last_used > IDLE_SECONDS:
                self._connections.remove(one)
                await one.channel.close()

    async def close(self, message: str) -> None:
        """Close all connections. Their calls end with UNAVAILABLE and this message."""
        self.fail_calls(message)
        connections, self._connections = self._connections, []
        for connection in connections:
            await connection.channel.close()
