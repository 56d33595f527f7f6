"""Counts majorities: which index a quorum has stored, and whether a quorum has granted its vote.

In a joint configuration, decisions need a majority of the incoming voters and a majority of the
outgoing voters (paper, section 6; thesis, section 4.3). Otherwise, there are no outgoing voters. An
empty set agrees to everything, so the same functions handle both cases.
"""

from __future__ import annotations

from collections.abc import Mapping
from collections.abc import Set as AbstractSet
from enum import Enum

from kvorum._common.types import MemberID
from kvorum._member.raft.types import NO_LIMIT

Voters = AbstractSet[MemberID]


class VoteResult(Enum):
    """The result of an election so far. The values are etcd's names."""

    PENDING = "VotePending"
    LOST = "VoteLost"
    WON = "VoteWon"


def compute_majority_index(voters: Voters, acked: Mapping[MemberID, int]) -> int:
    """Return the highest index that a majority of ``voters`` has acknowledged.

    ``acked`` contains the last index that each member has acknowledged. Voters that are missing
    from it count as 0. If there are no voters, the result is NO_LIMIT.
    """
    # NO_LIMIT leaves the decision to the other half, because the lower of both indexes is used.
    if not voters:
        return NO_LIMIT
    # This is the matchIndex rule of figure 2, applied to all indexes at once. In ascending order,
    # the lower middle value has a majority at or above it: for 4 5 7 9 it is 5, which three voters
    # have reached.
    ordered = sorted([acked.get(voter, 0) for voter in voters])
    return ordered[(len(ordered) - 1) // 2]


def compute_joint_quorum_index(
    incoming: Voters, outgoing: Voters, acked: Mapping[MemberID, int]
) -> int:
    """Return the highest index that majorities of both halves have acknowledged."""
    return min(compute_majority_index(incoming, acked), compute_majority_index(outgoing, acked))


def tally_majority_vote(voters: Voters, votes: Mapping[MemberID, bool]) -> VoteResult:
    """Return the result among ``voters``, given the ``votes`` so far.

    Votes of other members are ignored.
    """
    if not voters:
        return VoteResult.WON
    cast = [votes[voter] for voter in voters if voter in votes]
    needed = len(voters) // 2 + 1
    granted = sum(cast)
    if granted >= needed:
        return VoteResult.WON
    # An election is lost once the outstanding votes can no longer make a majority.
    missing = len(voters) - len(cast)
    return VoteResult.PENDING if granted + missing >= needed else VoteResult.LOST


def tally_joint_vote(
    incoming: Voters, outgoing: Voters, votes: Mapping[MemberID, bool]
) -> VoteResult:
    """Return the result if both halves must agree. An election that is lost in one half is lost."""
    results = {tally_majority_vote(incoming, votes), tally_majority_vote(outgoing, votes)}
    for result in (VoteResult.LOST, VoteResult.PENDING):
        if result in results:
            return result
    return VoteResult.WON


def format_voters(voters: Voters) -> str:
    """Format a set of voters as in etcd's logs: ``(1 2 3)``, with IDs in hexadecimal."""
    return "(" + " ".join(f"{voter:x}" for voter in sorted(voters)) + ")"
