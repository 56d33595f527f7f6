"""Slow but obviously correct quorum calculations, used as an oracle for the real ones."""

from __future__ import annotations

from collections.abc import Mapping
from collections.abc import Set as AbstractSet

from kvorum._common.types import MemberID
from kvorum._member.raft.quorum import VoteResult
from kvorum._member.raft.types import NO_LIMIT


def compute_committed_index(voters: AbstractSet[MemberID], acked: Mapping[MemberID, int]) -> int:
    """Return the largest index that more than half of the voters have acknowledged."""
    if not voters:
        return NO_LIMIT
    candidates = {0} | {acked[voter] for voter in voters if voter in acked}
    return max(
        index
        for index in candidates
        if index == 0 or 2 * sum(acked.get(voter, -1) >= index for voter in voters) > len(voters)
    )


def compute_vote_result(
    voters: AbstractSet[MemberID], votes: Mapping[MemberID, bool]
) -> VoteResult:
    """Return WON or LOST if the missing votes cannot change the outcome, and PENDING otherwise."""

    def has_majority(missing_vote: bool) -> bool:
        granted = sum(votes.get(voter, missing_vote) for voter in voters)
        return not voters or 2 * granted > len(voters)

    if has_majority(missing_vote=False):
        return VoteResult.WON
    return VoteResult.PENDING if has_majority(missing_vote=True) else VoteResult.LOST
