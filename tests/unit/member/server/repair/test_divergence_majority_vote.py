"""Tests for the majority vote that decides whose data is correct when members diverge."""

from __future__ import annotations

import pytest

from kvorum.common.types import MemberID
from kvorum.member.server.repair.divergence_majority_vote import (
    DivergenceCheckOutcome,
    compare_with_majority,
)


@pytest.mark.parametrize(
    ("voters", "learners", "local", "outcome"),
    [
        ("a", "", 0, DivergenceCheckOutcome.AGREED),
        ("aab", "", 0, DivergenceCheckOutcome.AGREED),
        ("aab", "", 2, DivergenceCheckOutcome.OUTVOTED),
        ("abc", "", 0, DivergenceCheckOutcome.DISPUTED),
        ("ab", "", 0, DivergenceCheckOutcome.DISPUTED),
        ("ab?", "", 0, DivergenceCheckOutcome.DISPUTED),
        ("a??", "", 0, DivergenceCheckOutcome.UNKNOWN),
        # Two members agree. They are a majority of the three that respond, but not of all five
        # voters.
        ("abb??", "", 0, DivergenceCheckOutcome.DISPUTED),
        ("aabb", "", 0, DivergenceCheckOutcome.DISPUTED),
        ("a", "bb", 0, DivergenceCheckOutcome.AGREED),
        ("a", "bb", 1, DivergenceCheckOutcome.OUTVOTED),
        ("ab?", "b", 0, DivergenceCheckOutcome.DISPUTED),
        ("a??", "b", 0, DivergenceCheckOutcome.UNKNOWN),
        ("abB", "", 0, DivergenceCheckOutcome.DISPUTED),
        ("abB", "", 1, DivergenceCheckOutcome.AGREED),
        ("abbbB", "", 0, DivergenceCheckOutcome.OUTVOTED),
    ],
)
def test_outcome_follows_majority_of_voters(
    voters: str, learners: str, local: int, outcome: DivergenceCheckOutcome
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
