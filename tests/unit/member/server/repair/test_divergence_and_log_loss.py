"""Tests for how a member uses its peers' responses to detect divergence and log loss. The network
is faked."""

from __future__ import annotations

from contextlib import closing, nullcontext
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from harness.fake_backend import InMemoryBackend
from kvorum._common.types import Index, MemberID, Revision, Term
from kvorum._member.backend import Backend
from kvorum._member.membership import ClusterMember, RaftCluster
from kvorum._member.peer.handshake import ClusterLineageID
from kvorum._member.peer.http_client import HttpClientResponse
from kvorum._member.raft.config import Config
from kvorum._member.raft.core import Raft
from kvorum._member.raft.rawnode import RawNode
from kvorum._member.raft.step import step
from kvorum._member.raft.storage import MemoryStorage
from kvorum._member.raft.types import Entry, HardState, Message, MsgType
from kvorum._member.server.errors import BadDataDirectoryError, LogLossError
from kvorum._member.server.repair.compare import peer_comparison
from kvorum._member.server.repair.compare.checkpoints import CheckpointTracker
from kvorum._member.server.repair.compare.digest import TableDigest
from kvorum._member.server.repair.compare.majority_vote import ComparisonOutcome
from kvorum._member.server.repair.datadir_manifest import ManifestData
from kvorum._member.server.repair.log_loss import AckTracker, LogLossDetector
from kvorum._wire.http2.server.http_messages import HttpRequest

# Compiled classes check argument types at run time, and would reject the fake network.
pytestmark = pytest.mark.interpreted_only

MEMBER_IDS = [MemberID(number) for number in (1, 2, 3)]


class FakePeerClient:
    """A fake `PeerClient` that calls the target member's handlers directly. ``running`` maps URLs
    to members."""

    def __init__(self) -> None:
        self.running: dict[str, FakeMember] = {}
        self.etcd_urls: set[str] = set()

    @property
    def http(self) -> object:
        return self

    async def wait_for_dns(self, urls: object) -> None:
        """Do nothing, because the names are not real."""

    async def request(self, urls: list[str], path: str) -> HttpClientResponse | None:
        node: Any = self.running.get(urls[0])
        if node is None:
            return HttpClientResponse(404, {}, b"") if urls[0] in self.etcd_urls else None
        handler = (
            node.comparison if path.startswith(peer_comparison.CHECKPOINTS_PATH) else node.log_loss
        )
        response = handler.handle_request(HttpRequest("GET", path, "", [], b"", "1.1"))
        return HttpClientResponse(response.status, {}, response.body)


class FakeMember:
    """A voter in a three-member cluster. ``terms`` gives the term of each log entry, and ``data``
    stands in for the digest of its state."""

    def __init__(
        self, network: Any, id: int, terms: list[int], *, term: int, data: int = 0
    ) -> None:
        storage = MemoryStorage()
        storage.append(
            [Entry(Term(entry_term), Index(index)) for index, entry_term in enumerate(terms, 1)]
        )
        storage.set_hard_state(HardState(Term(term), MemberID(0), Index(0)))
        raft = RawNode(
            Config(id=MemberID(id), storage=storage, election_tick=10, heartbeat_tick=1)
        ).raft
        cluster = RaftCluster(7, MemberID(id), InMemoryBackend())
        for member_id in MEMBER_IDS:
            cluster.add(ClusterMember(member_id, (str(member_id),)))
        state: Any = SimpleNamespace(essential=data, details=0, index=len(terms))
        self.backend = InMemoryBackend()
        self.checkpoints = CheckpointTracker(
            state, state, self.backend, get_revision=lambda: Revision(9), new_epoch=count().__next__
        )
        self.history = ClusterLineageID()
        self.former_members: list[str] = []
        lineage: Any = SimpleNamespace(get_history_id=lambda: self.history)
        manifest: Any = SimpleNamespace(data=ManifestData())
        self.comparison = peer_comparison.PeerComparator(
            checkpoints=self.checkpoints,
            raft=raft,
            cluster=cluster,
            peers=network,
            manifest=manifest,
            lineage=lineage,
            get_outliers=frozenset,
            request_scrub=lambda: None,
            on_former_member=self.former_members.append,
        )
        self.log_loss = LogLossDetector(
            raft=raft,
            cluster=cluster,
            peers=network,
            acks=AckTracker(cluster),
            get_history_id=lineage.get_history_id,
            would_stop_for=lambda _: False,
            ignored=frozenset(),
            known_urls=(),
        )
        network.running[str(id)] = self


