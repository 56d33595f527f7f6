"""Tests `RawNode`, the server's interface to Raft: settings, writes, peer messages and restarts."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvorum._common.types import Index, MemberID, Term
from kvorum._member.raft import membership
from kvorum._member.raft.config import Config
from kvorum._member.raft.errors import (
    ConfChangeError,
    InvariantViolationError,
    StepPeerNotFoundError,
)
from kvorum._member.raft.read_only import ReadOnlyOption
from kvorum._member.raft.storage import MemoryStorage
from kvorum._member.raft.types import (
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
from tests.unit.member.raft.rafttest.node_driver import (
    BASE_INDEX,
    RaftNodeDriver,
    make_network,
    make_node,
    make_storage,
    to_member_ids,
)

BASE_LOG_POSITION = {"log_term": Term(1), "index": BASE_INDEX}


# --- configuration


@pytest.mark.parametrize(
    ("overrides", "error_text"),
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
def test_invalid_config_is_rejected(overrides, error_text):
    valid_config = Config(id=MemberID(1), storage=MemoryStorage())
    with pytest.raises(ValueError, match=error_text):
        replace(valid_config, **overrides)


# --- persistence


def test_new_term_requires_sync():
    member = make_node()
    member.receive(MsgType.HEARTBEAT, 2, 1)
    write = member.node.take_unstable()
    assert (write.hard_state, write.must_sync) == (
        HardState(Term(1), MemberID(0), BASE_INDEX),
        True,
    )
    assert member.node.take_unstable() is None
    assert [m.type for m in member.node.take_messages()] == [MsgType.HEARTBEAT_RESP]
    assert not member.node.has_output()


def test_commit_index_change_does_not_require_sync():
    leader = make_node(1, (1, 2)).win_election()
    leader.receive(MsgType.APP_RESP, 2, 1, index=leader.last_index)
    write = leader.node.take_unstable()
    assert (write.hard_state.commit, write.must_sync) == (2, False)


# --- incoming messages


@pytest.mark.parametrize("msg_type", sorted(LOCAL_MSGS))
def test_etcd_local_messages_have_no_effect(msg_type):
    leader = make_node().win_election().receive_acks(2, 3).propose(b"a")
    leader.node.take_messages()
    leader.node.take_unstable()
    before = str(leader.raft.log), str(leader.node.progress()[2])
    leader.receive(msg_type, 2, 1, index=leader.last_index, log_term=Term(1))
    assert (str(leader.raft.log), str(leader.node.progress()[2])) == before
    assert not leader.node.has_output()


@pytest.mark.parametrize("msg_type", sorted(RESPONSE_MSGS))
def test_responses_from_non_members_are_rejected(msg_type):
    with pytest.raises(StepPeerNotFoundError, match="peer not found"):
        make_node().receive(msg_type, 9, 1)


# --- outgoing messages


def test_send_validates_term_and_recipient():
    raft = make_node(1, (1, 2), term=3).raft
    with pytest.raises(InvariantViolationError, match="term should be set when sending MsgVote"):
        raft.send(Message(MsgType.VOTE, MemberID(2)))
    with pytest.raises(InvariantViolationError, match="term should not be set when sending MsgApp"):
        raft.send(Message(MsgType.APP, MemberID(2), term=Term(2)))
    with pytest.raises(InvariantViolationError, match="should not be self-addressed"):
        raft.send(Message(MsgType.APP, MemberID(1)))


# --- startup


def test_restart_restores_hard_state_and_applied_index():
    net = make_network().elect(1)
    net[1].propose(b"a", b"b")
    net.deliver_all()
    old = net[2]
    restarted = RaftNodeDriver(2, old.storage, applied=3)
    assert restarted.raft.hard_state() == old.raft.hard_state()
    assert restarted.raft.log.applied == 3
    assert [e.data for e in restarted.run_until_idle().applied] == [b"b"]


@pytest.mark.parametrize("commit", [1, 9])
def test_startup_rejects_commit_index_outside_log(commit):
    storage = make_storage(ConfState(voters=to_member_ids(1)), 1, base=5)
    storage.set_hard_state(HardState(Term(1), MemberID(0), Index(commit)))
    with pytest.raises(InvariantViolationError, match=r"state.commit \d is out of range \[5, 6\]"):
        RaftNodeDriver(1, storage, applied=5)


def test_startup_rejects_inconsistent_conf_state():
    storage = make_storage(ConfState(voters=to_member_ids(1, 2), learners=to_member_ids(2)))
    with pytest.raises(InvariantViolationError, match="not equivalent"):
        RaftNodeDriver(1, storage)


# --- membership changes


def test_invalid_conf_change_becomes_empty_entry_with_same_local_context():
    leader = make_node(1, (1, 2)).win_election().receive_acks(2)
    marker = object()
    leader.propose_conf_change(None, marker)
    leader.run_until_idle().receive_acks(2)
    rejected = leader.applied[-1]
    assert (rejected.type, rejected.data) == (0, b"")
    assert rejected.local is marker


def test_normal_entries_and_conf_change_can_be_proposed_together():
    logger = RecordingLogger()
    leader = make_node(1, (1, 2), logger=logger).win_election().receive_acks(2)
    context = b'it\'s "so"\n'
    entries = [
        membership.make_conf_change_entry(ConfChange(node_id=MemberID(3))),
        Entry(data=b"between"),
        membership.make_conf_change_entry(ConfChange(node_id=MemberID(4), context=context)),
    ]
    leader.node.propose(entries)
    leader.run_until_idle().receive_acks(2)
    assert leader.raft.tracker.config.voters == {1, 2, 3}
    assert leader.applied_data() == [b"between"]
    assert logger.lines[-2] == (
        "1 ignoring conf change transition:ConfChangeTransitionAuto "
        'changes:{type:ConfChangeAddNode node_id:4} context:"it\'s \\"so\\"\\n" '
        "at config voters=(1 2): possible unapplied conf change at index 3 (applied to 2)"
    )


def test_new_leader_rejects_conf_change_while_inherited_one_is_pending():
    """A change that the previous leader left in the log may still be committed."""
    inherited = membership.make_conf_change_entry(ConfChange(node_id=MemberID(4)))
    inherited.term, inherited.index = Term(1), Index(2)
    member = make_node(1, (1, 2, 3)).receive(
        MsgType.APP, 2, 1, entries=[inherited], **BASE_LOG_POSITION
    )
    member.run_until_idle().win_election()
    member.propose_conf_change(ConfChange(node_id=MemberID(5)))
    member.run_until_idle().receive_acks(2, 3)
    assert member.raft.tracker.config.voters == {1, 2, 3, 4}


class RecordingLogger:
    """A logger that records all messages."""

    def __init__(self) -> None:
        self.lines: list[str] = []

    def info(self, msg: str, /) -> None:
        self.lines.append(msg)

    debug = warn = error = info


def test_leader_without_voters_sends_nothing():
    leader = make_node(1, (1,)).win_election()
    tracker = leader.raft.tracker
    config = tracker.config._replace(voters=frozenset())
    assert membership.switch_to_config(leader.raft, (config, tracker.progress)).voters == ()
    assert leader.take_sent() == []


def test_unvalidated_conf_change_fails_when_applied():
    leader = (
        make_node(1, (1, 2), disable_conf_change_validation=True).win_election().receive_acks(2)
    )
    leader.propose_conf_change(None)
    with pytest.raises(ConfChangeError, match="can't leave a non-joint config"):
        leader.run_until_idle().receive_acks(2)


def test_joint_config_is_not_left_during_leader_transfer():
    leader = make_node(1, (1, 2, 3)).win_election().receive_acks(2, 3)
    changes = tuple(
        ConfChangeSingle(change_type, MemberID(member))
        for change_type, member in ((ConfChangeType.ADD_NODE, 4), (ConfChangeType.REMOVE_NODE, 3))
    )
    leader.propose_conf_change(ConfChangeV2(changes=changes))
    leader.run_until_idle()
    leader.raft.lead_transferee = MemberID(2)
    leader.receive_acks(2, 3, index=leader.last_index)
    assert leader.raft.tracker.config.is_joint()
    assert leader.last_index == 3
    leader.tick(10)
    leader.raft.lead_transferee = MemberID(0)
    leader.propose(b"next").run_until_idle().receive_acks(2, 3)
    leader.receive_acks(2, 3, 4)
    assert str(leader.raft.tracker.config) == "voters=(1 2 4)"


def test_removing_transferee_aborts_transfer():
    leader = make_node(1, (1, 2, 3)).win_election().receive_acks(2, 3)
    leader.raft.lead_transferee = MemberID(3)
    leader.node.apply_conf_change(ConfChange(ConfChangeType.REMOVE_NODE, MemberID(3)))
    assert leader.raft.lead_transferee == 0
