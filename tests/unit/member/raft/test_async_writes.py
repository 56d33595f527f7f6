"""Tests when Raft requests asynchronous storage work, and how it reacts when that work
completes."""

from __future__ import annotations

import pytest

from kvorum._common.types import Index, Term
from kvorum._member.raft.rawnode import PendingStorageWrite
from kvorum._member.raft.storage import MemoryStorage
from kvorum._member.raft.types import ConfState, Entry, Message, MsgType, Snapshot, SnapshotMetadata
from tests.unit.member.raft.rafttest.node_driver import (
    BASE_INDEX,
    RaftNodeDriver,
    make_entries,
    make_storage,
    persist_write,
    to_member_ids,
)

BASE_LOG_POSITION = {"log_term": Term(1), "index": BASE_INDEX}


class AsyncStorageDriver(RaftNodeDriver):
    """Queues storage work until the test explicitly completes it."""

    def __init__(self, member_id: int, storage: MemoryStorage, **config: object) -> None:
        super().__init__(member_id, storage, **config)
        self.pending_writes: list[PendingStorageWrite] = []
        self.pending_batches: list[list[Entry]] = []

    def handle_write(self, write: PendingStorageWrite) -> None:
        self.pending_writes.append(write)

    def apply_entries(self, entries: list[Entry]) -> None:
        self.pending_batches.append(entries)

    def complete_write(self) -> list[Message]:
        """Complete the oldest write, and return the messages that were waiting for it."""
        write = self.pending_writes.pop(0)
        persist_write(self.storage, write)
        released = self.node.on_persisted(write)
        self.run_until_idle()
        return released

    def complete_apply(self) -> None:
        super().apply_entries(self.pending_batches.pop(0))
        self.run_until_idle()


def make_async_node(
    member_id: int, voters: tuple[int, ...], *terms: int, **config: object
) -> AsyncStorageDriver:
    return AsyncStorageDriver(
        member_id, make_storage(ConfState(voters=to_member_ids(*voters)), *terms), **config
    )


def make_async_leader(*voters: int, **config: object) -> AsyncStorageDriver:
    leader = make_async_node(1, voters, **config)
    leader.node.campaign()
    leader.run_until_idle()
    leader.complete_write()
    for voter in voters[1:]:
        leader.receive(MsgType.VOTE_RESP, voter, 1)
    leader.run_until_idle()
    leader.complete_write()
    for voter in voters[1:]:
        leader.receive(MsgType.APP_RESP, voter, 1, index=leader.last_index)
    leader.run_until_idle()
    while leader.pending_writes:
        leader.complete_write()
    while leader.pending_batches:
        leader.complete_apply()
    assert leader.committed == leader.last_index == leader.node.raft.log.applied
    leader.sent.clear()
    return leader


def test_writes_must_complete_in_order():
    leader = make_async_leader(1)
    leader.propose(b"a").run_until_idle().propose(b"b").run_until_idle()
    first, second = leader.pending_writes
    persist_write(leader.storage, first)
    persist_write(leader.storage, second)
    leader.node.on_persisted(second)
    with pytest.raises(AssertionError):
        leader.node.on_persisted(first)


def test_entries_must_be_in_storage_when_write_completes():
    follower = make_async_node(2, (1, 2, 3), 1)
    follower.receive(
        MsgType.APP, 1, 2, entries=make_entries(2), **BASE_LOG_POSITION
    ).run_until_idle()
    with pytest.raises(AssertionError):
        follower.node.on_persisted(follower.pending_writes[0])


def test_candidate_counts_own_vote_once_durable():
    member = make_async_node(1, (1,))
    member.node.campaign()
    assert member.run_until_idle().lead == 0
    member.complete_write()
    assert member.lead == 1


