"""Who is right if members differ."""

from __future__ import annotations

import pytest

from kvorum.common.types import MemberID
from kvorum.member.server.repair.majority import Outcome, judge


@pytest.mark.parametrize(
    ("voters", "learners", "local", "outcome"),
    [
        ("a", "", 0, Outcome.AGREED),
        ("aab", "", 0, Outcome.AGREED),
        ("aab", "", 2, Outcome.OUTVOTED),
        ("abc", "", 0, Outcome.DISPUTED),
        ("ab", "", 0, Outcome.DISPUTED),
        ("ab?", "", 0, Outcome.DISPUTED),
        ("a??", "", 0, Outcome.UNKNOWN),
        # Two of five are a majority of those that respond, but not of the voters.
        ("abb??", "", 0, Outcome.DISPUTED),
        ("aabb", "", 0, Outcome.DISPUTED),
        ("a", "bb", 0, Outcome.AGREED),
        ("a", "bb", 1, Outcome.OUTVOTED),
        ("ab?", "b", 0, Outcome.DISPUTED),
        ("a??", "b", 0, Outcome.UNKNOWN),
        ("abB", "", 0, Outcome.DISPUTED),
        ("abB", "", 1, Outcome.AGREED),
        ("abbbB", "", 0, Outcome.OUTVOTED),
    ],
)
def test_verdicts(voters: str, learners: str, local: int, outcome: Outcome) -> None:
    """Each letter is a member's data. A capital is a copy, and ``?`` does not respond."""
    data = {MemberID(id): letter.lower() for id, letter in enumerate(voters + learners)}
    copies = [MemberID(id) for id, letter in enumerate(voters) if letter.isupper()]

    def equal(one: MemberID, other: MemberID) -> bool | None:
        return None if "?" in (data[one], data[other]) else data[one] == data[other]

    verdict = judge(MemberID(local), data, list(data)[: len(voters)], equal, copies=copies)
    assert verdict.outcome is outcome
