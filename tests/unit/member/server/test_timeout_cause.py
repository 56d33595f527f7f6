from __future__ import annotations

from types import SimpleNamespace

from harness.fake_backend import InMemoryBackend
from kvorum._common import errors
from kvorum._common.types import MemberID
from kvorum._member.membership import ClusterMember, RaftCluster
from kvorum._member.peer.null_transport import NullTransport
from kvorum._member.server.leadership.timeout_cause import TimeoutClassifier

LOCAL_ID, PEER_B, PEER_C = MemberID(1), MemberID(2), MemberID(3)


class TimeoutClassifierHarness(NullTransport):
    """Simulates one member of a three-member cluster. ``connected_since`` gives the time at which
    each peer connected."""

    def __init__(self, leader: MemberID, **connected_since: float) -> None:
        self.connected_since = {PEER_B: connected_since.get("b"), PEER_C: connected_since.get("c")}
        cluster = RaftCluster(7, LOCAL_ID, InMemoryBackend())
        for member in (LOCAL_ID, PEER_B, PEER_C):
            cluster.add(ClusterMember(member, (f"http://{member}:1",)))
        raft = SimpleNamespace(leader=leader, transport=self)
        self.classifier = TimeoutClassifier(raft, cluster, 1.0)

    def active_since(self, member: MemberID) -> float | None:
        return self.connected_since[member]


def test_deadline_error_is_returned_if_leaderless_since_request_arrived() -> None:
    classifier = TimeoutClassifierHarness(MemberID(0)).classifier
    assert classifier.classify(5.0, True) is errors.ContextDeadlineExceeded
    classifier.on_leader_lost(6.0)
    assert classifier.classify(5.0, True) is errors.Timeout
    assert classifier.classify(7.0, True) is errors.ContextDeadlineExceeded


def test_request_that_raft_received_never_gets_deadline_error() -> None:
    classifier = TimeoutClassifierHarness(MemberID(0)).classifier
    assert classifier.classify(5.0, is_unsent=False) is errors.Timeout


def test_follower_blames_lost_connection_to_leader() -> None:
    assert TimeoutClassifierHarness(PEER_B, b=4.0).classifier.classify(5.0, True) is errors.Timeout
    assert (
        TimeoutClassifierHarness(PEER_B, b=6.0, c=4.0).classifier.classify(5.0, True)
        is errors.TimeoutDueToConnectionLost
    )
    assert (
        TimeoutClassifierHarness(PEER_B, c=4.0).classifier.classify(5.0, True)
        is errors.TimeoutDueToConnectionLost
    )


def test_leader_blames_lost_connection_to_quorum() -> None:
    assert (
        TimeoutClassifierHarness(LOCAL_ID, b=4.0).classifier.classify(5.0, True) is errors.Timeout
    )
    assert (
        TimeoutClassifierHarness(LOCAL_ID, b=6.0, c=7.0).classifier.classify(5.0, True)
        is errors.TimeoutDueToConnectionLost
    )


def test_timeout_just_before_election_is_blamed_on_leader_failure() -> None:
    """A timeout is blamed on the leader's failure if the request arrived at most two election
    timeouts before the election."""
    classifier = TimeoutClassifierHarness(LOCAL_ID, b=1.0).classifier
    classifier.on_elected(10.0)
    assert classifier.classify(7.9, True) is errors.Timeout
    assert classifier.classify(8.1, True) is errors.TimeoutDueToLeaderFail
    assert classifier.classify(9.9, True) is errors.TimeoutDueToLeaderFail
    assert classifier.classify(10.1, True) is errors.Timeout
