"""Elections: campaigning and voting (sections 5.2 and 5.4.1; pre-vote: thesis, section 9.6)."""

from __future__ import annotations

from enum import Enum
from typing import Final

from kvorum._common.types import Index, MemberID, Term
from kvorum._member.raft import replication
from kvorum._member.raft.core import Raft
from kvorum._member.raft.quorum import VoteResult
from kvorum._member.raft.types import (
    NONE,
    EntryID,
    EntryType,
    Message,
    MsgType,
    StateType,
)


class CampaignType(Enum):
    """The kind of a campaign. The values are etcd's names."""

    PRE_ELECTION = "CampaignPreElection"
    ELECTION = "CampaignElection"
    TRANSFER = "CampaignTransfer"


# etcd members use the same bytes, so leadership can also be transferred in a mixed cluster.
TRANSFER_CONTEXT: Final = CampaignType.TRANSFER.value.encode()
"""The context of vote requests in a leadership transfer. Members respond to these requests even if
they have just heard from their leader, because the leader itself requested the election."""

_VOTE_RESPONSE_TYPES: Final = {
    MsgType.VOTE: MsgType.VOTE_RESP,
    MsgType.PRE_VOTE: MsgType.PRE_VOTE_RESP,
}


def campaign_if_eligible(r: Raft, campaign_type: CampaignType) -> None:
    """Start an election of type ``campaign_type``, if this member is allowed to campaign.

    A member cannot campaign if it is already the leader, is not a voter, is waiting for a snapshot
    to be stored, or has committed configuration changes that it has not applied.
    """
    if r.state is StateType.LEADER:
        r.logger.debug(f"{r.id:x} ignoring MsgHup because already leader")
    elif not r.can_campaign():
        r.logger.warn(f"{r.id:x} is unpromotable and can not campaign")
    elif _has_unapplied_conf_change(r):
        r.logger.warn(
            f"{r.id:x} cannot campaign at term {r.term} since there are still pending "
            "configuration changes to apply"
        )
    else:
        r.logger.info(f"{r.id:x} is starting a new election at term {r.term}")
        _start_campaign(r, campaign_type)


def campaign(r: Raft) -> None:
    """Start an election as after an election timeout, with a pre-vote if that is enabled."""
    campaign_if_eligible(
        r, CampaignType.PRE_ELECTION if r.config.pre_vote else CampaignType.ELECTION
    )


def _has_unapplied_conf_change(r: Raft) -> bool:
    """Whether a committed configuration change has not been applied on this member yet.

    Until then, this member uses the old configuration, and would count the votes of the old voters.
    """
    log = r.log
    if log.applied >= log.committed:
        return False
    # Read the entries in pages, because after a restart there may be more than fit into memory.
    page_size = r.config.max_apply_size
    unapplied = log.scan(Index(log.applied + 1), Index(log.committed + 1), page_size)
    return any(entry.type is not EntryType.NORMAL for entry in unapplied)


def _start_campaign(r: Raft, campaign_type: CampaignType) -> None:
    r.is_transfer_campaign = campaign_type is CampaignType.TRANSFER
    if campaign_type is CampaignType.PRE_ELECTION:
        r.become_pre_candidate()
        kind = MsgType.PRE_VOTE
        # The term in which this member would campaign. Its own term does not change yet.
        term = Term(r.term + 1)
    else:
        r.become_candidate()
        kind = MsgType.VOTE
        term = r.term
    # ``last`` tells voters whether this log is at least as up to date as theirs (section 5.4.1).
    context = TRANSFER_CONTEXT if campaign_type is CampaignType.TRANSFER else b""
    last = r.log.last_entry_id()
    for voter in r.tracker.config.all_voters():
        if voter == r.id:
            # ``send`` holds this vote back until the new term and vote are on disk. Otherwise, a
            # member could vote for itself, forget it in a crash, and then vote for another member
            # in the same term.
            r.send(Message(_VOTE_RESPONSE_TYPES[kind], to=voter, term=term))
            continue
        r.logger.info(
            f"{r.id:x} [logterm: {last.term}, index: {last.index}] sent {kind} request to "
            f"{voter:x} at term {r.term}"
        )
        r.send(
            Message(
                kind,
                to=voter,
                term=term,
                log_term=last.term,
                index=last.index,
                context=context,
            )
        )


