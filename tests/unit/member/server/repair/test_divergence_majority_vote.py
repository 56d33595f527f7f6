"""Tests for the majority vote that decides whose data is correct when members diverge."""

from __future__ import annotations

import pytest

from kvorum._common.types import MemberID
from kvorum._member.server.repair.compare.majority_vote import (
    ComparisonOutcome,
    compare_with_majority,
)


@pytest.mark.parametrize(
    ("voters", "learners", "local", "outcome"),
    [
        ("a", "", 0, ComparisonOutcome.AGREED),
        ("aab", "", 0, ComparisonOutcome.AGREED),
        ("aab", "", 2, ComparisonOutcome.OUTVOTED),
        ("abc", "", 0, ComparisonOutcome.DISPUTED),
        ("ab", "", 0, ComparisonOutcome.DISPUTED),
        ("ab?", "", 0, ComparisonOutcome.DISPUTED),
        ("a??", "", 0, ComparisonOutcome.UNKNOWN),
        # Two members agree. They are a majority of the three that respond, but not of all five
        # voters.
        ("abb??", "", 0, ComparisonOutcome.DISPUTED),
        ("aabb", "", 0, ComparisonOutcome.DISPUTED),
        ("a", "bb", 0, ComparisonOutcome.AGREED),
        ("a", "bb", 1, ComparisonOutcome.OUTVOTED),
        ("ab?", "b", 0, ComparisonOutcome.DISPUTED),
        ("a??", "b", 0, ComparisonOutcome.UNKNOWN),
        ("abB", "", 0, ComparisonOutcome.DISPUTED),
        ("abB", "", 1, ComparisonOutcome.AGREED),
        ("abbbB", "", 0, ComparisonOutcome.OUTVOTED),
    ],
)
def test_outcome_follows_majority_of_voters(
    voters: str, learners: str, local: int, outcome: ComparisonOutcome
) -> None:
    """Each letter stands for one member's data.

    An uppercase letter means that the data was copied from another member, and ``?`` means that the
    member does not respond.
    """
    data = {MemberID(id): letter.lower() for id, letter in enumerate(voters + learners)}
    copies = [MemberID(id) for id, letter in enumerate(voters) if letter.isupper()]

    def have_equal_data(first: MemberID, second: MemberID) -> bool | None:
        return None if "?" in (data[first], data[second]) else data[first] == data[second]

    result = compare_with_majority(
        MemberID(local), data, list(data)[: len(voters)], have_equal_data, cloned_members=copies
    )
    assert result.outcome is outcome
