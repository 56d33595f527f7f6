from __future__ import annotations

from types import SimpleNamespace

from kvorum.common import errors
from kvorum.common.types import MemberID
from kvorum.member.membership import ClusterMember, RaftCluster
from kvorum.member.peer.alone import Alone
from kvorum.member.server.cluster.blame import Blame
from tests.harness.buckets import DictBuckets

ME, B, C = MemberID(1), MemberID(2), MemberID(3)


class Bench(Alone):
    """A member of three; ``since`` tells how long the others have been connected."""

    def __init__(self, leader: MemberID, **since: float) -> None:
        self.since = {B: since.get("b"), C: since.get("c")}
        cluster = RaftCluster(7, ME, DictBuckets())
        for member in (ME, B, C):
            cluster.add(ClusterMember(member, (f"http://{member}:1",)))
        raft = SimpleNamespace(leader=leader, transport=self)
        self.blame = Blame(raft, cluster, 1.0)  # type: ignore[arg-type]

    def active_since(self, member: MemberID) -> float | None:
        return self.since[member]


def test_requests_run_out_of_time_if_there_was_no_leader_since_they_came() -> None:
    blame = Bench(MemberID(0)).blame
    assert blame.late(5.0) is errors.OutOfTime
    blame.lost(6.0)
    assert blame.late(5.0) is errors.Timeout
    assert blame.late(7.0) is errors.OutOfTime


def test_a_follower_looks_at_its_leader() -> None:
    assert Bench(B, b=4.0).blame.late(5.0) is errors.Timeout
    assert Bench(B, b=6.0, c=4.0).blame.late(5.0) is errors.TimeoutDueToConnectionLost
    assert Bench(B, c=4.0).blame.late(5.0) is errors.TimeoutDueToConnectionLost


def test_a_leader_looks_at_its_quorum() -> None:
    assert Bench(ME, b=4.0).blame.late(5.0) is errors.Timeout
    assert Bench(ME, b=6.0, c=7.0).blame.late(5.0) is errors.TimeoutDueToConnectionLost


def test_what_came_while_the_last_leader_was_lost() -> None:
    """Within two election time-outs before this one was elected."""
    blame = Bench(ME, b=1.0).blame
    blame.elected(10.0)
    assert blame.late(7.9) is errors.Timeout
    assert blame.late(8.1) is errors.TimeoutDueToLeaderFail
    assert blame.late(9.9) is errors.TimeoutDueToLeaderFail
    assert blame.late(10.1) is errors.Timeout
