"""Decides which members have the correct data, based on pairwise comparisons. No I/O."""

from __future__ import annotations

from collections.abc import Callable, Collection
from enum import Enum, auto
from typing import NamedTuple

from kvorum._common.types import MemberID

DataEqualityCheck = Callable[[MemberID, MemberID], bool | None]
"""Returns whether two members have the same data, or None if they could not be compared."""


class ComparisonOutcome(Enum):
    """What the comparisons mean for the local member."""

    AGREED = auto()
    """A majority of the voters has the same data."""
    OUTVOTED = auto()
    """A majority of the voters has the same data as each other, and this member has other data."""
    DISPUTED = auto()
    """A voter has other data, and no majority shows who is right."""
    UNKNOWN = auto()
    """No voter is known to differ, but too few could be compared."""


class ComparisonResult(NamedTuple):
    """An outcome, the members whose data differs from the local member's, and whether all voters
    are known to have the same data."""

    outcome: ComparisonOutcome
    differing: frozenset[MemberID] = frozenset()
    is_unanimous: bool = False


def compare_with_majority(
    local: MemberID,
    members: Collection[MemberID],
    voters: Collection[MemberID],
    are_equal: DataEqualityCheck,
    *,
    cloned_members: Collection[MemberID] = (),
) -> ComparisonResult:
    """Return the comparison result for ``local``.

    Majorities are counted among all voters, including those that did not respond. A learner's data
    is checked, but does not count toward a majority. Nor can ``cloned_members`` outvote another
    member: they got their data from a single member, and would only repeat its errors.
    """
    differing = frozenset(
        other for other in members if other != local and are_equal(local, other) is False
    )

    def has_majority(member: MemberID, among: Collection[MemberID]) -> bool:
        agreeing = [
            voter
            for voter in voters
            if voter in among and (voter == member or are_equal(member, voter))
        ]
        return len(agreeing) > len(voters) // 2

    if has_majority(local, members):
        is_unanimous = all(voter == local or are_equal(local, voter) for voter in voters)
        return ComparisonResult(ComparisonOutcome.AGREED, differing, is_unanimous)
    if any(has_majority(other, differing.difference(cloned_members)) for other in differing):
        return ComparisonResult(ComparisonOutcome.OUTVOTED, differing)
    is_disputed = not differing.isdisjoint(voters)
    return ComparisonResult(
        ComparisonOutcome.DISPUTED if is_disputed else ComparisonOutcome.UNKNOWN,
        differing,
    )
