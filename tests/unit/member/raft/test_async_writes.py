"""Writes and batches in progress: what is handed out when, and what each completion releases."""

from __future__ import annotations

import pytest

from kvorum.common.types import Index, Term
from kvorum.member.raft.rawnode import Write
from kvorum.member.raft.storage import MemoryStorage
from kvorum.member.raft.types import ConfState, Entry, Message, MsgType, Snapshot, SnapshotMetadata
from tests.unit.member.raft.raftlab.driver import BASE, Driver, ids, log_of, storage_with, store

LAST = {"log_term": Term(1), "index": BASE}


class Async(Driver):
    """Work for the storage piles up until the test says that it is done."""

    def __init__(self, number: int, storage: MemoryStorage, **config: object) -> None:
        super().__init__(number, storage, **config)
        self.appends: list[Write] = []
        self.applies: list[list[Entry]] = []

    def write(self, write: Write) -> None:
        self.appends.append(write)

    def apply(self, entries: list[Entry]) -> None:
        self.applies.append(entries)

    def append_done(self) -> list[Message]:
        """Complete the oldest write, and return the messages that it releases."""
        write = self.appends.pop(0)
        store(self.storage, write)
        released = self.node.persisted(write)
        self.settle()
        return released

    def apply_done(self) -> None:
        super().apply(self.applies.pop(0))
        self.settle()


def asynchronous(number: int, voters: tuple[int, ...], *terms: int, **config: object) -> Async:
    return Async(number, storage_with(ConfState(voters=ids(*voters)), *terms), **config)


def async_leader(*voters: int, **config: object) -> Async:
    leader = asynchronous(1, voters, **config)
    leader.node.campaign()
    leader.settle()
    leader.append_done()
    for voter in voters[1:]:
        leader.receive(MsgType.VOTE_RESP, voter, 1)
    leader.settle()
    leader.append_done()
    for voter in voters[1:]:
        leader.receive(MsgType.APP_RESP, voter, 1, index=leader.last)
    leader.settle()
    while leader.appends:
        leader.append_done()
    while leader.applies:
        leader.apply_done()
    assert leader.committed == leader.last == leader.node.raft.log.applied
    leader.sent.clear()
    return leader


def test_writes_must_complete_in_order():
    leader = async_leader(1)
    leader.propose(b"a").settle().propose(b"b").settle()
    first, second = leader.appends
    store(leader.storage, first)
    store(leader.storage, second)
    leader.node.persisted(second)
    with pytest.raises(AssertionError):
        leader.node.persisted(first)


def test_entries_must_be_in_the_storage_when_their_write_is_reported():
    follower = asynchronous(2, (1, 2, 3), 1)
    follower.receive(MsgType.APP, 1, 2, entries=log_of(2), **LAST).settle()
    with pytest.raises(AssertionError):
        follower.node.persisted(follower.appends[0])


def test_a_candidate_counts_its_own_vote_once_it_is_durable():
    member = asynchronous(1, (1,))
    member.node.campaign()
    assert member.settle().lead == 0
    member.append_done()
    assert member.lead == 1


def test_a_leader_ignores_its_own_acknowledgement_from_an_older_term():
    """Entry 3 of term 1 is being written when term 3 puts another entry at index 3."""
    member = async_leader(1, 2, 3)
    member.propose(b"a", b"b").settle()
    member.receive(MsgType.APP, 2, 2, entries=log_of(2, after=2), log_term=Term(1), index=Index(2))
    member.settle().node.campaign()
    member.settle().receive(MsgType.VOTE_RESP, 2, 3).receive(MsgType.VOTE_RESP, 3, 3).settle()
    member.receive(MsgType.APP_RESP, 2, 3, index=Index(4)).settle()
    assert (member.lead, member.terms()) == (1, [1, 2, 3])
    member.append_done()  # acknowledges index 4, in term 1
    assert member.committed == 2
    while member.appends:
        member.append_done()
    assert member.committed == 4


def test_a_batch_through_a_sole_voter():
    leader = async_leader(1)
    leader.propose(b"a", b"b").settle()
    [write] = leader.appends
    assert [e.data for e in write.entries] == [b"a", b"b"]
    assert write.hard_state is None
    assert leader.applies == []
    leader.append_done()
    [apply] = leader.applies
    assert all(one is other for one, other in zip(apply, write.entries, strict=True))
    # The new commit index goes to disk with whatever is written next; nobody waits for it.
    [commit] = leader.appends
    assert (commit.hard_state.commit, commit.held) == (4, [])
    assert leader.node.raft.log.applied == 2
    leader.apply_done()
    assert leader.node.raft.log.applied == 4


def test_writes_are_pipelined():
    leader = async_leader(1)
    for number in range(3):
        leader.propose(b"%d" % number).settle()
    assert [[e.data for e in m.entries] for m in leader.appends] == [[b"0"], [b"1"], [b"2"]]
    leader.append_done()
    assert leader.committed == 3
    leader.append_done()
    assert leader.committed == 4
    assert [[e.data for e in batch] for batch in leader.applies] == [[b"0"], [b"1"]]


