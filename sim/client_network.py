"""The network between clients and members. A connection can break, but it never loses a message
while it is open."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import TYPE_CHECKING, Final

from sim.grpc_calls import CODE_DEADLINE_EXCEEDED, CODE_UNAVAILABLE, CallResult, SimClientCall
from sim.scheduler import EventScheduler

if TYPE_CHECKING:
    from kvorum._wire.http2.server import GrpcMethod
    from sim.process import SimProcess

MEAN_DISCONNECT_DELAY_SECONDS: Final = 0.02
"""How long a client takes, on average, to detect a broken connection."""


class ClientNetwork:
    """Connects clients to every running process that is not listed in ``unreachable``."""

    def __init__(
        self, scheduler: EventScheduler, random: Random, mean_latency: float = 0.0015
    ) -> None:
        self.scheduler = scheduler
        self.unreachable: set[str] = set()
        self._random = random
        self._mean_latency = mean_latency
        self._last_call_id = 0

    def next_call_id(self) -> int:
        """Allocate an ID for a new call."""
        self._last_call_id += 1
        return self._last_call_id

    def sample_latency(self) -> float:
        return self._random.expovariate(1 / self._mean_latency)

    def is_reachable(self, process: SimProcess) -> bool:
        return process.alive and process.name not in self.unreachable

    def call_unary(
        self,
        process: SimProcess,
        method: GrpcMethod,
        message: bytes,
        on_end: Callable[[CallResult], None],
        *,
        timeout: float,
    ) -> SimClientCall:
        """Start a unary call. ``on_end`` receives the result within ``timeout`` seconds."""
        call = SimClientCall(self, process, on_end=on_end)
        self.scheduler.call_later(
            timeout,
            call.end,
            CallResult(CODE_DEADLINE_EXCEEDED, error="deadline", from_server=False),
        )
        call.start(method, message)
        return call

    def open_stream(
        self,
        process: SimProcess,
        method: GrpcMethod,
        on_message: Callable[[bytes], None],
        on_end: Callable[[CallResult], None],
        *,
        read_time: float = 0.0,
    ) -> SimClientCall:
        """Open a stream. The client takes ``read_time`` seconds to process each message."""
        call = SimClientCall(
            self, process, on_end=on_end, on_message=on_message, read_time=read_time
        )
        call.start(method, None)
        return call

    def disconnect_clients(self, process: SimProcess) -> None:
        """Break all client connections to a process that has exited."""
        for call in list(process.calls):
            self.schedule_disconnect(call)

    def schedule_disconnect(self, call: SimClientCall) -> None:
        """Fail a call with a connection error after a short random delay."""
        result = CallResult(CODE_UNAVAILABLE, error="connection lost", from_server=False)
        self.scheduler.call_later(
            self._random.expovariate(1 / MEAN_DISCONNECT_DELAY_SECONDS), call.end, result
        )
