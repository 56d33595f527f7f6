"""Test how ``embed.join`` decides which nodes bootstrap a cluster and which become members."""

from __future__ import annotations

import random
from itertools import count

import pytest

from kvorum._hosting.autocluster.bootstrap_protocol import (
    BACKUP_UNKNOWN,
    NodeLifecycleStage,
    NodeStatusMessage,
    PersistentNodeState,
    advance_bootstrap,
    make_successor_token,
)
from kvorum._hosting.autocluster.identity import choose_address
from kvorum._hosting.autocluster.membership_policy import (
    MemberHealth,
    NodeJoinOptions,
    is_change_pending,
    plan_membership_change,
)
from kvorum._hosting.autocluster.node_addresses import NodeAddressList, SystemResolver
from kvorum._hosting.provisioning.errors import SetupError


class BootstrapSimulation:
    """Simulates nodes that exchange status messages. The messages are delivered one at a time, so a
    node may act on stale information."""

    def __init__(self, seed: int, addresses: str) -> None:
        self.random = random.Random(seed)
        self.addresses = tuple(addresses)
        self._counter = count()
        self.nodes = {
            address: NodeStatusMessage(
                address, self._make_empty_state(), self.addresses, 3, is_empty=True
            )
            for address in self.addresses
        }
        self._received: dict[str, dict[str, NodeStatusMessage | str]] = {
            address: {} for address in self.addresses
        }
        self.created_clusters: set[str] = set()

    def _make_empty_state(self) -> PersistentNodeState:
        return PersistentNodeState(f"disk{next(self._counter)}")

    def restart(self, address: str, *, view: tuple[str, ...] = (), wipe: bool = False) -> None:
        status = self.nodes[address]
        state = self._make_empty_state() if wipe else status.state
        self.nodes[address] = status._replace(view=view or status.view, state=state)
        self._received[address] = {}

    def step(self, address: str, *, loss_rate: float) -> None:
        status, received = self.nodes[address], self._received[address]
        participants = dict(status.state.proposal.nodes) if status.state.proposal else {}
        missing = sorted({*status.view, *participants} - {address, *received})
        if missing:
            other = self.random.choice(missing)
            received[other] = "is down" if self.random.random() < loss_rate else self.nodes[other]
        elif not status.state.cluster:
            state, _ = advance_bootstrap(status, received, f"token{next(self._counter)}")
            self.nodes[address], self._received[address] = status._replace(state=state), {}
            self.created_clusters |= {state.cluster} - {""}

    def converge(self) -> None:
        for address in self.addresses:
            self.restart(address, view=self.addresses)
        for _ in range(60):
            for address in self.addresses:
                self.step(address, loss_rate=0)


def test_changing_views_and_crashes_end_in_exactly_one_cluster() -> None:
    created_during_faults = 0
    for seed in range(300):
        simulation = BootstrapSimulation(seed, "abcde")
        rng = simulation.random
        # A node's view is the list of addresses that it knows. Nodes with the same view can agree
        # to create a cluster. Some of these views have only one node in common.
        views = [tuple("abc"), tuple("cde"), tuple("bcd"), tuple("ab"), simulation.addresses]
        for _ in range(400):
            if rng.random() < 0.04:
                view = rng.choice(views)
                for address in view:
                    if rng.random() < 0.9:
                        simulation.restart(address, view=view)
            simulation.step(rng.choice(simulation.addresses), loss_rate=0.05)
        created_during_faults += len(simulation.created_clusters)
        simulation.converge()
        assert len(simulation.created_clusters) == 1, seed
        stages = [node.state.stage for node in simulation.nodes.values()]
        assert (
            stages.count(NodeLifecycleStage.BOOTSTRAPPING),
            stages.count(NodeLifecycleStage.STANDBY),
        ) == (3, 2), seed
    assert 30 < created_during_faults < 300, (
        "some runs, but not all, must bootstrap during the faults"
    )


@pytest.mark.parametrize("survivor", "abcde")
def test_one_surviving_data_dir_prevents_second_cluster(survivor: str) -> None:
    simulation = BootstrapSimulation(0, "abcde")
    simulation.converge()
    others = [address for address in simulation.addresses if address != survivor]
    for address in others:
        simulation.restart(address, wipe=True)
    simulation.converge()
    assert len(simulation.created_clusters) == 1
    assert {simulation.nodes[address].state.stage for address in others} == {
        NodeLifecycleStage.STANDBY
    }


def test_accepted_proposal_is_kept_if_coordinator_loses_its_data() -> None:
    """Before it lost its data, the coordinator may have committed the proposal and formed a cluster
    with the third node."""
    simulation = BootstrapSimulation(0, "abc")
    while simulation.nodes["b"].state.stage is NodeLifecycleStage.EMPTY:
        for address in "ab":
            simulation.step(address, loss_rate=0)
    accepted_state = simulation.nodes["b"].state
    simulation.restart("a", wipe=True)
    simulation.converge()
    assert (simulation.nodes["b"].state, simulation.created_clusters) == (accepted_state, set())


