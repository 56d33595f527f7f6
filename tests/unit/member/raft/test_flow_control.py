"""Tests the leader's flow control: size limits, inflight windows, probes, snapshots and retries."""

from __future__ import annotations

import pytest

from kvorum._common.types import Index, MemberID, Term
from kvorum._member.raft.entry_size import entries_size
from kvorum._member.raft.errors import (
    ProposalDroppedError,
    RaftError,
)
from kvorum._member.raft.progress import ProgressState
from kvorum._member.raft.types import ConfState, Message, MsgType, Snapshot, SnapshotMetadata
from tests.unit.member.raft.rafttest.node_driver import (
    BASE_INDEX,
    RaftNodeDriver,
    make_entries,
    make_network,
    make_node,
    make_storage,
    to_member_ids,
)

PROBE, REPLICATE, SNAPSHOT = ProgressState.PROBE, ProgressState.REPLICATE, ProgressState.SNAPSHOT


def make_leader(*terms: int, **config) -> RaftNodeDriver:
    leader = make_node(1, (1, 2), *terms, **config).win_election().receive_acks(2)
    leader.take_sent()
    return leader


def take_append_indexes(leader: RaftNodeDriver) -> list[list[int]]:
    """Drain the sent messages, and return the entry indexes of each append."""
    return [[e.index for e in m.entries] for m in leader.take_sent(MsgType.APP)]


def get_progress(leader: RaftNodeDriver, member: int = 2):
    return leader.raft.tracker.progress[MemberID(member)]


# --- sizes and windows


@pytest.mark.parametrize(
    ("limit", "batches"),
    [(0, [[2], [3], [4], [5]]), (2 * 9, [[2, 3], [4, 5]]), (1 << 20, [[2, 3, 4, 5]])],
)
def test_append_size_is_limited(limit, batches):
    assert entries_size(make_entries(1, 1, 1)) == 3 * 9
    leader = make_node(1, (1, 2), 1, 1, 1, term=1, max_size_per_msg=limit).win_election()
    leader.take_sent()
    leader.receive(
        MsgType.APP_RESP,
        2,
        2,
        reject=True,
        index=Index(4),
        reject_hint=BASE_INDEX,
        log_term=Term(1),
    )
    # The leader sends a single probe. It sends the remaining entries only after the probe has been
    # acknowledged.
    assert take_append_indexes(leader) == batches[:1]
    leader.receive(MsgType.APP_RESP, 2, 2, index=Index(batches[0][-1]))
    assert [batch for batch in take_append_indexes(leader) if batch] == batches[1:]


def test_inflight_message_count_is_limited():
    leader = make_leader(max_inflight_msgs=2)
    for number in range(4):
        leader.propose(b"%d" % number)
    assert take_append_indexes(leader) == [[3], [4]]
    leader.receive_acks(2, index=3)
    assert take_append_indexes(leader) == [[5, 6]]
    assert get_progress(leader).is_paused()


def test_inflight_bytes_are_limited():
    leader = make_leader(max_size_per_msg=10, max_inflight_bytes=25)
    for number in range(4):
        leader.propose(b"%d" % number * 10)
    assert take_append_indexes(leader) == [[3], [4], [5]]
    assert get_progress(leader).inflights.bytes == 30
    leader.receive_acks(2, index=3)
    assert take_append_indexes(leader) == [[6]]


def test_follower_with_full_window_is_probed_on_every_heartbeat():
    leader = make_leader(max_inflight_msgs=1)
    leader.propose(b"a").propose(b"b")
    assert take_append_indexes(leader) == [[3]]
    for _ in range(2):
        leader.receive(MsgType.HEARTBEAT_RESP, 2, 1)
        assert take_append_indexes(leader) == [[]]
    # The follower rejects the probe, because the first append was lost.
    leader.receive(
        MsgType.APP_RESP, 2, 1, reject=True, index=Index(3), reject_hint=Index(2), log_term=Term(1)
    )
    assert take_append_indexes(leader) == [[3, 4]]


def test_unreachable_member_is_probed():
    leader = make_leader()
    leader.propose(b"a").take_sent()
    leader.node.report_unreachable(MemberID(2))
    assert get_progress(leader).state is PROBE
    leader.node.report_unreachable(MemberID(2))
    leader.propose(b"b").propose(b"c")
    assert take_append_indexes(leader) == [[3, 4]]
    leader.receive_acks(2, index=4)
    assert take_append_indexes(leader) == [[5]]
    assert get_progress(leader).state is REPLICATE


