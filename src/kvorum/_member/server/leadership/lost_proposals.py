"""Fails the requests that were lost with a previous leader, instead of letting them time out.

Once this member has applied the first entry of a new term, no entries of earlier terms can follow.
A request that is still waiting was probably lost. But it may still be in the network, or an etcd
member may relay it, so its outcome is unknown, and it must not be proposed again.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from kvorum._common.types import Index, Term
from kvorum._member.server.apply.applier import Applier
from kvorum._member.server.consensus.applied_feed import AppliedBatch
from kvorum._member.server.consensus.proposer import Proposer
from kvorum._member.server.consensus.raftnode import RaftNode

TRANSFER_GRACE_TICKS: Final = 7
"""A leader that hands over holds proposals back, and then forwards them to its successor. They get
this long to reach the log, so that a planned transfer normally fails no writes."""


@dataclass(eq=False, repr=False)
class LostProposalDetector:
    """A subscriber of applied batches. It must run after their responses have been sent. ``tick``
    is the heartbeat interval in seconds."""

    raft: RaftNode
    applier: Applier
    proposer: Proposer
    tick: float
    call_later: Callable[[float, Callable[[], None]], None]

    def on_applied(self, batch: AppliedBatch) -> None:
        if batch.new_terms:
            self.reload_state()

    def reload_state(self) -> None:
        term, core = self.applier.term, self.raft.core
        if term > self.raft.inbox.last_transfer_term:
            self.proposer.fail_proposed_before(term)
            return
        grace = TRANSFER_GRACE_TICKS * self.tick
        self.call_later(grace, lambda: self._fail_once_applied(core.log.last_index(), term))

    def _fail_once_applied(self, index: Index, term: Term) -> None:
        if self.applier.index >= index:
            self.proposer.fail_proposed_before(term)
        elif self.applier.term == term:  # otherwise, the next term has started its own check
            self.call_later(self.tick, partial(self._fail_once_applied, index, term))
