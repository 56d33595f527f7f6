"""Tests the claims of the Raft paper. Each test name starts with the section number."""

from __future__ import annotations

import pytest

from kvorum._common.types import Index, MemberID, Term
from kvorum._member.raft.errors import ProposalDroppedError
from kvorum._member.raft.types import ConfChange, ConfChangeType, MsgType, StateType
from tests.unit.member.raft.rafttest.node_driver import (
    BASE_INDEX,
    make_entries,
    make_network,
    make_node,
)

FOLLOWER, CANDIDATE, LEADER = StateType.FOLLOWER, StateType.CANDIDATE, StateType.LEADER


def make_node_in_state(state: StateType):
    member = make_node()
    if state is CANDIDATE:
        member.node.campaign()
        member.run_until_idle()
    elif state is LEADER:
        member.win_election()
    member.take_sent()
    assert member.state is state
    return member


# --- 5.1 Raft basics: terms


@pytest.mark.parametrize("state", [FOLLOWER, CANDIDATE, LEADER])
def test_5_1_member_becomes_follower_on_higher_term(state):
    member = make_node_in_state(state)
    member.receive(MsgType.APP, 2, member.term + 5, log_term=Term(1), index=BASE_INDEX)
    assert (member.state, member.lead) == (FOLLOWER, 2)
    assert member.run_until_idle().storage.initial_state()[0].term == member.term


@pytest.mark.parametrize("state", [FOLLOWER, CANDIDATE, LEADER])
def test_5_1_message_with_stale_term_is_rejected(state):
    member = make_node_in_state(state)
    member.receive(MsgType.VOTE, 2, member.term + 5, log_term=Term(9), index=Index(9)).take_sent()
    before = member.log_terms()
    member.receive(
        MsgType.APP, 3, member.term - 1, log_term=Term(1), index=BASE_INDEX, entries=make_entries(1)
    )
    assert member.take_sent() == []
    assert (member.state, member.lead, member.log_terms()) == (FOLLOWER, 0, before)


# --- 5.2 Leader election


def test_5_2_leader_sends_heartbeats_to_all_followers():
    leader = make_node(1, (1, 2, 3), heartbeat_tick=1).win_election().receive_acks(2, 3)
    leader.take_sent()
    heartbeats = leader.tick().take_sent(MsgType.HEARTBEAT)
    assert [(m.to, m.term) for m in heartbeats] == [(2, leader.term), (3, leader.term)]


def test_5_2_follower_does_not_campaign_while_receiving_heartbeats():
    follower = make_node(1, (1, 2, 3), election_tick=10)
    for _ in range(50):
        follower.receive(MsgType.HEARTBEAT, 2, 1).tick(9)
    assert follower.state is FOLLOWER


def test_5_2_election_timeout_starts_election():
    follower = make_node(1, (1, 2, 3), 1, 2, term=2, election_tick=10).tick(19)
    requests = follower.take_sent(MsgType.VOTE)
    assert (follower.state, follower.term, follower.raft.vote) == (CANDIDATE, 3, 1)
    assert [(m.to, m.term, m.log_term, m.index) for m in requests] == [(2, 3, 2, 3), (3, 3, 2, 3)]


@pytest.mark.parametrize(
    ("size", "granted", "rejected", "state"),
    [
        (1, [], [], LEADER),
        (3, [2], [], LEADER),
        (3, [2, 3], [], LEADER),
        (5, [2, 3], [], LEADER),
        (5, [2, 3, 4], [], LEADER),
        (3, [], [2, 3], FOLLOWER),
        (5, [], [2, 3, 4, 5], FOLLOWER),
        (5, [2], [3, 4, 5], FOLLOWER),
        (3, [], [], CANDIDATE),
        (5, [2], [3, 4], CANDIDATE),
        (5, [], [2, 3], CANDIDATE),
    ],
)
def test_5_2_majority_decides_election_in_one_round(size, granted, rejected, state):
    member = make_node(1, tuple(range(1, size + 1)))
    member.node.campaign()
    member.run_until_idle()
    for voter in granted:
        member.receive(MsgType.VOTE_RESP, voter, 1)
    for voter in rejected:
        member.receive(MsgType.VOTE_RESP, voter, 1, reject=True)
    assert (member.state, member.term) == (state, 1)


