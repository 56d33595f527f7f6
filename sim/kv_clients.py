"""Simulated clients that send reads, writes and compactions to any available member."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import TYPE_CHECKING, Final

from kvorum._wire.pb import etcdserverpb as pb
from kvorum.testing.history import Get, Operation, Request
from sim import history_proto_conversion
from sim.grpc_calls import CallResult, SimClientCall
from sim.request_generator import (
    NO_EFFECT_ERRORS,
    RequestGenerator,
)

if TYPE_CHECKING:
    from sim.cluster import SimCluster
    from sim.member import SimMember
    from sim.scenario import Scenario

REQUEST_TIMEOUT_SECONDS: Final = 3.0
RETRY_INTERVAL_SECONDS: Final = 0.1
"""How long a client waits before retrying when no member is serving."""


class OperationHistory:
    """The requests and responses of all clients."""

    def __init__(self) -> None:
        self.operations: list[Operation] = []
        self.revision = 0
        """The highest revision in any response."""
        self.acked_revision = 0
        """The highest revision of any acknowledged write."""
        self.completed = 0
        self.unknown = 0

    def add(self, operation: Operation) -> None:
        self.operations.append(operation)
        result = operation.result
        if result is None:
            self.unknown += 1
            return
        self.completed += 1
        self.revision = max(self.revision, result.revision)
        if not isinstance(operation.request, Get):
            self.acked_revision = max(self.acked_revision, result.revision)


class RpcClient:
    """Sends RPCs to members and records key-value operations in the history."""

    def __init__(
        self, cluster: SimCluster, history: OperationHistory, name: str, random: Random
    ) -> None:
        self.cluster = cluster
        self.scheduler = cluster.scheduler
        self.history = history
        self.name = name
        self.random = random
        self._preferred_member: SimMember | None = None

    def choose_member(self) -> SimMember | None:
        """Pick a member that is serving clients. Like a real client with an open connection, this
        usually sticks with the previous member."""
        serving = self.cluster.serving_members()
        if self._preferred_member not in serving or self.random.random() < 0.1:
            self._preferred_member = self.random.choice(serving) if serving else None
        return self._preferred_member

    def forget_member(self) -> None:
        """Send the next call to a random member."""
        self._preferred_member = None

    def call_unary(
        self,
        path: str,
        message: bytes,
        on_done: Callable[[CallResult], None],
        timeout: float = REQUEST_TIMEOUT_SECONDS,
    ) -> bool:
        """Start a unary call to a member. Return False if no member is serving clients."""
        member = self.choose_member()
        if member is None or member.process is None:
            return False
        clients = self.cluster.client_network
        clients.call_unary(member.process, member.methods[path], message, on_done, timeout=timeout)
        return True

    def open_stream(
        self,
        path: str,
        on_message: Callable[[bytes], None],
        on_end: Callable[[CallResult], None],
        read_time: float = 0.0,
    ) -> SimClientCall | None:
        """Open a stream to a member. Return None if no member is serving clients."""
        member = self.choose_member()
        if member is None or member.process is None:
            return None
        return self.cluster.client_network.open_stream(
            member.process, member.methods[path], on_message, on_end, read_time=read_time
        )

    def send_request(self, request: Request, on_done: Callable[[Operation | None], None]) -> None:
        """Send a key-value request, and pass the recorded operation to ``on_done``. Pass None
        instead if no member was serving, or if the request failed and had no effect."""
        started_at = self.scheduler.now
        path, message = history_proto_conversion.encode_request(request)

        def on_end(outcome: CallResult) -> None:
            on_done(self._record_operation(request, started_at, outcome))

        if not self.call_unary(path, message, on_end):
            self.scheduler.call_later(RETRY_INTERVAL_SECONDS, on_done, None)

    def _record_operation(
        self, request: Request, started_at: float, outcome: CallResult
    ) -> Operation | None:
        if outcome.code:
            if isinstance(request, Get) or (
                outcome.from_server and outcome.error in NO_EFFECT_ERRORS
            ):
                return None
            operation = Operation(self.name, request, started_at, self.scheduler.now)
        else:
            result = history_proto_conversion.decode_response(request, outcome.message)
            operation = Operation(self.name, request, started_at, self.scheduler.now, result)
        self.history.add(operation)
        return operation


class KVWorkloadClient:
    """Sends requests, sometimes several at once, until it is stopped."""

    def __init__(self, rpc: RpcClient, scenario: Scenario, next_value: Callable[[], bytes]) -> None:
        self.stopped = False
        self.in_flight = 0
        self._max_in_flight = scenario.max_in_flight
        self._rpc = rpc
        self._random = rpc.random
        self._think_time = scenario.think_time
        read_only = rpc.random.random() < 0.3
        self._requests = RequestGenerator(
            rpc.random, scenario.keys, next_value, read_only=read_only
        )

    def start(self) -> None:
        self._schedule_next_batch()

    def _schedule_next_batch(self) -> None:
        """Schedule the next batch of requests after a random think time."""
        delay = self._random.expovariate(1 / self._think_time)
        self._rpc.scheduler.call_later(delay, self._send_batch)

    def _send_batch(self) -> None:
        if self.stopped:
            return
        # Usually send a single request, but sometimes a concurrent burst.
        self.in_flight = (
            1 if self._random.random() < 0.8 else self._random.randint(1, self._max_in_flight)
        )
        for _ in range(self.in_flight):
            self._rpc.send_request(
                self._requests.next_request(self._rpc.history.revision), self._on_response
            )

    def _on_response(self, operation: Operation | None) -> None:
        self.in_flight -= 1
        if operation is not None:
            self._requests.record_mod_revisions(operation)
        if not self.in_flight:
            self._schedule_next_batch()


class CompactionClient:
    """Requests compactions at random intervals. Each compaction stops just short of the latest
    revision that clients have seen."""

    def __init__(self, rpc: RpcClient, interval: float) -> None:
        self.stopped = False
        self.compacted = 0
        self._rpc = rpc
        self._interval = interval

    def start(self) -> None:
        self._rpc.scheduler.call_later(
            self._rpc.random.expovariate(1 / self._interval), self._compact
        )

    def _compact(self) -> None:
        if self.stopped:
            return
        self.start()
        revision = self._rpc.history.revision - self._rpc.random.randint(0, 60)
        if revision > max(1, self.compacted):
            request = pb.CompactionRequest(revision=revision).SerializeToString()
            self._rpc.call_unary(
                history_proto_conversion.COMPACT,
                request,
                lambda outcome: self._on_response(revision, outcome),
            )

    def _on_response(self, revision: int, outcome: CallResult) -> None:
        if not outcome.code:
            self.compacted = max(self.compacted, revision)
            self._rpc.cluster.trace(f"compacted at {revision}")
