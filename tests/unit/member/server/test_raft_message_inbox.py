"""Tests for the inbox, which decides when messages and proposals are passed to Raft."""

from __future__ import annotations

import pytest

from kvorum._common import errors
from kvorum._common.types import Index, MemberID, Term
from kvorum._member.raft.codec import encode_conf_change
from kvorum._member.raft.config import Config
from kvorum._member.raft.rawnode import RawNode
from kvorum._member.raft.storage import MemoryStorage
from kvorum._member.raft.types import (
    ConfChange,
    ConfChangeType,
    ConfState,
    Entry,
    EntryType,
    Message,
    MsgType,
    Snapshot,
    SnapshotMetadata,
)
from kvorum._member.server.consensus import inbox as inbox_module
from kvorum._member.server.consensus.inbox import RaftInbox
from kvorum._member.server.consensus.proposer import Proposer
from kvorum._member.server.consensus.request_codec import RequestIdGenerator
from kvorum._member.server.errors import ApplyError
from kvorum._wire.pb import etcdserverpb as pb
from tests.unit.member.server.caller_and_store_fixtures import RecordingCaller

LOCAL_ID, LEADER_ID, PEER_ID = MemberID(1), MemberID(2), MemberID(3)


class InboxHarness:
    """A Raft node and its inbox, in a cluster made up of ``voters``."""

    def __init__(self, *voters: MemberID) -> None:
        self.wake_count = 0
        self.proposer = Proposer(
            RequestIdGenerator(LOCAL_ID, 0), max_request_bytes=1000, clock=lambda: 0.0
        )
        storage = MemoryStorage()
        state = ConfState(voters)
        storage.apply_snapshot(Snapshot(metadata=SnapshotMetadata(state, Index(1), Term(1))))
        self.node = RawNode(Config(id=LOCAL_ID, storage=storage))
        self.storage = storage
        self.connected = True
        self.inbox = RaftInbox(
            self.node,
            self.proposer,
            wake=self._wake,
            on_message=lambda message: None,
            is_connected=lambda member: self.connected,
            validate_entry=self.validate_entry,
        )

    def _wake(self) -> None:
        self.wake_count += 1

    def validate_entry(self, entry: Entry) -> None:
        if entry.data.startswith(b"?"):
            raise ApplyError(entry.data.decode())

    def process_raft_output(self) -> list[Message]:
        """Process all pending Raft output and return the messages for peers."""
        sent = []
        node = self.node
        while node.has_output():
            sent += node.take_messages()
            if (write := node.take_unstable()) is not None:
                self.storage.append(write.entries)
                sent += node.on_persisted(write)
            for entry in node.take_committed():
                if entry.type is not EntryType.NORMAL:
                    node.apply_conf_change(ConfChange())
                node.on_applied(entry.index)
        return sent

    def become_leader(self) -> InboxHarness:
        self.node.campaign()
        self.process_raft_output()
        return self

    def become_follower(self) -> InboxHarness:
        self.node.step(Message(MsgType.HEARTBEAT, LOCAL_ID, LEADER_ID, Term(5)))
        self.process_raft_output()
        return self

    def propose_put(self, key: str) -> RecordingCaller:
        caller = RecordingCaller()
        request = pb.PutRequest(key=key.encode())
        self.proposer.propose("put", request, caller)
        return caller

    def propose_member_update(self, member: int) -> RecordingCaller:
        caller = RecordingCaller()
        kind = ConfChangeType.UPDATE_NODE
        self.proposer.propose_conf_change(ConfChange(kind, MemberID(member)), caller)
        return caller

    def get_log_entries(self) -> list[Entry]:
        last = self.storage.last_index()
        first = self.storage.first_index()
        return self.storage.entries(first, Index(last + 1), 1 << 30) if last >= first else []

    def count_conf_changes(self) -> int:
        return sum(entry.type is not EntryType.NORMAL for entry in self.get_log_entries())


