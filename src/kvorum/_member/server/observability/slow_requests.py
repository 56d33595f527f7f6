"""Logs requests that took longer than ``--warning-unary-request-duration``."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from itertools import islice
from math import inf
from typing import Any, Final, Protocol, runtime_checkable

from kvorum._common.log import get_logger
from kvorum._member.server.consensus.proposer import Proposal, Proposer
from kvorum._member.server.consensus.request_codec import parse_internal_raft_request
from kvorum._member.server.observability.request_log_format import build_request_stats_fields
from kvorum._member.server.observability.slow_steps import SlowStepTracker
from kvorum._member.server.responses.latency_metrics import (
    LatencyRecordingCaller,
    ResponseCallback,
    ResponseOrSize,
)

MAX_MARKED_PROPOSALS: Final = 10
"""Maximum number of proposals that are marked per check. The logger keeps only 100 equal lines per
second anyway, and preparing more would slow down a member that is already overloaded."""
MAX_RESPONSE_BYTES: Final = 64 * 1024
"""Maximum size of a response that is decoded again for the log line, in bytes."""
PROCESS_STALLED_STEP: Final = (
    "no work: the process was stopped, or waited for a processor or a disk"
)
UNTIMED_KINDS: Final = ("put", "delete_range", "txn")
"""These requests are too frequent to time each of them. `kvorum._member.api.rpc.call_metrics` times
all others."""

lg = get_logger()


@runtime_checkable
class CallInfo(Protocol):
    """A gRPC call with its path and the address of the client, which are both logged."""

    @property
    def path(self) -> str: ...
    @property
    def peer(self) -> str: ...


class SlowRequest:
    """A call that took ``seconds``, with its request and its response. ``waited`` is how long it
    waited before it was executed, in seconds, or None if that is unknown."""

    __slots__ = ("call", "request", "response", "response_size", "seconds", "waited")

    def __init__(
        self,
        call: CallInfo,
        seconds: float,
        request: Any,
        response: ResponseOrSize,
        *,
        waited: float | None = None,
    ) -> None:
        self.waited = waited
        self.call = call
        self.seconds = seconds
        self.request = request
        self.response_size = response if isinstance(response, int) else len(response)
        self.response = (
            response if isinstance(response, bytes) and len(response) <= MAX_RESPONSE_BYTES else b""
        )


def log_slow_request(slow: SlowRequest, steps: Sequence[str] = ()) -> None:
    """Write etcd's log line for a slow call. ``steps`` lists what took the time, as far as it is
    known."""
    call, seconds = slow.call, slow.seconds
    fields: dict[str, object] = {
        # Durations are measured with another clock, which never jumps, so the start time is
        # calculated from the duration.
        "start time": datetime.fromtimestamp(time.time() - seconds, UTC).isoformat(),
        "time spent": timedelta(seconds=seconds),
        "remote": call.peer,
        "response type": call.path,
        **build_request_stats_fields(slow.request, slow.response, slow.response_size),
        "steps": list(steps),
    }
    lg.warn("request stats", **fields)


SlowRequestCallback = Callable[[SlowRequest, Sequence[tuple[str, float]]], None]


@dataclass(eq=False, repr=False)
class SlowRequestLogger:
    """Logs writes that took more than ``threshold`` seconds without timing every write, and slow
    ranges that are reported to it.

    The owner calls `poll` every ``interval`` seconds. It marks the waiting proposals that could
    reach the limit before the next check, and only these are timed. With a limit of 0.3 s and an
    interval of 0.1 s, these are the proposals that have waited for 0.2 s. This does not work if the
    limit is shorter than the interval. In that case, `kvorum._member.api.rpc.call_metrics` times
    each call, and `poll` logs nothing.

    Many writes are often slow at the same time, for example all those that waited for a new leader.
    Their responses must not wait for log lines, so these are written during the next check. Each
    line contains the ``steps`` that took long since its request started. ``on_slow_request`` is
    called with each of these calls, and with the steps and their durations in seconds.
    """

    proposer: Proposer
    threshold: float
    interval: float
    steps: SlowStepTracker
    clock: Callable[[], float]
    on_slow_request: SlowRequestCallback

    def __post_init__(self) -> None:
        # Seconds that a proposal has waited when it is marked.
        self._mark_after = self.threshold - self.interval
        if self._mark_after < 0:
            self.threshold = inf  # no calls have to be reported to `record_slow_request`
        self._last_poll = self.clock()
        self._cpu_time = time.thread_time()
        self._finished: list[SlowRequest] = []  # the calls that the next check will log

    def record_slow_request(
        self,
        call: object,
        seconds: float,
        request: Any,
        response: ResponseOrSize,
        *,
        waited: float | None = None,
    ) -> None:
        """Report a slow call. After `MAX_MARKED_PROPOSALS` calls, further ones are dropped, as the
        logger would do. The member's own requests are also dropped, because they have no client."""
        if len(self._finished) < MAX_MARKED_PROPOSALS and isinstance(call, CallInfo):
            self._finished.append(SlowRequest(call, seconds, request, response, waited=waited))

    def poll(self) -> None:
        """Log the slow calls that have finished since the last check, and mark the proposals that
        may become slow."""
        now = self.clock()
        loop_lag = now - self._last_poll - self.interval
        # This check is late, and no other step explains the delay. If the machine was suspended,
        # the event loop is not the cause.
        last_cpu_time, self._cpu_time = self._cpu_time, time.thread_time()
        is_idle = self._cpu_time - last_cpu_time < loop_lag / 2
        self.steps.record_step(
            PROCESS_STALLED_STEP if is_idle else "other work of the event loop", loop_lag
        )
        last_poll, self._last_poll = self._last_poll, now
        if self._mark_after < 0:
            return
        # Requests that arrived and were served while the loop was blocked were also slow, but no
        # check found them waiting.
        if loop_lag > self.threshold:
            lg.warn(
                "the event loop was blocked",
                took=timedelta(seconds=loop_lag),
                steps=self.steps.format_totals_since(last_poll),
            )
        finished, self._finished = self._finished, []
        for slow in finished:
            log_slow_request(slow, self.steps.format_totals_since(last_poll - slow.seconds))
            self.on_slow_request(slow, self.steps.get_recent_totals(now - last_poll + slow.seconds))
        cutoff = now - self._mark_after
        # The oldest come first. If there are more than this, the logger would drop their lines
        # anyway.
        for proposal in islice(self.proposer.pending.values(), MAX_MARKED_PROPOSALS):
            if proposal.started_at >= cutoff:
                break
            caller = proposal.caller
            # While there is no leader, most are already marked. Checking for `CallInfo` is slow.
            if type(caller) is LatencyRecordingCaller or proposal.kind not in UNTIMED_KINDS:
                continue
            if isinstance(caller, CallInfo):
                proposal.caller = LatencyRecordingCaller(
                    caller, self._make_finish_callback(caller, proposal)
                )

    def _make_finish_callback(self, call: CallInfo, proposal: Proposal) -> ResponseCallback:
        """Return a function that must be called when the call ends, and reports the call if it was
        slow."""
        # Not the proposal itself, because it refers to the function, and a cycle would keep the
        # request in memory.
        kind, data, started_at = proposal.kind, proposal.data, proposal.started_at

        def on_finished(response: ResponseOrSize) -> None:
            seconds = self.clock() - started_at
            if seconds > self.threshold:
                # The request as the client sent it. The proposal may have it as steps instead.
                self.record_slow_request(
                    call, seconds, getattr(parse_internal_raft_request(data), kind), response
                )

        return on_finished
