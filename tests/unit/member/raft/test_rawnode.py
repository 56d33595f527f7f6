"""The interface to the server: settings, writes, messages from peers, restarts."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvorum.common.types import Index, MemberID, Term
from kvorum.member.raft import membership
from kvorum.member.raft.config import Config
from kvorum.member.raft.errors import (
    ConfChangeError,
    InvariantViolation,
    StepPeerNotFound,
)
from kvorum.member.raft.read_only import ReadOnlyOption
from kvorum.member.raft.storage import MemoryStorage
from kvorum.member.raft.types import (
    LOCAL_MSGS,
    MAX_MEMBER_ID,
    RESPONSE_MSGS,
    ConfChange,
    ConfChangeSingle,
    ConfChangeType,
    ConfChangeV2,
    ConfState,
    Entry,
    HardState,
    Message,
    MsgType,
)
from tests.unit.member.raft.raftlab.driver import BASE, Driver, ids, lone, network, storage_with

LAST = {"log_term": Term(1), "index": BASE}


# --- configuration


@pytest.mark.parametrize(
    ("wrong", "complaint"),
    [
        ({"id": 0}, "cannot use none as id"),
        ({"id": MAX_MEMBER_ID + 1}, "cannot use local target as id"),
        ({"heartbeat_tick": 0}, "heartbeat tick must be greater than 0"),
        ({"election_tick": 1}, "election tick must be greater than heartbeat tick"),
        ({"max_inflight_msgs": 0}, "max inflight messages must be greater than 0"),
        ({"max_inflight_bytes": 5}, "max inflight bytes must be >= max message size"),
        ({"read_only_option": ReadOnlyOption.LEASE_BASED}, "CheckQuorum must be enabled"),
    ],
)
def test_settings_that_cannot_work_are_refused(wrong, complaint):
    good = Config(id=MemberID(1), storage=MemoryStorage())
    with pytest.raises(ValueError, match=complaint):
        replace(good, **wrong)


# --- what must be written


def test_a_new_term_must_be_synced():
    member = lone()
    member.receive(MsgType.HEARTBEAT, 2, 1)
    write = member.node.take_unstable()
    assert (write.hard_state, write.must_sync) == (HardState(Term(1), MemberID(0), BASE), True)
    assert member.node.take_unstable() is None
    assert [m.type for m in member.node.take_messages()] == [MsgType.HEARTBEAT_RESP]
    assert not member.node.has_output()


def test_a_commit_index_alone_needs_no_sync():
    leader = lone(1, (1, 2)).win()
    leader.receive(MsgType.APP_RESP, 2, 1, index=leader.last)
    write = leader.node.take_unstable()
    assert (write.hard_state.commit, write.must_sync) == (2, False)


# --- which messages may come from outside


@pytest.mark.parametrize("kind", sorted(LOCAL_MSGS))
def test_the_local_messages_of_etcd_have_no_effect(kind):
    leader = lone().win().acknowledge(2, 3).propose(b"a")
    leader.node.take_messages()
    leader.node.take_unstable()
    before = str(leader.raft.log), str(leader.node.progress()[2])
    leader.receive(kind, 2, 1, index=leader.last, log_term=Term(1))
    assert (str(leader.raft.log), str(leader.node.progress()[2])) == before
    assert not leader.node.has_output()


@pytest.mark.parametrize("kind", sorted(RESPONSE_MSGS))
def test_strangers_may_not_answer(kind):
    with pytest.raises(StepPeerNotFound, match="peer not found"):
        lone().receive(kind, 9, 1)


# --- the core's own rules for sending


def test_messages_keep_the_rules_of_terms():
    raft = lone(1, (1, 2), term=3).raft
    with pytest.raises(InvariantViolation, match="term should be set when sending MsgVote"):
        raft.send(Message(MsgType.VOTE, MemberID(2)))
    with pytest.raises(InvariantViolation, match="term should not be set when sending MsgApp"):
        raft.send(Message(MsgType.APP, MemberID(2), term=Term(2)))
    with pytest.raises(InvariantViolation, match="should not be self-addressed"):
        raft.send(Message(MsgType.APP, MemberID(1)))


# --- starting


def test_a_member_restarts_where_it_was():
    net = network().elect(1)
    net[1].propose(b"a", b"b")
    net.run()
    old = net[2]
    again = Driver(2, old.storage, applied=3)
    assert again.raft.hard_state() == old.raft.hard_state()
    assert again.raft.log.applied == 3
    assert [e.data for e in again.settle().applied] == [b"b"]


@pytest.mark.parametrize("commit", [1, 9])
def test_a_commit_index_outside_the_log_is_a_corrupted_disk(commit):
    storage = storage_with(ConfState(voters=ids(1)), 1, base=5)
    storage.set_hard_state(HardState(Term(1), MemberID(0), Index(commit)))
    with pytest.raises(InvariantViolation, match=r"state.commit \d is out of range \[5, 6\]"):
        Driver(1, storage, applied=5)


def test_a_restored_configuration_is_compared_with_the_stored_one():
    storage = storage_with(ConfState(voters=ids(1, 2), learners=ids(2)))
    with pytest.raises(InvariantViolation, match="not equivalent"):
        Driver(1, storage)


# --- membership through the node


def test_a_change_that_does_not_fit_is_replaced_and_says_so_to_its_proposer():
    leader = lone(1, (1, 2)).win().acknowledge(2)
    marker = object()
    leader.propose_change(None, marker)
    leader.settle().acknowledge(2)
    refused = leader.applied[-1]
    assert (refused.type, refused.data) == (0, b"")
    assert refused.local is marker


def test_plain_entries_and_a_change_can_be_proposed_together():
    logged = Lines()
    leader = lone(1, (1, 2), logger=logged).win().acknowledge(2)
    context = b'it\'s "so"\n'
    entries = [
        membership.proposal(ConfChange(node_id=MemberID(3))),
        Entry(data=b"between"),
        membership.proposal(ConfChange(node_id=MemberID(4), context=context)),
    ]
    leader.node.propose(entries)
    leader.settle().acknowledge(2)
    assert leader.raft.tracker.config.voters == {1, 2, 3}
    assert leader.data() == [b"between"]
    assert logged.lines[-2] == (
        "1 ignoring conf change transition:ConfChangeTransitionAuto "
        'changes:{type:ConfChangeAddNode node_id:4} context:"it\'s \\"so\\"\\n" '
        "at config voters=(1 2): possible unapplied conf change at index 3 (applied to 2)"
    )


def test_a_new_leader_takes_no_change_beside_the_one_in_its_log():
    """Which a former leader has left there, and which may still be committed."""
    left = membership.proposal(ConfChange(node_id=MemberID(4)))
    left.term, left.index = Term(1), Index(2)
    member = lone(1, (1, 2, 3)).receive(MsgType.APP, 2, 1, entries=[left], **LAST)
    member.settle().win()
    member.propose_change(ConfChange(node_id=MemberID(5)))
    member.settle().acknowledge(2, 3)
    assert member.raft.tracker.config.voters == {1, 2, 3, 4}


class Lines:
    """A logger that keeps what it is told."""

    def __init__(self) -> None:
        self.lines: list[str] = []

    def info(self, msg: str, /) -> None:
        self.lines.append(msg)

    debug = warn = error = info


def test_a_leader_without_voters_does_nothing():
    leader = lone(1, (1,)).win()
    tracker = leader.raft.tracker
    config = tracker.config._replace(voters=frozenset())
    assert membership.switch(leader.raft, (config, tracker.progress)).voters == ()
    assert leader.take() == []


def test_an_unchecked_change_is_appended_and_refused_when_it_is_applied():
    leader = lone(1, (1, 2), disable_conf_change_validation=True).win().acknowledge(2)
    leader.propose_change(None)
    with pytest.raises(ConfChangeError, match="can't leave a non-joint config"):
        leader.settle().acknowledge(2)


def test_a_joint_configuration_is_not_left_while_leadership_is_handed_over():
    leader = lone(1, (1, 2, 3)).win().acknowledge(2, 3)
    changes = tuple(
        ConfChangeSingle(kind, MemberID(member))
        for kind, member in ((ConfChangeType.ADD_NODE, 4), (ConfChangeType.REMOVE_NODE, 3))
    )
    leader.propose_change(ConfChangeV2(changes=changes))
    leader.settle()
    leader.raft.lead_transferee = MemberID(2)
    leader.acknowledge(2, 3, index=leader.last)
    assert leader.raft.tracker.config.joint()
    assert leader.last == 3
    leader.tick(10)
    leader.raft.lead_transferee = MemberID(0)
    leader.propose(b"next").settle().acknowledge(2, 3)
    leader.acknowledge(2, 3, 4)
    assert str(leader.raft.tracker.config) == "voters=(1 2 4)"


def test_a_removed_transferee_ends_the_transfer():
    leader = lone(1, (1, 2, 3)).win().acknowledge(2, 3)
    leader.raft.lead_transferee = MemberID(3)
    leader.node.apply_conf_change(ConfChange(ConfChangeType.REMOVE_NODE, MemberID(3)))
    assert leader.raft.lead_transferee == 0