def test_5_2_duplicate_vote_counts_once():
    member = make_node(1, (1, 2, 3, 4, 5))
    member.node.campaign()
    member.run_until_idle()
    for _ in range(3):
        member.receive(MsgType.VOTE_RESP, 2, 1)
    assert member.state is CANDIDATE


@pytest.mark.parametrize(
    ("vote", "candidate", "rejected"),
    [(0, 2, False), (0, 3, False), (2, 2, False), (3, 3, False), (2, 3, True), (3, 2, True)],
)
def test_5_2_follower_votes_for_one_candidate_per_term(vote, candidate, rejected):
    follower = make_node(1, (1, 2, 3), term=1, vote=vote)
    follower.receive(MsgType.VOTE, candidate, 1, log_term=Term(1), index=BASE_INDEX)
    [response] = follower.take_sent()
    assert (response.type, response.to, response.term) == (MsgType.VOTE_RESP, candidate, 1)
    assert response.reject is rejected


def test_5_2_vote_is_durable_before_it_is_sent():
    follower = make_node(1, (1, 2, 3))
    follower.receive(MsgType.VOTE, 2, 1, log_term=Term(1), index=BASE_INDEX)
    write = follower.node.take_unstable()
    assert (write.hard_state.vote, write.must_sync) == (2, True)
    assert follower.node.take_messages() == []
    assert [m.type for m in follower.node.on_persisted(write)] == [MsgType.VOTE_RESP]


@pytest.mark.parametrize("term", [1, 2])
def test_5_2_candidate_yields_to_leader_with_same_or_higher_term(term):
    candidate = make_node_in_state(CANDIDATE)
    candidate.receive(MsgType.APP, 2, term, log_term=Term(1), index=BASE_INDEX)
    assert (candidate.state, candidate.term, candidate.lead) == (FOLLOWER, term, 2)


@pytest.mark.parametrize("state", [FOLLOWER, CANDIDATE])
def test_5_2_election_timeout_is_randomized(state):
    timeouts = set()
    for seed in range(200):
        member = make_node(seed + 1, (seed + 1, 1001, 1002), election_tick=10)
        if state is CANDIDATE:
            member.node.campaign()
        timeouts.add(member.raft.randomized_election_timeout)
    assert timeouts == set(range(10, 20))


# --- 5.3 Log replication


def test_5_3_leader_appends_and_broadcasts_proposal():
    leader = make_node_in_state(LEADER).receive_acks(2, 3)
    leader.take_sent()
    last = leader.last_index
    appends = leader.propose(b"data").take_sent(MsgType.APP)
    assert leader.last_index == last + 1
    assert [(m.to, m.index, m.log_term) for m in appends] == [(2, last, 1), (3, last, 1)]
    assert all([e.data for e in m.entries] == [b"data"] for m in appends)


def test_5_3_entry_is_committed_and_applied_after_majority_ack():
    leader = make_node_in_state(LEADER).receive_acks(2, 3)
    leader.propose(b"data").take_sent()
    assert leader.applied_data() == []
    leader.receive_acks(2)
    assert (leader.committed, leader.applied_data()) == (leader.last_index, [b"data"])
    assert {m.commit for m in leader.take_sent(MsgType.APP) if not m.entries} == {leader.last_index}


def test_5_3_committing_entry_commits_preceding_entries():
    leader = make_node(1, (1, 2, 3), 1, 1, 1, term=1).win_election().receive_acks(2)
    assert leader.committed == leader.last_index
    assert [e.index for e in leader.applied] == [2, 3, 4, 5]


def test_5_3_follower_applies_committed_entries_in_order():
    follower = make_node(1, (1, 2, 3))
    follower.receive(
        MsgType.APP,
        2,
        1,
        log_term=Term(1),
        index=BASE_INDEX,
        entries=make_entries(1, 1),
        commit=Index(BASE_INDEX + 1),
    )
    assert [e.index for e in follower.run_until_idle().applied] == [2]
    follower.receive(MsgType.HEARTBEAT, 2, 1, commit=Index(BASE_INDEX + 2))
    assert [e.index for e in follower.run_until_idle().applied] == [2, 3]


