"""Selects the function that handles a message, by the message's type and this member's role.

First, it compares terms, which works the same way for all messages (section 5.1). Messages that are
not in the table of the current role are ignored: they are either late or meant for a member in
another role.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from kvorum._member.raft import election, follower, heartbeat, membership, read_index, replication
from kvorum._member.raft.core import Raft
from kvorum._member.raft.election import CampaignType
from kvorum._member.raft.errors import ProposalDroppedError
from kvorum._member.raft.progress import Progress
from kvorum._member.raft.read_only import ReadOnlyOption
from kvorum._member.raft.types import NONE, Message, MsgType, StateType

MessageHandler = Callable[[Raft, Message], None]
ProgressMessageHandler = Callable[[Raft, Message, Progress], None]


def step(r: Raft, m: Message) -> None:
    """Advance the state machine by one message. ``m`` itself is not modified.

    Raises ProposalDroppedError if ``m`` is a proposal that cannot be accepted at the moment.
    """
    term = m.term
    # Term 0 means that the message has no term, or that this member sent it to itself. After this
    # check, ``m`` either has this member's term or none.
    if term and term != r.term:
        if term < r.term:
            _on_older_term(r, m)
            return
        if not _enter_newer_term(r, m):
            return
    kind = m.type
    state = r.state
    handler = _COMMON_HANDLERS.get(kind) or _HANDLERS_BY_ROLE[state].get(kind)
    if handler is not None:
        handler(r, m)
    elif state is StateType.LEADER:
        _dispatch_with_progress(r, m)


def _dispatch_with_progress(r: Raft, m: Message) -> None:
    """Let a leader handle a member's message. The handler also receives the member's progress."""
    progress = r.tracker.progress.get(m.from_)
    if progress is None:
        # The member was removed while its response was on the way.
        r.logger.debug(f"{r.id:x} no progress available for {m.from_:x}")
        return
    handler = _LEADER_PROGRESS_HANDLERS.get(m.type)
    if handler is not None:
        handler(r, m, progress)


# --- terms (section 5.1)


def _enter_newer_term(r: Raft, m: Message) -> bool:
    """Enter the newer term of ``m``, unless it is a pre-vote.

    Return false if ``m`` must be ignored.
    """
    kind = m.type
    if kind in (MsgType.VOTE, MsgType.PRE_VOTE):
        if r.is_abstaining:
            # A new term would hide that this member's own term was rolled back.
            r.logger.info(election.format_vote_log_line(r, m, "ignored") + ": abstaining")
            return False
        forced = m.context == election.TRANSFER_CONTEXT
        if not forced and election.is_in_leader_lease(r, m.from_):
            # While this member hears from a leader, it does not grant votes and does not enter a
            # candidate's term. Otherwise, a removed member that does not know about its removal
            # could depose the leader (thesis, section 4.2.3).
            remaining = r.config.election_tick - r.election_elapsed
            r.logger.info(
                election.format_vote_log_line(r, m, "ignored")
                + f": lease is not expired (remaining ticks: {remaining})"
            )
            return False
    if kind is MsgType.PRE_VOTE or (kind is MsgType.PRE_VOTE_RESP and not m.reject):
        # A pre-vote request and a granted pre-vote carry the term after the pre-candidate's, which
        # no member has entered yet. Only a rejection carries its sender's own term.
        return True
    r.logger.info(
        f"{r.id:x} [term: {r.term}] received a {kind} message with higher term from "
        f"{m.from_:x} [term: {m.term}]"
    )
    # A candidate in the newer term is not its leader yet.
    r.become_follower(m.term, m.from_ if kind in _MSGS_FROM_LEADER else NONE)
    return True


_MSGS_FROM_LEADER: Final = frozenset({MsgType.APP, MsgType.HEARTBEAT, MsgType.SNAP})


def _on_older_term(r: Raft, m: Message) -> None:
    """Respond to a message from an earlier term, or ignore it."""
    kind = m.type
    must_respond = r.config.check_quorum or r.config.pre_vote
    if must_respond and kind in (MsgType.HEARTBEAT, MsgType.APP):
        # The message is late, or comes from a leader that was disconnected and is still in an older
        # term. With check-quorum or pre-vote, vote requests from this member may not raise that
        # leader's term. This response must do so. Otherwise, this member could neither follow that
        # leader nor replace it.
        r.send(Message(MsgType.APP_RESP, to=m.from_))
    elif kind is MsgType.PRE_VOTE:
        # The response raises the candidate's term to this member's term. Without it, there might
        # never be a leader, for example if this member has the higher term and the candidate has
        # the longer log.
        r.logger.info(election.format_vote_log_line(r, m, "rejected"))
        r.send(Message(MsgType.PRE_VOTE_RESP, to=m.from_, term=r.term, reject=True))
    else:
        r.logger.info(
            f"{r.id:x} [term: {r.term}] ignored a {kind} message with lower term from "
            f"{m.from_:x} [term: {m.term}]"
        )


# --- handlers for a single role


def _reject_leaderless_proposal(r: Raft, m: Message) -> None:
    """Reject a proposal because there is no leader."""
    r.logger.info(f"{r.id:x} no leader at term {r.term}; dropping proposal")
    raise ProposalDroppedError


def _forward_proposal(r: Raft, m: Message) -> None:
    """Forward a proposal to the leader. Raises ProposalDroppedError if there is none."""
    if r.lead == NONE:
        _reject_leaderless_proposal(r, m)
    _forward_to_leader(r, m)


def _forward_or_drop(r: Raft, m: Message) -> None:
    """Forward a request to the leader, or drop it if there is none.

    The sender is expected to retry.
    """
    if r.lead == NONE:
        description = "index reading" if m.type is MsgType.READ_INDEX else "leader transfer"
        r.logger.info(f"{r.id:x} no leader at term {r.term}; dropping {description} msg")
    else:
        _forward_to_leader(r, m)


def _forward_to_leader(r: Raft, m: Message) -> None:
    """Forward ``m`` to the leader, keeping the original sender so that the leader can respond to
    it."""
    # This must be a copy, because ``send`` sets fields and the caller may still use ``m``. Without
    # ``from_``, the leader would send the response to this member even if another member had
    # forwarded the read here.
    forwarded = Message(m.type, to=r.lead, from_=m.from_, entries=m.entries, context=m.context)
    r.send(forwarded)


def _wrap_follower_handler(handler: MessageHandler) -> MessageHandler:
    """Wrap ``handler`` for a follower, whose election timeout restarts with each message from the
    leader."""

    def wrapper(r: Raft, m: Message) -> None:
        # The leader is alive, so there is no reason to campaign.
        r.election_elapsed = 0
        r.lead = m.from_
        handler(r, m)

    return wrapper


def _wrap_with_step_down(handler: MessageHandler) -> MessageHandler:
    """Wrap ``handler`` for a candidate, which first becomes a follower.

    The message shows that another member has won the election in this term (section 5.2).
    """

    def wrapper(r: Raft, m: Message) -> None:
        r.become_follower(m.term, m.from_)
        handler(r, m)

    return wrapper


def _on_timeout_now(r: Raft, m: Message) -> None:
    r.logger.info(
        f"{r.id:x} [term {r.term}] received MsgTimeoutNow from {m.from_:x} and starts an "
        "election to get leadership."
    )
    # This member can campaign without waiting for its election timeout (thesis, section 3.10). A
    # pre-vote is unnecessary, because the leader itself requested the election and is not disrupted
    # by it.
    election.campaign_if_eligible(r, CampaignType.TRANSFER)


def _ignore_timeout_now(r: Raft, m: Message) -> None:
    """Ignore a MsgTimeoutNow, because a candidate is already campaigning."""
    r.logger.debug(
        f"{r.id:x} [term {r.term} state {r.state}] ignored MsgTimeoutNow from {m.from_:x}"
    )


def forget_leader(r: Raft) -> None:
    """Make a follower forget its leader, so that it can vote before its election timeout ends.

    The server does this when it knows that the leader is down.
    """
    if r.state is not StateType.FOLLOWER:
        return
    if r.config.read_only_option is ReadOnlyOption.LEASE_BASED:
        # The leader serves reads without contacting a quorum, and relies on followers not to vote
        # during its lease.
        r.logger.error("ignoring MsgForgetLeader due to ReadOnlyLeaseBased")
    elif r.lead != NONE:
        r.logger.info(f"{r.id:x} forgetting leader {r.lead:x} at term {r.term}")
        r.lead = NONE


# --- the tables

_COMMON_HANDLERS: Final[dict[MsgType, MessageHandler]] = {
    MsgType.VOTE: election.on_vote_request,
    MsgType.PRE_VOTE: election.on_vote_request,
}

# These handlers are the same for candidates and pre-candidates.
_CANDIDATE_HANDLERS: Final[dict[MsgType, MessageHandler]] = {
    MsgType.PROP: _reject_leaderless_proposal,
    MsgType.APP: _wrap_with_step_down(follower.on_append),
    MsgType.HEARTBEAT: _wrap_with_step_down(follower.on_heartbeat),
    MsgType.SNAP: _wrap_with_step_down(follower.on_snapshot),
    MsgType.TIMEOUT_NOW: _ignore_timeout_now,
}

_HANDLERS_BY_ROLE: Final[dict[StateType, dict[MsgType, MessageHandler]]] = {
    StateType.FOLLOWER: {
        MsgType.PROP: _forward_proposal,
        MsgType.APP: _wrap_follower_handler(follower.on_append),
        MsgType.HEARTBEAT: _wrap_follower_handler(follower.on_heartbeat),
        MsgType.SNAP: _wrap_follower_handler(follower.on_snapshot),
        MsgType.TRANSFER_LEADER: _forward_or_drop,
        MsgType.TIMEOUT_NOW: _on_timeout_now,
        MsgType.READ_INDEX: _forward_or_drop,
        MsgType.READ_INDEX_RESP: read_index.on_read_index_response,
    },
    # Each state counts only its own kind of vote, because a candidate may still receive late
    # pre-votes.
    StateType.PRE_CANDIDATE: {
        **_CANDIDATE_HANDLERS,
        MsgType.PRE_VOTE_RESP: election.on_vote_response,
    },
    StateType.CANDIDATE: {**_CANDIDATE_HANDLERS, MsgType.VOTE_RESP: election.on_vote_response},
    StateType.LEADER: {
        MsgType.PROP: lambda r, m: membership.propose_entries(r, m.entries),
        MsgType.READ_INDEX: read_index.on_read_index,
    },
}

_LEADER_PROGRESS_HANDLERS: Final[dict[MsgType, ProgressMessageHandler]] = {
    MsgType.APP_RESP: replication.on_append_response,
    MsgType.HEARTBEAT_RESP: replication.on_heartbeat_response,
    MsgType.TRANSFER_LEADER: replication.on_transfer_leader,
}


# --- time


def tick(r: Raft) -> None:
    """Advance the clock by one tick, the unit of ``Config.election_tick`` and
    ``heartbeat_tick``."""
    if r.state is StateType.LEADER:
        _tick_leader(r)
        return
    r.election_elapsed += 1
    if r.election_elapsed >= r.randomized_election_timeout and r.can_campaign():
        r.election_elapsed = 0
        election.campaign(r)


def _tick_leader(r: Raft) -> None:
    """Count a tick on a leader, and check the quorum or send heartbeats if they are due."""
    r.heartbeat_elapsed += 1
    r.election_elapsed += 1
    if r.election_elapsed >= r.config.election_tick:
        r.election_elapsed = 0
        if r.config.check_quorum:
            heartbeat.check_quorum(r)
        # A transfer that takes longer than an election timeout has failed. Accept proposals again.
        r.lead_transferee = NONE
    # The quorum check may have made this member a follower.
    if r.state is StateType.LEADER and r.heartbeat_elapsed >= r.config.heartbeat_tick:
        r.heartbeat_elapsed = 0
        heartbeat.broadcast_heartbeat(r)
