"""Logs requests that took longer than ``--warning-unary-request-duration``."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from itertools import islice
from math import inf
from typing import Any, Final, Protocol, runtime_checkable

from kvorum.common.log import get_logger
from kvorum.member.server.consensus.proposer import Proposal, Proposer, tell_nobody
from kvorum.member.server.consensus.request import parse_entry
from kvorum.member.server.kv.times import Ended, ReplyBytes, TimedCaller
from kvorum.member.server.upkeep.described import describe
from kvorum.member.server.upkeep.steps import SlowSteps

MAX_MARKED: Final = 100
"""Maximum number of proposals that are marked per check. The logger drops further lines of the same
kind within a second anyway."""
MAX_ANSWER: Final = 64 * 1024
"""Maximum size of a response that is decoded again for the log line, in bytes."""
STOPPED: Final = "no work: the process was stopped, or waited for a processor or a disk"
KINDS: Final = ("put", "delete_range", "txn")
"""These requests are too frequent to time each of them. `kvorum.member.api.rpc.call_metrics` times
all others."""

lg = get_logger()


@runtime_checkable
class Asked(Protocol):
    """A gRPC call with its path and the address of the client, which are both logged."""

    @property
    def path(self) -> str: ...
    @property
    def peer(self) -> str: ...


class Late:
    """A call that took ``seconds``, with its request and its response. ``waited`` is how long it
    waited before it was executed, in seconds, or None if that is unknown."""

    __slots__ = ("answer", "answer_size", "call", "request", "seconds", "waited")

    def __init__(
        self,
        call: Asked,
        seconds: float,
        request: Any,
        answer: ReplyBytes,
        *,
        waited: float | None = None,
    ) -> None:
        self.waited = waited
        self.call = call
        self.seconds = seconds
        self.request = request
        self.answer_size = answer if isinstance(answer, int) else len(answer)
        self.answer = answer if isinstance(answer, bytes) and len(answer) <= MAX_ANSWER else b""


def warn_late(late: Late, steps: Sequence[str] = ()) -> None:
    """Write etcd's log line for a slow call. ``steps`` lists what took the time, as far as it is
    known."""
    call, seconds = late.call, late.seconds
    fields: dict[str, object] = {
        # Durations are measured with another clock, which never jumps, so the start time is
        # calculated from the duration.
        "start time": datetime.fromtimestamp(time.time() - seconds, UTC).isoformat(),
        "time spent": timedelta(seconds=seconds),
        "remote": call.peer,
        "response type": call.path,
        **describe(late.request, late.answer, late.answer_size),
        "steps": list(steps),
    }
    lg.warn("request stats", **fields)


Tell = Callable[[Late, Sequence[tuple[str, float]]], None]


@dataclass(eq=False, repr=False)
class LateCalls:
    """Logs writes that took more than ``limit`` seconds without timing every write, and slow ranges
    that are reported to it.

    The owner calls `look` every ``interval`` seconds. It marks the waiting proposals that could
    reach the limit before the next check, and only these are timed. With a limit of 0.3 s and an
    interval of 0.1 s, these are the proposals that have waited for 0.2 s. This does not work if the
    limit is shorter than the interval. In that case, `kvorum.member.api.rpc.call_metrics` times
    each call, and `look` logs nothing.

    Many writes are often slow at the same time, for example all those that waited for a new leader.
    Their responses must not wait for log lines, so these are written during the next check. Each
    line contains the ``steps`` that took long since its request started. ``tell`` is called with
    each of these calls, and with the steps and their durations in seconds.
    """

    proposer: Proposer
    limit: float
    interval: float
    steps: SlowSteps
    clock: Callable[[], float]

    def __post_init__(self) -> None:
        # Seconds that a proposal has waited when it is marked.
        self._margin = self.limit - self.interval
        if self._margin < 0:
            self.limit = inf  # no calls have to be reported to `add`
        self._looked = self.clock()
        self._worked = time.thread_time()
        self._ended: list[Late] = []  # the calls that the next check will log
        self.tell: Tell = tell_nobody

    def add(
        self,
        call: object,
        seconds: float,
        request: Any,
        answer: ReplyBytes,
        *,
        waited: float | None = None,
    ) -> None:
        """Report a slow call. After `MAX_MARKED` calls, further ones are dropped, as the logger
        would do. The member's own requests are also dropped, because they have no client."""
        if len(self._ended) < MAX_MARKED and isinstance(call, Asked):
            self._ended.append(Late(call, seconds, request, answer, waited=waited))

    def look(self) -> None:
        """Log the slow calls that have finished since the last check, and mark the proposals that
        may become slow."""
        now = self.clock()
        held_up = now - self._looked - self.interval
        # This check is late, and no other step explains the delay. If the machine was suspended,
        # the event loop is not the cause.
        before, self._worked = self._worked, time.thread_time()
        is_idle = self._worked - before < held_up / 2
        self.steps.took(STOPPED if is_idle else "other work of the event loop", held_up)
        looked, self._looked = self._looked, now
        if self._margin < 0:
            return
        # Requests that arrived and were served while the loop was blocked were also slow, but no
        # check found them waiting.
        if held_up > self.limit:
            lg.warn(
                "the event loop was blocked",
                took=timedelta(seconds=held_up),
                steps=self.steps.since(looked),
            )
        ended, self._ended = self._ended, []
        for late in ended:
            warn_late(late, self.steps.since(looked - late.seconds))
            self.tell(late, self.steps.spent(now - looked + late.seconds))
        marked = now - self._margin
        # The oldest come first. If there are more than this, the logger would drop their lines
        # anyway.
        for proposal in islice(self.proposer.waiting.values(), MAX_MARKED):
            if proposal.started >= marked:
                break
            caller = proposal.caller
            # While there is no leader, most are already marked. Checking for `Asked` is slow.
            if type(caller) is TimedCaller or proposal.kind not in KINDS:
                continue
            if isinstance(caller, Asked):
                proposal.caller = TimedCaller(caller, self._judge(caller, proposal))

    def _judge(self, call: Asked, proposal: Proposal) -> Ended:
        """Return a function that must be called when the call ends, and reports the call if it was
        slow."""
        # Not the proposal itself, because it refers to the function, and a cycle would keep the
        # request in memory.
        kind, data, started = proposal.kind, proposal.data, proposal.started

        def ended(answer: ReplyBytes) -> None:
            seconds = self.clock() - started
            if seconds > self.limit:
                # The request as the client sent it. The proposal may have it as steps instead.
                self.add(call, seconds, getattr(parse_entry(data), kind), answer)

        return ended