@pytest.mark.parametrize(
    ("prev_term", "prev_index", "rejected", "hint"),
    [
        (1, 1, False, 0),
        (1, 2, False, 0),
        (2, 3, False, 0),
        (1, 3, True, 2),
        (3, 3, True, 3),
        (2, 4, True, 3),
    ],
)
def test_5_3_follower_rejects_append_if_previous_entry_does_not_match(
    prev_term, prev_index, rejected, hint
):
    follower = make_node(1, (1, 2, 3), 1, 2, term=2)
    follower.receive(MsgType.APP, 2, 3, log_term=Term(prev_term), index=Index(prev_index))
    [response] = follower.take_sent()
    assert (response.type, response.reject) == (MsgType.APP_RESP, rejected)
    assert response.index == prev_index
    assert response.reject_hint == hint


@pytest.mark.parametrize(
    ("prev", "sent", "log", "expected_written"),
    [
        ((2, 3), [(3, 4)], [1, 2, 3], [4]),
        ((1, 2), [(3, 3), (4, 4)], [1, 3, 4], [3, 4]),
        ((1, 1), [(1, 2)], [1, 2], []),
        ((1, 1), [(3, 2)], [3], [2]),
        ((1, 2), [(2, 3)], [1, 2], []),
    ],
)
def test_5_3_follower_replaces_only_conflicting_entries(prev, sent, log, expected_written):
    follower = make_node(1, (1, 2, 3), 1, 2, term=2)
    entries = [make_entries(term, after=index - 1)[0] for term, index in sent]
    follower.receive(
        MsgType.APP, 2, 4, log_term=Term(prev[0]), index=Index(prev[1]), entries=entries
    )
    follower.run_until_idle()
    assert follower.log_terms() == log
    written = [e.index for write in follower.writes for e in write.entries]
    assert written == expected_written
    assert [e.term for e in follower.storage.entries(Index(2), Index(2 + len(log)), 1 << 20)] == log


# The logs from Figure 7 of the paper: one for the leader of term 8, and one for each of six
# followers. The followers have missing entries, extra entries, or both.
LEADER_LOG = (1, 1, 1, 4, 4, 5, 5, 6, 6, 6)
FIGURE_7_LOGS = {
    "a": (1, 1, 1, 4, 4, 5, 5, 6, 6),
    "b": (1, 1, 1, 4),
    "c": (1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 6),
    "d": (1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 7, 7),
    "e": (1, 1, 1, 4, 4, 4, 4),
    "f": (1, 1, 1, 2, 2, 2, 3, 3, 3, 3, 3),
}


@pytest.mark.parametrize("follower", FIGURE_7_LOGS)
def test_5_3_leader_repairs_follower_logs_from_figure_7(follower):
    net = make_network()
    log = FIGURE_7_LOGS[follower]
    net.members[MemberID(1)] = make_node(1, (1, 2, 3), *LEADER_LOG, term=7)
    net.members[MemberID(2)] = make_node(2, (1, 2, 3), *log, term=log[-1])
    net.elect(1)
    assert net[1].term == 8
    net[1].propose(b"data")
    net.deliver_all()
    assert net[2].log_terms() == net[1].log_terms() == [*LEADER_LOG, 8, 8]
    assert net[2].committed == net[1].committed == net[1].last_index


def test_5_3_leader_probes_at_most_once_per_term():
    leader = make_node(1, (1, 2), 3, 3, 3, 5, 5, 5, 5, 5, term=5).win_election()
    leader.take_sent()
    # The follower's entries have the terms 1, 1, 1, 1, 2, 2. It rejects the append and sends the
    # position of its last entry as the hint.
    leader.receive(
        MsgType.APP_RESP,
        2,
        leader.term,
        reject=True,
        index=Index(9),
        reject_hint=Index(6),
        log_term=Term(2),
    )
    assert [m.index for m in leader.take_sent(MsgType.APP)] == [1]


# --- 5.4.1 Election restriction


@pytest.mark.parametrize(
    ("log", "last_term", "last_index", "rejected"),
    [
        ((1,), 1, 2, False),
        ((1,), 1, 3, False),
        ((1, 1), 1, 2, True),
        ((1,), 2, 2, False),
        ((1,), 2, 3, False),
        ((1, 1), 2, 2, False),
        ((2,), 1, 2, True),
        ((2,), 1, 3, True),
        ((2, 1), 1, 1, True),
    ],
)
def test_5_4_1_voter_rejects_candidate_with_older_log(log, last_term, last_index, rejected):
    voter = make_node(1, (1, 2), *log)
    voter.receive(MsgType.VOTE, 2, 3, log_term=Term(last_term), index=Index(last_index))
    [response] = voter.take_sent()
    assert response.reject is rejected