def test_appends_leave_before_the_leaders_own_write_is_done():
    leader = async_leader(1, 2)
    leader.propose(b"a").settle()
    assert [m.type for m in leader.take()] == [MsgType.APP]
    leader.receive(MsgType.APP_RESP, 2, 1, index=leader.last).settle()
    # A quorum of two needs the own disk too.
    assert leader.committed == 2
    leader.append_done()
    assert leader.committed == 3


def test_a_committed_entry_is_not_applied_before_it_is_durable_here():
    leader = async_leader(1, 2, 3)
    leader.propose(b"a").settle()
    for member in (2, 3):
        leader.receive(MsgType.APP_RESP, member, 1, index=leader.last)
    leader.settle()
    assert (leader.committed, leader.applies) == (3, [])
    leader.append_done()
    assert [e.data for e in leader.applies[0]] == [b"a"]


def test_a_follower_answers_when_its_write_is_done():
    follower = asynchronous(2, (1, 2, 3))
    follower.receive(MsgType.APP, 1, 1, entries=log_of(1, 1), **LAST).settle()
    assert follower.take() == []
    assert [(m.type, m.index) for m in follower.append_done()] == [(MsgType.APP_RESP, 3)]


def test_an_answer_without_a_write_of_its_own_waits_for_those_before_it():
    follower = asynchronous(2, (1, 2, 3))
    follower.receive(MsgType.APP, 1, 1, entries=log_of(1), **LAST).settle()
    follower.receive(MsgType.APP, 1, 1, entries=log_of(1), **LAST).settle()
    assert len(follower.appends) == 2
    assert list(follower.appends[1].entries) == []
    follower.append_done()
    assert [m.index for m in follower.append_done()] == [2]


def test_the_same_entries_written_again_do_not_count_as_durable_too_early():
    """Place 2 of the log is written as term 1, as term 2, and as term 1's again.

    When the first write is done, the second one is still to come, and would be read back from
    the storage if the unstable entry were let go of now.
    """
    follower = asynchronous(2, (1, 2, 3, 4, 5))
    own = [Entry(Term(1), Index(2), data=b"a")]
    other = [Entry(Term(2), Index(2), data=b"b")]
    follower.receive(MsgType.APP, 1, 1, entries=own, **LAST).settle()
    follower.receive(MsgType.APP, 3, 2, entries=other, **LAST).settle()
    follower.receive(MsgType.APP, 1, 3, entries=own, **LAST).settle()
    assert [m.entries[0].data for m in follower.appends] == [b"a", b"b", b"a"]
    log = follower.raft.log
    for stored in (b"a", b"b"):
        follower.append_done()
        assert follower.storage.entries(Index(2), Index(3), 0)[0].data == stored
        assert log.entries_from(Index(2), 0)[0].data == b"a"
        assert log.offset == 2
    follower.append_done()
    assert log.offset == 3
    assert log.entries_from(Index(2), 0)[0].data == b"a"


def test_a_word_of_an_old_term_is_made_good_by_the_next_write():
    follower = asynchronous(2, (1, 2, 3))
    follower.receive(MsgType.APP, 1, 1, entries=log_of(1), **LAST).settle()
    follower.receive(MsgType.HEARTBEAT, 3, 2).settle()
    first, second = follower.appends
    assert (second.hard_state.term, list(second.entries)) == (2, [])
    assert second.last == (1, 2)
    follower.append_done()
    assert follower.raft.log.offset == 2
    follower.append_done()
    assert follower.raft.log.offset == 3
    assert first.term == 1


@pytest.mark.parametrize("later_term", [False, True])
def test_a_snapshot_is_taken_over_when_it_is_written(later_term):
    follower = asynchronous(2, (1, 2, 3))
    meta = SnapshotMetadata(ConfState(voters=ids(1, 2, 3)), Index(9), Term(1))
    follower.receive(MsgType.SNAP, 1, 1, snapshot=Snapshot(b"s", meta)).settle()
    if later_term:
        follower.receive(MsgType.HEARTBEAT, 3, 2).settle()
    assert follower.appends[0].snapshot == Snapshot(b"s", meta)
    assert follower.raft.log.unstable_snapshot is not None
    assert [m.index for m in follower.append_done()] == [9]
    assert follower.raft.log.unstable_snapshot is None
    assert follower.node.raft.log.applied == 9


def test_a_newer_snapshot_stays_unstable_when_an_older_one_is_written():
    follower = asynchronous(2, (1, 2, 3))
    for index in (9, 12):
        meta = SnapshotMetadata(ConfState(voters=ids(1, 2, 3)), Index(index), Term(1))
        follower.receive(MsgType.SNAP, 1, 1, snapshot=Snapshot(b"s", meta)).settle()
    follower.append_done()
    assert (follower.raft.log.applied, follower.raft.log.first_index()) == (9, 13)
    follower.append_done()
    assert (follower.raft.log.applied, follower.raft.log.unstable_snapshot) == (12, None)


def test_a_batch_to_apply_is_limited():
    leader = async_leader(1, max_apply_size=50)
    leader.propose(*[b"x" * 15] * 5).settle()
    leader.append_done()
    assert [len(batch) for batch in leader.applies] == [2, 2, 1]
