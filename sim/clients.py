"""Clients that read and write keys, each one thing after the other, at whichever member serves."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import TYPE_CHECKING, Final

from kvorum.common.pb import etcdserverpb as pb
from kvorum.testing.history import Get, Operation, Request
from sim import words
from sim.calls import ClientCall, Outcome
from sim.workload import (
    NO_EFFECT,
    RequestGenerator,
)

if TYPE_CHECKING:
    from sim.cluster import Cluster
    from sim.member import Member
    from sim.plan import Plan

TIMEOUT: Final = 3.0
RETRY: Final = 0.1
"""Seconds until a client looks again for a member that serves."""


class Records:
    """What all clients asked and were told."""

    def __init__(self) -> None:
        self.operations: list[Operation] = []
        self.revision = 0
        """The newest that anybody was told of."""
        self.acknowledged = 0
        """The newest revision of an acknowledged write."""
        self.answered = 0
        self.unknown = 0

    def add(self, operation: Operation) -> None:
        self.operations.append(operation)
        result = operation.result
        if result is None:
            self.unknown += 1
            return
        self.answered += 1
        self.revision = max(self.revision, result.revision)
        if not isinstance(operation.request, Get):
            self.acknowledged = max(self.acknowledged, result.revision)


class Caller:
    """Calls members, and writes down what comes of it."""

    def __init__(self, cluster: Cluster, records: Records, name: str, random: Random) -> None:
        self.cluster = cluster
        self.world = cluster.world
        self.records = records
        self.name = name
        self.random = random
        self._favourite: Member | None = None

    def member(self) -> Member | None:
        """One that serves: mostly the same, as clients stay where they are connected."""
        serving = self.cluster.serving()
        if self._favourite not in serving or self.random.random() < 0.1:
            self._favourite = self.random.choice(serving) if serving else None
        return self._favourite

    def unary(
        self, path: str, message: bytes, done: Callable[[Outcome], None], timeout: float = TIMEOUT
    ) -> bool:
        """Call some member; False if there is none."""
        member = self.member()
        if member is None or member.process is None:
            return False
        clients = self.cluster.clients
        clients.unary(member.process, member.methods[path], message, done, timeout=timeout)
        return True

    def stream(
        self,
        path: str,
        on_message: Callable[[bytes], None],
        on_end: Callable[[Outcome], None],
        read_time: float = 0.0,
    ) -> ClientCall | None:
        """Open a stream to some member; None if there is none."""
        member = self.member()
        if member is None or member.process is None:
            return None
        return self.cluster.clients.stream(
            member.process, member.methods[path], on_message, on_end, read_time=read_time
        )

    def ask(self, request: Request, done: Callable[[Operation | None], None]) -> None:
        """Make a request of the key space; ``done`` gets the operation, None if it had no effect
        or there was nobody to ask."""
        start = self.world.now
        path, message = words.encode(request)

        def ended(outcome: Outcome) -> None:
            done(self._take(request, start, outcome))

        if not self.unary(path, message, ended):
            self.world.after(RETRY, done, None)

    def _take(self, request: Request, start: float, outcome: Outcome) -> Operation | None:
        if outcome.code:
            if isinstance(request, Get) or (outcome.by_server and outcome.error in NO_EFFECT):
                return None
            operation = Operation(self.name, request, start, self.world.now)
        else:
            result = words.decode(request, outcome.message)
            operation = Operation(self.name, request, start, self.world.now, result)
        self.records.add(operation)
        return operation


class KVClient:
    """Sends requests until it is stopped, sometimes several at once."""

    def __init__(self, caller: Caller, plan: Plan, values: Callable[[], bytes]) -> None:
        self.stopped = False
        self.busy = 0
        self._window = plan.window
        self._caller = caller
        self._random = caller.random
        self._think = plan.think
        only_reads = caller.random.random() < 0.3
        self._requests = RequestGenerator(caller.random, plan.keys, values, only_reads=only_reads)

    def start(self) -> None:
        self._pause()

    def _pause(self) -> None:
        """After the last answer to a round of requests."""
        delay = self._random.expovariate(1 / self._think)
        self._caller.world.after(delay, self._go)

    def _go(self) -> None:
        if self.stopped:
            return
        # Mostly one thing at a time, sometimes all that it may ask for.
        self.busy = 1 if self._random.random() < 0.8 else self._random.randint(1, self._window)
        for _ in range(self.busy):
            self._caller.ask(self._requests.next(self._caller.records.revision), self._answered)

    def _answered(self, operation: Operation | None) -> None:
        self.busy -= 1
        if operation is not None:
            self._requests.remember(operation)
        if not self.busy:
            self._pause()


class Compactor:
    """Compacts now and then, some revisions behind what was last heard of."""

    def __init__(self, caller: Caller, interval: float) -> None:
        self.stopped = False
        self.compacted = 0
        self._caller = caller
        self._interval = interval

    def start(self) -> None:
        self._caller.world.after(self._caller.random.expovariate(1 / self._interval), self._go)

    def _go(self) -> None:
        if self.stopped:
            return
        self.start()
        revision = self._caller.records.revision - self._caller.random.randint(0, 60)
        if revision > max(1, self.compacted):
            request = pb.CompactionRequest(revision=revision).SerializeToString()
            self._caller.unary(
                words.COMPACT, request, lambda outcome: self._done(revision, outcome)
            )

    def _done(self, revision: int, outcome: Outcome) -> None:
        if not outcome.code:
            self.compacted = max(self.compacted, revision)
            self._caller.cluster.trace(f"compacted at {revision}")