def test_node_that_may_not_bootstrap_blocks_cluster_creation() -> None:
    simulation = BootstrapSimulation(0, "abc")
    simulation.nodes["c"] = simulation.nodes["c"]._replace(may_found=False)
    simulation.converge()
    assert not simulation.created_clusters


def test_empty_node_refuses_to_choose_between_two_clusters() -> None:
    others = {
        address: NodeStatusMessage(
            address, PersistentNodeState(address, NodeLifecycleStage.MEMBER, address)
        )
        for address in "bc"
    }
    with pytest.raises(SetupError, match="b and c belong to different clusters"):
        advance_bootstrap(
            NodeStatusMessage("a", PersistentNodeState("a"), tuple("abc"), 3), others, "new"
        )


def test_empty_node_joins_recovered_cluster() -> None:
    tokens = {"b": "first", "c": make_successor_token("first", "second")}
    others = {
        address: NodeStatusMessage(
            address, PersistentNodeState(address, NodeLifecycleStage.MEMBER, token)
        )
        for address, token in tokens.items()
    }
    own = NodeStatusMessage("a", PersistentNodeState("a"), tuple("abc"), 3)
    assert advance_bootstrap(own, others, "new")[0].cluster == tokens["c"]


@pytest.mark.parametrize("backup", ["", "[1]", BACKUP_UNKNOWN])
@pytest.mark.parametrize("outlier", "abc")
def test_nodes_must_agree_on_backup(outlier: str, backup: str) -> None:
    simulation = BootstrapSimulation(0, "abc")
    nodes = simulation.nodes
    for address in nodes:
        nodes[address] = nodes[address]._replace(backup=backup if address == outlier else "[2, 50]")
    simulation.converge()
    assert not simulation.created_clusters
    nodes[outlier] = nodes[outlier]._replace(backup="[2, 50]")
    simulation.converge()
    assert {node.state.proposal and node.state.proposal.backup for node in nodes.values()} == {
        "[2, 50]"
    }


def test_nodes_that_see_other_backups_of_one_cluster_follow_the_coordinator() -> None:
    simulation = BootstrapSimulation(0, "abc")
    nodes = simulation.nodes
    for revision, address in enumerate("abc", 50):
        nodes[address] = nodes[address]._replace(backup=f"[2, {revision}]")
    simulation.converge()
    assert len(simulation.created_clusters) == 1
    assert {node.state.proposal and node.state.proposal.backup for node in nodes.values()} == {
        "[2, 50]"
    }


def test_proposal_for_outdated_backup_is_aborted() -> None:
    simulation = BootstrapSimulation(0, "abc")
    nodes = simulation.nodes
    while any(node.state.proposal is None for node in nodes.values()):
        for address in "abc":
            if nodes[address].state.proposal is None:
                simulation.step(address, loss_rate=0)
    for address in nodes:
        nodes[address] = nodes[address]._replace(backup="[2, 60]")
    simulation.converge()
    assert {node.state.proposal and node.state.proposal.backup for node in nodes.values()} == {
        "[2, 60]"
    }


A, B, C, D = (MemberHealth(number, address) for number, address in enumerate("abcd"))


@pytest.mark.parametrize(
    ("member_states", "standbys", "expected"),
    [
        ([A, B, C], "d", None),
        ([A, B, C._replace(downtime=59)], "d", None),
        ([A, B, C._replace(downtime=600)], "", None),
        ([A, B, C._replace(downtime=60)], "d", "remove c"),
        ([A, B], "de", "add d"),
        ([A, B._replace(downtime=60)], "d", "add d"),
        ([A, B, D._replace(learner=True)], "e", "promote d"),
        ([A, B, D._replace(learner=True, downtime=10)], "e", "remove d"),
        ([A, B, C._replace(has_lost_data=True)], "c", "remove c"),
        ([A, B, C._replace(is_leaving=True)], "", None),
        ([A, B, C._replace(is_leaving=True)], "d", "add d"),
        ([A, B, C._replace(is_leaving=True), D], "", "remove c"),
        ([A._replace(is_leaving=True), B, C, D], "", "transfer leadership to b"),
        ([A, B._replace(downtime=59), C._replace(is_leaving=True)], "d", "add d"),
        ([A, B._replace(downtime=59), C._replace(is_leaving=True), D], "", "remove c"),
        ([A, B, D._replace(learner=True, is_stalled=True)], "", "promote d"),
        ([A, B, D._replace(learner=True, is_stalled=True)], "c", "remove d"),
        ([A, B, C, D._replace(learner=True, is_stalled=True)], "", "remove d"),
    ],
)
def test_policy_picks_next_membership_change(
    member_states: list[MemberHealth], standbys: str, expected: str | None
) -> None:
    requests = [
        NodeJoinOptions(member.address, 3, is_leaving=member.is_leaving)
        for member in member_states
        if not member.downtime
    ]
    requests += [NodeJoinOptions(address, 3) for address in standbys]
    change = plan_membership_change(member_states, requests, leader=A.id, replace_after=60)
    assert (change and f"{change.action} {change.address}") == expected


