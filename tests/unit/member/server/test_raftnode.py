"""Tests for `RaftNode`. The disk is faked, so that each test decides when a write completes.

These tests check ordering: entries are persisted before they are applied, and applied before the
caller gets a response. Proposals that arrive during a write go into the next write.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from kvorum._common import errors
from kvorum._common.types import Index, MemberID, Term
from kvorum._member.raft.errors import ProposalDroppedError
from kvorum._member.raft.rawnode import RawNode
from kvorum._member.raft.types import (
    ConfChange,
    ConfChangeType,
    ConfState,
    Entry,
    HardState,
    Message,
    MsgType,
    Snapshot,
    SnapshotMetadata,
)
from kvorum._member.server.consensus import apply_driver, log_persister
from kvorum._member.wal.errors import WALWriteError
from tests.unit.member.server.caller_and_store_fixtures import RecordingCaller
from tests.unit.member.server.raftnode_harness import LOCAL_ID, RaftNodeHarness

# Compiled classes check argument types at run time, and would reject the fake WAL.
pytestmark = pytest.mark.interpreted_only


@pytest.fixture
def harness() -> RaftNodeHarness:
    return RaftNodeHarness().become_leader()


# Startup


def test_new_member_applies_first_entry_and_becomes_leader() -> None:
    harness = RaftNodeHarness()
    harness.raft.start()
    assert harness.applier.index == 1
    assert harness.applier.conf_state == ConfState((LOCAL_ID,))
    assert not harness.raft.is_leader  # the member must persist its own vote first
    (state, entries) = complete_next_write(harness)
    assert (state, entries) == (HardState(Term(2), LOCAL_ID, Index(1)), [])
    harness.run_until_idle()
    assert harness.events == [
        "follower in term 1, led by 0",
        "follower in term 2, led by 0",
        f"leader in term 2, led by {LOCAL_ID}",
    ]
    assert (harness.raft.term, harness.raft.leader, harness.raft.committed) == (2, LOCAL_ID, 2)


def complete_next_write(harness: RaftNodeHarness) -> tuple[HardState | None, list[Entry]]:
    harness.disk.complete_write()
    return harness.log.written[-1]


# Ordering


def test_vote_is_persisted_before_response_is_sent() -> None:
    """A vote is persisted even if the term has not changed.

    Member 6 starts a new term, but this member refuses to vote for it because member 6's log is too
    short. When this member later grants a vote in the same term, it must write to disk again.
    Otherwise, it could forget that vote in a crash and vote twice in one term.
    """
    harness = RaftNodeHarness(initial_entries=3, applied=1)
    harness.add_voters(6, 7)
    harness.raft.start()
    harness.run_until_idle()
    for candidate, last in ((6, 2), (7, 3)):
        request = Message(MsgType.VOTE, LOCAL_ID, MemberID(candidate), Term(2), log_term=Term(1))
        request.index = Index(last)
        harness.raft.receive(request)
        harness.loop.run_until_idle()
        assert [m for m in harness.sent if m.to == candidate] == []
        harness.disk.complete_write()
        state, _ = harness.log.written[-1]
        assert state is not None
        assert state[:2] == (2, 7 if candidate == 7 else 0)
    assert [(m.to, m.reject) for m in harness.sent] == [(6, True), (7, False)]


def test_candidate_persists_own_vote_before_requesting_votes() -> None:
    """If the vote were not persisted first, the member could crash and be elected a second time in
    the same term."""
    harness = RaftNodeHarness(initial_entries=3, applied=1)
    harness.add_voters(6)
    harness.raft.start()
    harness.node.campaign()
    harness.raft.wake()
    harness.loop.run_until_idle()
    assert not harness.sent
    state, _ = complete_next_write(harness)
    assert state is not None
    assert state[:2] == (2, LOCAL_ID)
    assert [(m.type, m.to, m.term) for m in harness.sent] == [(MsgType.VOTE, 6, 2)]


def test_proposal_is_persisted_and_applied_before_response(harness: RaftNodeHarness) -> None:
    caller = harness.propose_put("a")
    assert not harness.disk.pending_jobs  # proposals are batched per loop iteration
    harness.loop.run_once()
    assert (caller.responses, harness.events) == ([], [])
    deliver_completion = harness.disk.write_without_callback()
    assert harness.get_written_keys(0) == ["a"]
    # The entry is on disk, but the node has not been notified yet.
    assert (caller.responses, harness.events) == ([], [])
    deliver_completion(None)
    assert harness.events == ["apply a"]
    assert caller.message == b"a"


def test_proposals_during_write_are_batched_into_next_write(harness: RaftNodeHarness) -> None:
    harness.propose_put("a")
    harness.loop.run_once()
    for name in "bcd":
        harness.propose_put(name)
        harness.loop.run_once()
        assert len(harness.disk.pending_jobs) == 1
    harness.disk.complete_write()
    assert harness.get_written_keys(0) == ["a"]
    assert harness.events == ["apply a"]
    assert len(harness.disk.pending_jobs) == 1
    harness.disk.complete_write()
    assert harness.get_written_keys(1) == ["b", "c", "d"]
    assert harness.events == [f"apply {name}" for name in "abcd"]


def test_next_write_starts_before_previous_is_applied(harness: RaftNodeHarness) -> None:
    harness.propose_put("a")
    harness.loop.run_once()
    harness.propose_put("b")
    apply = harness.applier.apply
    pending_counts = []

    def record_apply(*args: Any) -> dict[str, int]:
        pending_counts.append(len(harness.disk.pending_jobs))
        return apply(*args)

    harness.applier.apply = record_apply
    harness.disk.complete_write()
    assert pending_counts == [1]
    harness.disk.complete_write()
    assert pending_counts == [1, 0]


def test_follower_acks_only_after_earlier_writes_complete() -> None:
    """Acknowledging an empty append implies that all earlier entries are on disk."""
    harness = RaftNodeHarness(initial_entries=3, applied=1)
    harness.add_voters(6)
    harness.raft.start()
    deliver_append(harness, 3, [Entry(Term(2), Index(4))], 3)
    deliver_append(harness, 4, [Entry(Term(2), Index(5))], 3)
    deliver_append(harness, 5, [], 4)
    assert not harness.sent
    harness.disk.complete_write()
    assert get_acked_indexes(harness) == [4]
    harness.disk.complete_write()
    assert get_acked_indexes(harness) == [4, 5]
    assert not harness.disk.pending_jobs


def test_follower_merges_queued_appends_into_single_write_and_ack() -> None:
    """If each append needed its own write, a follower with a slow disk would fall further and
    further behind."""
    harness = RaftNodeHarness(initial_entries=3, applied=1)
    harness.add_voters(6)
    harness.raft.start()
    harness.run_until_idle()
    harness.logged_bytes.clear()
    before = harness.log.write_count
    for index in range(4, 9):
        deliver_append(harness, index - 1, [Entry(Term(2), Index(index))], index - 1)
    harness.disk.complete_write()
    assert get_acked_indexes(harness) == [4]
    assert harness.applier.index == 4
    harness.disk.complete_write()
    assert get_acked_indexes(harness) == [4, 8]
    assert harness.applier.index == 7
    assert harness.log.write_count - before == 2
    assert harness.logged_bytes == [10, 40]
    assert not harness.disk.pending_jobs


def test_entries_overwritten_while_queued_are_not_acknowledged() -> None:
    """The leader of term 2 sends three entries, and the next leader overwrites the last two."""
    harness = RaftNodeHarness(initial_entries=3, applied=1)
    harness.add_voters(6)
    harness.raft.start()
    for index in (4, 5, 6):
        deliver_append(harness, index - 1, [Entry(Term(2), Index(index))], 3)
    deliver_append(harness, 4, [Entry(Term(3), Index(5))], 3, term=3)
    harness.run_until_idle()
    assert harness.storage.last_index() == 5
    assert harness.storage.term(Index(5)) == 3
    assert [(m.term, m.index) for m in harness.sent if m.type is MsgType.APP_RESP][-1] == (3, 5)
    deliver_append(harness, 5, [], 5, term=3)
    assert harness.applier.index == 5


def test_snapshot_below_applied_index_is_not_installed() -> None:
    """While etcd replays its log at startup, it can send a database that is newer than the
    accompanying snapshot.

    In this test, the member has already received a snapshot at index 3, along with a database at
    index 6. It then receives another snapshot at index 5.
    """
    harness = RaftNodeHarness(initial_entries=3, applied=1)
    voters = harness.add_voters(6)
    harness.raft.start()
    harness.applier.index = Index(6)
    snapshot = Snapshot(metadata=SnapshotMetadata(voters, Index(5), Term(2)))
    harness.raft.receive(Message(MsgType.SNAP, LOCAL_ID, MemberID(6), Term(2), snapshot=snapshot))
    harness.run_until_idle()
    assert harness.events[-2:] == ["receiving snapshot 5", "saving snapshot 5"]
    deliver_append(harness, 5, [Entry(Term(2), Index(6)), Entry(Term(2), Index(7))], 7)
    harness.run_until_idle()
    assert (harness.failures, harness.applier.skipped, harness.applier.index) == ([], [6], 7)


def test_snapshot_is_committed_before_later_entries_are_written() -> None:
    """Otherwise, a torn write could leave entries that follow a snapshot which does not count."""
    harness = RaftNodeHarness(initial_entries=3, applied=1)
    voters = harness.add_voters(6)
    harness.raft.start()
    snapshot = Snapshot(metadata=SnapshotMetadata(voters, Index(5), Term(2)))
    entries = [Entry(Term(2), Index(6))]
    harness.raft.receive(Message(MsgType.SNAP, LOCAL_ID, MemberID(6), Term(2), snapshot=snapshot))
    append = Message(MsgType.APP, LOCAL_ID, MemberID(6), Term(2), log_term=Term(2), entries=entries)
    append.index, append.commit = Index(5), Index(6)
    harness.raft.receive(append)
    harness.run_until_idle()
    assert harness.log.written[-2:] == [(HardState(2, 0, 5), []), (HardState(2, 0, 6), entries)]


def test_snapshot_discards_unapplied_entries() -> None:
    """If the entries were kept, an old membership change could be applied on top of the snapshot's
    newer member list."""
    harness = RaftNodeHarness(initial_entries=3, applied=1)
    voters = harness.add_voters(6)
    harness.raft.applying.is_paused = True
    harness.raft.start()
    snapshot = Snapshot(metadata=SnapshotMetadata(voters, Index(5), Term(2)))
    harness.raft.receive(Message(MsgType.SNAP, LOCAL_ID, MemberID(6), Term(2), snapshot=snapshot))
    harness.raft.applying.is_paused = False
    harness.loop.run_until_idle()
    assert (harness.applier.index, get_acked_indexes(harness)) == (1, [])
    harness.run_until_idle()
    assert harness.events[-2:] == ["saving snapshot 5", "installing snapshot 5"]
    assert (harness.applier.index, get_acked_indexes(harness), harness.failures) == (1, [5], [])


def test_responses_are_flushed_in_same_loop_iteration(harness: RaftNodeHarness) -> None:
    """Responses are sent before the event loop polls for input again."""
    order: list[str] = []
    harness.raft.wake_listeners.append(lambda: harness.loop.call_soon(lambda: order.append("sent")))
    harness.reads.read(lambda request, _: order.append("responded"), "a", RecordingCaller())
    harness.loop.run_once()
    assert order == ["responded", "sent"]


def deliver_append(
    harness: RaftNodeHarness, index: int, entries: list[Entry], commit: int, term: int = 2
) -> None:
    """Deliver an append from member 6, the leader of ``term``, and let Raft process it."""
    harness.raft.receive(
        Message(
            MsgType.APP,
            LOCAL_ID,
            MemberID(6),
            Term(term),
            log_term=harness.node.raft.log.term(Index(index)),
            index=Index(index),
            entries=entries,
            commit=Index(commit),
        )
    )
    harness.loop.run_until_idle()


def get_acked_indexes(harness: RaftNodeHarness) -> list[int]:
    """Return the indexes that the node has acknowledged to the leader."""
    return [m.index for m in harness.sent if m.type is MsgType.APP_RESP]


def test_commit_index_is_persisted_on_request(harness: RaftNodeHarness) -> None:
    """The commit index must be on disk before the member takes a snapshot or shuts down."""
    harness.propose_put("a")
    harness.run_until_idle()
    harness.raft.flush_hard_state()
    harness.disk.complete_write()
    state, entries = harness.log.written[-1]
    assert (state, entries) == (HardState(Term(2), LOCAL_ID, harness.storage.last_index()), [])
    harness.raft.flush_hard_state()
    assert not harness.disk.pending_jobs  # the hard state has not changed, so nothing is written
    harness.propose_put("b")
    harness.run_until_idle()
    assert harness.events == ["apply a", "apply b"]


def test_apply_is_deferred_under_backpressure(harness: RaftNodeHarness) -> None:
    caller = harness.propose_put("a")
    harness.loop.run_once()
    harness.raft.applying.is_paused = True
    harness.run_until_idle()
    harness.request_read("x")
    harness.run_until_idle()
    assert (caller.responses, harness.events) == ([], [])
    harness.raft.applying.is_paused = False
    harness.raft.wake()
    harness.run_until_idle()
    assert harness.events == ["apply a", "read x"]
    assert caller.message == b"a"


def test_slow_apply_batch_is_split(harness: RaftNodeHarness) -> None:
    harness.applier.is_slow = True
    for name in "abc":
        harness.propose_put(name)
    harness.run_until_idle()
    harness.propose_put("d")
    harness.run_until_idle()
    assert harness.batches == [{"put": 1}] * 4
    assert harness.events == ["apply a", "apply b", "apply c", "apply d"]


def make_slow_applying_leader(monkeypatch: pytest.MonkeyPatch) -> RaftNodeHarness:
    """Return a leader that has time to apply only one entry per event loop iteration."""
    harness = RaftNodeHarness(max_apply_size=1, apply_seconds=0.5)
    monkeypatch.setattr(apply_driver, "perf_counter", lambda: harness.applier.index)
    return harness.become_leader()


def test_apply_backlog_is_spread_over_loop_iterations(monkeypatch: pytest.MonkeyPatch) -> None:
    """Applying a large backlog all at once would block the event loop."""
    harness = make_slow_applying_leader(monkeypatch)
    for name in "abc":
        harness.propose_put(name)
    harness.loop.run_once()
    harness.raft.applying.is_paused = True
    harness.run_until_idle()
    harness.raft.applying.is_paused = False
    harness.raft.wake()
    for number in range(1, 4):
        harness.loop.run_once()
        assert len(harness.events) == number
    harness.run_until_idle()
    harness.propose_put("d")
    harness.run_until_idle()
    assert harness.events == [f"apply {name}" for name in "abcd"]


def test_proposals_resume_once_part_of_backlog_is_applied(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(apply_driver, "MAX_UNAPPLIED_BYTES", 200)
    harness = make_slow_applying_leader(monkeypatch)
    harness.raft.applying.is_paused = True
    while not harness.proposer.apply_backlog_full:
        assert harness.propose_put("a").responses == []
        harness.run_until_idle()
    assert harness.propose_put("b").error_message == errors.RequestTooManyRequests.message
    harness.raft.applying.is_paused = False
    harness.raft.wake()
    for _ in range(3):
        harness.loop.run_once()
    caller = harness.propose_put("c")
    assert len(harness.events) == 3
    harness.run_until_idle()
    assert caller.message == b"c"
    assert len(harness.events) > 6


# Reads


def test_read_does_not_wait_for_in_flight_write(harness: RaftNodeHarness) -> None:
    """The read started before the write was acknowledged, so it does not have to see the write."""
    harness.propose_put("a")
    harness.loop.run_once()
    harness.request_read("x")
    harness.loop.run_once()
    assert harness.events == ["read x"]
    harness.run_until_idle()
    assert harness.events == ["read x", "apply a"]


def test_removed_leader_serves_no_read_on_arrival(harness: RaftNodeHarness) -> None:
    assert harness.reads.is_state_current()
    harness.node.apply_conf_change(ConfChange(ConfChangeType.ADD_NODE, MemberID(6)))
    harness.node.apply_conf_change(ConfChange(ConfChangeType.REMOVE_NODE, LOCAL_ID))
    assert harness.raft.is_leader
    assert not harness.reads.is_state_current()


def test_single_member_holds_reads_during_slow_write(harness: RaftNodeHarness) -> None:
    harness.propose_put("a")
    harness.loop.run_once()
    for name in ("early", "late"):
        harness.raft.tick()
        harness.request_read(name)
        harness.loop.run_until_idle()
    assert (harness.raft.is_wal_stalled, harness.events) == (False, ["read early"])
    harness.propose_put("b")
    harness.run_until_idle()
    assert harness.events == ["read early", "apply a", "read late", "apply b"]


def test_leader_holds_other_members_reads_during_slow_write(harness: RaftNodeHarness) -> None:
    """Heartbeats continue, so a slow disk does not cause an election."""
    learner = MemberID(6)
    harness.node.apply_conf_change(
        ConfChange(type=ConfChangeType.ADD_LEARNER_NODE, node_id=learner)
    )

    def get_confirmed_reads() -> list[bytes]:
        return [m.entries[0].data for m in harness.sent if m.type is MsgType.READ_INDEX_RESP]

    harness.propose_put("a")
    harness.loop.run_once()
    for context in (b"read-one", b"replaced", b"read-two"):
        harness.raft.tick()
        entries = [Entry(data=context)]
        harness.raft.receive(Message(MsgType.READ_INDEX, LOCAL_ID, learner, entries=entries))
        harness.loop.run_until_idle()
    assert get_confirmed_reads() == [b"read-one"]
    assert sum(m.type is MsgType.HEARTBEAT for m in harness.sent) == 3
    harness.propose_put("b")  # a disk that is always busy must not starve the reads
    harness.disk.complete_write()
    assert harness.disk.pending_jobs
    assert get_confirmed_reads() == [b"read-one", b"read-two"]


def test_reads_block_while_disk_is_stalled(harness: RaftNodeHarness) -> None:
    """If reads were still served, health checks would pass even though the member cannot accept
    writes."""
    harness.applier.conf_state = ConfState((LOCAL_ID, MemberID(6)))
    caller = harness.propose_put("a")
    harness.loop.run_once()
    timeout_ticks = log_persister.STALL_ELECTION_TIMEOUTS * harness.node.raft.config.election_tick
    for _ in range(timeout_ticks):
        harness.raft.tick()
    assert not harness.raft.is_wal_stalled
    harness.raft.tick()
    harness.request_read("late")
    harness.loop.run_until_idle()
    assert (harness.raft.is_wal_stalled, harness.events) == (True, [])
    harness.run_until_idle()
    assert (harness.raft.is_wal_stalled, caller.message) == (False, b"a")
    assert harness.events == ["apply a", "read late"]


def test_read_after_startup_waits_for_first_entry_of_term() -> None:
    """A new leader learns the commit index only by committing an entry (Raft paper, section 8)."""
    harness = RaftNodeHarness(initial_entries=3, applied=1)
    harness.raft.start()
    harness.request_read("x")
    harness.loop.run_until_idle()
    harness.disk.complete_write()  # persist the member's own vote
    harness.loop.run_until_idle()
    assert harness.raft.is_leader
    assert [event for event in harness.events if event.startswith("read")] == []
    harness.run_until_idle()
    harness.now = 0.6
    harness.reads.retry_or_time_out(harness.now, 7.0)
    harness.raft.tick()
    harness.run_until_idle()
    assert [event for event in harness.events if event.startswith("read")] == ["read x"]


# Without a leader


def test_pre_vote_is_repeated_on_next_tick() -> None:
    """A peer whose ticks lag slightly behind would ignore the first pre-vote request, because its
    own election timeout has not elapsed yet.

    The request is repeated only once per election timeout.
    """
    harness = RaftNodeHarness(initial_entries=3, applied=1, pre_vote=True)
    harness.add_voters(6)
    harness.raft.start()
    timeout = harness.node.raft.randomized_election_timeout
    pre_vote_ticks = []
    for tick in range(1, 3 * timeout):
        harness.raft.tick()
        if harness.sent:
            assert [(m.type, m.to, m.term) for m in harness.sent] == [(MsgType.PRE_VOTE, 6, 2)]
            pre_vote_ticks.append(tick)
            harness.sent.clear()
    assert pre_vote_ticks == [timeout, timeout + 1, 2 * timeout, 2 * timeout + 1]


def test_proposal_dropped_by_raft_is_retried(
    harness: RaftNodeHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Raft may accept the proposal later, for example after a leader transfer. If Raft never
    accepts it, the proposal times out."""

    def drop_proposal(self: RawNode, entries: Sequence[Entry]) -> None:
        raise ProposalDroppedError

    with monkeypatch.context() as patch:
        patch.setattr(RawNode, "propose", drop_proposal)
        first = harness.propose_put("a")
        harness.run_until_idle()
    assert first.responses == []
    second = harness.propose_put("b")
    harness.raft.tick()
    harness.run_until_idle()
    assert harness.get_written_keys(0) == ["a", "b"]
    assert (first.message, second.message) == (b"a", b"b")


