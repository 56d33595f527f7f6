"""Tests election extensions: pre-vote, check-quorum, leases, leader transfer and ForgetLeader."""

from __future__ import annotations

import pytest

from kvorum._common.types import Index, MemberID, Term
from kvorum._member.raft.codec import encode_conf_change
from kvorum._member.raft.errors import InvariantViolationError, ProposalDroppedError
from kvorum._member.raft.read_only import ReadOnlyOption
from kvorum._member.raft.types import ConfChange, Entry, MsgType, StateType
from tests.unit.member.raft.rafttest.node_driver import (
    BASE_INDEX,
    make_entries,
    make_network,
    make_node,
)

FOLLOWER, CANDIDATE, LEADER = StateType.FOLLOWER, StateType.CANDIDATE, StateType.LEADER
PRE_CANDIDATE = StateType.PRE_CANDIDATE
BASE_LOG_POSITION = {"log_term": Term(1), "index": BASE_INDEX}


# --- pre-vote (thesis, section 9.6)


def test_pre_candidate_keeps_term_and_vote():
    member = make_node(1, (1, 2, 3), term=4, vote=2, pre_vote=True)
    member.node.campaign()
    requests = member.take_sent(MsgType.PRE_VOTE)
    assert (member.state, member.term, member.raft.vote) == (PRE_CANDIDATE, 4, 2)
    assert [(m.to, m.term) for m in requests] == [(2, 5), (3, 5)]


@pytest.mark.parametrize(
    ("rival", "term", "extra_entries", "state"),
    [
        pytest.param(1, 5, 0, FOLLOWER, id="lower ID"),
        pytest.param(3, 5, 0, PRE_CANDIDATE, id="higher ID"),
        pytest.param(3, 5, 1, FOLLOWER, id="newer log"),
        pytest.param(1, 5, -1, PRE_CANDIDATE, id="older log"),
        pytest.param(1, 4, 0, PRE_CANDIDATE, id="earlier election"),
    ],
)
def test_pre_candidate_withdraws_for_better_rival(rival, term, extra_entries, state):
    member = make_node(2, (1, 2, 3), term=4, pre_vote=True)
    member.node.campaign()
    member.receive(MsgType.PRE_VOTE, rival, term, log_term=1, index=BASE_INDEX + extra_entries)
    assert (member.state, member.term) == (state, 4)


def test_winning_pre_vote_starts_election():
    member = make_node(1, (1, 2, 3), pre_vote=True)
    member.node.campaign()
    member.run_until_idle().receive(MsgType.PRE_VOTE_RESP, 2, 1)
    assert (member.state, member.term) == (CANDIDATE, 1)
    # Late pre-vote responses must not count as real votes.
    member.run_until_idle().receive(MsgType.PRE_VOTE_RESP, 3, 1)
    assert member.state is CANDIDATE


def test_pre_candidate_steps_down_on_rejection_with_higher_term():
    member = make_node(1, (1, 2, 3), pre_vote=True)
    member.node.campaign()
    member.run_until_idle().receive(MsgType.PRE_VOTE_RESP, 2, 6, reject=True)
    assert (member.state, member.term) == (FOLLOWER, 6)


def test_multiple_pre_votes_can_be_granted_per_term():
    voter = make_node(1, (1, 2, 3))
    for candidate in (2, 3):
        voter.receive(MsgType.PRE_VOTE, candidate, 1, **BASE_LOG_POSITION)
    assert [(m.to, m.term, m.reject) for m in voter.take_sent()] == [(2, 1, False), (3, 1, False)]
    assert (voter.term, voter.raft.vote) == (0, 0)


def test_stale_pre_vote_is_rejected_with_current_term():
    voter = make_node(1, (1, 2, 3), term=7)
    voter.receive(MsgType.PRE_VOTE, 2, 3, **BASE_LOG_POSITION)
    [response] = voter.take_sent()
    assert (response.type, response.term, response.reject) == (MsgType.PRE_VOTE_RESP, 7, True)