@pytest.mark.asyncio
@pytest.mark.parametrize(("was_decided", "outcome"), [(True, "UNKNOWN"), (False, "DISPUTED")])
async def test_resolved_divergence_does_not_become_dispute(was_decided: bool, outcome: str) -> None:
    network = FakePeerClient()
    local, *_ = [FakeMember(network, id, [1], term=1, data=id == 3) for id in MEMBER_IDS]
    if was_decided:
        assert (await local.comparison.compare())[:2] == (ComparisonOutcome.AGREED, {3})
    del network.running["2"]
    assert (await local.comparison.compare()).outcome is ComparisonOutcome[outcome]


@pytest.mark.asyncio
async def test_member_that_considers_itself_standalone_is_not_a_fork() -> None:
    network = FakePeerClient()
    local, _, standalone = [
        FakeMember(network, id, [1, 3 if id == 3 else 2], term=3) for id in MEMBER_IDS
    ]
    for id in MEMBER_IDS[:2]:
        standalone.log_loss.cluster.remove(id)
    assert (await local.comparison.compare()).outcome is ComparisonOutcome.AGREED


@pytest.mark.asyncio
@pytest.mark.parametrize("obstacle", ["", "down", "etcd", "slow", "differs", "new"])
async def test_index_is_agreed_only_if_all_members_have_it(obstacle: str) -> None:
    network = FakePeerClient()
    local, *_ = [FakeMember(network, id, [2] * 9, term=2) for id in MEMBER_IDS]
    if obstacle in ("down", "etcd"):
        del network.running["3"]
        network.etcd_urls = {"3"} if obstacle == "etcd" else set()
    elif obstacle == "slow":
        FakeMember(network, 3, [2] * 5, term=2)
    elif obstacle == "differs":
        FakeMember(network, 3, [2] * 9, term=2, data=1)
    elif obstacle == "new":
        local.comparison.cluster.add(ClusterMember(MemberID(4), ("4",), is_learner=True))
    await local.comparison.compare()
    assert local.comparison.get_agreed_index() == (0 if obstacle else 9)


def make_nodes_with_checksums(*checksums: tuple[int, int]) -> list[FakeMember]:
    """Create one member for each (base revision, record checksum) pair."""
    network = FakePeerClient()
    nodes = [FakeMember(network, id, [1], term=1) for id in MEMBER_IDS]
    for node, (base, checksum) in zip(nodes, checksums, strict=True):
        node.checkpoints.rebase(base, checksum)
    return nodes


@pytest.mark.asyncio
async def test_members_that_agree_adopt_the_lowest_base() -> None:
    nodes = make_nodes_with_checksums((5, 300), (3, 700), (8, 100))
    for node in nodes:
        assert (await node.comparison.compare()).is_unanimous
    assert {
        (node.checkpoints.base, node.checkpoints.latest.records_checksum) for node in nodes
    } == {(3, 700)}


