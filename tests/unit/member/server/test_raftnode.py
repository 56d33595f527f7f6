"""The driver of consensus, with a disk that writes when the test says so.

What is checked is the order of things: nothing is applied before it is on disk, nothing is answered
before it is applied, and what comes during a write goes into the next one.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from kvorum.common import errors
from kvorum.common.types import Index, MemberID, Term
from kvorum.member.raft.errors import ProposalDropped
from kvorum.member.raft.rawnode import RawNode
from kvorum.member.raft.types import (
    ConfChange,
    ConfState,
    Entry,
    HardState,
    Message,
    MsgType,
    Snapshot,
    SnapshotMetadata,
)
from kvorum.member.server.consensus import raftnode
from kvorum.member.wal.errors import WriteFailed
from tests.unit.member.server.raftnode_kit import ME, Bench
from tests.unit.member.server.server_kit import Caller

pytestmark = pytest.mark.interpreted_only  # its log is a double


@pytest.fixture
def bench() -> Bench:
    return Bench().lead()


# Starting


def test_a_new_member_applies_its_first_entry_and_leads() -> None:
    bench = Bench()
    bench.raft.start()
    assert bench.applier.index == 1
    assert bench.applier.conf_state == ConfState((ME,))
    assert not bench.raft.is_leader  # its own vote has to be on disk first
    (state, entries) = bench_write(bench)
    assert (state, entries) == (HardState(Term(2), ME, Index(1)), [])
    bench.run()
    assert bench.events == [
        "follower in term 1, led by 0",
        "follower in term 2, led by 0",
        f"leader in term 2, led by {ME}",
    ]
    assert (bench.raft.term, bench.raft.leader, bench.raft.committed) == (2, ME, 2)


def bench_write(bench: Bench) -> tuple[HardState | None, list[Entry]]:
    bench.disk.finish()
    return bench.log.written[-1]


# The order of things


def test_a_vote_is_on_disk_before_it_is_given() -> None:
    """Even if the term was there before: 6 began it, and lacked entries. Else this member could
    vote again in that term after a crash."""
    bench = Bench(before=3, applied=1)
    bench.applier.conf_state = ConfState((ME, MemberID(6), MemberID(7)))
    bench.raft.start()
    bench.run()
    for candidate, last in ((6, 2), (7, 3)):
        ask = Message(MsgType.VOTE, ME, MemberID(candidate), Term(2), log_term=Term(1))
        ask.index = Index(last)
        bench.raft.receive(ask)
        bench.loop.settle()
        assert [m for m in bench.sent if m.to == candidate] == []
        bench.disk.finish()
        state, _ = bench.log.written[-1]
        assert state is not None
        assert state[:2] == (2, 7 if candidate == 7 else 0)
    assert [(m.to, m.reject) for m in bench.sent] == [(6, True), (7, False)]


def test_who_asks_for_votes_has_its_own_on_disk() -> None:
    """Or it could lead the same term again after a crash."""
    bench = Bench(before=3, applied=1)
    bench.applier.conf_state = ConfState((ME, MemberID(6)))
    bench.raft.start()
    bench.node.apply_conf_change(ConfChange(node_id=MemberID(6)))
    bench.node.campaign()
    bench.raft.wake()
    bench.loop.settle()
    assert not bench.sent
    state, _ = bench_write(bench)
    assert state is not None
    assert state[:2] == (2, ME)
    assert [(m.type, m.to, m.term) for m in bench.sent] == [(MsgType.VOTE, 6, 2)]


def test_a_write_is_logged_then_applied_then_answered(bench: Bench) -> None:
    caller = bench.put("a")
    assert not bench.disk.waiting  # a turn's requests are gathered first
    bench.loop.turn()
    assert (caller.answers, bench.events) == ([], [])
    heard = bench.disk.write()
    assert bench.names(0) == ["a"]
    assert (caller.answers, bench.events) == ([], [])  # on disk, but the loop does not know it
    heard(None)
    assert bench.events == ["apply a"]
    assert caller.message == b"a"


def test_what_comes_during_a_write_goes_into_the_next(bench: Bench) -> None:
    bench.put("a")
    bench.loop.turn()
    for name in "bcd":
        bench.put(name)
        bench.loop.turn()
        assert len(bench.disk.waiting) == 1
    bench.disk.finish()
    assert bench.names(0) == ["a"]
    assert bench.events == ["apply a"]
    assert len(bench.disk.waiting) == 1
    bench.disk.finish()
    assert bench.names(1) == ["b", "c", "d"]
    assert bench.events == [f"apply {name}" for name in "abcd"]


def test_the_next_write_begins_before_the_last_is_applied(bench: Bench) -> None:
    bench.put("a")
    bench.loop.turn()
    bench.put("b")
    apply = bench.applier.apply
    under_way = []

    def watching(*args: Any) -> dict[str, int]:
        under_way.append(len(bench.disk.waiting))
        return apply(*args)

    bench.applier.apply = watching  # type: ignore[method-assign]
    bench.disk.finish()
    assert under_way == [1]
    bench.disk.finish()
    assert under_way == [1, 0]


def test_a_follower_answers_after_the_writes_before() -> None:
    """The answer to an empty append vouches for what came before it."""
    bench = Bench(before=3, applied=1)
    bench.applier.conf_state = ConfState((ME, MemberID(6)))
    bench.raft.start()
    tell(bench, 3, [Entry(Term(2), Index(4))], 3)
    tell(bench, 4, [Entry(Term(2), Index(5))], 3)
    tell(bench, 5, [], 4)
    assert not bench.sent
    bench.disk.finish()
    assert acknowledged(bench) == [4]
    bench.disk.finish()
    assert acknowledged(bench) == [4, 5]
    assert not bench.disk.waiting


def test_what_comes_to_a_follower_during_a_write_is_one_write_and_one_answer() -> None:
    """Else one with a slow disk would fall further and further behind."""
    bench = Bench(before=3, applied=1)
    bench.applier.conf_state = ConfState((ME, MemberID(6)))
    bench.raft.start()
    bench.run()
    bench.logged_bytes.clear()
    before = bench.log.writes
    for index in range(4, 9):
        tell(bench, index - 1, [Entry(Term(2), Index(index))], index - 1)
    bench.disk.finish()
    assert acknowledged(bench) == [4]
    assert bench.applier.index == 4
    bench.disk.finish()
    assert acknowledged(bench) == [4, 8]
    assert bench.applier.index == 7
    assert bench.log.writes - before == 2
    assert bench.logged_bytes == [10, 40]
    assert not bench.disk.waiting


def test_entries_that_were_replaced_while_they_waited_are_not_answered_for() -> None:
    """The leader of term 2 sends three, of which the next leader replaces the last two."""
    bench = Bench(before=3, applied=1)
    bench.applier.conf_state = ConfState((ME, MemberID(6)))
    bench.raft.start()
    for index in (4, 5, 6):
        tell(bench, index - 1, [Entry(Term(2), Index(index))], 3)
    tell(bench, 4, [Entry(Term(3), Index(5))], 3, term=3)
    bench.run()
    assert bench.storage.last_index() == 5
    assert bench.storage.term(Index(5)) == 3
    assert [(m.term, m.index) for m in bench.sent if m.type is MsgType.APP_RESP][-1] == (3, 5)
    tell(bench, 5, [], 5, term=3)
    assert bench.applier.index == 5


def test_a_snapshot_of_what_is_applied_already_replaces_nothing() -> None:
    """An etcd that replays its log after a start sends a database that reaches further than it
    says: here to entry 6, with the snapshot of entry 3. Then comes the snapshot of entry 5."""
    bench = Bench(before=3, applied=1)
    voters = bench.applier.conf_state = ConfState((ME, MemberID(6)))
    bench.raft.start()
    bench.applier.index = Index(6)
    snapshot = Snapshot(metadata=SnapshotMetadata(voters, Index(5), Term(2)))
    bench.raft.receive(Message(MsgType.SNAP, ME, MemberID(6), Term(2), snapshot=snapshot))
    bench.run()
    assert bench.events[-2:] == ["receiving snapshot 5", "saving snapshot 5"]
    tell(bench, 5, [Entry(Term(2), Index(6)), Entry(Term(2), Index(7))], 7)
    bench.run()
    assert (bench.failures, bench.applier.passed_over, bench.applier.index) == ([], [6], 7)


def test_entries_that_wait_are_dropped_when_a_snapshot_arrives() -> None:
    """A membership change among them would be applied on top of the snapshot's configuration."""
    bench = Bench(before=3, applied=1)
    voters = bench.applier.conf_state = ConfState((ME, MemberID(6)))
    bench.raft.crowded = True
    bench.raft.start()
    snapshot = Snapshot(metadata=SnapshotMetadata(voters, Index(5), Term(2)))
    bench.raft.receive(Message(MsgType.SNAP, ME, MemberID(6), Term(2), snapshot=snapshot))
    bench.raft.crowded = False
    bench.loop.settle()
    assert (bench.applier.index, acknowledged(bench)) == (1, [])
    bench.run()
    assert bench.events[-2:] == ["saving snapshot 5", "installing snapshot 5"]
    assert (bench.applier.index, acknowledged(bench), bench.failures) == (1, [5], [])