def test_rejoining_member_does_not_disrupt_leader():
    net = make_network(3, pre_vote=True).elect(1)
    net.isolate(3)
    net[3].tick(100)
    net.deliver_all()
    net.heal()
    net.send_heartbeat(1).send_heartbeat(1)
    assert (net[1].state, net[1].term, net[3].term, net[3].lead) == (LEADER, 1, 1, 1)


# --- check-quorum


def test_isolated_leader_steps_down_after_two_election_timeouts():
    net = make_network(3, check_quorum=True).elect(1)
    net.isolate(1)
    net[1].tick(10)
    assert net[1].state is LEADER
    net[1].tick(10)
    assert (net[1].state, net[1].lead) == (FOLLOWER, 0)


@pytest.mark.parametrize("msg_type", [MsgType.VOTE, MsgType.PRE_VOTE])
def test_follower_with_active_leader_ignores_vote_requests(msg_type):
    follower = make_node(1, (1, 2, 3), check_quorum=True)
    follower.receive(MsgType.HEARTBEAT, 2, 1).take_sent()
    follower.tick(9).receive(msg_type, 3, 9, **BASE_LOG_POSITION)
    assert follower.take_sent() == []
    assert (follower.term, follower.lead) == (1, 2)
    follower.tick().receive(msg_type, 3, 9, **BASE_LOG_POSITION)
    assert len(follower.take_sent()) == 1


@pytest.mark.parametrize("msg_type", [MsgType.VOTE, MsgType.PRE_VOTE])
def test_leader_lease_does_not_block_vote_for_former_leader(msg_type):
    follower = make_node(1, (1, 2, 3), check_quorum=True)
    # This heartbeat could have been sent just before a network partition.
    follower.receive(MsgType.HEARTBEAT, 2, 1).take_sent()
    follower.receive(msg_type, 2, 2, **BASE_LOG_POSITION)
    assert [m.reject for m in follower.take_sent()] == [False]


@pytest.mark.parametrize("msg_type", [MsgType.HEARTBEAT, MsgType.APP])
@pytest.mark.parametrize("option", ["check_quorum", "pre_vote"])
def test_stale_leader_is_notified_of_current_term(msg_type, option):
    follower = make_node(1, (1, 2, 3), term=5, **{option: True})
    follower.receive(msg_type, 2, 3)
    [response] = follower.take_sent()
    assert (response.type, response.to, response.term) == (MsgType.APP_RESP, 2, 5)


def test_response_with_higher_term_makes_leader_step_down():
    net = make_network(3, check_quorum=True).elect(1)
    net[3].receive(MsgType.VOTE, 2, 9, context=b"CampaignTransfer", **BASE_LOG_POSITION)
    net.drop_message_types(MsgType.VOTE_RESP)
    net.deliver_all()
    net.heal()
    net.send_heartbeat(1)
    assert (net[1].state, net[1].term) == (FOLLOWER, 9)


# --- eligibility to campaign


def test_learner_does_not_campaign():
    learner = make_node(4, (1, 2, 3), learners=(4,)).tick(100)
    learner.node.campaign()
    assert (learner.state, learner.take_sent()) == (FOLLOWER, [])


def test_learner_can_vote():
    learner = make_node(4, (1, 2, 3), learners=(4,))
    learner.receive(MsgType.VOTE, 1, 1, **BASE_LOG_POSITION)
    assert [m.reject for m in learner.take_sent()] == [False]


@pytest.mark.parametrize("max_apply_size", [1, 1 << 20])
def test_member_with_unapplied_conf_change_does_not_campaign(max_apply_size):
    member = make_node(1, (1, 2, 3), max_apply_size=max_apply_size)
    entry_type, data = encode_conf_change(ConfChange(node_id=MemberID(4)))
    entries = [*make_entries(1), Entry(Term(1), Index(3), entry_type, data)]
    member.receive(MsgType.APP, 2, 1, entries=entries, commit=Index(3), **BASE_LOG_POSITION)
    member.node.campaign()
    assert member.state is FOLLOWER
    member.run_until_idle()
    member.node.campaign()
    assert member.state is CANDIDATE


