"""How a leader stays the leader: heartbeats, and the check that a quorum still receives them."""

from __future__ import annotations

from kvorum._member.raft.core import Raft
from kvorum._member.raft.types import NONE, Message, MsgType, StateType


def broadcast_heartbeat(r: Raft) -> None:
    """Send every other member a heartbeat with the commit index and the number of the newest read.

    The members echo that number in their responses, which confirms the read (see ``read_only``).
    """
    # Every heartbeat carries the number, because the first one after the read may be lost.
    context = r.read_only.heartbeat_context()
    assert r.state is StateType.LEADER, r.state
    for member, pr in r.tracker.progress.items():
        if member == r.id:
            continue
        # Never send an index that the member has not acknowledged, because its log may differ after
        # that.
        commit = min(pr.match, r.log.committed)
        r.send(Message(MsgType.HEARTBEAT, to=member, commit=commit, context=context))
        # This avoids an empty append that would only repeat the commit index.
        pr.sent_commit = commit


def check_quorum(r: Raft) -> None:
    """Step down if no quorum has responded since the last check (thesis, section 6.2).

    Otherwise, an isolated leader would continue to accept proposals that it can never commit.
    """
    if not r.tracker.is_quorum_active():
        r.logger.warn(f"{r.id:x} stepped down to follower since quorum is not active")
        r.become_follower(r.term, NONE)
    for member, pr in r.tracker.progress.items():
        if member != r.id:
            # Each member must respond before the next check, which is one election timeout away.
            pr.recent_active = False