def test_who_sends_answers_comes_right_behind_a_turn(bench: Bench) -> None:
    """So that they leave before the loop looks for input again."""
    order: list[str] = []
    bench.raft.followed_by.append(lambda: bench.loop.call_soon(lambda: order.append("sent")))
    bench.reads.read(lambda request, _: order.append("answered"), "a", Caller())
    bench.loop.turn()
    assert order == ["answered", "sent"]


def tell(bench: Bench, index: int, entries: list[Entry], commit: int, term: int = 2) -> None:
    """An append of member 6, which leads in ``term``, goes into the state machine."""
    bench.raft.receive(
        Message(
            MsgType.APP,
            ME,
            MemberID(6),
            Term(term),
            log_term=bench.node.raft.log.term(Index(index)),
            index=Index(index),
            entries=entries,
            commit=Index(commit),
        )
    )
    bench.loop.settle()


def acknowledged(bench: Bench) -> list[int]:
    """The indexes that were acknowledged to that leader."""
    return [m.index for m in bench.sent if m.type is MsgType.APP_RESP]


def test_the_commit_index_can_be_asked_for(bench: Bench) -> None:
    """A snapshot needs it, and so does a stop."""
    bench.put("a")
    bench.run()
    bench.raft.log_state()
    bench.disk.finish()
    state, entries = bench.log.written[-1]
    assert (state, entries) == (HardState(Term(2), ME, bench.storage.last_index()), [])
    bench.raft.log_state()
    assert not bench.disk.waiting  # there is nothing new
    bench.put("b")
    bench.run()
    assert bench.events == ["apply a", "apply b"]