def make_proposal(*data: bytes) -> Message:
    return Message(
        MsgType.PROP, LOCAL_ID, PEER_ID, entries=[Entry(data=payload) for payload in data]
    )


def make_conf_change_proposal(member: int) -> Message:
    kind, data = encode_conf_change(ConfChange(ConfChangeType.UPDATE_NODE, MemberID(member)))
    return Message(MsgType.PROP, LOCAL_ID, PEER_ID, entries=[Entry(type=kind, data=data)])


def test_forwarded_proposals_are_batched_with_local_ones() -> None:
    harness = InboxHarness(LOCAL_ID).become_leader()
    harness.propose_put("own")
    harness.inbox.receive(make_proposal(b"x", b"y"))
    harness.inbox.receive(make_proposal(b"z"))
    assert harness.wake_count == 1
    harness.inbox.step_messages()
    before = len(harness.get_log_entries())
    harness.inbox.flush_proposals(writing=True)
    assert not harness.node.has_output()  # proposals are held until the current write ends
    harness.inbox.flush_proposals(writing=False)
    harness.process_raft_output()
    assert [entry.data for entry in harness.get_log_entries()[before:]][1:] == [b"x", b"y", b"z"]


def test_proposals_wait_while_leader_is_unreachable() -> None:
    """A proposal sent to an unreachable leader would be lost, so it stays in the queue."""
    harness = InboxHarness(LOCAL_ID, LEADER_ID, PEER_ID).become_follower()
    harness.connected = False
    harness.propose_put("a")
    harness.inbox.flush_proposals(writing=False)
    assert not harness.process_raft_output()
    harness.connected = True
    harness.inbox.flush_proposals(writing=False)
    (message,) = harness.process_raft_output()
    assert message.type is MsgType.PROP


def test_expired_proposals_are_dropped() -> None:
    harness = InboxHarness(LOCAL_ID, LEADER_ID, PEER_ID)
    caller, change = harness.propose_put("a"), harness.propose_member_update(7)
    harness.proposer.expire(1.0, lambda *_: errors.Timeout)
    assert caller.error_message == change.error_message == errors.Timeout.message
    harness.become_follower()
    harness.inbox.flush_proposals(writing=False)
    assert all(m.type is not MsgType.PROP for m in harness.process_raft_output())


def test_conf_changes_are_proposed_serially() -> None:
    harness = InboxHarness(LOCAL_ID).become_leader()
    harness.propose_member_update(7)
    harness.propose_member_update(8)
    harness.inbox.receive(make_conf_change_proposal(9))
    harness.inbox.step_messages()
    for proposed in (1, 2, 3, 3):
        harness.inbox.flush_proposals(writing=False)
        # A second flush proposes nothing, because the previous change has not been applied yet.
        harness.inbox.flush_proposals(writing=False)
        harness.process_raft_output()
        assert harness.count_conf_changes() == proposed


def test_deposed_leader_forwards_only_its_own_proposals() -> None:
    harness = InboxHarness(LOCAL_ID).become_leader()
    harness.propose_member_update(7)
    harness.propose_member_update(8)
    harness.inbox.receive(make_proposal(b"x"))
    harness.inbox.step_messages()
    harness.inbox.flush_proposals(writing=True)
    harness.process_raft_output()
    harness.become_follower()
    harness.inbox.flush_proposals(writing=False)
    (message,) = harness.process_raft_output()
    assert message.to == LEADER_ID
    assert [entry.type for entry in message.entries] == [EntryType.CONF_CHANGE] * 2
    assert not harness.proposer.forwarded