# --- 5.4.2 Committing entries from previous terms


@pytest.mark.parametrize(("index", "committed"), [(2, 1), (3, 1), (4, 4)])
def test_5_4_2_only_current_term_entries_commit_by_counting_replicas(index, committed):
    leader = make_node(1, (1, 2), 1, 2, term=2).win_election()
    assert leader.term == 3
    leader.receive_acks(2, index=index)
    assert leader.committed == committed


# --- 6 Cluster membership changes


def test_6_only_one_conf_change_is_pending_at_a_time():
    leader = make_node(1, (1, 2, 3)).win_election().receive_acks(2, 3)
    leader.propose_conf_change(ConfChange(node_id=MemberID(4)))
    leader.propose_conf_change(ConfChange(node_id=MemberID(5)))
    leader.run_until_idle().receive_acks(2, 3)
    assert leader.raft.tracker.config.voters == {1, 2, 3, 4}
    assert leader.applied[-1].data == b""


def test_6_leader_steps_down_once_its_removal_is_committed():
    leader = make_node(1, (1, 2, 3), step_down_on_removal=True).win_election().receive_acks(2, 3)
    leader.propose_conf_change(ConfChange(ConfChangeType.REMOVE_NODE, MemberID(1)))
    leader.run_until_idle()
    assert leader.state is LEADER
    leader.receive_acks(2, 3)
    assert leader.state is FOLLOWER
    with pytest.raises(ProposalDroppedError):
        leader.propose(b"late")


def test_6_removed_member_cannot_disrupt_follower_with_active_leader():
    net = make_network(3, check_quorum=True, pre_vote=True).elect(1)
    net.send_heartbeat(1)
    net[2].receive(MsgType.VOTE, 9, net[2].term + 7, log_term=Term(9), index=Index(99))
    assert net[2].take_sent() == []
    assert (net[2].term, net[2].lead) == (1, 1)


# --- 7 Log compaction


def test_7_follower_missing_compacted_entries_receives_snapshot():
    net = make_network().elect(1)
    net.isolate(3)
    for number in range(5):
        net[1].propose(b"%d" % number)
        net.deliver_all()
    leader = net[1]
    leader.storage.create_snapshot(Index(leader.committed), data=b"state")
    leader.storage.compact(Index(leader.committed))
    net.heal()
    net.send_heartbeat(1).send_heartbeat(1)
    assert net[3].storage.snapshot().data == b"state"
    net[1].propose(b"after")
    net.deliver_all()
    assert net[3].applied_data()[-1] == b"after"
    assert net[3].committed == net[1].committed


def test_7_snapshot_of_log_prefix_keeps_later_entries():
    follower = make_node(1, (1, 2, 3), 1, 1, 1, term=1)
    snapshot = make_node(2, (1, 2, 3), 1, 1, 1).storage.create_snapshot(Index(3), data=b"state")
    follower.receive(MsgType.SNAP, 2, 1, snapshot=snapshot)
    [response] = follower.take_sent()
    assert (response.index, follower.committed, follower.last_index) == (3, 3, 4)


# --- 8 Client interaction


def test_8_leader_appends_empty_entry_at_start_of_term():
    leader = make_node(1, (1, 2, 3), 1, 1, term=1).win_election()
    [first, _] = leader.take_sent(MsgType.APP)
    assert [(e.term, e.data) for e in first.entries] == [(2, b"")]


def test_8_read_waits_for_majority_to_confirm_leader():
    leader = make_node(1, (1, 2, 3)).win_election().receive_acks(2, 3)
    leader.take_sent()
    leader.node.read_index(b"read")
    heartbeats = leader.take_sent(MsgType.HEARTBEAT)
    assert leader.read_states == []
    leader.receive(MsgType.HEARTBEAT_RESP, 2, leader.term, context=heartbeats[0].context)
    assert [(r.index, r.context) for r in leader.run_until_idle().read_states] == [
        (leader.committed, b"read")
    ]