def test_what_there_is_no_room_for_is_applied_later(bench: Bench) -> None:
    caller = bench.put("a")
    bench.loop.turn()
    bench.raft.crowded = True
    bench.run()
    bench.read("x")
    bench.run()
    assert (caller.answers, bench.events) == ([], [])
    bench.raft.crowded = False
    bench.raft.wake()
    bench.run()
    assert bench.events == ["apply a", "read x"]
    assert caller.message == b"a"


def test_a_batch_that_takes_long_is_interrupted(bench: Bench) -> None:
    bench.applier.is_slow = True
    for name in "abc":
        bench.put(name)
    bench.run()
    bench.put("d")
    bench.run()
    assert bench.batches == [{"put": 1}] * 4
    assert bench.events == ["apply a", "apply b", "apply c", "apply d"]


def one_entry_per_turn(monkeypatch: pytest.MonkeyPatch) -> Bench:
    """Return a leader that needs more time for each entry than a turn allows."""
    bench = Bench(max_applied=1, apply_seconds=0.5)
    monkeypatch.setattr(raftnode, "perf_counter", lambda: bench.applier.index)
    return bench.lead()


def test_what_was_held_back_is_not_applied_in_one_go(monkeypatch: pytest.MonkeyPatch) -> None:
    """Who was held up for long would serve nobody else for long."""
    bench = one_entry_per_turn(monkeypatch)
    for name in "abc":
        bench.put(name)
    bench.loop.turn()
    bench.raft.crowded = True
    bench.run()
    bench.raft.crowded = False
    bench.raft.wake()
    for number in range(1, 4):
        bench.loop.turn()
        assert len(bench.events) == number
    bench.run()
    bench.put("d")
    bench.run()
    assert bench.events == [f"apply {name}" for name in "abcd"]