def is_in_leader_lease(r: Raft, candidate: MemberID) -> bool:
    """Whether to ignore ``candidate`` because this member has a leader (thesis, section 4.2.3).

    This is the case for one election timeout after this member last heard from its leader. If the
    leader itself requests a vote, it is not ignored: it must have stepped down, and late heartbeats
    may have arrived since, because TCP delivers them once a broken network recovers. etcd ignores
    such a candidate until the timeout is over.
    """
    return bool(
        r.config.check_quorum
        and r.lead not in (NONE, candidate)
        and r.election_elapsed < r.config.election_tick
    )


def format_vote_log_line(r: Raft, m: Message, decision: str) -> str:
    """Return the log line about a vote request. ``decision`` is "cast", "rejected" or "ignored"."""
    last = r.log.last_entry_id()
    return (
        f"{r.id:x} [logterm: {last.term}, index: {last.index}, vote: {r.vote:x}] {decision} "
        f"{m.type} {'for' if decision == 'cast' else 'from'} {m.from_:x} "
        f"[logterm: {m.log_term}, index: {m.index}] at term {r.term}"
    )


def on_vote_request(r: Raft, m: Message) -> None:
    """Grant or reject a vote (sections 5.2 and 5.4.1).

    Each member has one vote per term. It goes to the first candidate whose log is at least as up to
    date as this member's log. A pre-vote for a later term is not a real vote, so any number of
    candidates can get one.

    Learners also vote. A learner may already have been promoted, but not have received the entry
    that says so. If the quorum needs its vote, there is no leader that could send it that entry.
    """
    # A repeated request gets the same response as the first one, which may have been lost.
    may_vote = (
        r.vote == m.from_
        or (r.vote == NONE and r.lead == NONE)
        or (m.type is MsgType.PRE_VOTE and m.term > r.term)
    )
    response_type = _VOTE_RESPONSE_TYPES[m.type]
    last = EntryID(m.log_term, m.index)
    if not (may_vote and r.log.is_up_to_date(last) and r.can_vote_for(last)):
        r.logger.info(format_vote_log_line(r, m, "rejected"))
        # The rejection carries this member's term. If that is newer than the candidate's term, it
        # makes the candidate a follower.
        r.send(Message(response_type, to=m.from_, term=r.term, reject=True))
        return
    r.logger.info(format_vote_log_line(r, m, "cast"))
    # The response carries the term of the request. A pre-candidate requests votes for a term that
    # no member has entered yet, and would ignore a response from an older term as late.
    r.send(Message(response_type, to=m.from_, term=m.term))
    if m.type is MsgType.VOTE:
        assert r.vote in (NONE, m.from_), (r.vote, m.from_)
        assert r.term == m.term, (r.term, m.term)
        # Give the candidate time to win before this member campaigns itself. Pre-votes do not reset
        # the timer. Otherwise, a member that can never win could keep the others from campaigning.
        r.election_elapsed = 0
        r.vote = m.from_
    else:
        r.pre_votes_granted += 1
        if _should_withdraw_candidacy(r, m):
            r.become_follower(r.term, NONE)


def _should_withdraw_candidacy(r: Raft, pre_vote: Message) -> bool:
    """Whether this member gives up its own pre-vote after granting ``pre_vote``.

    In etcd, two pre-votes that cross both succeed, and the real vote is split. Here, only the
    member with the newer log continues, or else the one with the lower ID. If that member cannot
    reach a quorum, this costs one election timeout, as a split vote would.
    """
    if r.state is not StateType.PRE_CANDIDATE or pre_vote.term <= r.term:
        return False
    has_newer_log = EntryID(pre_vote.log_term, pre_vote.index) > r.log.last_entry_id()
    return has_newer_log or pre_vote.from_ < r.id


def on_vote_response(r: Raft, m: Message) -> None:
    """Count a vote or pre-vote.

    If the election is won, a pre-candidate continues with the real election, and a candidate
    becomes the leader. If it is lost, either one becomes a follower.
    """
    rejection = " rejection" if m.reject else ""
    r.logger.info(f"{r.id:x} received {m.type}{rejection} from {m.from_:x} at term {r.term}")
    # A repeated response must not overwrite the first one.
    r.tracker.votes.setdefault(m.from_, not m.reject)
    granted, rejected, result = r.tracker.tally_votes()
    r.logger.info(f"{r.id:x} has received {granted} {m.type} votes and {rejected} vote rejections")
    if result is VoteResult.LOST:
        # After a lost pre-vote, the member also waits for another election timeout, in the same
        # term.
        r.become_follower(r.term, NONE)
    elif result is VoteResult.WON:
        if r.state is StateType.PRE_CANDIDATE:
            _start_campaign(r, CampaignType.ELECTION)
        else:
            r.become_leader()
            # The new leader's first entry also tells the other members that the election is over
            # (section 5.2).
            replication.broadcast_append(r)
