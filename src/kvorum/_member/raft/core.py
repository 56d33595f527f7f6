"""A member's state, its role changes, and how it queues messages.

This is the lowest layer of the state machine. It does not interpret messages: ``election``,
``replication`` and similar modules do that, with functions that operate on a ``Raft``. ``step``
selects the function by the type of the message.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from kvorum._common.types import MemberID, Term
from kvorum._member.raft.config import Config
from kvorum._member.raft.errors import InvariantViolationError
from kvorum._member.raft.log import RaftLog
from kvorum._member.raft.read_only import ReadIndexQueue
from kvorum._member.raft.tracker import ProgressTracker
from kvorum._member.raft.types import (
    NO_INDEX,
    NONE,
    Entry,
    EntryID,
    HardState,
    Message,
    MsgType,
    ReadState,
    StateType,
)

# Election messages carry the term being voted on. All others carry the sender's current term. A
# pre-vote is about the next term, which its sender has not entered yet.
_TERM_SET_BY_CALLER: Final = frozenset(
    {MsgType.VOTE, MsgType.VOTE_RESP, MsgType.PRE_VOTE, MsgType.PRE_VOTE_RESP}
)

# Proposals and reads are meant for the current leader, whatever its term is. If they carried a
# term, a leader in a later term would ignore them as out of date.
_MSGS_WITHOUT_TERM: Final = frozenset({MsgType.PROP, MsgType.READ_INDEX})

# Messages of these types confirm that a vote or entries are durable. They are sent once everything
# that was unstable when they were created is on disk (thesis, section 3.8). Rejections wait as
# well: they are rare, and may depend on a term that is not on disk yet.
_MSGS_SENT_AFTER_APPEND: Final = frozenset(
    {MsgType.APP_RESP, MsgType.VOTE_RESP, MsgType.PRE_VOTE_RESP}
)


class Raft:
    """The state of one raft member.

    ``log`` contains its entries. ``tracker`` contains the configuration and, on a leader, what it
    knows about the logs of the other members.
    """

    def __init__(self, config: Config) -> None:
        self.config: Final = config
        self.id: Final = config.id
        self.logger: Final = config.logger
        self.log: Final = RaftLog(config.storage, config.logger)
        self.tracker = ProgressTracker(config.max_inflight_msgs, config.max_inflight_bytes)
        self.state = StateType.FOLLOWER
        self.term = Term(0)
        # The member that this member voted for in ``term``. Once set, it does not change in that
        # term.
        self.vote = NONE
        self.lead = NONE
        # On a leader, the member that is taking over the leadership. Meanwhile, proposals are
        # dropped.
        self.lead_transferee = NONE
        # Whether this member's last campaign was requested by the previous leader.
        self.is_transfer_campaign = False
        # The number of pre-votes that this member has granted to others since it started.
        self.pre_votes_granted = 0
        # This member does not help to elect a candidate, including itself, whose log ends before
        # this entry. It is set if the member may have lost entries that other members have.
        self.min_last_entry = EntryID(Term(0), NO_INDEX)
        # While this is set, the member neither votes nor campaigns, because it is still finding out
        # whether it has lost entries.
        self.is_abstaining = False
        # Messages that can be sent immediately, without waiting for the disk.
        self.msgs: list[Message] = []
        # Messages that wait until everything that is currently unstable is durable. A leader sends
        # itself an acknowledgement this way, so that its own disk counts toward the quorum like any
        # other.
        self.msgs_after_append: list[Message] = []
        self.read_states: list[ReadState] = []
        self.read_only = ReadIndexQueue()
        # Reads that arrived before this leader had committed an entry in its term.
        self.pending_reads: list[Message] = []
        # On a leader, no configuration change in the log is after this index. Once this index is
        # applied, the next change can be proposed.
        self.pending_conf_index = NO_INDEX
        # Ticks since the election timer was last reset. On a leader, ticks since the last quorum
        # check.
        self.election_elapsed = 0
        # On a leader, ticks since the last heartbeat.
        self.heartbeat_elapsed = 0
        # ``_reset`` draws a new value before the first tick.
        self.randomized_election_timeout = config.election_tick

    def hard_state(self) -> HardState:
        return HardState(self.term, self.vote, self.log.committed)

    # --- sending

    def send(self, m: Message) -> None:
        """Queue ``m``, and set its sender and term."""
        kind = m.type
        if not m.from_:
            m.from_ = self.id
        if kind in _TERM_SET_BY_CALLER:
            if not m.term:
                raise InvariantViolationError(f"term should be set when sending {kind}")
        elif m.term:
            raise InvariantViolationError(
                f"term should not be set when sending {kind} (was {m.term})"
            )
        elif kind not in _MSGS_WITHOUT_TERM:
            m.term = self.term
        # The type alone decides which queue a message takes, so callers cannot forget to wait for
        # the disk.
        if kind in _MSGS_SENT_AFTER_APPEND:
            self.msgs_after_append.append(m)
        elif m.to == self.id:
            raise InvariantViolationError(
                f"message should not be self-addressed when sending {kind}"
            )
        else:
            self.msgs.append(m)

    # --- the leader's log

    def append(self, entries: Sequence[Entry]) -> None:
        """Append ``entries`` to the leader's log, and set their term and index."""
        # Only the leader of a term can create entries in it. Otherwise two entries could have the
        # same ID.
        assert self.state is StateType.LEADER, self.state
        term = self.term
        index = self.log.last_index()
        for entry in entries:
            index += 1  # type: ignore[assignment]  # calling Index for every entry is too slow
            entry.term = term
            entry.index = index
        self.log.append(entries)
        # The leader's own acknowledgement, delivered once the entries are durable on this member.
        self.send(Message(MsgType.APP_RESP, to=self.id, index=index))

    # --- roles

    def _reset(self, term: Term) -> None:
        """Enter ``term`` and reset everything that belongs to the previous role."""
        assert term >= self.term, (term, self.term)
        # The vote remains for the whole term. Otherwise, a member could step down and vote for a
        # second candidate in the same term, and both could win (section 5.2).
        if self.term != term:
            self.term = term
            self.vote = NONE
        self.lead = NONE
        self.lead_transferee = NONE
        self.election_elapsed = 0
        self.heartbeat_elapsed = 0
        # Election timeouts are random so that usually one member campaigns first, and wins before
        # the others start (section 5.2). Choosing a new value each time prevents two members from
        # colliding repeatedly.
        timeout = self.config.election_tick
        self.randomized_election_timeout = timeout + self.config.rng.randrange(timeout)
        self.tracker.reset_votes()
        self.tracker.reset_progress(self.id, self.log.last_index())
        self.pending_conf_index = NO_INDEX
        self.read_only = ReadIndexQueue()

    def become_follower(self, term: Term, lead: MemberID) -> None:
        """Follow ``lead`` in ``term``. Pass NONE if the leader of that term is not known yet."""
        self._reset(term)
        self.lead = lead
        self.state = StateType.FOLLOWER
        self.logger.info(f"{self.id:x} became follower at term {self.term}")

    def become_candidate(self) -> None:
        """Start a new term and vote for this member (section 5.2)."""
        self._check_transition(self.state is not StateType.LEADER, "leader -> candidate")
        self._reset(Term(self.term + 1))
        # ``election`` also sends this vote as a message, which counts once the vote is on disk.
        self.vote = self.id
        self.state = StateType.CANDIDATE
        self.logger.info(f"{self.id:x} became candidate at term {self.term}")

    def become_pre_candidate(self) -> None:
        """Start a pre-vote without changing the term or the vote (thesis, section 9.6)."""
        self._check_transition(self.state is not StateType.LEADER, "leader -> pre-candidate")
        self.tracker.reset_votes()
        self.lead = NONE
        self.state = StateType.PRE_CANDIDATE
        self.logger.info(f"{self.id:x} became pre-candidate at term {self.term}")

    def become_leader(self) -> None:
        """Become the leader of the current term, and append an empty entry.

        A leader can only commit entries of its own term directly (section 5.4.2). Without the empty
        entry, entries from earlier terms would remain uncommitted until the next write.
        """
        self._check_transition(self.state is not StateType.FOLLOWER, "follower -> leader")
        # The winner of an election must have voted for itself. Otherwise there could be two
        # leaders.
        assert self.vote == self.id, (self.vote, self.id)
        self._reset(self.term)
        self.lead = self.id
        self.state = StateType.LEADER
        own_progress = self.tracker.progress[self.id]
        # A leader does not need to probe its own log, and always hears from itself.
        own_progress.become_replicate()
        own_progress.recent_active = True
        # The log may contain a configuration change that is not applied yet. Instead of searching
        # for it, use the last index, which is never before it.
        self.pending_conf_index = self.log.last_index()
        self.append([Entry()])
        self.logger.info(f"{self.id:x} became leader at term {self.term}")

    def _check_transition(self, valid: bool, transition: str) -> None:
        if not valid:
            raise InvariantViolationError(f"invalid transition [{transition}]")

    # --- predicates

    def can_campaign(self) -> bool:
        """Whether this member can campaign: it must be a voter, not be waiting for a snapshot to be
        stored, not be abstaining, and have ``min_last_entry``."""
        # A removed member has no progress.
        own_progress = self.tracker.progress.get(self.id)
        if (
            own_progress is None
            or own_progress.is_learner
            or self.log.unstable_snapshot is not None
        ):
            return False
        return self.can_vote_for(self.log.last_entry_id())

    def can_vote_for(self, last: EntryID) -> bool:
        """Whether this member, which may have lost entries, can safely vote for a candidate whose
        log ends at ``last``."""
        return not self.is_abstaining and last >= self.min_last_entry

    def has_committed_in_term(self) -> bool:
        """Whether an entry of the current term is committed.

        Until then, a leader's commit index may be lower than what earlier leaders have committed
        (section 8).
        """
        return self.log.term(self.log.committed) == self.term
