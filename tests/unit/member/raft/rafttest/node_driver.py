"""Drivers for running a single Raft node (including its storage) or a network of nodes."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from random import Random
from typing import Any

from kvorum._common.types import Index, MemberID, Term
from kvorum._member.raft.codec import decode_entry_conf_change
from kvorum._member.raft.config import Config
from kvorum._member.raft.membership import make_conf_change_entry
from kvorum._member.raft.message_validation import validate_message
from kvorum._member.raft.rawnode import PendingStorageWrite, RawNode
from kvorum._member.raft.storage import MemoryStorage
from kvorum._member.raft.types import (
    AnyConfChange,
    ConfState,
    Entry,
    EntryType,
    HardState,
    Message,
    MsgType,
    ReadState,
    Snapshot,
    SnapshotMetadata,
    StateType,
)

BASE_INDEX = Index(1)
"""The index of the snapshot that every member starts from. That snapshot has term 1 and contains
the cluster configuration."""


def to_member_ids(*numbers: int) -> tuple[MemberID, ...]:
    return tuple(MemberID(number) for number in numbers)


def make_entries(*terms: int, after: int = BASE_INDEX) -> list[Entry]:
    """Return one entry for each of ``terms``, with consecutive indexes starting at ``after +
    1``."""
    return [
        Entry(Term(term), Index(index), data=b"%d.%d" % (term, index))
        for index, term in enumerate(terms, after + 1)
    ]


def make_storage(conf_state: ConfState, *terms: int, base: int = BASE_INDEX) -> MemoryStorage:
    storage = MemoryStorage()
    meta = SnapshotMetadata(conf_state, Index(base), Term(1 if base else 0))
    storage.apply_snapshot(Snapshot(b"", meta))
    storage.append(make_entries(*terms, after=base))
    return storage


def persist_write(storage: MemoryStorage, write: PendingStorageWrite) -> None:
    """Apply ``write`` to the storage, as a server would after syncing it to disk."""
    if write.snapshot is not None:
        storage.apply_snapshot(write.snapshot)
    storage.append(write.entries)
    if write.hard_state is not None:
        storage.set_hard_state(write.hard_state)


class RaftNodeDriver:
    """Drives one node: persists and applies entries immediately, and collects outgoing messages."""

    def __init__(
        self, member_id: int, storage: MemoryStorage, applied: int = BASE_INDEX, **config: Any
    ) -> None:
        config.setdefault("rng", Random(member_id))
        self.id = MemberID(member_id)
        self.storage = storage
        self.config = Config(id=self.id, storage=storage, applied=Index(applied), **config)
        self.node = RawNode(self.config)
        self.raft = self.node.raft
        self.sent: list[Message] = []
        self.applied: list[Entry] = []
        self.read_states: list[ReadState] = []
        self.writes: list[PendingStorageWrite] = []

    def run_until_idle(self) -> RaftNodeDriver:
        """Process the node's pending work until none is left."""
        node = self.node
        while True:
            if node.has_output():
                self.read_states += node.take_read_states()
                self.sent += node.take_messages()
                if (write := node.take_unstable()) is not None:
                    self.handle_write(write)
            elif batch := node.take_committed():
                self.apply_entries(batch)
            else:
                return self

    def handle_write(self, write: PendingStorageWrite) -> None:
        self.writes.append(write)
        persist_write(self.storage, write)
        self.sent += self.node.on_persisted(write)

    def apply_entries(self, entries: list[Entry]) -> None:
        for entry in entries:
            self.applied.append(entry)
            if entry.type is not EntryType.NORMAL:
                self.node.apply_conf_change(decode_entry_conf_change(entry))
        self.node.on_applied(entries[-1].index)

    # --- actions and queries for tests

    def take_sent(self, *msg_types: MsgType) -> list[Message]:
        """Run until idle, then drain the sent messages and return them, optionally filtered by
        type."""
        self.run_until_idle()
        sent, self.sent = self.sent, []
        return [m for m in sent if not msg_types or m.type in msg_types]

    def receive(
        self, msg_type: MsgType, from_: int, term: int = 0, **fields: Any
    ) -> RaftNodeDriver:
        m = Message(msg_type, to=self.id, from_=MemberID(from_), term=Term(term), **fields)
        self.node.step(m)
        return self

    def propose(self, *data: bytes) -> RaftNodeDriver:
        self.node.propose([Entry(data=payload) for payload in data])
        return self

    def propose_conf_change(self, change: AnyConfChange | None, local: object = None) -> None:
        self.node.propose([make_conf_change_entry(change, local)])

    def tick(self, times: int = 1) -> RaftNodeDriver:
        for _ in range(times):
            self.node.tick()
        return self

    def win_election(self) -> RaftNodeDriver:
        """Start an election, and simulate every voter granting its vote."""
        self.node.campaign()
        self.run_until_idle()
        voters = self.raft.tracker.config.all_voters()
        for msg_type in (MsgType.PRE_VOTE_RESP, MsgType.VOTE_RESP):
            if self.state is StateType.LEADER:
                break
            term = self.term + (msg_type is MsgType.PRE_VOTE_RESP)
            for voter in voters:
                if voter != self.id:
                    self.receive(msg_type, voter, term)
            self.run_until_idle()
        assert self.state is StateType.LEADER
        return self

    def receive_acks(self, *members: int, index: int | None = None) -> RaftNodeDriver:
        """Simulate each of ``members`` acknowledging ``index``, which defaults to the last log
        index."""
        last = self.last_index if index is None else Index(index)
        for member in members:
            self.receive(MsgType.APP_RESP, member, self.term, index=last)
        return self.run_until_idle()

    @property
    def state(self) -> StateType:
        return self.raft.state

    @property
    def term(self) -> int:
        return self.raft.term

    @property
    def lead(self) -> int:
        return self.raft.lead

    @property
    def committed(self) -> int:
        return self.raft.log.committed

    @property
    def last_index(self) -> Index:
        return self.raft.log.last_index()

    def log_terms(self) -> list[int]:
        """Return the term of each log entry after the snapshot."""
        log = self.raft.log
        return [log.term(Index(i)) or 0 for i in range(log.first_index(), log.last_index() + 1)]

    def applied_data(self) -> list[bytes]:
        """Return the applied payloads, excluding empty entries and configuration changes."""
        return [e.data for e in self.applied if e.data and e.type is EntryType.NORMAL]