@pytest.mark.asyncio
async def test_base_is_not_adopted_from_diverged_members() -> None:
    wrong, right, third = make_nodes_with_checksums((3, 666), (3, 700), (8, 100))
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
        # This is not log loss, because a later leader may have overwritten the acknowledged entry.
        ([1, 4], 4, False),
    ],
)
async def test_missing_acknowledged_entry_is_log_loss(
    terms: list[int], term: int, is_lost: bool
) -> None:
    network = FakePeerClient()
    leader = FakeMember(network, 1, [1, 3, 3], term=3)
    leader.log_loss.acks.record_message(
        Message(MsgType.APP_RESP, MEMBER_IDS[0], MEMBER_IDS[1], Term(3), index=Index(3))
    )
    starting = FakeMember(network, 2, terms, term=term)
    with pytest.raises(LogLossError) if is_lost else nullcontext():
        await starting.log_loss.check_with_peers(["1"])


@pytest.mark.asyncio
async def test_conflicting_committed_entry_is_fork_not_log_loss() -> None:
    network = FakePeerClient()
    leader = FakeMember(network, 1, [1, 3, 3], term=3)
    leader.log_loss.acks.record_message(
        Message(MsgType.APP_RESP, MEMBER_IDS[0], MEMBER_IDS[1], Term(3), index=Index(3))
    )
    starting = FakeMember(network, 2, [1, 2, 2], term=3)
    starting.log_loss.raft.log.committed = Index(3)
    await starting.log_loss.check_with_peers(["1"])
    assert (await starting.comparison.compare()).outcome is ComparisonOutcome.DISPUTED


@pytest.mark.asyncio
@pytest.mark.parametrize("term", [1, 2])
async def test_missing_vote_is_log_loss_unless_synthesized_by_restore(term: int) -> None:
    network = FakePeerClient()
    FakeMember(network, 1, [1], term=term).log_loss.raft.vote = MEMBER_IDS[1]
    with pytest.raises(LogLossError) if term > 1 else nullcontext():
        await FakeMember(network, 2, [1], term=term).log_loss.check_with_peers(["1"])


def grants_pre_vote(raft: Raft) -> bool:
    request = Message(
        MsgType.PRE_VOTE, raft.id, MEMBER_IDS[1], Term(2), log_term=Term(1), index=Index(1)
    )
    step(raft, request)
    return any(not response.reject for response in raft.msgs_after_append)


@pytest.mark.asyncio
@pytest.mark.parametrize("third", ["has moved", "runs etcd", "is down"])
async def test_starting_member_abstains_until_peers_respond(third: str) -> None:
    network = FakePeerClient()
    detector, *_ = [FakeMember(network, id, [1], term=1).log_loss for id in MEMBER_IDS]
    del network.running["1"]  # it does not listen yet
    network.running["new"] = network.running.pop("3")
    await detector.check_before_start()
    assert not grants_pre_vote(detector.raft)
    if third == "has moved":
        await detector.check_with_peers(["new"])
    elif third == "runs etcd":
        network.etcd_urls.add("3")
        await detector.check_with_peers(["3"])
    else:
        detector._stop_abstaining()
    assert grants_pre_vote(detector.raft)


@pytest.mark.asyncio
async def test_abstaining_member_keeps_its_term() -> None:
    """If the member adopted the newer term, it could no longer tell from its peers' responses that
    its own state had been rolled back."""
    network = FakePeerClient()
    detector = FakeMember(network, 1, [1], term=1).log_loss
    network.running.clear()
    await detector.check_before_start()
    request = Message(
        MsgType.VOTE, MEMBER_IDS[0], MEMBER_IDS[1], Term(2), log_term=Term(1), index=Index(1)
    )
    step(detector.raft, request)
    assert detector.raft.term == 1


def test_peer_urls_do_not_affect_essential_digest(tmp_path: Path) -> None:
    """A database migrated from etcd 3.5 can contain stale peer URLs. Such a difference between
    members must not bring the cluster to a halt."""
    with closing(Backend(tmp_path / "kvorum.mdb")) as backend:
        digest, cluster = TableDigest(backend), RaftCluster(7, MEMBER_IDS[0], backend)
        cluster.add(ClusterMember(MEMBER_IDS[0], ("http://old:2380",)))
        essential, details = digest.essential, digest.details
        cluster.set_peer_urls(MEMBER_IDS[0], ["http://new:2380"])
        assert digest.essential == essential
        assert digest.details != details


