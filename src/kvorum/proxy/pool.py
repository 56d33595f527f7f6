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


class Connection:
    """``calls`` has the path of each open call. ``starting`` counts those that wait to connect."""

    def __init__(self, channel: Channel, lane: object = None) -> None:
        self.channel = channel
        self.lane = lane
        self.calls: dict[StreamCall, str] = {}
        self.starting = 0
        self.last_used = self._refilled = monotonic()
        self._resets = float(RESET_BURST)

    @property
    def is_busy(self) -> bool:
        return bool(self.calls or self.starting)

    def has_room(self) -> bool:
        """Whether a call may start. A stream stays free for a probe, unless there is only one."""
        self._refill()
        count = len(self.calls) + self.starting
        return count + 2 <= self._resets and count < max(1, self.channel.max_streams - 1)

    def _refill(self) -> None:
        now = monotonic()
        self._resets = min(RESET_BURST, self._resets + (now - self._refilled) * RESET_RATE)
        self._refilled = now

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
            self._refill()  # first, so that this reset is not forgiven at once
            self._resets -= not stream.rpc.peer_done
            self.last_used = monotonic()
            notify(code, message)

        stream.rpc.on_done = ended
        return stream


class Pool:
    """``connect`` returns a new channel to the member."""

    def __init__(self, connect: Callable[[], Channel]) -> None:
        self._connect = connect
        self._connections: list[Connection] = []

    def busy(self) -> list[Connection]:
        return [one for one in self._connections if one.is_busy]

    async def start(self, path: str, metadata: Metadata, lane: object = None) -> StreamCall:
        """Start a call, which may be canceled at any time. Raises RpcError.

        A member stops reading a connection whose calls are expensive, so those must not share one
        with other clients' calls. Calls only share connections if they have the same ``lane``.
        """
        while True:
            connection = self._with_room(lane)
            if (stream := await connection.start(path, metadata)) is not None:
                return stream
            if not connection.calls:  # the member allows no streams at all
                raise RpcError(Code.UNAVAILABLE, "the member accepts no calls", unprocessed=True)

    def _with_room(self, lane: object) -> Connection:
        for connection in reversed(self._connections):
            if connection.lane == lane and connection.has_room():
                return connection
        if len(self._connections) >= MAX_CONNECTIONS:
            raise RpcError(Code.RESOURCE_EXHAUSTED, errors.RequestTooManyRequests.message)
        self._connections.append(Connection(self._connect(), lane))
        return self._connections[-1]

    def fail_calls(self, message: str, *, only: tuple[str, ...]) -> None:
        """End calls with UNAVAILABLE, but ``only`` those whose paths have one of these ends."""
        for connection in self._connections:
            for stream, path in list(connection.calls.items()):
                if path.endswith(only):
                    stream.rpc.cancel(Code.UNAVAILABLE, message)

    async def discard(self, connection: Connection, message: str) -> None:
        """Close a connection. Its calls end with UNAVAILABLE and this message."""
        if connection in self._connections:
            self._connections.remove(connection)
        for stream in list(connection.calls):
            stream.rpc.cancel(Code.UNAVAILABLE, message)
        await connection.channel.close()

    async def close_idle(self) -> None:
        for one in self._connections[1:]:
            if not one.is_busy and monotonic() - one.last_used > IDLE_SECONDS:
                await self.discard(one, "")

    async def close(self, message: str) -> None:
        for connection in list(self._connections):
            await self.discard(connection, message)
