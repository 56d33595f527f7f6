"""The current configuration, the progress of every member, and the votes in an election."""

from __future__ import annotations

from typing import NamedTuple

from kvorum._common.types import Index, MemberID
from kvorum._member.raft.progress import Inflights, Progress
from kvorum._member.raft.quorum import (
    VoteResult,
    compute_joint_quorum_index,
    format_voters,
    tally_joint_vote,
)
from kvorum._member.raft.types import ConfState

NO_MEMBERS: frozenset[MemberID] = frozenset()

ProgressMap = dict[MemberID, Progress]


class MembershipConfig(NamedTuple):
    """The current voters and learners.

    If ``outgoing`` is not empty, the configuration is joint, and decisions need a majority of
    ``voters`` and a majority of ``outgoing``. Learners are in neither of these sets. A voter that
    is being demoted to a learner, but is still in ``outgoing``, waits in ``learners_next`` until
    the joint configuration is left:

        voters (1 2 3)                                        before 3 is demoted
        voters (1 2) & outgoing (1 2 3), learners_next (3)    in the joint configuration
        voters (1 2), learners (3)                            after leaving it
    """

    voters: frozenset[MemberID] = NO_MEMBERS
    outgoing: frozenset[MemberID] = NO_MEMBERS
    learners: frozenset[MemberID] = NO_MEMBERS
    learners_next: frozenset[MemberID] = NO_MEMBERS
    auto_leave: bool = False

    def is_joint(self) -> bool:
        return bool(self.outgoing)

    def all_voters(self) -> list[MemberID]:
        """Return the voters of both halves, sorted by ID."""
        return sorted(self.voters | self.outgoing)

    def to_conf_state(self) -> ConfState:
        return ConfState(
            voters=tuple(sorted(self.voters)),
            learners=tuple(sorted(self.learners)),
            voters_outgoing=tuple(sorted(self.outgoing)),
            learners_next=tuple(sorted(self.learners_next)),
            auto_leave=self.auto_leave,
        )

    def __str__(self) -> str:
        # The format is that of etcd's log.
        text = "voters=" + format_voters(self.voters)
        if self.outgoing:
            text += "&&" + format_voters(self.outgoing)
        if self.learners:
            text += " learners=" + format_voters(self.learners)
        if self.learners_next:
            text += " learners_next=" + format_voters(self.learners_next)
        return text + " autoleave" if self.auto_leave else text


class ProgressTracker:
    """The configuration, the progress of its members, and the votes that this candidate has
    received.

    ``progress`` is sorted by member ID, so that every run of a simulation sends messages in the
    same order.
    """

    def __init__(self, max_inflight: int, max_inflight_bytes: int = 0) -> None:
        self.max_inflight = max_inflight
        self.max_inflight_bytes = max_inflight_bytes
        self.votes: dict[MemberID, bool] = {}
        self.set_config(MembershipConfig(), {})

    def set_config(self, config: MembershipConfig, progress: ProgressMap) -> None:
        """Switch to ``config``. ``progress`` must contain all of its members."""
        members = config.voters | config.outgoing | config.learners
        assert progress.keys() >= members, (members, progress.keys())
        self.config = config
        self.progress = dict(sorted(progress.items()))
        # A sole voter decides alone, so there is no majority to count.
        single = len(config.voters) == 1 and not config.outgoing
        self._sole_voter = progress[next(iter(config.voters))] if single else None

    def new_inflights(self) -> Inflights:
        """Return an empty in-flight window for a new member."""
        return Inflights(self.max_inflight, self.max_inflight_bytes)

    def is_sole_voter(self, member: MemberID) -> bool:
        """Whether a member decides alone. A leader that was removed may leave one voter, too."""
        return self._sole_voter is not None and member in self.config.voters

    def reset_progress(self, self_id: MemberID, last: Index) -> None:
        """Reset the progress for a new term, in which only this member's own log is known.

        ``last`` is the last index of that log. The leader starts probing the other members there.
        """
        # Entries that a member acknowledged to an earlier leader may be missing from this leader's
        # log.
        progress = {
            member: Progress(
                match=last if member == self_id else Index(0),
                next=Index(last + 1),
                inflights=self.new_inflights(),
                is_learner=old.is_learner,
            )
            for member, old in self.progress.items()
        }
        self.set_config(self.config, progress)

    def committed_index(self) -> Index:
        """Return the highest index that a quorum has acknowledged (figure 2, rules for leaders)."""
        if self._sole_voter is not None:
            return self._sole_voter.match
        # These may include learners, but only voters are counted.
        matched = {member: pr.match for member, pr in self.progress.items()}
        return Index(compute_joint_quorum_index(self.config.voters, self.config.outgoing, matched))

    def is_quorum_active(self) -> bool:
        """Whether a quorum has responded since ``heartbeat.check_quorum`` last reset the flags."""
        active = {
            member: pr.recent_active for member, pr in self.progress.items() if not pr.is_learner
        }
        return self._compute_vote_result(active) is VoteResult.WON

    def reset_votes(self) -> None:
        self.votes = {}

    def tally_votes(self) -> tuple[int, int, VoteResult]:
        """Return how many current voters granted and rejected their vote, and the result so far."""
        # The configuration may have changed since the votes were requested.
        cast = [
            self.votes[member]
            for member, pr in self.progress.items()
            if not pr.is_learner and member in self.votes
        ]
        granted = sum(cast)
        return granted, len(cast) - granted, self._compute_vote_result(self.votes)

    def _compute_vote_result(self, votes: dict[MemberID, bool]) -> VoteResult:
        return tally_joint_vote(self.config.voters, self.config.outgoing, votes)
