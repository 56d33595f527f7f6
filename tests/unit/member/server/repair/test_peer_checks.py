"""What members conclude from each other's responses, without processes or a network."""

from __future__ import annotations

from contextlib import closing, nullcontext
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from kvorum.common.h2.server.http import HttpRequest
from kvorum.common.types import Index, MemberID, Revision, Term
from kvorum.member.backend import Backend
from kvorum.member.membership import ClusterMember, RaftCluster
from kvorum.member.peer.http_client import HttpReply
from kvorum.member.raft.config import Config
from kvorum.member.raft.core import Raft
from kvorum.member.raft.rawnode import RawNode
from kvorum.member.raft.step import step
from kvorum.member.raft.storage import MemoryStorage
from kvorum.member.raft.types import Entry, HardState, Message, MsgType
from kvorum.member.server.errors import LostLog
from kvorum.member.server.repair import comparison
from kvorum.member.server.repair.checkpoints import Checkpoints
from kvorum.member.server.repair.log_loss import LogLossDetector
from kvorum.member.server.repair.majority import Outcome
from kvorum.member.server.repair.table_digest import TableDigest
from tests.harness.buckets import DictBuckets

pytestmark = pytest.mark.interpreted_only  # compiled classes reject the fake network

IDS = [MemberID(number) for number in (1, 2, 3)]


class Network:
    """A `PeerClient` that calls the handlers of the ``running`` members, by their URLs."""

    def __init__(self) -> None:
        self.running: dict[str, Node] = {}
        self.etcd: set[str] = set()

    async def request(self, urls: list[str], path: str) -> HttpReply | None:
        node: Any = self.running.get(urls[0])
        if node is None:
            return HttpReply(404, {}, b"") if urls[0] in self.etcd else None
        handler = node.comparison if path.startswith(comparison.PATH) else node.log_loss
        response = handler.handle(HttpRequest("GET", path, "", [], b"", "1.1"))
        return HttpReply(response.status, {}, response.body)


class Node:
    """One of three voters. It has entries of these ``terms``, and ``data`` as its digest."""

    def __init__(
        self, network: Any, id: int, terms: list[int], *, term: int, data: int = 0
    ) -> None:
        storage = MemoryStorage()
        storage.append([Entry(Term(one), Index(at)) for at, one in enumerate(terms, 1)])
        storage.set_hard_state(HardState(Term(term), MemberID(0), Index(0)))
        raft = RawNode(
            Config(id=MemberID(id), storage=storage, election_tick=10, heartbeat_tick=1)
        ).raft
        cluster = RaftCluster(7, MemberID(id), DictBuckets())
        for one in IDS:
            cluster.add(ClusterMember(one, (str(one),)))
        state: Any = SimpleNamespace(essential=data, details=0, index=len(terms))
        self.backend = DictBuckets()
        self.checkpoints = Checkpoints(
            state, state, self.backend, revision=lambda: Revision(9), new_epoch=count().__next__
        )
        self.comparison = comparison.Comparison(self.checkpoints, raft, cluster, network)
        self.log_loss = LogLossDetector(raft, cluster, network)
        network.running[str(id)] = self


@pytest.mark.asyncio
@pytest.mark.parametrize(("was_decided", "outcome"), [(True, "UNKNOWN"), (False, "DISPUTED")])
async def test_a_decided_difference_does_not_become_a_dispute(
    was_decided: bool, outcome: str
) -> None:
    network = Network()
    local, *_ = [Node(network, id, [1], term=1, data=id == 3) for id in IDS]
    if was_decided:
        assert (await local.comparison.compare())[:2] == (Outcome.AGREED, {3})
    del network.running["2"]
    assert (await local.comparison.compare()).outcome is Outcome[outcome]


@pytest.mark.asyncio
async def test_a_member_that_believes_it_is_alone_causes_no_fork() -> None:
    network = Network()
    local, _, founder = [Node(network, id, [1, 3 if id == 3 else 2], term=3) for id in IDS]
    for id in IDS[:2]:
        founder.log_loss.cluster.remove(id)
    assert (await local.comparison.compare()).outcome is Outcome.AGREED


def nodes_with_sums(*sums: tuple[int, int]) -> list[Node]:
    """Return members with these bases and sums of records."""
    network = Network()
    nodes = [Node(network, id, [1], term=1) for id in IDS]
    for node, (base, total) in zip(nodes, sums, strict=True):
        node.checkpoints.rebase(base, total)
    return nodes


@pytest.mark.asyncio
async def test_members_that_agree_adopt_the_lowest_base() -> None:
    nodes = nodes_with_sums((5, 300), (3, 700), (8, 100))
    for node in nodes:
        assert (await node.comparison.compare()).is_unanimous
    assert {(one.checkpoints.base, one.checkpoints.latest.records) for one in nodes} == {(3, 700)}