def test_leader_ignores_own_ack_from_older_term():
    """While the entries from term 1 are still being written to disk, entries from later terms
    replace them in the log."""
    member = make_async_leader(1, 2, 3)
    member.propose(b"a", b"b").run_until_idle()
    member.receive(
        MsgType.APP, 2, 2, entries=make_entries(2, after=2), log_term=Term(1), index=Index(2)
    )
    member.run_until_idle().node.campaign()
    member.run_until_idle().receive(MsgType.VOTE_RESP, 2, 3).receive(
        MsgType.VOTE_RESP, 3, 3
    ).run_until_idle()
    member.receive(MsgType.APP_RESP, 2, 3, index=Index(4)).run_until_idle()
    assert (member.lead, member.log_terms()) == (1, [1, 2, 3])
    member.complete_write()  # this write acknowledges the old entry 4 from term 1
    assert member.committed == 2
    while member.pending_writes:
        member.complete_write()
    assert member.committed == 4


def test_sole_voter_writes_commits_and_applies_batch():
    leader = make_async_leader(1)
    leader.propose(b"a", b"b").run_until_idle()
    [write] = leader.pending_writes
    assert [e.data for e in write.entries] == [b"a", b"b"]
    assert write.hard_state is None
    assert leader.pending_batches == []
    leader.complete_write()
    [batch] = leader.pending_batches
    assert all(applied is written for applied, written in zip(batch, write.entries, strict=True))
    # The new commit index is persisted with the next write, and no message waits for it.
    [commit] = leader.pending_writes
    assert (commit.hard_state.commit, commit.deferred_messages) == (4, [])
    assert leader.node.raft.log.applied == 2
    leader.complete_apply()
    assert leader.node.raft.log.applied == 4


def test_writes_are_pipelined():
    leader = make_async_leader(1)
    for number in range(3):
        leader.propose(b"%d" % number).run_until_idle()
    assert [[e.data for e in m.entries] for m in leader.pending_writes] == [[b"0"], [b"1"], [b"2"]]
    leader.complete_write()
    assert leader.committed == 3
    leader.complete_write()
    assert leader.committed == 4
    assert [[e.data for e in batch] for batch in leader.pending_batches] == [[b"0"], [b"1"]]


def test_leader_sends_appends_before_own_write_completes():
    leader = make_async_leader(1, 2)
    leader.propose(b"a").run_until_idle()
    assert [m.type for m in leader.take_sent()] == [MsgType.APP]
    leader.receive(MsgType.APP_RESP, 2, 1, index=leader.last_index).run_until_idle()
    # With only two voters, the entry cannot be committed until the leader's own write has
    # completed.
    assert leader.committed == 2
    leader.complete_write()
    assert leader.committed == 3


def test_committed_entry_is_not_applied_until_locally_durable():
    leader = make_async_leader(1, 2, 3)
    leader.propose(b"a").run_until_idle()
    for member in (2, 3):
        leader.receive(MsgType.APP_RESP, member, 1, index=leader.last_index)
    leader.run_until_idle()
    assert (leader.committed, leader.pending_batches) == (3, [])
    leader.complete_write()
    assert [e.data for e in leader.pending_batches[0]] == [b"a"]


def test_follower_responds_after_write_completes():
    follower = make_async_node(2, (1, 2, 3))
    follower.receive(
        MsgType.APP, 1, 1, entries=make_entries(1, 1), **BASE_LOG_POSITION
    ).run_until_idle()
    assert follower.take_sent() == []
    assert [(m.type, m.index) for m in follower.complete_write()] == [(MsgType.APP_RESP, 3)]


def test_response_to_duplicate_append_waits_for_earlier_writes():
    follower = make_async_node(2, (1, 2, 3))
    follower.receive(
        MsgType.APP, 1, 1, entries=make_entries(1), **BASE_LOG_POSITION
    ).run_until_idle()
    follower.receive(
        MsgType.APP, 1, 1, entries=make_entries(1), **BASE_LOG_POSITION
    ).run_until_idle()
    assert len(follower.pending_writes) == 2
    assert list(follower.pending_writes[1].entries) == []
    follower.complete_write()
    assert [m.index for m in follower.complete_write()] == [2]