def test_probe_ack_without_new_entries_resumes_replication():
    leader = make_leader()
    leader.node.report_unreachable(MemberID(2))
    leader.receive(MsgType.HEARTBEAT_RESP, 2, 1)
    assert take_append_indexes(leader) == [[]]
    leader.receive_acks(2)
    assert get_progress(leader).state is REPLICATE


def test_stale_rejection_is_ignored():
    leader = make_leader()
    leader.propose(b"a").take_sent()
    leader.receive(
        MsgType.APP_RESP,
        2,
        1,
        reject=True,
        index=Index(2),
        reject_hint=BASE_INDEX,
        log_term=Term(1),
    )
    assert (get_progress(leader).state, leader.take_sent()) == (REPLICATE, [])


def test_commit_index_is_sent_without_waiting_for_heartbeat():
    leader = make_node(1, (1, 2, 3)).win_election().receive_acks(2, 3)
    leader.take_sent()
    leader.propose(b"a").take_sent()
    leader.receive_acks(2)
    assert [(m.to, m.commit) for m in leader.take_sent(MsgType.APP)] == [(2, 3), (3, 3)]
    leader.receive_acks(3)
    assert leader.take_sent() == []


def test_heartbeat_commit_index_is_capped_at_match_index():
    leader = make_node(1, (1, 2, 3), 1, 1, term=1).win_election().receive_acks(2)
    leader.take_sent()
    heartbeats = leader.tick().take_sent(MsgType.HEARTBEAT)
    assert [(m.to, m.commit) for m in heartbeats] == [(2, leader.committed), (3, 0)]


# --- proposals


def test_follower_forwards_proposals():
    net = make_network().elect(1)
    net[2].propose(b"a", b"b")
    net.deliver_all()
    assert [net[n].applied_data() for n in (1, 2, 3)] == [[b"a", b"b"]] * 3


def test_forwarded_proposal_keeps_original_sender():
    follower = make_node(2)
    follower.receive(MsgType.HEARTBEAT, 3, 1).take_sent()
    m = Message(MsgType.PROP, MemberID(2), MemberID(1), entries=make_entries(0))
    follower.node.step(m)
    [forwarded] = follower.take_sent()
    assert (forwarded.from_, forwarded.to, forwarded.term) == (1, 3, 0)
    assert (m.from_, m.to) == (1, 2)


@pytest.mark.parametrize("role", ["no leader", "candidate"])
def test_proposals_are_dropped_without_leader(role):
    member = make_node()
    if role == "candidate":
        member.node.campaign()
    with pytest.raises(ProposalDroppedError):
        member.propose(b"a")


def test_committed_entry_keeps_local_context():
    leader = make_leader()
    marker = object()
    entry = make_entries(0)[0]
    entry.local = marker
    leader.node.propose([entry])
    leader.run_until_idle().receive_acks(2)
    assert leader.applied[-1] is entry
    assert leader.applied[-1].local is marker


# --- snapshots


def make_leader_with_lagging_follower(**config) -> RaftNodeDriver:
    """Return a leader whose log has been compacted. The leader has just learned that member 2 needs
    some of the discarded entries."""
    leader = make_node(1, (1, 2, 3), 1, 1, 1, term=1, **config).win_election().receive_acks(3)
    leader.storage.create_snapshot(Index(5), data=b"state")
    leader.storage.compact(Index(5))
    leader.take_sent()
    return leader.receive(MsgType.HEARTBEAT_RESP, 2, 2)


def test_lagging_member_receives_only_snapshot():
    leader = make_leader_with_lagging_follower()
    [m] = leader.take_sent()
    assert (m.type, m.to, m.snapshot.metadata.index) == (MsgType.SNAP, 2, 5)
    assert (get_progress(leader).state, get_progress(leader).pending_snapshot) == (SNAPSHOT, 5)
    leader.propose(b"a")
    leader.receive(MsgType.HEARTBEAT_RESP, 2, 2)
    assert [m.to for m in leader.take_sent()] == [3]


@pytest.mark.parametrize(("ok", "next_index"), [(True, 6), (False, 1)])
def test_leader_probes_after_snapshot_status_is_reported(ok, next_index):
    leader = make_leader_with_lagging_follower()
    leader.take_sent()
    leader.node.report_snapshot(MemberID(2), ok)
    pr = get_progress(leader)
    assert (pr.state, pr.next, pr.is_paused()) == (PROBE, next_index, True)
    leader.node.report_snapshot(MemberID(2), ok)
    leader.receive(MsgType.HEARTBEAT_RESP, 2, 2)
    msg_types = [m.type for m in leader.take_sent()]
    assert msg_types == [MsgType.APP if ok else MsgType.SNAP]


