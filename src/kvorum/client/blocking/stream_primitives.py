"""Streaming calls, each on its own connection."""

from __future__ import annotations

from collections import deque
from threading import Event as Flag
from typing import Final

from kvorum._common.status_codes import Code
from kvorum._wire.http2.core.grpc_headers import RpcError
from kvorum.client.blocking.connection import Connection, ConnectionClosedError
from kvorum.client.plan import DeadlineExceeded, RpcAttemptStep

__all__ = [
    "READABLE_AFTER_INTERRUPT",
    "Flag",
    "StreamHandle",
    "cancel_orphaned_call",
    "interrupt_read",
    "read_message",
    "wait_for_flag",
]


class StreamingCall:
    """A streaming call, which one thread at a time may read."""

    def __init__(self, connection: Connection, step: RpcAttemptStep) -> None:
        self._connection = connection
        self._messages: deque[bytes] = deque()
        self._status: tuple[int, str] | None = None
        self._rpc = connection.start_call(step, self._messages.append, self._on_done)
        self.send(step.message)

    def _on_done(self, code: int, message: str) -> None:
        self._status = (code, message)

    def send(self, message: bytes) -> None:
        """Send another message. Raises RpcError if the connection has ended."""
        try:
            self._connection.send(self._rpc, message)
        except (DeadlineExceeded, ConnectionClosedError) as error:
            raise RpcError(Code.UNAVAILABLE, str(error)) from None

    def read(self, deadline: float | None) -> bytes:
        """Return the next message. Raises DeadlineExceeded at ``deadline`` (monotonic clock), and
        RpcError when the call has ended."""
        while not self._messages:
            if self._status is not None:
                # Even status 0 is a failure here, because the call should have continued.
                raise RpcError(self._status[0] or Code.UNAVAILABLE, self._status[1])
            try:
                self._connection.wait_for_data(deadline)
            except ConnectionClosedError as error:
                raise RpcError(Code.UNAVAILABLE, str(error)) from None
        return self._messages.popleft()

    def interrupt(self) -> None:
        """End the call for a thread that is waiting in `read`."""
        self._connection.interrupt()

    def cancel(self) -> None:
        """End the call and its connection."""
        self._connection.close()


StreamHandle = StreamingCall
read_message = StreamingCall.read
interrupt_read = StreamingCall.interrupt
cancel_orphaned_call = StreamingCall.cancel
wait_for_flag = Flag.wait
READABLE_AFTER_INTERRUPT: Final[bool] = False
"""Whether a call can still be read after an exception interrupted a `read_message`."""