def test_rewritten_entry_stays_unstable_until_last_write_completes():
    """Index 2 is written three times: with an entry from term 1, with an entry from term 2, and
    with the original entry again.

    If the in-memory (unstable) entry were dropped after the first write, Raft would read the wrong
    entry from storage after the second write.
    """
    follower = make_async_node(2, (1, 2, 3, 4, 5))
    original = [Entry(Term(1), Index(2), data=b"a")]
    conflicting = [Entry(Term(2), Index(2), data=b"b")]
    follower.receive(MsgType.APP, 1, 1, entries=original, **BASE_LOG_POSITION).run_until_idle()
    follower.receive(MsgType.APP, 3, 2, entries=conflicting, **BASE_LOG_POSITION).run_until_idle()
    follower.receive(MsgType.APP, 1, 3, entries=original, **BASE_LOG_POSITION).run_until_idle()
    assert [m.entries[0].data for m in follower.pending_writes] == [b"a", b"b", b"a"]
    log = follower.raft.log
    for stored in (b"a", b"b"):
        follower.complete_write()
        assert follower.storage.entries(Index(2), Index(3), 0)[0].data == stored
        assert log.entries_from(Index(2), 0)[0].data == b"a"
        assert log.offset == 2
    follower.complete_write()
    assert log.offset == 3
    assert log.entries_from(Index(2), 0)[0].data == b"a"


def test_entries_written_in_old_term_become_stable_with_next_write():
    follower = make_async_node(2, (1, 2, 3))
    follower.receive(
        MsgType.APP, 1, 1, entries=make_entries(1), **BASE_LOG_POSITION
    ).run_until_idle()
    follower.receive(MsgType.HEARTBEAT, 3, 2).run_until_idle()
    first, second = follower.pending_writes
    assert (second.hard_state.term, list(second.entries)) == (2, [])
    assert second.last_entry_id == (1, 2)
    follower.complete_write()
    assert follower.raft.log.offset == 2
    follower.complete_write()
    assert follower.raft.log.offset == 3
    assert first.term == 1


@pytest.mark.parametrize("later_term", [False, True])
def test_snapshot_is_applied_when_write_completes(later_term):
    follower = make_async_node(2, (1, 2, 3))
    meta = SnapshotMetadata(ConfState(voters=to_member_ids(1, 2, 3)), Index(9), Term(1))
    follower.receive(MsgType.SNAP, 1, 1, snapshot=Snapshot(b"s", meta)).run_until_idle()
    if later_term:
        follower.receive(MsgType.HEARTBEAT, 3, 2).run_until_idle()
    assert follower.pending_writes[0].snapshot == Snapshot(b"s", meta)
    assert follower.raft.log.unstable_snapshot is not None
    assert [m.index for m in follower.complete_write()] == [9]
    assert follower.raft.log.unstable_snapshot is None
    assert follower.node.raft.log.applied == 9


def test_newer_snapshot_stays_unstable_when_older_one_is_written():
    follower = make_async_node(2, (1, 2, 3))
    for index in (9, 12):
        meta = SnapshotMetadata(ConfState(voters=to_member_ids(1, 2, 3)), Index(index), Term(1))
        follower.receive(MsgType.SNAP, 1, 1, snapshot=Snapshot(b"s", meta)).run_until_idle()
    follower.complete_write()
    assert (follower.raft.log.applied, follower.raft.log.first_index()) == (9, 13)
    follower.complete_write()
    assert (follower.raft.log.applied, follower.raft.log.unstable_snapshot) == (12, None)


def test_apply_batch_size_is_limited():
    leader = make_async_leader(1, max_apply_size=50)
    leader.propose(*[b"x" * 15] * 5).run_until_idle()
    leader.complete_write()
    assert [len(batch) for batch in leader.pending_batches] == [2, 2, 1]
