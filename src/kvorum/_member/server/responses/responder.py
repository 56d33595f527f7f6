"""Responds to the clients whose requests were applied."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from kvorum._common.errors import ErrorReporter
from kvorum._member.server.consensus.applied_feed import AppliedBatch
from kvorum._member.server.consensus.proposer import (
    CONF_CHANGE,
    NULL_CALLER,
    OVER_QUOTA,
    AppliedButOverQuota,
    Caller,
    ProposalOutcome,
    Proposer,
    abort_with_internal_error,
    send_error,
)
from kvorum._member.server.kv.response_header import ResponseHeaderEncoder
from kvorum._member.server.kv.txn import DeferredResponse
from kvorum._member.server.responses.chunked_reads import ChunkedReadScheduler
from kvorum._member.server.responses.latency_metrics import (
    LatencyRecordingCaller,
    WriteLatencyRecorder,
)


@dataclass(eq=False, repr=False)
class Responder:
    """A subscriber of applied batches that sends the responses. If sending one response fails, only
    that call is affected.

    ``reject_no_space`` raises the NOSPACE alarm, and then sends `errors.NoSpace` to a caller.
    ``is_catching_up`` returns whether the entry with this index was committed before it arrived.
    """

    proposer: Proposer
    header: ResponseHeaderEncoder
    latency: WriteLatencyRecorder
    long_reads: ChunkedReadScheduler
    reject_no_space: Callable[[Caller], None]
    is_catching_up: Callable[[int], bool]
    report_error: ErrorReporter

    def on_applied(self, batch: AppliedBatch) -> None:
        pop_pending = self.proposer.pop_pending
        header = self.header
        latency = self.latency
        # Read the clock only once per batch.
        latency.start_batch()
        self.long_reads.start_batch()
        for request in batch.requests:
            outcome = request.outcome
            try:
                # An id of 0 means that the request came from another member's client.
                pending = pop_pending(request.id) if request.id else None
                if pending is None:
                    # The request came from another member's client, or the caller has timed out.
                    # But every member raises the alarm when its own database is full.
                    # An old entry may only exceed a quota that a later one raises.
                    if outcome is OVER_QUOTA and not self.is_catching_up(batch.index):
                        self.reject_no_space(NULL_CALLER)
                    continue
                # The fast path, for nearly all requests.
                if isinstance(outcome, bytes):
                    pending.caller.reply(header.encode(request.revision) + outcome)
                else:
                    self._send_error_or_deferred_response(pending.caller, outcome)
                # etcd's histogram does not include membership changes.
                if pending.kind != CONF_CHANGE:
                    latency.record_success(pending.kind, pending.started_at)
            except Exception as error:
                abort_with_internal_error(
                    request.caller, f"a request: {request.kind}", error, self.report_error
                )

    def _send_error_or_deferred_response(self, caller: Caller, outcome: ProposalOutcome) -> None:
        """Send an outcome that is not an encoded response: an error, or a response that must
        still be read."""
        if isinstance(outcome, DeferredResponse) and isinstance(caller, LatencyRecordingCaller):
            self.long_reads.submit_deferred_response(caller.caller, outcome, on_done=caller.on_done)
        elif isinstance(outcome, DeferredResponse):
            self.long_reads.submit_deferred_response(caller, outcome)
        elif isinstance(outcome, AppliedButOverQuota):
            self.reject_no_space(caller)
        else:
            assert not isinstance(outcome, bytes)
            send_error(caller, outcome)

    def reload_state(self) -> None:
        """Do nothing. Requests that were committed before the leader's snapshot end with a timeout
        error, because this member does not know whether they succeeded."""
