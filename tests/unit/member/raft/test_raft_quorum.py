"""Compares quorum calculations with a slow but obviously correct implementation."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from kvorum._member.raft.quorum import (
    VoteResult,
    compute_joint_quorum_index,
    compute_majority_index,
    format_voters,
    tally_joint_vote,
    tally_majority_vote,
)
from kvorum._member.raft.types import NO_LIMIT
from tests.unit.member.raft.rafttest import naive_quorum

member_ids = st.integers(1, 9)
voter_sets = st.frozensets(member_ids, max_size=7)
acks = st.dictionaries(member_ids, st.integers(0, 12))
ballots = st.dictionaries(member_ids, st.booleans())


@given(voter_sets, acks)
def test_committed_index_matches_naive_implementation(voters, acked):
    assert compute_majority_index(voters, acked) == naive_quorum.compute_committed_index(
        voters, acked
    )


@given(voter_sets, voter_sets, acks)
def test_joint_committed_index_is_minimum_of_both_configs(incoming, outgoing, acked):
    halves = [naive_quorum.compute_committed_index(half, acked) for half in (incoming, outgoing)]
    assert compute_joint_quorum_index(incoming, outgoing, acked) == min(halves)


@given(voter_sets, ballots)
def test_vote_result_matches_naive_implementation(voters, votes):
    assert tally_majority_vote(voters, votes) is naive_quorum.compute_vote_result(voters, votes)


@given(voter_sets, voter_sets, ballots)
def test_joint_vote_requires_majority_in_both_configs(incoming, outgoing, votes):
    halves = {naive_quorum.compute_vote_result(half, votes) for half in (incoming, outgoing)}
    expected = next(
        result
        for result in (VoteResult.LOST, VoteResult.PENDING, VoteResult.WON)
        if result in halves
    )
    assert tally_joint_vote(incoming, outgoing, votes) is expected


@given(voter_sets, ballots, ballots)
def test_late_votes_do_not_change_decided_election(voters, votes, later_votes):
    result = tally_majority_vote(voters, votes)
    if result is not VoteResult.PENDING:
        assert tally_majority_vote(voters, {**later_votes, **votes}) is result


def test_empty_voter_set_always_has_quorum():
    assert compute_majority_index(frozenset(), {}) == NO_LIMIT
    assert tally_majority_vote(frozenset(), {}) is VoteResult.WON


def test_voter_ids_are_formatted_in_hex():
    assert format_voters(frozenset({10, 2, 255})) == "(2 a ff)"