@pytest.mark.parametrize(
    ("role", "method_name"),
    [(LEADER, "become_candidate"), (LEADER, "become_pre_candidate"), (FOLLOWER, "become_leader")],
)
def test_invalid_role_transition_raises(role, method_name):
    member = make_node(1, (1, 2, 3))
    if role is LEADER:
        member.win_election()
    with pytest.raises(InvariantViolationError, match="invalid transition"):
        getattr(member.raft, method_name)()


# --- leadership transfer (thesis, section 3.10)


def test_transfer_to_up_to_date_member_succeeds():
    net = make_network(3, check_quorum=True, pre_vote=True).elect(1)
    net[1].node.transfer_leader(MemberID(2))
    net.deliver_all()
    assert [net[n].state for n in (1, 2, 3)] == [FOLLOWER, LEADER, FOLLOWER]
    assert net[3].lead == 2


def test_transfer_waits_for_transferee_to_catch_up():
    net = make_network().elect(1)
    net.isolate(3)
    net[1].propose(b"data")
    net.deliver_all()
    net.heal()
    net[1].node.transfer_leader(MemberID(3))
    net.send_heartbeat(1)
    assert net[3].state is LEADER
    assert net[3].applied_data() == [b"data"]


def test_follower_forwards_transfer_request():
    net = make_network().elect(1)
    net[2].node.transfer_leader(MemberID(3))
    net.deliver_all()
    assert net[3].state is LEADER


@pytest.mark.parametrize("transferee", [1, 4, 9])
def test_transfer_to_self_learner_or_non_member_is_ignored(transferee):
    leader = make_node(1, (1, 2, 3), learners=(4,)).win_election().receive_acks(2, 3, 4)
    leader.take_sent()
    leader.node.transfer_leader(MemberID(transferee))
    assert (leader.take_sent(), leader.raft.lead_transferee) == ([], 0)


def test_proposals_are_dropped_until_transfer_times_out():
    leader = make_node(1, (1, 2, 3)).win_election().receive_acks(2, 3)
    leader.node.transfer_leader(MemberID(2))
    with pytest.raises(ProposalDroppedError):
        leader.propose(b"data")
    leader.tick(9)
    with pytest.raises(ProposalDroppedError):
        leader.propose(b"data")
    leader.tick()
    leader.propose(b"data")
    assert leader.state is LEADER


def test_repeated_transfer_is_ignored_unless_target_differs():
    leader = make_node(1, (1, 2, 3)).win_election().receive_acks(2, 3)
    leader.take_sent()
    for transferee in (2, 2, 3):
        leader.node.transfer_leader(MemberID(transferee))
    assert [m.to for m in leader.take_sent(MsgType.TIMEOUT_NOW)] == [2, 3]
    assert leader.raft.lead_transferee == 3


def test_only_voting_followers_obey_timeout_now():
    for role in (CANDIDATE, LEADER):
        member = make_node(1, (1, 2, 3))
        member.node.campaign()
        member.run_until_idle()
        if role is LEADER:
            member.receive(MsgType.VOTE_RESP, 2, 1).run_until_idle()
        member.receive(MsgType.TIMEOUT_NOW, 2, 1)
        assert (member.state, member.term) == (role, 1)
    non_member = make_node(9, (1, 2, 3)).receive(MsgType.TIMEOUT_NOW, 2, 1)
    assert non_member.state is FOLLOWER


# --- forgetting the leader


def test_follower_can_vote_after_forgetting_leader():
    follower = make_node(1, (1, 2, 3), check_quorum=True)
    follower.receive(MsgType.HEARTBEAT, 2, 1).take_sent()
    follower.node.forget_leader()
    follower.node.forget_leader()
    assert follower.lead == 0
    follower.receive(MsgType.VOTE, 3, 2, **BASE_LOG_POSITION)
    assert [m.reject for m in follower.take_sent()] == [False]
    follower.receive(MsgType.HEARTBEAT, 3, 2)
    assert follower.lead == 3


def test_forget_leader_is_ignored_with_lease_based_reads():
    option = ReadOnlyOption.LEASE_BASED
    follower = make_node(1, (1, 2, 3), check_quorum=True, read_only_option=option)
    follower.receive(MsgType.HEARTBEAT, 2, 1)
    follower.node.forget_leader()
    assert follower.lead == 2
