"""Responds to the clients whose requests were applied."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from kvorum.common.errors import Report
from kvorum.member.server.consensus.applied import Applied
from kvorum.member.server.consensus.proposer import (
    CONF_CHANGE,
    NOBODY,
    OVER_QUOTA,
    Caller,
    Outcome,
    OverQuota,
    Proposer,
    break_off,
    fail,
)
from kvorum.member.server.kv.header import HeaderWriter
from kvorum.member.server.kv.longreads import LongReads
from kvorum.member.server.kv.times import TimedCaller, WriteTimes
from kvorum.member.server.kv.txn import Unfinished


@dataclass(eq=False, repr=False)
class Answers:
    """A subscriber of applied batches that sends the responses. If sending one response fails, only
    that call is affected.

    ``refuse_for_space`` raises the NOSPACE alarm, and then sends `errors.NoSpace` to a caller.
    """

    proposer: Proposer
    header: HeaderWriter
    times: WriteTimes
    long_reads: LongReads
    refuse_for_space: Callable[[Caller], None]
    report: Report

    def applied(self, batch: Applied) -> None:
        done = self.proposer.done
        header = self.header
        times = self.times
        # Read the clock only once per batch.
        times.begin()
        for request in batch.requests:
            outcome = request.outcome
            try:
                # An id of 0 means that the request came from another member's client.
                waits = done(request.id) if request.id else None
                if waits is None:
                    # The request came from another member's client, or the caller has timed out.
                    # But every member raises the alarm when its own database is full.
                    if outcome is OVER_QUOTA:
                        self.refuse_for_space(NOBODY)
                    continue
                # The fast path, for nearly all requests.
                if isinstance(outcome, bytes):
                    waits.caller.reply(header.field(request.revision) + outcome)
                else:
                    self._tell(waits.caller, outcome)
                # etcd's histogram does not include membership changes.
                if waits.kind != CONF_CHANGE:
                    times.answered(waits.kind, waits.started)
            except Exception as error:
                break_off(request.caller, f"a request: {request.kind}", error, self.report)

    def _tell(self, caller: Caller, outcome: Outcome) -> None:
        """Send a response that is not a plain reply: an error, or a reply that takes long to
        read."""
        if isinstance(outcome, Unfinished) and isinstance(caller, TimedCaller):
            self.long_reads.finish(caller.caller, outcome, ended=caller.ended)
        elif isinstance(outcome, Unfinished):
            self.long_reads.finish(caller, outcome)
        elif isinstance(outcome, OverQuota):
            self.refuse_for_space(caller)
        else:
            assert not isinstance(outcome, bytes)
            fail(caller, outcome)

    def restore(self) -> None:
        """Do nothing. Requests that were committed before the leader's snapshot get no response and
        time out, because this member does not know whether they succeeded."""
