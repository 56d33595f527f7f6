"""Tests linearizable reads (ReadIndex): which index is returned, and when."""

from __future__ import annotations

import pytest

from kvorum._common.types import Index, MemberID
from kvorum._member.raft import read_index
from kvorum._member.raft.membership import make_conf_change_entry
from kvorum._member.raft.read_only import ReadIndexQueue, ReadOnlyOption
from kvorum._member.raft.tracker import MembershipConfig
from kvorum._member.raft.types import ConfChange, ConfChangeType, Entry, Message, MsgType, StateType
from tests.unit.member.raft.rafttest.node_driver import RaftNodeDriver, make_network, make_node

LEASE_READ_CONFIG = {"check_quorum": True, "read_only_option": ReadOnlyOption.LEASE_BASED}


def get_read_states(member: RaftNodeDriver) -> list[tuple[int, bytes]]:
    member.run_until_idle()
    return [(read.index, read.context) for read in member.read_states]


@pytest.mark.parametrize("config", [{}, LEASE_READ_CONFIG])
@pytest.mark.parametrize("reader_id", [1, 2])
def test_read_index_returns_leader_commit_index_on_every_member(config, reader_id):
    net = make_network(3, **config).elect(1)
    net[1].propose(b"data")
    net.deliver_all()
    net[reader_id].node.read_index(b"who")
    net.deliver_all()
    assert get_read_states(net[reader_id]) == [(net[1].committed, b"who")]


def test_lease_based_read_sends_no_messages():
    leader = make_node(1, (1, 2, 3), **LEASE_READ_CONFIG).win_election().receive_acks(2, 3)
    leader.take_sent()
    leader.node.read_index(b"r")
    assert leader.take_sent() == []
    assert get_read_states(leader) == [(leader.committed, b"r")]


def test_isolated_leader_does_not_serve_reads():
    net = make_network().elect(1)
    net.isolate(1)
    net[1].node.read_index(b"r")
    net.send_heartbeat(1)
    assert get_read_states(net[1]) == []
    net.heal()
    net.send_heartbeat(1)
    assert get_read_states(net[1]) == [(net[1].committed, b"r")]


def test_heartbeat_round_confirms_all_earlier_reads():
    leader = make_node(1, (1, 2, 3)).win_election().receive_acks(2, 3)
    for context in (b"a", b"b", b"c"):
        leader.node.read_index(context)
    heartbeats = [m for m in leader.take_sent(MsgType.HEARTBEAT) if m.to == 2]
    leader.receive(MsgType.HEARTBEAT_RESP, 2, 1, context=heartbeats[1].context)
    assert [context for _, context in get_read_states(leader)] == [b"a", b"b"]
    leader.receive(MsgType.HEARTBEAT_RESP, 3, 1, context=heartbeats[0].context)
    assert len(get_read_states(leader)) == 2
    leader.receive(MsgType.HEARTBEAT_RESP, 3, 1, context=heartbeats[2].context)
    assert [context for _, context in get_read_states(leader)] == [b"a", b"b", b"c"]


def test_next_heartbeat_confirms_read_after_lost_round():
    net = make_network().elect(1)
    net.drop_message_types(MsgType.HEARTBEAT)
    net[1].node.read_index(b"r")
    net.deliver_all()
    assert get_read_states(net[1]) == []
    net.heal()
    net.send_heartbeat(1)
    assert len(get_read_states(net[1])) == 1


def test_response_with_missing_or_unknown_context_confirms_no_reads():
    leader = make_node(1, (1, 2, 3)).win_election().receive_acks(2, 3)
    leader.node.read_index(b"r")
    for context in (b"", b"short", (99).to_bytes(8, "little")):
        leader.receive(MsgType.HEARTBEAT_RESP, 2, 1, context=context)
    assert get_read_states(leader) == []


def test_reads_wait_for_first_commit_in_term():
    leader = make_node(1, (1, 2, 3), 1, 1, term=1).win_election()
    leader.node.read_index(b"r")
    assert leader.take_sent(MsgType.HEARTBEAT) == []
    leader.receive_acks(2)
    heartbeats = leader.take_sent(MsgType.HEARTBEAT)
    leader.receive(MsgType.HEARTBEAT_RESP, 2, leader.term, context=heartbeats[0].context)
    assert get_read_states(leader) == [(leader.last_index, b"r")]


def test_sole_voter_read_waits_for_first_commit_in_term():
    # The member restarts after a crash. All of its entries were already committed and visible to
    # clients, but the commit index on disk lags behind.
    member = make_node(1, (1,), 1, 1, 1, term=1, commit=2)
    member.node.campaign()
    member.handle_write(member.node.take_unstable())
    assert (member.state, member.committed) == (StateType.LEADER, 2)
    member.node.read_index(b"r")
    assert member.raft.read_states == []
    assert get_read_states(member) == [(5, b"r")]


@pytest.mark.parametrize("entries", [[], [Entry(), Entry()]])
def test_malformed_request_is_ignored(entries):
    leader = make_node(1, (1,)).win_election()
    leader.node.step(Message(MsgType.READ_INDEX, MemberID(1), MemberID(2), entries=entries))
    assert leader.take_sent(MsgType.READ_INDEX_RESP) == []