# Failures

WAL_WRITE_ERROR = WALWriteError(Path("wal"), "io error")


def test_failed_write_acknowledges_nothing(harness: RaftNodeHarness) -> None:
    first = harness.propose_put("a")
    harness.loop.run_once()
    second = harness.propose_put("b")
    harness.disk.fail_write(WAL_WRITE_ERROR)
    harness.loop.run_until_idle()
    assert harness.failures == [WAL_WRITE_ERROR]
    assert (first.responses, second.responses, harness.events) == ([], [], [])
    assert not harness.disk.pending_jobs  # nothing else is written
    assert harness.storage.last_index() == harness.initial_durable_index


def test_failed_wal_accepts_no_more_entries(harness: RaftNodeHarness) -> None:
    """The WAL has failed, and the event loop tries to append to it before the disk thread has
    reported the failure."""
    harness.log.encode_error = WAL_WRITE_ERROR
    caller = harness.propose_put("a")
    harness.loop.run_until_idle()
    assert harness.failures[0] is WAL_WRITE_ERROR
    assert caller.responses == []


def test_stopped_node_neither_proposes_nor_responds(harness: RaftNodeHarness) -> None:
    caller = harness.propose_put("a")
    harness.loop.run_once()
    harness.propose_put("b")
    harness.raft.stop()
    harness.run_until_idle()
    assert len(harness.log.written) == 1  # only the in-flight write completed
    assert (caller.responses, harness.events) == ([], [])