@pytest.mark.asyncio
async def test_no_base_is_adopted_from_members_that_differ() -> None:
    wrong, right, third = nodes_with_sums((3, 666), (3, 700), (8, 100))
    await third.comparison.compare()
    assert third.checkpoints.base == 8
    assert (await right.comparison.compare()).differing == {wrong.log_loss.raft.id}


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("terms", "term", "is_lost"),
    [
        ([1, 3, 3], 3, False),
        ([1, 3], 3, True),
        ([1, 3, 3], 2, True),
        # This log is long enough, but ends with entries that were never committed.
        ([1, 2, 2, 2], 3, True),
        # The leader of a later term may have replaced the entry.
        ([1, 4], 4, False),
    ],
)
async def test_a_log_must_have_the_entry_that_it_has_acknowledged(
    terms: list[int], term: int, is_lost: bool
) -> None:
    network = Network()
    leader = Node(network, 1, [1, 3, 3], term=3)
    leader.log_loss.record(Message(MsgType.APP_RESP, IDS[0], IDS[1], Term(3), index=Index(3)))
    starting = Node(network, 2, terms, term=term)
    with pytest.raises(LostLog) if is_lost else nullcontext():
        await starting.log_loss.check(["1"])


@pytest.mark.asyncio
async def test_another_committed_entry_is_a_fork_and_not_a_lost_log() -> None:
    network = Network()
    leader = Node(network, 1, [1, 3, 3], term=3)
    leader.log_loss.record(Message(MsgType.APP_RESP, IDS[0], IDS[1], Term(3), index=Index(3)))
    starting = Node(network, 2, [1, 2, 2], term=3)
    starting.log_loss.raft.log.committed = Index(3)
    await starting.log_loss.check(["1"])
    assert (await starting.comparison.compare()).outcome is Outcome.DISPUTED


@pytest.mark.asyncio
@pytest.mark.parametrize("term", [1, 2])
async def test_a_log_must_have_its_vote_unless_a_restore_has_made_it_up(term: int) -> None:
    network = Network()
    Node(network, 1, [1], term=term).log_loss.raft.vote = IDS[1]
    with pytest.raises(LostLog) if term > 1 else nullcontext():
        await Node(network, 2, [1], term=term).log_loss.check(["1"])


def grants_pre_vote(raft: Raft) -> bool:
    request = Message(MsgType.PRE_VOTE, raft.id, IDS[1], Term(2), log_term=Term(1), index=Index(1))
    step(raft, request)
    return any(not response.reject for response in raft.msgs_after_append)


@pytest.mark.asyncio
@pytest.mark.parametrize("third", ["has moved", "runs etcd", "is down"])
async def test_a_starting_member_abstains_until_the_others_have_responded(third: str) -> None:
    network = Network()
    detector, *_ = [Node(network, id, [1], term=1).log_loss for id in IDS]
    network.running["new"] = network.running.pop("3")
    detector.wait_for_others()
    await detector.check(["2", "3"])
    assert not grants_pre_vote(detector.raft)
    if third == "has moved":
        await detector.check(["new"])
    elif third == "runs etcd":
        network.etcd.add("3")
        await detector.check(["3"])
    else:
        detector.stop_waiting()
    assert grants_pre_vote(detector.raft)


def test_an_abstaining_member_keeps_its_term() -> None:
    """A newer term would hide a rollback from a witness that responds later."""
    detector = Node(Network(), 1, [1], term=1).log_loss
    detector.wait_for_others()
    request = Message(MsgType.VOTE, IDS[0], IDS[1], Term(2), log_term=Term(1), index=Index(1))
    step(detector.raft, request)
    assert detector.raft.term == 1


def test_peer_urls_are_no_reason_to_stop_a_cluster(tmp_path: Path) -> None:
    """They can be outdated in a database that was taken over from etcd 3.5."""
    with closing(Backend(tmp_path / "kvorum.mdb")) as backend:
        digest, cluster = TableDigest(backend), RaftCluster(7, IDS[0], backend)
        cluster.add(ClusterMember(IDS[0], ("http://old:2380",)))
        essential, details = digest.essential, digest.details
        cluster.set_peer_urls(IDS[0], ["http://new:2380"])
        assert digest.essential == essential
        assert digest.details != details


@pytest.mark.asyncio
@pytest.mark.parametrize(("entry", "outcome"), [(b"same", "OUTVOTED"), (b"other", "DISPUTED")])
async def test_nobody_is_outvoted_by_members_with_another_log(entry: bytes, outcome: str) -> None:
    """The logs have the same terms, and end with the same entry."""
    network = Network()
    nodes = [Node(network, id, [1, 2, 2, 2], term=2, data=int(id == 1)) for id in IDS]
    for node, data in zip(nodes, (entry, b"same", b"same"), strict=True):
        node.log_loss.raft.log.slice(Index(3), Index(4), 0)[0].data = data
    await nodes[0].comparison.compare()  # a member only acts on a repeated verdict
    assert (await nodes[0].comparison.compare()).outcome is Outcome[outcome]


@pytest.mark.asyncio
async def test_a_fork_is_remembered_and_reported_until_a_member_is_removed() -> None:
    network = Network()
    nodes = [Node(network, id, [1, 2, 3 if id == 1 else 2], term=3) for id in IDS]
    assert (await nodes[0].comparison.compare()).outcome is Outcome.DISPUTED
    # The logs now end with the same entry, and the others have not compared them before.
    nodes[0].log_loss.raft.log.slice(Index(3), Index(4), 0)[0].term = Term(2)
    for node in nodes:
        assert (await node.comparison.compare()).outcome is Outcome.DISPUTED
    nodes[1].log_loss.cluster.remove(IDS[0])
    assert (await nodes[1].comparison.compare()).outcome is Outcome.AGREED