def make_node(
    member_id: int = 1, voters: Sequence[int] = (1, 2, 3), *terms: int, **config: Any
) -> RaftNodeDriver:
    """Create an unconnected node whose log has an entry for each of ``terms``."""
    learners = config.pop("learners", ())
    state = ConfState(voters=to_member_ids(*voters), learners=to_member_ids(*learners))
    storage = make_storage(state, *terms)
    term, vote, commit = (config.pop(name, 0) for name in ("term", "vote", "commit"))
    hard_state = HardState(Term(term), MemberID(vote), Index(commit or BASE_INDEX))
    if term or vote or commit:
        storage.set_hard_state(hard_state)
    return RaftNodeDriver(member_id, storage, **config)


class RaftNetwork:
    """Delivers messages between nodes instantly and in order, unless a filter drops them."""

    def __init__(self, members: Iterable[RaftNodeDriver]) -> None:
        self.members = {member.id: member for member in members}
        self.should_deliver: Callable[[Message], bool] = lambda m: True

    def __getitem__(self, member_id: int) -> RaftNodeDriver:
        return self.members[MemberID(member_id)]

    def deliver_all(self) -> RaftNetwork:
        """Deliver messages until there are no more."""
        while messages := [m for member in self.members.values() for m in member.take_sent()]:
            for m in messages:
                if m.to in self.members and self.should_deliver(m):
                    assert not validate_message(self.members[m.to].raft, m), m
                    self.members[m.to].node.step(m)
        return self

    def isolate(self, *member_ids: int) -> None:
        """Drop all messages to and from these members."""
        self.should_deliver = lambda m: m.to not in member_ids and m.from_ not in member_ids

    def drop_message_types(self, *msg_types: MsgType) -> None:
        self.should_deliver = lambda m: m.type not in msg_types

    def heal(self) -> None:
        self.should_deliver = lambda m: True

    def elect(self, member_id: int) -> RaftNetwork:
        self[member_id].node.campaign()
        self.deliver_all()
        assert self[member_id].state is StateType.LEADER
        return self

    def send_heartbeat(self, member_id: int) -> RaftNetwork:
        """Trigger a heartbeat on this leader, and deliver all resulting messages."""
        self[member_id].tick(self[member_id].config.heartbeat_tick)
        return self.deliver_all()


def make_network(size: int = 3, **config: Any) -> RaftNetwork:
    voters = range(1, size + 1)
    return RaftNetwork(make_node(member_id, tuple(voters), **config) for member_id in voters)
