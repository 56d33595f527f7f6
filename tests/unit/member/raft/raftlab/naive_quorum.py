"""Majorities counted the slow and obvious way, to compare the real thing with."""

from __future__ import annotations

from collections.abc import Mapping
from collections.abc import Set as AbstractSet

from kvorum.common.types import MemberID
from kvorum.member.raft.quorum import VoteResult
from kvorum.member.raft.types import NO_LIMIT


def compute_committed_index(voters: AbstractSet[MemberID], acked: Mapping[MemberID, int]) -> int:
    """The largest acknowledged index that more than half of the voters have reached."""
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
    """Won if it is won should all who are silent refuse, lost if lost should they all agree."""

    def has_majority(missing_vote: bool) -> bool:
        granted = sum(votes.get(voter, missing_vote) for voter in voters)
        return not voters or 2 * granted > len(voters)

    if has_majority(missing_vote=False):
        return VoteResult.WON
    return VoteResult.PENDING if has_majority(missing_vote=True) else VoteResult.LOST