@pytest.mark.asyncio
@pytest.mark.parametrize(("entry", "outcome"), [(b"same", "OUTVOTED"), (b"other", "DISPUTED")])
async def test_member_is_not_outvoted_by_members_with_different_log(
    entry: bytes, outcome: str
) -> None:
    """All three logs have the same terms and the same last entry. The only possible difference is
    the data in one earlier entry."""
    network = FakePeerClient()
    nodes = [FakeMember(network, id, [1, 2, 2, 2], term=2, data=int(id == 1)) for id in MEMBER_IDS]
    for node, data in zip(nodes, (entry, b"same", b"same"), strict=True):
        node.log_loss.raft.log.slice(Index(3), Index(4), 0)[0].data = data
    await nodes[0].comparison.compare()  # A member acts only after it gets the same result twice.
    assert (await nodes[0].comparison.compare()).outcome is ComparisonOutcome[outcome]


@pytest.mark.asyncio
async def test_fork_is_reported_until_member_is_removed() -> None:
    network = FakePeerClient()
    nodes = [FakeMember(network, id, [1, 2, 3 if id == 1 else 2], term=3) for id in MEMBER_IDS]
    for is_confirmed in (False, True):
        assert (await nodes[0].comparison.compare()).outcome is ComparisonOutcome.DISPUTED
        assert bool(nodes[0].comparison.forked) is is_confirmed
    # Make the logs end with the same entry. The other members, which have not run a comparison yet,
    # must still report that the logs have diverged.
    nodes[0].log_loss.raft.log.slice(Index(3), Index(4), 0)[0].term = Term(2)
    for node in nodes * 2:
        assert (await node.comparison.compare()).outcome is ComparisonOutcome.DISPUTED
    nodes[1].log_loss.cluster.remove(MEMBER_IDS[0])
    assert (await nodes[1].comparison.compare()).outcome is ComparisonOutcome.AGREED


@pytest.mark.asyncio
async def test_member_with_another_history_is_not_a_fork() -> None:
    network = FakePeerClient()
    nodes = [FakeMember(network, id, [1, 3 if id == 3 else 2], term=3) for id in MEMBER_IDS]
    for node, origin in zip(nodes, (7, 7, 8), strict=True):
        node.history = ClusterLineageID(origin, 1)
    assert (await nodes[0].comparison.compare())[:2] == (ComparisonOutcome.AGREED, set())
    assert nodes[0].former_members == ["3"]


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("histories", "starts"),
    [
        ([(7, 9), (7, 9), (8, 1)], True),
        ([(7, 9), (8, 1), (8, 1)], False),
        ([(7, 9), None, (8, 1)], False),
        ([(7, 9), None, (0, 1)], True),  # the third has no data at all
        ([(0, 1), (0, 1), (7, 9)], False),
    ],
)
async def test_start_next_to_another_history_needs_a_majority(
    histories: list[tuple[int, int] | None], starts: bool
) -> None:
    network = FakePeerClient()
    for id, history in zip(MEMBER_IDS, histories, strict=True):
        if history is not None:
            FakeMember(network, id, [1], term=1).history = ClusterLineageID(*history)
    with nullcontext() if starts else pytest.raises(BadDataDirectoryError):
        await network.running.pop("1").log_loss.check_before_start()


@pytest.mark.asyncio
async def test_one_member_cannot_stop_another_that_has_caught_up() -> None:
    network = FakePeerClient()
    FakeMember(network, 1, [1], term=5).log_loss.raft.vote = MEMBER_IDS[1]
    detector = FakeMember(network, 2, [1], term=2).log_loss
    detector.on_caught_up()
    await detector.check_with_peers(["1"])
