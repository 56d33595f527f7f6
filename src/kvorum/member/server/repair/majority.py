"""Decides from comparisons between members whose data is right. No I/O."""

from __future__ import annotations

from collections.abc import Callable, Collection
from enum import Enum, auto
from typing import NamedTuple

from kvorum.common.types import MemberID

AreEqual = Callable[[MemberID, MemberID], bool | None]
"""Returns whether two members have the same data, or None if they could not be compared."""


class Outcome(Enum):
    """What the comparisons mean for the local member."""

    AGREED = auto()
    """A majority of the voters has the same data."""
    OUTVOTED = auto()
    """A majority of the voters has the same data as each other, and this member has other data."""
    DISPUTED = auto()
    """A voter has other data, and no majority shows who is right."""
    UNKNOWN = auto()
    """No voter is known to differ, but too few could be compared."""


class Verdict(NamedTuple):
    """An outcome, the members whose data differs from the local member's, and whether all voters
    are known to have the same data."""

    outcome: Outcome
    differing: frozenset[MemberID] = frozenset()
    is_unanimous: bool = False


def judge(
    local: MemberID,
    members: Collection[MemberID],
    voters: Collection[MemberID],
    equal: AreEqual,
    *,
    copies: Collection[MemberID] = (),
) -> Verdict:
    """Return the verdict for ``local``.

    Majorities are counted among all voters, including those that did not respond. A learner's data
    is judged, but decides nothing. Nor can the ``copies`` outvote anybody: they got their data from
    a single member, and would only repeat its mistakes.
    """
    differing = frozenset(one for one in members if one != local and equal(local, one) is False)

    def has_majority(member: MemberID, among: Collection[MemberID]) -> bool:
        agreeing = [one for one in voters if one in among and (one == member or equal(member, one))]
        return len(agreeing) > len(voters) // 2

    if has_majority(local, members):
        is_unanimous = all(one == local or equal(local, one) for one in voters)
        return Verdict(Outcome.AGREED, differing, is_unanimous)
    if any(has_majority(one, differing.difference(copies)) for one in differing):
        return Verdict(Outcome.OUTVOTED, differing)
    is_disputed = not differing.isdisjoint(voters)
    return Verdict(Outcome.DISPUTED if is_disputed else Outcome.UNKNOWN, differing)