def test_sole_voter_serves_local_and_learner_reads_immediately():
    leader = make_node(1, (1,), learners=(2,)).win_election()
    leader.take_sent()
    leader.node.read_index(b"own")
    request = Message(MsgType.READ_INDEX, MemberID(1), MemberID(2), entries=[Entry(data=b"2")])
    leader.node.step(request)
    assert get_read_states(leader) == [(leader.committed, b"own")]
    [response] = leader.take_sent(MsgType.READ_INDEX_RESP)
    assert (response.to, response.index, response.entries[0].data) == (2, leader.committed, b"2")


def test_shrinking_quorum_releases_reads_waiting_for_first_commit():
    leader = make_node(1, (1, 2), 1, term=1).win_election()
    leader.node.read_index(b"r")
    leader.run_until_idle()
    leader.node.apply_conf_change(ConfChange(ConfChangeType.REMOVE_NODE, MemberID(2)))
    assert get_read_states(leader) == [(leader.last_index, b"r")]


def test_follower_without_leader_drops_read_request():
    follower = make_node()
    follower.node.read_index(b"r")
    assert follower.take_sent() == []


def test_malformed_response_is_ignored():
    follower = make_node()
    follower.receive(MsgType.HEARTBEAT, 2, 1)
    for entries in ([], [Entry(), Entry()]):
        follower.receive(MsgType.READ_INDEX_RESP, 2, 1, index=Index(3), entries=entries)
    assert get_read_states(follower) == []


@pytest.mark.parametrize("committed", [True, False])
@pytest.mark.interpreted_only
def test_waiting_reads_are_bounded(monkeypatch, committed):
    monkeypatch.setattr(read_index, "MAX_WAITING_READS", 3)
    leader = make_node(1, (1, 2, 3), 1, term=1).win_election()
    if committed:
        leader.receive_acks(2, 3)
    for number in range(9):
        leader.node.read_index(b"%d" % number)
    assert len(leader.raft.read_only) + len(leader.raft.pending_reads) == 3


def test_reads_from_earlier_term_are_not_confirmed_after_reelection():
    leader = make_node(1, (1, 2, 3)).win_election().receive_acks(2, 3)
    leader.node.read_index(b"old")
    context = leader.take_sent(MsgType.HEARTBEAT)[0].context
    leader.receive(MsgType.HEARTBEAT, 2, 5).run_until_idle()
    leader.win_election().receive_acks(2, 3)
    leader.receive(MsgType.HEARTBEAT_RESP, 2, leader.term, context=context)
    assert get_read_states(leader) == []


def test_stale_ack_does_not_override_newer_ack():
    queue = ReadIndexQueue()
    config = MembershipConfig(voters=frozenset({MemberID(1)}))
    for _ in range(2):
        queue.add(Message(MsgType.READ_INDEX), Index(1))
    newest = queue.heartbeat_context()
    queue.acknowledge(MemberID(1), newest)
    queue.acknowledge(MemberID(1), (1).to_bytes(8, "little"))
    assert len(queue.pop_confirmed(config)) == 2
    assert (queue.heartbeat_context(), len(queue)) == (b"", 0)


def test_follower_read_needs_no_heartbeats_with_three_voters():
    net = make_network(3, confirms_own_reads=True).elect(1)
    net[2].node.read_index(b"r")
    (request,) = net[2].take_sent()
    net[1].node.step(request)
    (response,) = net[1].take_sent()
    net[2].node.step(response)
    assert get_read_states(net[2]) == [(net[1].committed, b"r")]


def is_confirmed_at_once(leader: RaftNodeDriver, sender: int = 2, term: int | None = 1) -> bool:
    leader.take_sent()
    context = b"" if term is None else term.to_bytes(8, "little")
    leader.receive(MsgType.READ_INDEX, sender, 0, entries=[Entry(data=b"r")], context=context)
    return bool(leader.take_sent(MsgType.READ_INDEX_RESP) or get_read_states(leader))


@pytest.mark.parametrize("voters", [2, 3, 4, 5])
def test_follower_confirms_its_read_only_with_three_voters(voters):
    assert is_confirmed_at_once(make_network(voters).elect(1)[1]) == (voters == 3)


@pytest.mark.parametrize(("sender", "term"), [(2, None), (2, 0), (2, 2), (1, 1), (4, 1), (9, 1)])
def test_only_another_voter_in_the_same_term_confirms_its_read(sender, term):
    leader = make_node(1, (1, 2, 3), learners=(4,)).win_election().receive_acks(2, 3, 4)
    assert not is_confirmed_at_once(leader, sender, term)
    assert is_confirmed_at_once(leader)


def test_follower_confirms_its_read_only_in_a_steady_state():
    leader = make_node(1, (1, 2, 3)).win_election()
    assert not is_confirmed_at_once(leader), "nothing is committed in this term"
    assert not is_confirmed_at_once(leader.receive_acks(3)), "the follower is being probed"
    assert is_confirmed_at_once(leader.receive_acks(2))
    leader.node.propose([make_conf_change_entry(ConfChange(ConfChangeType.ADD_NODE, MemberID(4)))])
    assert not is_confirmed_at_once(leader), "a change is pending"


def test_follower_request_does_not_confirm_reads_of_the_leader():
    """The request may be older than those reads, on which the renewal of leases depends."""
    leader = make_network(3, confirms_own_reads=True).elect(1)[1]
    leader.node.read_index(b"own")
    assert is_confirmed_at_once(leader)
    assert get_read_states(leader) == []
