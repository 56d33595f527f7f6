"""Simulated gRPC calls that bypass HTTP/2.

The real handlers receive the same serialized messages and the same call interface as in production.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from kvorum._common.errors import Code
from kvorum._common.types import ANONYMOUS

if TYPE_CHECKING:
    from kvorum._wire.http2.server import GrpcMethod
    from sim.client_network import ClientNetwork
    from sim.process import SimProcess

CODE_UNAVAILABLE: Final = int(Code.UNAVAILABLE)
CODE_DEADLINE_EXCEEDED: Final = int(Code.DEADLINE_EXCEEDED)
MAX_BACKLOG_BYTES: Final = 600
"""A stream stops being writable once this many bytes are waiting for the client to read them. The
limit is low so that backpressure occurs often."""


@dataclass(frozen=True, slots=True)
class CallResult:
    """The final status of a call. If ``code`` is 0, ``message`` is the response. ``from_server``
    distinguishes errors returned by the member from transport errors."""

    code: int
    message: bytes = b""
    error: str = ""
    from_server: bool = True


class UnlimitedMemory:
    """Replaces `CallMemory` and `MemoryAccount`, because memory budgets are not simulated."""

    def add(self, size: int = 0, **options: bool) -> None:
        pass

    release = charge = wait = add_buffered = add


class SimServerCall:
    """The server side of a call. Implements the parts of
    `kvorum._wire.http2.server.ServerCall` that the handlers use."""

    principal = ANONYMOUS
    token = None
    timeout = None
    is_disconnected = False
    memory = account = UnlimitedMemory()

    def __init__(self, client: SimClientCall, process: SimProcess, method: GrpcMethod) -> None:
        self.process = process
        self.method = method
        self.done = False
        self.backlog = 0
        self.metadata: list[tuple[str, str]] = []
        self.peer = "client"
        self.on_message: Callable[[bytes], None] | None = None
        self.on_end: Callable[[], None] | None = None
        self.on_cancel: Callable[[], None] | None = None
        self.on_writable: Callable[[], None] | None = None
        self._client = client
        self._inbox: list[bytes] = []
        self._paused = False
        self._call_id = client.call_id

    def __hash__(self) -> int:
        """Return a deterministic hash, because the server iterates over sets of calls."""
        return self._call_id

    def reply(self, message: bytes) -> None:
        if not self.done:
            self.done = True
            self._client.deliver_result(CallResult(0, bytes(message)))

    def can_write(self, size: int) -> bool:
        return self.backlog < MAX_BACKLOG_BYTES and not self.done

    def fail(self, code: int, message: str = "") -> None:
        if not self.done:
            self.done = True
            self._client.deliver_result(CallResult(int(code), b"", message))

    def send(self, message: bytes) -> None:
        if not self.done:
            self.backlog += len(message)
            self._client.deliver_message(bytes(message))

    def finish(self) -> None:
        if not self.done:
            self.done = True
            self._client.deliver_result(CallResult(0))

    def feed(self, message: bytes) -> None:
        """Receive a message from the client's stream."""
        self._inbox.append(message)
        self._drain_inbox()

    def pause_reading(self) -> None:
        self._paused = True

    def resume_reading(self) -> None:
        self._paused = False
        self._drain_inbox()

    def _drain_inbox(self) -> None:
        while self._inbox and not self._paused and not self.done and self.on_message is not None:
            self.on_message(self._inbox.pop(0))

    def on_client_read(self, size: int) -> None:
        """Reduce the backlog after the client has read ``size`` bytes."""
        had_backlog = self.backlog
        self.backlog -= size
        if had_backlog and not self.backlog and self.on_writable is not None and not self.done:
            self.on_writable()

    def cancel(self) -> None:
        """Cancel the call because the client has disconnected."""
        if not self.done:
            self.done = True
            if self.on_cancel is not None:
                self.on_cancel()


class SimClientCall:
    """The client side of a unary or streaming call to one process."""

    def __init__(
        self,
        net: ClientNetwork,
        process: SimProcess,
        *,
        on_end: Callable[[CallResult], None],
        on_message: Callable[[bytes], None] | None = None,
        read_time: float = 0.0,
    ) -> None:
        self._net = net
        self._process = process
        self._on_end = on_end
        self._on_message = on_message
        self.read_time = read_time
        self._last_client_arrival = 0.0
        self._last_member_arrival = 0.0
        self._broken = False
        self.call_id = net.next_call_id()
        self.ended = False
        self.call: SimServerCall | None = None

    # Member to client

    def deliver_result(self, result: CallResult) -> None:
        self._send_to_client(lambda: self.end(result))

    def deliver_message(self, message: bytes) -> None:
        self._send_to_client(lambda: self._read_message(message))

    def _send_to_client(self, callback: Callable[[], None]) -> None:
        """Schedule a delivery to the client. Deliveries arrive in order, and are dropped if the
        connection breaks."""
        scheduler = self._net.scheduler
        arrival = max(self._last_client_arrival, scheduler.now + self._net.sample_latency())
        self._last_client_arrival = arrival + self.read_time
        scheduler.call_later(arrival - scheduler.now, self._arrive_at_client, callback)

    def _arrive_at_client(self, callback: Callable[[], None]) -> None:
        if self._is_open():
            callback()

    def _is_open(self) -> bool:
        """Return whether the connection still works. Once a delivery has failed, the connection is
        permanently broken."""
        if not self._broken and not self._net.is_reachable(self._process):
            self._broken = True
            self._net.schedule_disconnect(self)
        return not self._broken and not self.ended

    def _read_message(self, message: bytes) -> None:
        assert self._on_message is not None, "a unary call received a stream message"
        if self.call is not None and self._process.alive:
            call = self.call
            self._process.run_event(lambda: call.on_client_read(len(message)))
        self._on_message(message)

    # Client to member

    def start(self, method: GrpcMethod, message: bytes | None) -> None:
        self._send_to_member(lambda: self._invoke_handler(method, message))

    def _invoke_handler(self, method: GrpcMethod, message: bytes | None) -> None:
        self.call = SimServerCall(self, self._process, method)
        self._process.calls[self] = None
        if message is None:
            method.handler(self.call)
        else:
            method.handler(self.call, message)

    def send(self, message: bytes) -> None:
        """Send one message on the stream."""
        self._send_to_member(lambda: self._feed_server_call(message))

    def _feed_server_call(self, message: bytes) -> None:
        if self.call is not None:
            self.call.feed(message)

    def _send_to_member(self, callback: Callable[[], Any]) -> None:
        net, process = self._net, self._process

        def on_arrival() -> None:
            if self._is_open():
                process.run_event(callback)

        arrival = max(self._last_member_arrival, net.scheduler.now + net.sample_latency())
        self._last_member_arrival = arrival
        net.scheduler.call_later(arrival - net.scheduler.now, on_arrival)

    def end(self, result: CallResult) -> None:
        """End the call on the client, and cancel it on the member if it is still active."""
        if self.ended:
            return
        self.ended = True
        self._process.calls.pop(self, None)
        call = self.call
        if call is not None and not call.done:
            # The member finds out later, possibly after the client's next call has arrived.
            self._net.scheduler.call_later(
                self._net.sample_latency(), self._process.run_event, call.cancel
            )
        self._on_end(result)