@pytest.mark.parametrize(
    ("voters", "running", "expected"),
    [
        ("a", "a1 b3", "a"),
        ("a", "a1 b3 c3", "abc"),
        ("a", "a1- b3", "b"),
        ("a", "a1 b5 c5 d5", "abc"),
        ("abc", "a3 b3 c3 d5", "abc"),
        ("abc", "a3 b3 c3 d5 e5", "abcde"),
        ("abc", "a3- b3 c3 d5", "bcd"),
        ("abcde", "a3- b3 c3 d5 e5", "abcde"),
        ("abcde", "a3 b3 c3 d5 e5", "abcde"),
        ("abcde", "a3 b3 c3 d5 e5-", "abc"),
        ("abcde", "a3 b3 c3 d3 e3", "abc"),
        ("abcde", "a3 b5 c5", "abc"),
        ("abcde", "a5 b5 c5-", "abcde"),
        ("abcde", "d3 b3 c3 a3 e3", "abc"),
        ("abc", "a1 b3- c3-", "a"),
        ("abc", "a3 b3-", "abc"),
        ("abcd", "a5 b5 c5 d5", "abcd"),
        ("abc", "b1 a3- c1", "abc"),
        ("abc", "b1 a1 c1", "a"),
        ("abc", "a3 b3 d5 e5", "abc"),
    ],
)
def test_resizing_converges_to_expected_voters(voters: str, running: str, expected: str) -> None:
    """In ``running``, ``a3`` stands for node "a" configured with ``members=3``. A trailing dash
    means that the node is leaving.

    A node with ``members=n`` is given the first n addresses. The first node in ``running`` is the
    leader. Voters that are not running have been down for 5 seconds.
    """
    requests = [
        NodeJoinOptions(spec[0], int(spec[1]), "abcde"[: int(spec[1])], "-" in spec)
        for spec in running.split()
    ]
    leaves = {request.address: request.is_leaving for request in requests}
    members, leader = set(voters), ord(running[0])
    for _ in range(10):
        member_states = [
            MemberHealth(
                ord(address),
                address,
                downtime=0 if address in leaves else 5,
                is_leaving=leaves.get(address, False),
            )
            for address in sorted(members)
        ]
        if (
            change := plan_membership_change(
                member_states, requests, leader=leader, replace_after=60
            )
        ) is None:
            break
        if change.action == "transfer leadership to":
            leader = change.id
            continue
        assert change.id != leader
        members ^= {change.address}
        if change.action == "remove" and leaves.get(change.address):
            requests = [request for request in requests if request.address != change.address]
    assert (change, "".join(sorted(members))) == (None, expected)


@pytest.mark.realtime
@pytest.mark.parametrize(
    ("entries", "error"),
    [
        ("10.0.0.1 10.0.0.2 10.0.0.2:2379", "but the list has 2"),
        ("a:1 a:3 a:9", "the ports of a:1 and a:3 overlap"),
        ("a b http://c", "must be HOST or HOST:PORT"),
        ("127.0.0.1 127.0.0.2 127.0.0.3", 'such as address="127.0.0.1:2379"'),
    ],
)
def test_invalid_address_lists_are_rejected(entries: str, error: str) -> None:
    with pytest.raises(SetupError, match=error):
        choose_address(NodeAddressList(entries.split(), 3).look_up(SystemResolver()), "", "host", 0)


def test_proposal_for_outdated_size_is_aborted() -> None:
    simulation = BootstrapSimulation(0, "abcde")
    nodes = simulation.nodes
    while nodes["a"].state.proposal is None:
        simulation.step("a", loss_rate=0)
    for address in nodes:
        nodes[address] = nodes[address]._replace(members=5)
    simulation.converge()
    assert {node.state.stage for node in nodes.values()} == {NodeLifecycleStage.BOOTSTRAPPING}


def test_leaving_member_stays_until_its_new_voter_serves() -> None:
    old = MemberHealth(1, "a", learner=False, downtime=0, is_leaving=True)
    new = MemberHealth(2, "b", learner=False, downtime=1)
    nodes = [NodeJoinOptions(one.address, 1, is_leaving=one.is_leaving) for one in (old, new)]
    assert plan_membership_change([old, new], nodes, leader=1, replace_after=60) is None
    assert is_change_pending([old, new], nodes, leader=1)