def test_a_full_log_takes_more_as_soon_as_some_of_it_is_applied(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(raftnode, "MAX_UNAPPLIED", 200)
    bench = one_entry_per_turn(monkeypatch)
    bench.raft.crowded = True
    while not bench.proposer.full:
        assert bench.put("a").answers == []
        bench.run()
    assert bench.put("b").failure == errors.RequestTooManyRequests.message
    bench.raft.crowded = False
    bench.raft.wake()
    for _ in range(3):
        bench.loop.turn()
    caller = bench.put("c")
    assert len(bench.events) == 3
    bench.run()
    assert caller.message == b"c"
    assert len(bench.events) > 6


# Reads


def test_a_read_does_not_wait_for_a_write_under_way(bench: Bench) -> None:
    """It began before the write was answered, so it may see the state without it."""
    bench.put("a")
    bench.loop.turn()
    bench.read("x")
    bench.loop.turn()
    assert bench.events == ["read x"]
    bench.run()
    assert bench.events == ["read x", "apply a"]


def test_reads_wait_with_the_writes_while_the_disk_hangs(bench: Bench) -> None:
    """Whoever asks whether the member is well would hear that it is, and nobody could write."""
    caller = bench.put("a")
    bench.loop.turn()
    patience = raftnode.HANG_TIMEOUTS * bench.node.raft.config.election_tick
    for _ in range(patience):
        bench.raft.tick()
    bench.read("early")
    bench.loop.settle()
    assert (bench.raft.log_hangs, bench.events) == (False, ["read early"])
    bench.raft.tick()
    bench.read("late")
    bench.loop.settle()
    assert (bench.raft.log_hangs, bench.events) == (True, ["read early"])
    bench.run()
    assert (bench.raft.log_hangs, caller.message) == (False, b"a")
    assert bench.events == ["read early", "apply a", "read late"]


def test_a_read_right_after_the_start_waits_for_the_terms_first_entry() -> None:
    """A leader does not know what is committed before it has committed something (Raft, section
    8)."""
    bench = Bench(before=3, applied=1)
    bench.raft.start()
    bench.read("x")
    bench.loop.settle()
    bench.disk.finish()  # the vote
    bench.loop.settle()
    assert bench.raft.is_leader
    assert [event for event in bench.events if event.startswith("read")] == []
    bench.run()
    bench.now = 0.6
    bench.reads.expire(bench.now, 7.0)
    bench.raft.tick()
    bench.run()
    assert [event for event in bench.events if event.startswith("read")] == ["read x"]


# Without a leader


def test_support_is_asked_for_again_a_tick_later() -> None:
    """The others may have counted a tick less since they heard of the leader. After that it is
    left at one pre-vote and its repetition for each election time-out."""
    bench = Bench(before=3, applied=1, pre_vote=True)
    bench.applier.conf_state = ConfState((ME, MemberID(6)))
    bench.raft.start()
    bench.node.apply_conf_change(ConfChange(node_id=MemberID(6)))
    timeout = bench.node.raft.randomized_election_timeout
    asked = []
    for tick in range(1, 3 * timeout):
        bench.raft.tick()
        if bench.sent:
            assert [(m.type, m.to, m.term) for m in bench.sent] == [(MsgType.PRE_VOTE, 6, 2)]
            asked.append(tick)
            bench.sent.clear()
    assert asked == [timeout, timeout + 1, 2 * timeout, 2 * timeout + 1]


def test_what_consensus_drops_waits(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    """It may take it later, as when the office is handed over; else its time runs out."""

    def drop(self: RawNode, entries: Sequence[Entry]) -> None:
        raise ProposalDropped

    with monkeypatch.context() as patch:
        patch.setattr(RawNode, "propose", drop)
        first = bench.put("a")
        bench.run()
    assert first.answers == []
    second = bench.put("b")
    bench.raft.tick()
    bench.run()
    assert bench.names(0) == ["a", "b"]
    assert (first.message, second.message) == (b"a", b"b")


def test_a_handover_begun_is_remembered_for_the_term(bench: Bench) -> None:
    """Whatever came of it, and however long ago: the other may lead without this one hearing."""
    assert not bench.raft.handing_over
    bench.raft.transfer_leader(MemberID(6))
    for _ in range(100):
        bench.raft.tick()
    bench.loop.settle()
    assert bench.raft.is_leader
    assert bench.raft.handing_over
    term = Term(bench.raft.term + 1)
    bench.raft.receive(Message(MsgType.HEARTBEAT, ME, MemberID(6), term))
    bench.run()
    assert bench.raft.leader == 6
    assert bench.raft.term == term
    assert not bench.raft.handing_over


# Failures

BROKEN = WriteFailed(Path("wal"), "io error")


def test_a_failed_write_acknowledges_nothing(bench: Bench) -> None:
    first = bench.put("a")
    bench.loop.turn()
    second = bench.put("b")
    bench.disk.fail(BROKEN)
    bench.loop.settle()
    assert bench.failures == [BROKEN]
    assert (first.answers, second.answers, bench.events) == ([], [], [])
    assert not bench.disk.waiting  # nor is anything more written
    assert bench.storage.last_index() == bench.on_disk_before


def test_a_log_that_failed_takes_nothing_more(bench: Bench) -> None:
    """The thread has failed, the loop has not heard of it yet, and meets the broken log itself."""
    bench.log.broken = BROKEN
    caller = bench.put("a")
    bench.loop.settle()
    assert bench.failures[0] is BROKEN
    assert caller.answers == []


def test_after_a_stop_nothing_is_taken_in_or_reported(bench: Bench) -> None:
    caller = bench.put("a")
    bench.loop.turn()
    bench.put("b")
    bench.raft.stop()
    bench.run()
    assert len(bench.log.written) == 1  # what was under way has got there
    assert (caller.answers, bench.events) == ([], [])
