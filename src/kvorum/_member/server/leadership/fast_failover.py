"""Starts an election before the election timeout if the leader's process seems to have exited.

The evidence is that all connections to the leader are closed, and a new one is refused. A follower
then forgets its leader, so that it grants pre-votes, and campaigns. Followers without this evidence
ignore it (thesis, section 4.2.3), so the leader is replaced only if a majority has lost it.

A firewall can produce the same evidence while the leader is running. That is safe, because neither
reads nor leases depend on how long an election takes (see `LeaderTracker`).
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from kvorum._common.log import get_logger
from kvorum._common.types import MemberID, Term
from kvorum._member.raft.types import NONE
from kvorum._member.server.consensus.raftnode import RaftNode

RECONNECT_GRACE_TICKS: Final = 0.5
"""Delay before the first pre-vote. It lets a running leader reconnect, and the other followers
notice a dead one."""

lg = get_logger(__name__)


@dataclass(eq=False, repr=False)
class FastFailover:
    """Schedules this member's pre-votes. ``tick`` is the heartbeat interval in seconds.

    All followers notice a crash at the same moment, and would split the vote. So they take turns of
    one tick, in the order of their IDs, until the regular election timeout takes over.
    """

    raft: RaftNode
    tick: float
    call_later: Callable[[float, Callable[[], None]], None]

    def on_peer_down(self, member: MemberID) -> None:
        """Handle `TransportMemberCallbacks.report_down`."""
        core = self.raft.core
        if not core.config.pre_vote:
            return  # one follower's broken connection would depose a working leader
        candidates = sorted(set(core.tracker.config.all_voters()) - {member})
        if self.raft.id not in candidates or len(candidates) < 2:
            return  # neither a learner nor one of two voters can win
        if not self.raft.forget_leader(member):
            return
        lg.info("the leader refuses connections; starting an election early", leader=f"{member:x}")
        campaign = partial(self._campaign_if_still_down, member, core.term, core.pre_votes_granted)
        first_turn = candidates.index(self.raft.id)
        for turn in range(first_turn, core.config.election_tick, len(candidates)):
            self.call_later((RECONNECT_GRACE_TICKS + turn) * self.tick, campaign)

    def _campaign_if_still_down(self, old_leader: MemberID, term: Term, granted: int) -> None:
        raft = self.raft
        if raft.core.pre_votes_granted != granted:
            return  # on slow disks, that candidate needs more than one turn
        is_leaderless = raft.term == term and raft.leader == NONE
        if is_leaderless and raft.transport.active_since(old_leader) is None:
            raft.campaign()