def test_proposals_wait_during_leader_transfer() -> None:
    harness = InboxHarness(LOCAL_ID, LEADER_ID, PEER_ID)
    harness.node.campaign()
    harness.process_raft_output()
    vote = Message(MsgType.VOTE_RESP, LOCAL_ID, LEADER_ID, harness.node.raft.term)
    harness.node.step(vote)
    harness.process_raft_output()
    harness.node.transfer_leader(LEADER_ID)
    caller = harness.propose_put("a")
    harness.inbox.receive(make_proposal(b"x"))
    harness.inbox.step_messages()
    harness.inbox.flush_proposals(writing=False)
    assert all(
        not message.entries
        for message in harness.process_raft_output()
        if message.type is MsgType.PROP
    )
    harness.node.step(Message(MsgType.HEARTBEAT, LOCAL_ID, LEADER_ID, vote.term + 1))
    harness.inbox.flush_proposals(writing=False)
    (message,) = [m for m in harness.process_raft_output() if m.type is MsgType.PROP]
    assert len(message.entries) == 2
    assert caller.responses == []


def test_forwarded_proposals_wait_limited_time_for_transferee() -> None:
    harness = InboxHarness(LOCAL_ID, LEADER_ID, PEER_ID)
    harness.inbox.last_transfer_term = Term(99)
    harness.inbox.receive(make_proposal(b"x"))
    harness.inbox.step_messages()
    for _ in range(20):
        harness.inbox.flush_proposals(writing=False)
        harness.inbox.tick()
    harness.become_follower()
    harness.inbox.flush_proposals(writing=False)
    (message,) = harness.process_raft_output()
    assert [entry.data for entry in message.entries] == [b"x"]
    harness.node.forget_leader()
    harness.inbox.receive(make_proposal(b"y"))
    harness.inbox.step_messages()
    for _ in range(21):
        harness.inbox.tick()
    assert harness.inbox.dropped == 1
    harness.become_follower()
    harness.inbox.flush_proposals(writing=False)
    assert not harness.process_raft_output()


def test_leader_with_stalled_disk_keeps_forwarded_proposals() -> None:
    """Forwarded proposals must not expire while they wait in the inbox, just as they would not
    expire once they were in the log. Their clients may keep waiting for much longer than an
    election timeout."""
    harness = InboxHarness(LOCAL_ID).become_leader()
    before = len(harness.get_log_entries())
    harness.inbox.receive(make_proposal(b"x"))
    harness.inbox.step_messages()
    for _ in range(100):
        harness.inbox.flush_proposals(writing=True)
        harness.inbox.tick()
    harness.inbox.flush_proposals(writing=False)
    harness.process_raft_output()
    assert [entry.data for entry in harness.get_log_entries()[before:]] == [b"x"]
    assert harness.inbox.dropped == 0


@pytest.mark.parametrize(
    "message",
    [
        Message(MsgType.HUP, LOCAL_ID, PEER_ID),  # peers are not allowed to send this type
        # The sender is not a member of the cluster.
        Message(MsgType.APP_RESP, LOCAL_ID, MemberID(99), Term(2), index=Index(1)),
    ],
)
def test_messages_rejected_by_raft_are_ignored(message: Message) -> None:
    harness = InboxHarness(LOCAL_ID, LEADER_ID, PEER_ID)
    harness.inbox.receive(message)
    harness.inbox.step_messages()
    assert not harness.process_raft_output()


@pytest.mark.interpreted_only
def test_all_queues_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(inbox_module, "MAX_QUEUED_MESSAGES", 2)
    monkeypatch.setattr(inbox_module, "MAX_FORWARDED_PROPOSALS", 3)
    monkeypatch.setattr(inbox_module, "MAX_CONF_CHANGES", 1)
    harness = InboxHarness(LOCAL_ID).become_leader()
    for _ in range(3):
        harness.inbox.receive(make_proposal(b"x", b"y"))
    assert harness.inbox.dropped == 1
    harness.inbox.step_messages()
    assert harness.inbox.dropped == 2
    for member in (7, 8):
        harness.inbox.receive(make_conf_change_proposal(member))
    harness.inbox.step_messages()
    assert harness.inbox.dropped == 3
    harness.inbox.flush_proposals(writing=False)
    harness.process_raft_output()
    assert harness.count_conf_changes() == 1