@pytest.mark.parametrize("index", [5, 6])
def test_ack_of_snapshot_index_resumes_replication(index):
    leader = make_leader_with_lagging_follower().propose(b"a")
    leader.take_sent()
    leader.receive(MsgType.APP_RESP, 2, 2, index=Index(index))
    assert get_progress(leader).state is REPLICATE
    assert [m.index for m in leader.take_sent(MsgType.APP) if m.to == 2] == [index]


def test_ack_of_compacted_index_keeps_snapshot_pending():
    leader = make_leader_with_lagging_follower()
    leader.receive(MsgType.APP_RESP, 2, 2, index=Index(3))
    assert (get_progress(leader).state, get_progress(leader).match) == (SNAPSHOT, 3)


def test_late_responses_from_slow_disk_do_not_trigger_second_snapshot():
    leader = make_leader_with_lagging_follower().propose(b"a").receive_acks(3)
    leader.node.report_snapshot(MemberID(2), True, Index(6))
    leader.take_sent()
    leader.receive(MsgType.APP_RESP, 2, 2, index=Index(3))
    leader.receive(MsgType.APP_RESP, 2, 2, index=Index(5), reject=True, reject_hint=Index(3))
    leader.receive(MsgType.HEARTBEAT_RESP, 2, 2)
    assert (get_progress(leader).state, get_progress(leader).next) == (PROBE, 7)
    assert not leader.take_sent(MsgType.SNAP)


def test_inactive_member_receives_no_snapshot():
    leader = make_node(1, (1, 2, 3), 1, 1, 1, term=1).win_election().receive_acks(3)
    leader.storage.create_snapshot(Index(5))
    leader.storage.compact(Index(5))
    leader.take_sent()
    get_progress(leader).next = Index(2)
    leader.propose(b"a")
    assert [m.type for m in leader.take_sent() if m.to == 2] == []
    assert get_progress(leader).state is PROBE


def test_follower_restores_snapshot():
    follower = make_node(2, (1, 2))
    source = make_storage(ConfState(voters=to_member_ids(1, 2, 3)), 1, 1)
    snapshot = source.create_snapshot(Index(3), data=b"state")
    follower.receive(MsgType.SNAP, 1, 1, snapshot=snapshot)
    assert not follower.raft.can_campaign()
    [response] = follower.take_sent()
    assert (response.type, response.index) == (MsgType.APP_RESP, 3)
    assert follower.storage.snapshot() == snapshot
    assert follower.raft.tracker.config.voters == {1, 2, 3}
    assert follower.node.raft.log.applied == 3
    assert follower.raft.can_campaign()


@pytest.mark.parametrize(
    ("snapshot", "index"),
    [
        (None, 2),
        (
            Snapshot(
                metadata=SnapshotMetadata(ConfState(voters=to_member_ids(1, 2)), Index(2), Term(1))
            ),
            2,
        ),
        (
            Snapshot(
                metadata=SnapshotMetadata(ConfState(voters=to_member_ids(1, 3)), Index(9), Term(1))
            ),
            2,
        ),
    ],
    ids=["empty", "old", "excludes this member"],
)
def test_follower_responds_to_unusable_snapshot_with_commit_index(snapshot, index):
    follower = make_node(2, (1, 2), 1, term=1, commit=2)
    follower.receive(MsgType.SNAP, 1, 1, snapshot=snapshot)
    [response] = follower.take_sent()
    assert (response.type, response.index) == (MsgType.APP_RESP, index)


@pytest.mark.parametrize(
    "state",
    [
        ConfState(voters=to_member_ids(1), learners=to_member_ids(2)),
        ConfState(
            voters=to_member_ids(1),
            voters_outgoing=to_member_ids(1, 2),
            learners_next=to_member_ids(2),
        ),
    ],
)
def test_learner_or_outgoing_voter_restores_snapshot(state):
    follower = make_node(2, (1, 2))
    meta = SnapshotMetadata(state, Index(9), Term(1))
    follower.receive(MsgType.SNAP, 1, 1, snapshot=Snapshot(b"s", meta))
    assert follower.run_until_idle().last_index == 9


def test_follower_responds_to_already_committed_append_with_commit_index():
    follower = make_node(2, (1, 2), 1, 1, term=1, commit=3)
    follower.receive(MsgType.APP, 1, 1, log_term=Term(1), index=BASE_INDEX, entries=make_entries(1))
    assert [m.index for m in follower.take_sent()] == [3]


def test_messages_from_non_members_are_ignored():
    leader = make_leader()
    with pytest.raises(RaftError, match="peer not found"):
        leader.receive(MsgType.APP_RESP, 9, 1, index=Index(2))
    leader.receive(MsgType.TRANSFER_LEADER, 9)
    leader.receive(MsgType.APP, 2, 1)
    assert leader.take_sent() == []
